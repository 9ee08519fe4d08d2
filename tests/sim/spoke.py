"""A simulated spoke: the real subscription manager, publisher, swarms and repair responder on a simulated link.

Most parts that need asyncio tasks are mirrored instead. `SimLink` and the connection handling of `SimSpoke` follow
broker/spoke/link/link.py, and `SimSpoke` notifies its components as broker/spoke/runtime.py does. Calls are in
calls.py. Being dialled, invites and the 8 MiB backlog of calls are not simulated.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Mapping
from dataclasses import replace
from functools import partial
from typing import Any, cast

from broker.errors import FrameError
from broker.events import Event as PublicEvent
from broker.protocol.codec import decode, encode
from broker.protocol.registration import GossipAddress, Operation, Registration, parse, to_detail
from broker.protocol.ticket import Ticket
from broker.protocol.topics.publication import PublicationLimits
from broker.protocol.topics.sequence import SequenceLimits
from broker.protocol.wire import (
    BEGIN,
    PENDING,
    RESERVED_PREFIXES,
    STARTS,
    STARTS_AT_LAST,
    CloseCode,
)
from broker.spoke.component import ConnectedHub, Control, HubRefusal, add_controls, merge_controls
from broker.spoke.gossip.repairs import RepairResponder
from broker.spoke.gossip.swarms import SpokeSwarms
from broker.spoke.link.hubs import KnownHubs
from broker.spoke.link.stamps import StampKeeper
from broker.spoke.options import SpokeOptions
from broker.spoke.runtime import GOSSIP_CAPABILITIES
from broker.spoke.topics.manager import SubscriptionManager
from broker.spoke.topics.publisher import Publisher
from broker.spoke.topics.subscription import Subscription
from tests.sim.call_checker import CallChecker
from tests.sim.calls import OPERATIONS, SimCallee, SimCaller
from tests.sim.checker import Checker, Event, Key, SubscriptionRecord
from tests.sim.endpoint import SimEndpoint, Stats
from tests.sim.gossip import Gossip, open_batch
from tests.sim.loop import run_now
from tests.sim.network import CALLS, TOPICS, SimConnection
from tests.sim.recorders import RecordedPublication, RecordedSequences, recorders
from tests.sim.scenario import SpokeSpec, SubSpec
from tests.sim.world import Failure, Process

__all__ = ["SimSpoke"]

BACKOFF_FIRST, BACKOFF_MAX = 0.1, 5.0
REFUSAL_CODES = (CloseCode.BANNED, CloseCode.NOT_ADMITTED)
RESPONSE_TYPES = ("call.responded", "call.completed", "call.error")
REQUEST_TYPES = ("call.requested", "call.aborted", "call.credit")
RETRY_DELAY = 0.02
"""Seconds after which an application retries a publish that found the buffer full."""


class SimLink:
    """Stands in for the `Link` of broker/spoke/link/link.py, with only what the components use."""

    def __init__(self, process: Process, endpoint: SimEndpoint, options: SpokeOptions) -> None:
        self.clock, self.rng, self.options = process.clock, process.rng, options
        self.node_id, self.max_frame_bytes = endpoint.node_id, options.max_frame_bytes
        self.future_node_id = self.node_id
        self.hub_is_plain = False
        self._process, self.endpoint = process, endpoint
        self.connection: SimConnection | None = None
        self.up = False

    @property
    def hub_node_id(self) -> str:
        assert self.connection is not None
        return str(self.connection.hub.node_id)

    def control(self, type: str, detail: Any) -> None:
        if self.connection is not None:
            self.connection.out(cast(Any, self._process)).send([encode(type, detail)], CALLS)

    def send_control_frame(self, frame: bytes) -> None:
        assert self.connection is not None
        self.connection.out(cast(Any, self._process)).send([frame], CALLS)

    def send(self, type: str, detail: Any) -> bool:
        """Send a call message, or return False before registration, when the call would not learn of a disconnect."""
        frame = encode(type, detail)
        return (
            self.up
            and self.connection is not None
            and self.connection.out(cast(Any, self._process)).send([frame], CALLS)
        )

    def failure_summary(self) -> str | None:
        return None if self.up else "not connected"

    def stats(self) -> Stats | None:
        return None if self.connection is None else self.endpoint.stats(self.connection.id)

    def send_topics(self, frames: list[bytes]) -> bool:
        return self.connection is not None and self.connection.out(cast(Any, self._process)).send(frames, TOPICS)


class SimSpoke(Process):
    """One spoke process in a simulated run, with the applications that publish and read on it.

    ``dial`` connects to the hub with a NodeId, and later calls `on_opened` or `on_dial_failed`. ``known_at_hub`` lists,
    for the checker only, the events for which the spoke's hub could answer a repair request.
    """

    def __init__(
        self,
        gossip: Gossip,
        name: str,
        node_id: str,
        spec: SpokeSpec,
        checker: Checker,
        call_checker: CallChecker,
        *,
        incarnation: int,
        max_in_transit: int,
        ticket: Ticket,
        dial: Callable[[SimSpoke, str], None],
        known_at_hub: Callable[[SimSpoke], Iterable[tuple[Key, int]]],
    ) -> None:
        super().__init__(gossip.world, name, offset=spec.offset + 10.0 * incarnation, rate=spec.rate)
        self.node_id, self.spec, self.checker = node_id, spec, checker
        self._dial, self._known_at_hub, self._max_in_transit = dial, known_at_hub, max_in_transit
        self.endpoint = SimEndpoint(self, node_id, gossip, route=spec.route)
        self.link = SimLink(self, self.endpoint, SpokeOptions(gossip=spec.gossips and not spec.is_basic))
        self.banned = False
        self.breaks = 0
        """Number of established hub connections that the spoke has lost."""
        self.speed, self.pause = spec.speed, spec.pause
        self._reading = False
        self._attempt = self._turn = 0
        self.hubs = KnownHubs(None)
        self.hubs.set_ticket(ticket)
        self._to_publish: dict[str, deque[Any]] = {}
        self._retrying = False
        self.on_read: Callable[[Event], None] = lambda _event: None
        """Called with each event that the application reads from ``subs``."""
        self.subs: list[Subscription] = []
        self.specs: list[SubSpec | None] = []
        """The options of each subscription in ``subs``, or None once the application has ended it."""
        self.run(self._build, call_checker)

    def _build(self, call_checker: CallChecker) -> None:
        link, control = cast(Any, self.link), self.link.control
        self._recorders = recorders(self.world, self.checker)
        self.subscriptions = SubscriptionManager(control, link.clock, arriving=lambda: self.swarms.arriving())
        self.swarms = SpokeSwarms(link, self.subscriptions, lambda: self.publisher)

        def publication(topic: str, publisher: str, epoch: str, given: PublicationLimits) -> Any:
            limits = replace(given, unacked_events=self.spec.unacked, retained_events=self.spec.retained)
            return self._recorders["Publication"](topic, publisher, epoch, limits)

        self.publisher = Publisher(link, self.swarms, publication=publication)
        self.repairs = RepairResponder(link, self.swarms, self.publisher, open_batch=open_batch)
        self._components = (self.subscriptions, self.publisher, self.swarms, self.repairs)
        self._writers = (self.publisher,)
        self.stamps = StampKeeper(link) if self.spec.keeps_stamps else None
        self.calls = SimCaller(self, self.node_id, call_checker, self.link.send, control)
        self.callee = SimCallee(self, call_checker, self.calls, self.link.send, control)
        self.endpoint.swarm_handler = self.swarms
        self.endpoint.batch_done = self._after_batch
        self._receivers: dict[str, Callable[[Any], None]] = {
            "hub.register": self._on_registered,
            "hub.error": self._on_refusal,
            "hub.realm": lambda detail: self.hubs.on_cluster_update(detail["hubs"], link.hub_node_id),
            **merge_controls(self._components),
            **(self.stamps.controls if self.stamps else {}),
            **{type: self._bind_type(self.calls.receive, type) for type in RESPONSE_TYPES},
            **{type: self._bind_type(self.callee.receive, type) for type in REQUEST_TYPES},
        }

    @staticmethod
    def _bind_type(receive: Callable[[str, Any], None], type: str) -> Callable[[Any], None]:
        return lambda detail: receive(type, detail)

    # -- the application

    def add_component(self, component: Any, controls: Mapping[str, Control] | None = None) -> None:
        """Attach a further component of a real spoke, before the first connection."""
        self._components += (component,)
        self._writers += (component,)
        add_controls(self._receivers, controls or component.controls)

    def subscribe(self, spec: SubSpec, before: Subscription | None = None) -> None:
        """Start a subscription, resuming from the positions of ``before`` if given."""
        since = (before.positions() if before is not None else None) or spec.since
        sub = Subscription(
            spec.patterns,
            since=since,
            policy=spec.policy,
            patience=spec.max_block,
            bound=spec.bound,
            owner=cast(Any, self.subscriptions),
            gap_patience=self.subscriptions.repair_delays,
            sequences=partial(self._recorders["Sequences"], limits=SequenceLimits(trackers=spec.sequences)),
            under_way=self._max_in_transit,
        )
        sub._checkpoints.max_covered = spec.covered
        sequences = cast(RecordedSequences, sub._sequences)
        record = SubscriptionRecord(
            f"{self.name}/{len(self.subs) + 1}", spec.patterns, since, spec.policy, sequences, sub
        )
        record.small_table = spec.sequences < 100
        if before is not None and since is not spec.since:
            record.before = self.record_of(before)
        sequences.record = self.checker.add_subscription(record)
        sequences.has_hub = lambda: self.subscriptions.connected
        sequences.known_at_hub = lambda: self._known_at_hub(self)
        self.subs.append(sub)
        self.specs.append(spec)
        self.run(self.subscriptions.begin, sub)

    def leave(self, sub: Subscription) -> None:
        """End a subscription as its application would."""
        self.specs[self.subs.index(sub)] = None
        self.run(self.subscriptions.end, sub)
        self.run(sub.finish, None)
        self.record_of(sub)

    def wanted(self) -> list[tuple[SubSpec, Subscription]]:
        """Return the subscriptions that the application opens again after a restart."""
        return [(spec, sub) for spec, sub in zip(self.specs, self.subs, strict=True) if spec is not None]

    def publish(self, topic: str, details: list[Any]) -> None:
        self._to_publish.setdefault(topic, deque()).extend(details)
        self.run(self._publish_queued)

    def _publish_queued(self) -> None:
        """Publish the queued events of each topic until its buffer is full, and schedule a retry for the rest."""
        for topic, details in self._to_publish.items():
            while details and self.has_room(topic):
                run_now(self.publisher.publish(topic, details.popleft(), timeout=None))
            if (outbox := self.publisher._boxes.get(topic)) is not None and outbox.refused is not None:
                details.clear()  # the application would get AccessDenied
        if any(self._to_publish.values()) and not self._retrying:
            self._retrying = True
            self.later(RETRY_DELAY, self._retry)

    def has_room(self, topic: str) -> bool:
        outbox = self.publisher._boxes.get(topic)
        return outbox is None or (outbox.refused is None and not outbox.publication.full)

    def _retry(self) -> None:
        self._retrying = False
        self._publish_queued()

    def _after_batch(self) -> None:
        self.subscriptions.on_batch()
        for sub in self.subs:
            self._check_verdict(self.record_of(sub))
        self._schedule_read()

    def _check_verdict(self, one: SubscriptionRecord) -> None:
        """Check a subscription's verdicts, which must not be complete before the hub has replied on this connection."""
        self.checker.check(one)
        connection = self.link.connection
        unanswered = self.link.up and connection is not None and not one.ended and one.replied_on != connection.id
        if unanswered and one.sub.verdict.startswith(("complete", "repaired")):
            raise Failure(f"{one.name}: the verdict is {one.sub.verdict} before the hub has replied")

    def record_of(self, sub: Subscription) -> SubscriptionRecord:
        record = cast(RecordedSequences, sub._sequences).record
        assert record is not None
        record.ended = record.ended or sub._ended
        return record

    def _schedule_read(self) -> None:
        if not self._reading and any(sub.queued for sub in self.subs):
            self._reading = True
            self.later(self.pause, self._read)

    def _read(self) -> None:
        self._reading = False
        for sub in self.subs:
            for _ in range(min(self.speed, sub.queued)):
                event = run_now(sub.__anext__())
                meta = event.meta
                read = Event(event.type, meta["author"], meta["epoch"], meta["seq"], event.detail)
                if meta.get("again"):
                    self.checker.on_read_again(self.record_of(sub), read)
                    continue
                self.checker.on_read(self.record_of(sub), read)
                self.on_read(read)
        self._schedule_read()

    def hurry(self) -> None:
        """Make the application read at full speed from now on."""
        self.speed, self.pause = 1_000_000, 0.01
        self.run(self._schedule_read)

    # -- the link

    def connect(self) -> None:
        """Dial the next hub, unless the spoke is connected or banned."""
        if self.link.connection is None and not self.banned:
            self._dial(self, self.hubs.nth(self._turn).node_id)

    def on_dial_failed(self) -> None:
        self._turn += 1
        if len(self.hubs) > 1 and self._turn % len(self.hubs):
            self.later(0.0, self.connect)  # try the next hub immediately
            return
        max_delay = min(BACKOFF_FIRST * 2**self._attempt, BACKOFF_MAX)
        self._attempt = min(self._attempt + 1, 16)
        self.later(self.rng.uniform(0.0, max_delay), self.connect)

    def on_opened(self, connection: SimConnection) -> None:
        self.link.connection = self.endpoint.connections[connection.id] = connection
        operations = tuple(Operation(id, OPERATIONS[id]) for id in self.spec.offers)  # type: ignore[arg-type]
        capabilities = (BEGIN,) if self.spec.is_basic else (BEGIN, PENDING, STARTS, STARTS_AT_LAST)
        gossips = self.link.options.gossip
        if gossips:
            capabilities += GOSSIP_CAPABILITIES
        registration = Registration(
            operations=operations,
            name=self.name,
            capabilities=(*capabilities, *self.spec.capabilities),
            gossip=GossipAddress(addrs=tuple(self.endpoint.addrs())) if gossips else None,
        )
        detail = to_detail(registration)
        if self.stamps:
            self.stamps.extend_registration(detail)
        self.link.control("hub.register", detail)

    def on_frames(self, connection: SimConnection, frames: list[bytes]) -> None:
        if connection is self.link.connection:
            self.run(self._handle_frames, connection, frames)

    def _handle_frames(self, connection: SimConnection, frames: list[bytes]) -> None:
        at = 0
        try:
            while at < len(frames):
                frame, consumed = frames[at], 1
                message = decode(frame, PublicEvent)
                receiver = self._receivers.get(message.type)
                if message.type == "topic.begin" and (tag := message.detail.get("tag")):
                    self.checker.by_tag[self.name, tag.partition(":")[0]].replied_on = connection.id
                if message.type == STARTS:
                    self.checker.count("abridged replies and starts")
                if receiver is not None:
                    receiver(message.detail)
                elif not message.type.startswith(RESERVED_PREFIXES):
                    consumed = self.subscriptions.on_event(message, frames, at)
                at += consumed
        except FrameError as error:
            raise Failure(f"{self.name} rejects a message from the hub: {error}") from error
        self._after_batch()

    def on_writable(self, connection: SimConnection) -> None:
        if connection is self.link.connection:
            for component in self._writers:
                self.run(component.on_hub_writable)

    def on_closed(self, connection: SimConnection, code: int | None) -> None:
        if connection is not self.link.connection:
            return
        was_up, self.link.up, self.link.connection = self.link.up, False, None
        self.endpoint.connections.pop(connection.id, None)
        self.banned = self.banned or code in REFUSAL_CODES
        if was_up:
            self.breaks += 1
            self._attempt = 0
            self.run(self._on_disconnected)
        self.on_dial_failed()

    # -- messages from the hub

    def _on_registered(self, detail: Any) -> None:
        if not self.link.up:
            self.link.up = True
            registration = parse(detail, from_hub=True)
            hub = ConnectedHub(self.link.hub_node_id, registration, self.link.max_frame_bytes)
            for component in self._components:
                component.on_hub_connected(hub)

    def _on_disconnected(self) -> None:
        for component in reversed(self._components):
            component.on_hub_disconnected()
        self.calls.on_connection_lost()
        self.callee.on_connection_lost()

    def _on_refusal(self, detail: Any) -> None:
        if not isinstance(detail.get("about"), str):
            return
        for about in (*detail.get("also", ()), detail["about"]):
            for component in self._components:
                component.on_refusal(HubRefusal(detail["code"], detail["message"], about, detail.get("action")))

    # -- checks

    def epochs(self) -> set[tuple[str, str]]:
        """Return the topic and epoch of each sequence that the spoke publishes."""
        return {(topic, outbox.publication.epoch) for topic, outbox in self.publisher._boxes.items()}

    @property
    def is_connected(self) -> bool:
        """Whether frames can pass between the spoke and a hub now, whatever either of them believes."""
        connection = self.link.connection
        if connection is None or not self.link.up or connection.ended or connection.stalled:
            return False
        return all(end.alive and not end.frozen for end in (self, connection.hub))

    @property
    def busy(self) -> str | None:
        """Describe the work that the spoke still has in progress, or return None if it is idle."""
        if self.banned:
            return None
        if not self.link.up or self.link.connection is None or self.link.connection.ended:
            return f"{self.name}: not connected"
        for topic, outbox in self.publisher._boxes.items():
            if outbox.refused is None and (outbox.unsent or outbox.publication.unacked or self._to_publish.get(topic)):
                return f"{self.name}: {topic} has {outbox.publication.unacked} unacknowledged"
        for sub in self.subs:
            if not sub._ended and (sub.queued or sub.paused or sub.next_due() is not None):
                return f"{self.name}: {sub.patterns} has {sub.queued} queued, is due at {sub.next_due()}"
        components = (self.calls.busy, self.callee.busy)
        return next((f"{self.name}: {component}" for component in components if component), None)

    @property
    def awaits_hub_reply(self) -> bool:
        """Return whether a subscription is waiting for the hub to report its position."""
        return not self.banned and any(sub.handshake.open_requests for sub in self.subs if not sub._ended)

    def check(self) -> None:
        for outbox in self.publisher._boxes.values():
            cast(RecordedPublication, outbox.publication).check()
        self.calls.check()
        self.callee.check()
