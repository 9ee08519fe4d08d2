"""A simulated spoke: broker/spoke's own subscriptions, publisher, swarms and repairs, on a simulated connection.

What is mirrored, since the shell of it needs tasks: of `SimLink`, `send`, `control`, `send_topics` and `up` are those
of spoke/link/link.py; of `SimSpoke`, `opened`, `arrived`, `ended` and `keep` with `not_reached` are opened, frames,
closed and _keep there; `_registered`, `_down` and `_complaint` tell the parts as spoke/runtime.py does.
A released spoke is the present code without the capabilities that came later, in its own registration and the hub's.
Calls are in calling.py. Left out: being dialled, invites, a backlog of 8 MiB.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable
from dataclasses import replace
from functools import partial
from typing import Any, cast

from broker import _gossip_ext as real
from broker.errors import FrameError
from broker.events import Event as Handed
from broker.protocol.codec import decode, encode
from broker.protocol.gossip.references import EventReferences
from broker.protocol.registration import GossipAddress, Operation, Registration, parse, to_detail
from broker.protocol.ticket import Ticket
from broker.protocol.topics.publication import PublicationLimits
from broker.protocol.topics.sequence import SequenceLimits
from broker.protocol.wire import BEGIN, GOSSIP, MANAGED_GOSSIP, PENDING, RESERVED_PREFIXES, SYNC, CloseCode
from broker.spoke.component import ConnectedHub, HubRefusal, merge_controls
from broker.spoke.gossip.repairs import RepairResponder
from broker.spoke.gossip.swarms import SpokeSwarms
from broker.spoke.link.hubs import KnownHubs
from broker.spoke.options import SpokeOptions
from broker.spoke.topics.manager import SubscriptionManager
from broker.spoke.topics.publisher import Publisher
from broker.spoke.topics.subscription import Subscription
from tests.sim.asks import Asks
from tests.sim.calling import OPERATIONS, Answers, Calls
from tests.sim.checker import Checker, Event, Key, Reading
from tests.sim.endpoint import SimEndpoint, Stats
from tests.sim.gossip import Gossip, open_batch
from tests.sim.network import CALLS, TOPICS, Wire
from tests.sim.recorders import RecordedPublication, RecordedSequences, recorders
from tests.sim.scenario import SpokeSpec, SubSpec
from tests.sim.world import Failure, Process

__all__ = ["SimSpoke"]

BACKOFF_FIRST, BACKOFF_MOST = 0.1, 5.0
REFUSED = (CloseCode.BANNED, CloseCode.NOT_ADMITTED)
ANSWERS = ("call.responded", "call.completed", "call.error")
QUESTIONS = ("call.requested", "call.aborted", "call.credit")
UNRELEASED = (MANAGED_GOSSIP, PENDING, SYNC)
"""Capabilities that released spokes do not know."""
RETRY = 0.02
"""Seconds until a program that found no room tries again."""


class SimLink:
    """spoke/link/link.py, as far as the other shells know it."""

    def __init__(self, process: Process, endpoint: SimEndpoint, options: SpokeOptions) -> None:
        self.clock, self.rng, self.options = process.clock, process.chance, options
        self.node_id, self.max_frame_bytes = endpoint.node_id, options.max_frame_bytes
        self._process, self.endpoint = process, endpoint
        self.wire: Wire | None = None
        self.up = False
        self.references = EventReferences(real.event_hash)

    def control(self, type: str, detail: Any) -> None:
        if self.wire is not None:
            self.wire.out(cast(Any, self._process)).send([encode(type, detail)], CALLS)

    def send(self, type: str, detail: Any) -> bool:
        """A call that is asked before the hub has registered would not be told that the connection ended."""
        frame = encode(type, detail)
        return self.up and self.wire is not None and self.wire.out(cast(Any, self._process)).send([frame], CALLS)

    def stats(self) -> Stats | None:
        return None if self.wire is None else self.endpoint.stats(self.wire.id)

    def send_topics(self, frames: list[bytes]) -> bool:
        return self.wire is not None and self.wire.out(cast(Any, self._process)).send(frames, TOPICS)


class SimSpoke(Process):
    """``dial`` tries to reach the hub of a NodeId and calls `opened` or `not_reached`. ``answerable``: what the hub
    that it is connected to could answer for, which only the judge asks."""

    def __init__(
        self,
        gossip: Gossip,
        name: str,
        node_id: str,
        spec: SpokeSpec,
        checker: Checker,
        asks: Asks,
        *,
        life: int,
        under_way: int,
        ticket: Ticket,
        dial: Callable[[SimSpoke, str], None],
        answerable: Callable[[SimSpoke], Iterable[tuple[Key, int]]],
    ) -> None:
        super().__init__(gossip.world, name, offset=spec.offset + 10.0 * life, rate=spec.rate)
        self.node_id, self.spec, self.checker = node_id, spec, checker
        self._dial, self._answerable, self._under_way = dial, answerable, under_way
        self.endpoint = SimEndpoint(self, node_id, gossip, released=spec.released)
        self.link = SimLink(self, self.endpoint, SpokeOptions(gossip=spec.gossips))
        self.banned = False
        self.breaks = 0
        """Connections to a hub that it had and lost."""
        self.speed, self.pause = spec.speed, spec.pause
        self._reading = False
        self._attempt = self._turn = 0
        self.hubs = KnownHubs(None)
        self.hubs.set_ticket(ticket)
        self._to_publish: dict[str, deque[Any]] = {}
        self._retrying = False
        self.subs: list[Subscription] = []
        self.specs: list[SubSpec | None] = []
        """Of each; None if its program has left it."""
        self.run(self._begin, asks)

    def _begin(self, asks: Asks) -> None:
        link, control = cast(Any, self.link), self.link.control
        self._recorders = recorders(self.world, self.checker)
        self.subscriptions = SubscriptionManager(control, link.clock, arriving=lambda: self.swarms.arriving())
        self.swarms = SpokeSwarms(link, self.subscriptions, lambda: self.publisher)

        def publication(topic: str, author: str, epoch: str, given: PublicationLimits) -> Any:
            limits = replace(given, unacked_events=self.spec.unacked, retained_events=self.spec.retained)
            return self._recorders["Publication"](topic, author, epoch, limits)

        self.publisher = Publisher(link, self.swarms, publication=publication)
        self.repairs = RepairResponder(link, self.swarms, self.publisher, open_batch=open_batch)
        self._parts = (self.subscriptions, self.publisher, self.swarms, self.repairs)
        self.calls = Calls(self, self.node_id, asks, self.link.send, control)
        self.answers = Answers(self, asks, self.calls, self.link.send, control)
        self.endpoint.of_swarms = self.swarms
        self.endpoint.batch_done = self._after_batch
        self._receivers: dict[str, Callable[[Any], None]] = {
            "hub.register": self._registered,
            "hub.error": self._complaint,
            "hub.realm": lambda detail: self.hubs.on_cluster_update(detail["hubs"]),
            **merge_controls(self._parts),
            **{type: self._to(self.calls.receive, type) for type in ANSWERS},
            **{type: self._to(self.answers.receive, type) for type in QUESTIONS},
        }

    @staticmethod
    def _to(receive: Callable[[str, Any], None], type: str) -> Callable[[Any], None]:
        return lambda detail: receive(type, detail)

    # -- its programs

    def subscribe(self, spec: SubSpec, before: Subscription | None = None) -> None:
        """``before``: it goes on from where the program of this one was."""
        since = (before.positions() if before is not None else None) or spec.since
        sub = Subscription(
            spec.patterns,
            since=since,
            policy=spec.policy,
            patience=spec.patience,
            bound=spec.bound,
            owner=cast(Any, self.subscriptions),
            gap_patience=self.subscriptions.repair_delays,
            sequences=partial(self._recorders["Sequences"], limits=SequenceLimits(trackers=spec.sequences)),
            under_way=self._under_way,
        )
        sequences = cast(RecordedSequences, sub._sequences)
        reading = Reading(f"{self.name}/{len(self.subs) + 1}", spec.patterns, since, spec.policy, sequences, sub)
        reading.few = spec.sequences < 100
        if before is not None and since is not spec.since:
            reading.before = self.reading_of(before)
        sequences.reading = self.checker.begins(reading)
        sequences.answerable = lambda: self._answerable(self)
        self.subs.append(sub)
        self.specs.append(spec)
        self.run(self.subscriptions.begin, sub)

    def leave(self, sub: Subscription) -> None:
        """Its program has enough of it."""
        self.specs[self.subs.index(sub)] = None
        self.run(self.subscriptions.end, sub)
        self.run(sub.finish, None)
        self.reading_of(sub)

    def wanted(self) -> list[tuple[SubSpec, Subscription]]:
        """The subscriptions that its programs make again when they are started again."""
        return [(spec, sub) for spec, sub in zip(self.specs, self.subs, strict=True) if spec is not None]

    def publish(self, topic: str, details: list[Any]) -> None:
        self._to_publish.setdefault(topic, deque()).extend(details)
        self.run(self._publish_on)

    def _publish_on(self) -> None:
        """Each topic's program publishes while there is room, and tries again when there was none."""
        for topic, details in self._to_publish.items():
            while details and self._has_room(topic):
                _at_once(self.publisher.publish(topic, details.popleft(), timeout=None))
            if (box := self.publisher._boxes.get(topic)) is not None and box.refused is not None:
                details.clear()  # AccessDenied to the program
        if any(self._to_publish.values()) and not self._retrying:
            self._retrying = True
            self.later(RETRY, self._retry)

    def _has_room(self, topic: str) -> bool:
        box = self.publisher._boxes.get(topic)
        return box is None or (box.refused is None and not box.publication.full)

    def _retry(self) -> None:
        self._retrying = False
        self._publish_on()

    def _after_batch(self) -> None:
        self.subscriptions.on_batch()
        for sub in self.subs:
            self._look(self.reading_of(sub))
        self._read_on()

    def _look(self, one: Reading) -> None:
        """Who is connected and has not been answered there yet cannot know what there is."""
        self.checker.look(one)
        wire = self.link.wire
        unheard = self.link.up and wire is not None and not one.over and one.told_on != wire.id
        if unheard and one.sub.verdict.startswith(("complete", "repaired")):
            raise Failure(f"{one.name}: all is called {one.sub.verdict} before the hub has said a word")

    def reading_of(self, sub: Subscription) -> Reading:
        reading = cast(RecordedSequences, sub._sequences).reading
        assert reading is not None
        reading.over = reading.over or sub._ended
        return reading

    def _read_on(self) -> None:
        if not self._reading and any(sub.queued for sub in self.subs):
            self._reading = True
            self.later(self.pause, self._read)

    def _read(self) -> None:
        self._reading = False
        for sub in self.subs:
            for _ in range(min(self.speed, sub.queued)):
                event = _at_once(sub.__anext__())
                meta = event.meta
                read = Event(event.type, meta["author"], meta["epoch"], meta["seq"], event.detail)
                self.checker.reads(self.reading_of(sub), read)
        self._read_on()

    def hurry(self) -> None:
        """Its programs read all they can from now on."""
        self.speed, self.pause = 1_000_000, 0.01
        self.run(self._read_on)

    # -- the link

    def keep(self) -> None:
        """From now on there is a connection, as far as the network lets."""
        if self.link.wire is None and not self.banned:
            self._dial(self, self.hubs.nth(self._turn).node_id)

    def not_reached(self) -> None:
        self._turn += 1
        if len(self.hubs) > 1 and self._turn % len(self.hubs):
            self.later(0.0, self.keep)  # to the next hub at once
            return
        most = min(BACKOFF_FIRST * 2**self._attempt, BACKOFF_MOST)
        self._attempt = min(self._attempt + 1, 16)
        self.later(self.chance.uniform(0.0, most), self.keep)

    def opened(self, wire: Wire) -> None:
        self.link.wire = self.endpoint.wires[wire.id] = wire
        operations = tuple(Operation(id, OPERATIONS[id]) for id in self.spec.offers)  # type: ignore[arg-type]
        gossips = self.spec.gossips
        registration = Registration(
            operations=operations,
            name=self.name,
            capabilities=self._known((BEGIN, PENDING, GOSSIP, MANAGED_GOSSIP) if gossips else (BEGIN, PENDING)),
            gossip=GossipAddress(addrs=tuple(self.endpoint.addrs())) if gossips else None,
        )
        self.link.control("hub.register", to_detail(registration))

    def _known(self, capabilities: Iterable[str]) -> tuple[str, ...]:
        return tuple(one for one in capabilities if not (self.spec.released and one in UNRELEASED))

    def arrived(self, wire: Wire, frames: list[bytes]) -> None:
        if wire is self.link.wire:
            self.run(self._arrived, wire, frames)

    def _arrived(self, wire: Wire, frames: list[bytes]) -> None:
        at = 0
        try:
            while at < len(frames):
                frame, taken = frames[at], 1
                message = decode(frame, Handed)
                receiver = self._receivers.get(message.type)
                if message.type == "topic.begin" and (tag := message.detail.get("tag")):
                    self.checker.by_tag[self.name, tag.partition(":")[0]].told_on = wire.id
                if receiver is not None:
                    receiver(message.detail)
                elif not message.type.startswith(RESERVED_PREFIXES):
                    if not self.link.references.verify_message(message, frame):
                        raise Failure(f"{self.name} takes {message.type} {message.meta} for another than was named")
                    rest = ([frame], 0) if self.link.references.known else (frames, at)
                    taken = self.subscriptions.on_event(message, *rest)
                at += taken
        except FrameError as error:
            raise Failure(f"{self.name} takes a message of the hub for a fault: {error}") from error
        self._after_batch()

    def has_room(self, wire: Wire) -> None:
        if wire is self.link.wire:
            self.run(self.publisher.on_hub_writable)

    def ended(self, wire: Wire, code: int | None) -> None:
        if wire is not self.link.wire:
            return
        was_up, self.link.up, self.link.wire = self.link.up, False, None
        self.endpoint.wires.pop(wire.id, None)
        self.banned = self.banned or code in REFUSED
        if was_up:
            self.breaks += 1
            self._attempt = 0
            self.run(self._down)
        self.not_reached()

    # -- what the hub says

    def _registered(self, detail: Any) -> None:
        if not self.link.up:
            self.link.up = True
            said = parse(detail, from_hub=True)
            said = replace(said, capabilities=self._known(said.capabilities))
            hub = ConnectedHub(self._hub_id(), said, self.link.max_frame_bytes)
            for part in self._parts:
                part.on_hub_connected(hub)

    def _hub_id(self) -> str:
        assert self.link.wire is not None
        return str(self.link.wire.hub.node_id)

    def _down(self) -> None:
        for part in reversed(self._parts):
            part.on_hub_disconnected()
        self.calls.lost()
        self.answers.lost()

    def _complaint(self, detail: Any) -> None:
        for part in self._parts if isinstance(detail.get("about"), str) else ():
            part.on_refusal(HubRefusal(detail["code"], detail["message"], detail["about"], detail.get("action")))

    # -- the judge

    def epochs(self) -> set[tuple[str, str]]:
        """(topic, epoch) of what it publishes."""
        return {(topic, box.publication.epoch) for topic, box in self.publisher._boxes.items()}

    @property
    def busy(self) -> str | None:
        if self.banned:
            return None
        if not self.link.up or self.link.wire is None or self.link.wire.over:
            return f"{self.name}: not connected"
        for topic, box in self.publisher._boxes.items():
            if box.refused is None and (box.unsent or box.publication.unacked or self._to_publish.get(topic)):
                return f"{self.name}: {topic} has {box.publication.unacked} unacknowledged"
        for sub in self.subs:
            if not sub._ended and (sub.queued or sub.paused or sub.next_due() is not None):
                return f"{self.name}: {sub.patterns} has {sub.queued} queued, is due at {sub.next_due()}"
        parts = (self.calls.busy, self.answers.busy)
        return next((f"{self.name}: {part}" for part in parts if part), None)

    @property
    def asks(self) -> bool:
        """Whether its hub has yet to answer where a subscription is."""
        return not self.banned and any(sub.questions for sub in self.subs if not sub._ended)

    def check(self) -> None:
        for box in self.publisher._boxes.values():
            cast(RecordedPublication, box.publication).check()
        self.calls.check()
        self.answers.check()


def _at_once(waiting: Any) -> Any:
    """What a coroutine gives that has nothing to wait for."""
    try:
        waiting.send(None)
    except StopIteration as done:
        return done.value
    raise Failure("a program waits where it should not")
