"""The swarms of a spoke: which it is in, what comes from them, and what it sends into them.

One topic has one machine (protocol/gossip/membership.py) and, while it moves to a new generation, two swarms. What
comes is decoded and handed to the subscriptions as if it had come by stream: certainty is their business, and what a
swarm lost is asked for like any other hole. Not here: answers to others' questions (repairs.py), and when an author's
events go this way (publisher.py).
"""

from __future__ import annotations

import asyncio
import logging
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from typing import Any, Final

from broker.errors import Closed, ConnectError, FrameError, TopicError
from broker.events import Event
from broker.protocol.codec import Parts, Run, decode, decode_batch, decode_parts
from broker.protocol.gossip import membership as m
from broker.protocol.gossip.pacing import REPORT_EVENTS
from broker.protocol.gossip.progress import REPORT_BYTES
from broker.protocol.gossip.references import Frame, split_runs
from broker.protocol.messages import Contact, InvitationMessage, PeerList
from broker.protocol.reports.sizes import stream_bytes
from broker.protocol.topics.patterns import check_topic, matches
from broker.protocol.wire import MANAGED_GOSSIP, CloseCode
from broker.runtime.clock import Alarm
from broker.spoke.component import Component, ConnectedHub, HubRefusal
from broker.spoke.gossip.swarm import GossipedSequence, SwarmTopic
from broker.spoke.link.link import Link
from broker.spoke.topics.manager import SubscriptionManager
from broker.spoke.topics.publisher import Publisher

__all__ = ["JOIN_TIMEOUT", "SpokeSwarms"]

log = logging.getLogger("broker.spoke")

MAX_SWARMS: Final = 1_000
"""Topics in whose swarms one spoke is; it is fed by stream on any more."""
MAX_HEADS: Final = 256
"""Of them, those that a hub is told of after a reconnect: the last that spoke."""
REPAIR_DELAY_RANGE: Final = (0.25, 0.5)
"""Seconds before a gap is asked for, drawn once by topic: a swarm brings batches out of order, mends what its tree
missed in 0.2 s, and a thousand spokes that miss the same one should not ask at once."""
REPAIR_DELAY_ROUND_TRIPS: Final = 12
MAX_ROUND_TRIP_DELAY: Final = 1.2
"""Round trips to the hub that are added to that, and the most seconds: the swarm waits for ten before it mends its tree
(gossip_ext/src/wire/tree.rs)."""
CHUNK_TIMEOUT: Final = 2.0
"""Seconds without a chunk after which the rest of a large event is asked for by stream."""
GAUGE_COUNTERS: Final = ("neighbours", "queued_events", "kept_bytes", "chunk_bytes")
"""Counters of a swarm that are no totals."""
ACTIVITY_INTERVAL: Final = 0.25
"""Seconds between two words to a machine that its swarm is heard: it reckons in seconds, and events come faster."""
JOIN_TIMEOUT: Final = 10.0
"""Seconds that a program waits for a swarm that it wants."""
Batch = list[Frame] | Parts | int
"""Of a checked batch its events, in full or in parts, or how many they are."""


@dataclass(slots=True)
class _Handle:
    """What an inbox item's swarm is, and when its topic's machine was last told that it is heard."""

    topic: SwarmTopic
    id: str
    notified_at: float = float("-inf")


class SpokeSwarms(Component):
    """All swarms of a spoke: broker.runtime.ffi.SwarmHandler, and the publisher's Carrier."""

    def __init__(self, link: Link, subscriptions: SubscriptionManager, publisher: Callable[[], Publisher]) -> None:
        self._link, self._subscriptions, self._publisher, self._clock = link, subscriptions, publisher, link.clock
        self.controls = {"topic.swarm": self.on_invitation, "hub.peers": self.on_peers}
        self._topics: dict[str, SwarmTopic] = {}
        self._handles: dict[int, _Handle] = {}
        self._alarm = Alarm(link.clock, self._tick)
        self._counts: Counter[str] = Counter()
        self._managed = False
        """Whether the hub, or the last one, has the capability ``gossip/2``."""
        self._denied: set[str] = set()
        """Topics whose swarm the program has asked for and the present hub has refused."""
        self._stream_only: set[str] = set()
        """Patterns of topics that the program wants by stream alone."""

    @property
    def has_swarms(self) -> bool:
        """Whether this spoke is in one."""
        return bool(self._handles)

    # What the program wants.

    async def join(self, topic: str, timeout: float = JOIN_TIMEOUT) -> None:
        """Asks for a swarm of this topic, and returns when it is heard, or when this spoke turns out to be served by
        stream. TopicError when the hub will have none."""
        check_topic(topic)
        if not self._link.options.gossip:
            raise TopicError(f"{topic}: this spoke does not gossip (SpokeOptions.gossip)", code="NO_SWARM")
        entry = self._get_or_create(topic)
        if self._is_join_finished(entry):
            entry.join_finished = True
            return
        waiter: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        entry.waiters.append(waiter)
        try:
            async with asyncio.timeout(timeout):
                self._step(entry, m.GossipRequested())
                await waiter
        except TimeoutError:
            if entry.swarms and self._link.up:
                entry.join_finished = True
                log.info("%s: no member of the swarm was reached in %g s; the topic comes by stream", topic, timeout)
                return
            self._step(entry, m.SwarmRefused())
            raise ConnectError(f"{topic}: the hub named no swarm within {timeout:g} s; is it connected?") from None
        finally:
            entry.waiters.remove(waiter)
            if entry.membership.idle:
                self._forget(entry)

    @staticmethod
    def _is_join_finished(entry: SwarmTopic) -> bool:
        machine = entry.membership
        return (machine.joined or machine.in_reserve) and machine.mode in (None, "gossip")

    def _wake(self, entry: SwarmTopic) -> None:
        if self._is_join_finished(entry):
            entry.join_finished = True
            for waiter in entry.waiters:
                if not waiter.done():
                    waiter.set_result(None)

    def carries(self, topic: str) -> bool:
        """Whether this spoke receives or publishes a topic by gossip now."""
        entry = self._topics.get(topic)
        return self.is_open(topic) or (entry is not None and entry.membership.joined and entry.membership.mode == "hub")

    def arriving(self) -> Iterator[tuple[str, str, str, int]]:
        """Topic, author, epoch and number of the large events whose chunks are arriving."""
        for entry in self._topics.values():
            for swarm in entry.swarms.values():
                yield from ((entry.name, *event) for event in swarm.arriving(CHUNK_TIMEOUT))

    def join_finished(self, topic: str) -> bool:
        """Whether a swarm of this topic has been heard since it was joined, or there is none to wait for."""
        return topic in self._denied or ((entry := self._topics.get(topic)) is not None and entry.join_finished)

    def use_stream_only(self, pattern: str) -> None:
        """From now on these topics come by stream alone."""
        self._stream_only.add(pattern)
        for topic, entry in list(self._topics.items()):
            if matches(pattern, topic):
                self._step(entry, m.Dismissed())

    # What the hub says.

    def on_invitation(self, detail: Any) -> None:
        """``topic.swarm``."""
        said = InvitationMessage.read(detail)
        topic, entry = said.topic, self._topics.get(said.topic)
        if said.id is None and entry is not None:
            self._step(entry, m.Dismissed())
        elif said.id is None or not self._may_join(topic):
            self._send_state(topic, m.SendState(said.generation, False, 0))
        else:
            entry = self._get_or_create(topic)
            entry.hubs, entry.publishers = said.hubs, None if said.authors is None else frozenset(said.authors)
            for swarm in entry.swarms.values():
                swarm.allow(hubs=said.hubs, authors=_sorted(entry.publishers))
            self._step(
                entry,
                m.Invited(
                    said.id, said.generation, self._learn_addresses(said.bootstrap), said.hubs, said.mode, said.reserve
                ),
            )
            self._wake(entry)
            self._publisher().update_route(topic)

    def _may_join(self, topic: str) -> bool:
        if not self._link.options.gossip or any(matches(pattern, topic) for pattern in self._stream_only):
            return False
        room = topic in self._topics or len(self._topics) < MAX_SWARMS
        self._counts["declined"] += not room
        return room

    def _learn_addresses(self, bootstrap: tuple[Contact, ...]) -> tuple[str, ...]:
        """The NodeIds of others; where they are is learnt."""
        endpoint = self._link.endpoint
        assert endpoint is not None
        others = [peer for peer in bootstrap if peer.id != endpoint.node_id]
        for peer in others:
            try:
                endpoint.learn(peer.id, peer.addrs, peer.relays)
            except ValueError as error:
                raise FrameError(f"topic.swarm: bootstrap: {error}", close_code=CloseCode.BAD_MESSAGE) from None
        return tuple(peer.id for peer in others)

    def on_peers(self, detail: Any) -> None:
        """``hub.peers``: who may gossip with this spoke."""
        said = PeerList.read(detail)
        if self._link.endpoint is not None and self._link.options.gossip:
            try:
                self._link.endpoint.admit_peers(said.add, said.remove, full=said.full, framed=True)
            except ValueError as error:
                raise FrameError(f"hub.peers: {error}", close_code=CloseCode.BAD_MESSAGE) from None

    def on_refusal(self, complaint: HubRefusal) -> None:
        code, message, topic, action = complaint
        if code == "ACCESS_DENIED" and action == "subscribe" and (entry := self._topics.get(topic)) is not None:
            # A member can read, so a spoke that may only publish does so by stream.
            if len(self._denied) >= MAX_SWARMS:
                self._denied.clear()
            self._denied.add(topic)
            for waiter in entry.waiters:
                if not waiter.done():
                    waiter.set_result(None)
            self._step(entry, m.SwarmRefused())
        if code == "NO_SWARM" and (entry := self._topics.get(topic)) is not None:
            error = TopicError(f"{topic}: the hub will have no swarm for it: {message}", code="NO_SWARM")
            for waiter in entry.waiters:
                if not waiter.done():
                    waiter.set_exception(error)
            self._step(entry, m.SwarmRefused())

    def on_hub_connected(self, hub: ConnectedHub) -> None:
        """After the subscriptions were made: the hub hears where we are, and what it may lack."""
        self._managed = MANAGED_GOSSIP in hub.registration.capabilities
        self._require_direct_paths(self._managed)
        self._denied.clear()
        if not self._topics and self._link.options.gossip and self._link.endpoint is not None:
            # Whom it let in before may be banned by now, and the hub tells of peers with the first swarm.
            self._link.endpoint.admit_peers([], full=True, framed=True)
        for entry in list(self._topics.values()):
            self._step(entry, m.HubUp())
            for (author, epoch), source in list(entry.sequences.items())[-MAX_HEADS:]:
                if author != self._own_id() and source.newest:
                    self._report(entry, author, epoch, source)

    def _require_direct_paths(self, required: bool) -> None:
        """While a hub can serve everybody by stream, forwarding through a relay would only cost more."""
        if self._link.endpoint is not None:
            self._link.endpoint.gossip_direct_only(required)

    def on_hub_disconnected(self) -> None:
        self._require_direct_paths(False)
        for entry in list(self._topics.values()):
            self._step(entry, m.HubDown())

    def close(self) -> None:
        """Leaves everything. What is queued still goes, for a moment."""
        self._alarm.cancel()
        for entry in self._topics.values():
            for waiter in entry.waiters:
                if not waiter.done():
                    waiter.set_exception(Closed("the spoke was closed"))
            for swarm in entry.swarms.values():
                swarm.leave()
        self._topics.clear()
        self._handles.clear()

    # What the swarms bring (broker.runtime.ffi.SwarmHandler).

    def neighbour(self, swarm: int, node_id: str, up: bool) -> None:
        if (handle := self._handles.get(swarm)) is not None:
            self._step(handle.topic, m.NeighbourChanged(handle.id, node_id, up))
            self._publisher().update_route(handle.topic.name)

    def gossiped(self, swarm: int, author: str, epoch: str, first_seq: int, events: Batch) -> None:
        if (handle := self._handles.get(swarm)) is not None:
            self.accept_batch(handle.topic.name, author, epoch, first_seq, events)
            self._note_activity(handle)

    def headed(self, swarm: int, author: str, epoch: str, seq: int) -> None:
        if (handle := self._handles.get(swarm)) is None:
            return
        topic = handle.topic
        if not seq and author in topic.hubs:
            self._step(topic, m.HeartbeatReceived(handle.id))
            return
        self._record_received(topic, author, epoch, seq, 0)
        self._subscriptions.on_swarm_head(topic.name, author, epoch, seq)
        self._note_activity(handle)

    def _note_activity(self, handle: _Handle) -> None:
        now = self._clock.monotonic()
        if now >= handle.notified_at + ACTIVITY_INTERVAL:
            handle.notified_at = now
            self._step(handle.topic, m.MessageReceived(handle.id))

    def lagged(self, swarm: int) -> None:
        """What is gone shows by its numbers, and the swarm counts how often; the hub is told, for its pacing."""
        if (handle := self._handles.get(swarm)) is not None:
            self._step(handle.topic, m.Overrun(handle.id))

    def swarm_drained(self, swarm: int) -> None:
        if (handle := self._handles.get(swarm)) is not None:
            self._publisher().update_route(handle.topic.name)

    def accept_batch(self, topic: str, author: str, epoch: str, first_seq: int, batch: Batch) -> None:
        """A checked batch, from a swarm or from somebody who was asked for it. What is only named is a hole."""
        if (entry := self._topics.get(topic)) is None or (
            entry.publishers is not None and author not in entry.publishers
        ):
            self._counts["uninvited"] += 1
            return
        count = batch if isinstance(batch, int) else batch[0] if isinstance(batch, tuple) else len(batch)
        self._record_received(entry, author, epoch, first_seq + count - 1, _size(batch))
        if not self._subscriptions.wants(topic):
            return
        try:
            found: list[tuple[int, Sequence[Event]]]
            if isinstance(batch, int):
                found = [(first_seq, Run(range(first_seq, first_seq + count), topic, author, epoch, Event))]
            elif isinstance(batch, tuple):
                found = [(first_seq, decode_parts(batch, topic, author, epoch, first_seq, Event))]
            else:
                self._link.references.add_batch(topic, author, epoch, first_seq, batch)
                found = [(seq, decode_batch(run, Event)) for seq, run in split_runs(first_seq, batch)]
        except FrameError as error:
            self._counts["unreadable"] += 1
            log.warning("%s: a batch of %s, signed, of events that are none: %s", topic, author[:10], error)
            return
        for seq, events in found:
            if events:
                size = stream_bytes(topic, first_seq, batch) * len(events) // count
                self._subscriptions.on_gossip(topic, author, epoch, seq, events, size=size)
            else:
                self._subscriptions.on_swarm_head(topic, author, epoch, seq)

    # What goes into them (broker.spoke.topics.publisher.Carrier).

    def is_open(self, topic: str) -> bool:
        entry = self._topics.get(topic)
        if (
            entry is None
            or not entry.membership.ids
            or (entry.publishers is not None and self._own_id() not in entry.publishers)
        ):
            return False
        return entry.membership.mode in (None, "gossip") or (entry.membership.mode == "hub" and not self._link.up)

    def publish(self, topic: str, epoch: str, first_seq: int, frames: list[bytes]) -> bool:
        entry = self._topics[topic]
        for index, id in enumerate(entry.membership.ids):
            if not entry.swarms[id].publish(epoch, first_seq, frames) and not index:
                return False  # of the generation to come, what finds no room is a hole there
        now = self._clock.monotonic()
        entry.heads.on_publish(now)
        self._schedule(entry)
        entry.record(self._own_id(), epoch, first_seq + len(frames) - 1)
        if self._subscriptions.wants(topic):  # nobody else brings us our own
            events = [decode(frame, Event) for frame in frames]
            self._subscriptions.on_gossip(topic, self._own_id(), epoch, first_seq, events, size=sum(map(len, frames)))
            self._subscriptions.on_batch()
        return True

    def message_bytes(self, topic: str) -> int:
        entry = self._topics[topic]
        return min((entry.swarms[id].message_bytes() for id in entry.membership.ids), default=0)

    def max_event_bytes(self, topic: str) -> int:
        entry = self._topics[topic]
        return min((entry.swarms[id].max_event_bytes() for id in entry.membership.ids), default=0)

    def batches(self, topic: str, author: str, epoch: str, a: int, b: int, max_bytes: int) -> list[bytes]:
        """Signed batches that are kept and hold any of ``a..b``."""
        entry = self._topics.get(topic)
        for swarm in entry.swarms.values() if entry is not None else ():
            if found := swarm.batches(author, epoch, a, b, max_bytes):
                return found
        return []

    def ids(self, topic: str) -> tuple[str, ...]:
        """Of the swarms of a topic that this spoke is in, the one that is heard first."""
        return tuple(entry.membership.ids) if (entry := self._topics.get(topic)) is not None else ()

    def neighbours_of(self, topic: str) -> set[str]:
        """NodeIds of its neighbours there that are no hubs."""
        entry = self._topics.get(topic)
        swarms = entry.swarms.values() if entry is not None else ()
        return {one for swarm in swarms for one in swarm.neighbours()} - set(self.hubs(topic))

    def hubs(self, topic: str) -> tuple[str, ...]:
        return entry.hubs if (entry := self._topics.get(topic)) is not None else ()

    def counts(self) -> dict[str, int]:
        """``swarms``, ``declined`` invitations beyond `MAX_SWARMS`, ``sources_forgotten``; ``unreadable`` batches (an
        event is not JSON), ``uninvited`` ones (of no topic or author of ours), ``mismatched`` events (not
        the ones that were named); and the sums of the swarms' own counters, also of those that were left."""
        found: Counter[str] = Counter(self._counts)
        found["swarms"], found["mismatched"] = len(self._handles), self._link.references.refused
        for entry in self._topics.values():
            for swarm in entry.swarms.values():
                found.update(swarm.counters())
        return dict(found)

    # Inside.

    def _own_id(self) -> str:
        return self._link.endpoint.node_id if self._link.endpoint is not None else ""

    def _get_or_create(self, topic: str) -> SwarmTopic:
        if (entry := self._topics.get(topic)) is None:
            entry = self._topics[topic] = SwarmTopic(topic, self._counts, self._link.rng)
            if self._link.up:
                entry.membership.handle(m.HubUp(), self._clock.monotonic())
        return entry

    def _step(self, entry: SwarmTopic, event: m.Event) -> None:
        now = self._clock.monotonic()
        for effect in entry.membership.handle(event, now):
            match effect:
                case m.JoinSwarm(id, bootstrap):
                    self._join(entry, id, bootstrap)
                case m.JoinPeers(id, bootstrap):
                    if (swarm := entry.swarms.get(id)) is not None:
                        swarm.join_peers(bootstrap)
                case m.LeaveSwarm(id):
                    self._leave(entry, id)
                case m.SendState():
                    self._on_state_changed(entry, effect)
                case m.Resubscribe():
                    self._subscriptions.switch_to_stream(entry.name)
        if not entry.swarms:
            self._subscriptions.repair_delays.pop(entry.name, None)
        if entry.membership.idle and not entry.waiters:
            self._forget(entry)
        self._schedule(entry)

    def _join(self, entry: SwarmTopic, id: str, bootstrap: tuple[str, ...]) -> None:
        assert self._link.endpoint is not None
        by_spokes = entry.membership.mode is not None and set(bootstrap).isdisjoint(entry.hubs)
        swarm = self._link.endpoint.join(
            entry.name,
            bytes.fromhex(id),
            () if by_spokes else bootstrap,
            candidates=bootstrap if by_spokes else (),
            hubs=entry.hubs,
            authors=_sorted(entry.publishers),
            events="count" if self._link.options.counts_gossip else "parts",
            chunks=self._managed,
            hub_fed=entry.membership.mode in ("hub", "standby"),
        )
        entry.swarms[id] = swarm
        self._handles[swarm.id] = _Handle(entry, id)
        delay = (
            min(REPAIR_DELAY_ROUND_TRIPS * stats.rtt, MAX_ROUND_TRIP_DELAY) if (stats := self._link.stats()) else 0.0
        )
        self._subscriptions.repair_delays.setdefault(entry.name, self._link.rng.uniform(*REPAIR_DELAY_RANGE) + delay)

    def _leave(self, entry: SwarmTopic, id: str) -> None:
        if (swarm := entry.swarms.pop(id, None)) is not None:
            self._handles.pop(swarm.id, None)
            self._counts.update({name: count for name, count in swarm.counters().items() if name not in GAUGE_COUNTERS})
            swarm.leave()

    def _on_state_changed(self, entry: SwarmTopic, said: m.SendState) -> None:
        self._send_state(entry.name, said)
        self._publisher().update_route(entry.name)
        self._wake(entry)

    def _send_state(self, topic: str, said: m.SendState) -> None:
        self._link.control(
            "topic.swarm",
            {
                "topic": topic,
                "generation": said.generation,
                "joined": said.joined,
                "neighbours": said.neighbours,
                "want": said.want,
                **{flag: True for flag in ("lagged", "linked", "pin") if getattr(said, flag)},
            },
        )

    def _record_received(self, entry: SwarmTopic, author: str, epoch: str, newest: int, size: int) -> None:
        """Records what the swarm has brought, and reports it to the hub now or soon."""
        source = entry.record(author, epoch, newest)
        if source.newest - source.reported >= REPORT_EVENTS:
            self._report(entry, author, epoch, source)
        elif self._managed and source.newest > source.reported:
            before = entry.report_due
            if before is None:
                entry.unreported_since, entry.unreported_bytes = self._clock.monotonic(), 0
            entry.unreported[author, epoch] = source
            entry.unreported_bytes += size
            if entry.unreported_bytes >= REPORT_BYTES or len(entry.unreported) >= MAX_HEADS:
                self._report_all(entry)
            elif entry.report_due != before:
                self._schedule(entry)

    def _report_all(self, entry: SwarmTopic) -> None:
        for (author, epoch), source in list(entry.unreported.items()):
            self._report(entry, author, epoch, source)

    def _report(self, entry: SwarmTopic, author: str, epoch: str, source: GossipedSequence) -> None:
        """The hub is told how far this is: it holds the author back (protocol/gossip/pacing.py), or asks for what it
        lacks."""
        source.reported = source.newest
        entry.unreported.pop((author, epoch), None)
        self._link.control("topic.head", {"topic": entry.name, "author": author, "epoch": epoch, "seq": source.newest})

    def _forget(self, entry: SwarmTopic) -> None:
        if self._topics.get(entry.name) is entry:
            del self._topics[entry.name]
            self._publisher().update_route(entry.name)

    # Time.

    def _schedule(self, entry: SwarmTopic) -> None:
        """One timer for what is due first. It may come too early, and then looks at all again."""
        if self._topics.get(entry.name) is entry:
            self._alarm.set(entry.next_due())

    def _tick(self) -> None:
        now = self._clock.monotonic()
        # Closed: the hub was heard until then, and what it said last has set this timer once more.
        for entry in list(self._topics.values()) if self._link.endpoint is not None else []:
            if entry.heads.tick(now):
                self._send_head(entry)
            if (due := entry.report_due) is not None and due <= now:
                self._report_all(entry)
            if (due := entry.membership.next_due()) is not None and due <= now:
                self._step(entry, m.MembershipTick())
            self._schedule(entry)

    def _send_head(self, entry: SwarmTopic) -> None:
        self._publisher().check_swarm_acks(entry.name)
        if self.is_open(entry.name) and (newest := self._publisher().newest_gossiped(entry.name)) is not None:
            for id in entry.membership.ids:
                entry.swarms[id].head(*newest)
        if self._managed and self._link.up and self._publisher().is_acknowledged(entry.name):
            entry.heads.stop()


def _size(batch: Batch) -> int:
    """Bytes of a batch's events, as far as they were handed over."""
    if isinstance(batch, int):
        return 0
    if isinstance(batch, tuple):
        return len(batch[1])
    return sum(len(frame) for frame in batch if isinstance(frame, bytes))


def _sorted(authors: frozenset[str] | None) -> list[str] | None:
    return None if authors is None else sorted(authors)
