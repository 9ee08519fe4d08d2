"""A model of iroh-gossip behind the API of the extension's `Swarm`.

It reproduces these properties of the real one, which were measured or read in its source:

* Messages with equal content within 90 s are deduplicated.
* A process that does not read loses what exceeds 256 messages.
* A node dials its assigned neighbours until it has them, and takes a few guests. Without a hub it takes anybody.
* A joiner whose bootstrap peers are gone receives nothing, and a split swarm stays split until a peer joins across.
* Messages overtake each other and arrive by several paths.
* An event sent in chunks arrives whole, or as its size and hash if a chunk is lost.

A batch names its signer instead of carrying a signature. Who may sign is checked as in the extension, whose own tests
cover forged and replayed bytes. Relays and the shape of the broadcast tree are not modelled.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from itertools import count
from typing import TYPE_CHECKING, Any, NamedTuple, Protocol, TypeGuard

import orjson

from broker import _gossip_ext as real
from broker.protocol.codec import Parts
from broker.protocol.gossip.batches import Frame
from tests.sim.network import Network
from tests.sim.world import Process, World

if TYPE_CHECKING:
    from tests.sim.endpoint import SimEndpoint

__all__ = ["Gossip", "SimSwarm", "SwarmHandler", "open_batch"]

MAX_GUESTS = 6
FIRST_RETRY = 0.5
MAX_EVENT_BYTES = 8 * 1024 * 1024
MAX_PASSIVE = 30
DEDUPLICATION_WINDOW = 90.0
INBOX_MESSAGES = 256
"""Number of messages that can wait for a frozen process before it lags."""
BATCH_DELAY = 0.005
"""Seconds for which a batch collects events before it is sent."""
BATCH_EVENTS = 15
MAX_QUEUED_EVENTS = 512
"""Number of events that can wait to be sent."""
SEND_INTERVAL = 0.0005
"""Seconds between two batches of one sender."""
CACHED_BATCHES = 400
"""Number of batches in the repair cache."""
SWEEP_INTERVAL = 1.0
DEAD_AFTER = 3
"""Number of sweeps after which an unresponsive neighbour is disconnected."""


class Message(NamedTuple):
    """A gossip message: a batch of events, or a head.

    In a head, ``first`` is the newest sequence number, and ``salt`` keeps repeated heads from being deduplicated.
    """

    head: bool
    signer: str
    author: str
    epoch: str
    first: int
    frames: tuple[Frame, ...]
    salt: int = 0


class SwarmHandler(Protocol):
    """The callbacks for swarm events, as in `broker.runtime.ffi.SwarmHandler`."""

    def neighbour(self, swarm: int, node_id: str, up: bool) -> None: ...
    def gossiped(self, swarm: int, author: str, epoch: str, first_seq: int, events: Any, *, by_hub: bool) -> None: ...
    def headed(self, swarm: int, author: str, epoch: str, seq: int) -> None: ...
    def swarm_drained(self, swarm: int) -> None: ...


def open_batch(topic: str, data: bytes, hubs: Sequence[str] = ()) -> tuple[str, str, int, list[Frame]]:
    """Decode and verify a batch from `SimSwarm.batches`, as the extension's `open_batch` does."""
    signed_topic, signer, author, epoch, first, frames = orjson.loads(data)
    if signed_topic != topic:
        raise ValueError("wrong_topic")
    if signer != author and signer not in hubs:
        raise ValueError("not_allowed")
    opened = [one.encode() if isinstance(one, str) else (one[0], bytes.fromhex(one[1])) for one in frames]
    return author, epoch, first, opened


class Gossip:
    """All swarms of a simulated run, and the neighbour connections between their members."""

    def __init__(self, world: World, net: Network) -> None:
        self.world, self.net, self.profile = world, net, net.profile
        self.swarms: dict[bytes, dict[str, SimSwarm]] = {}
        self.ids = count(1)
        self.salt = count(1)
        self._sweeping = False
        self.blocked_until: dict[str, float] = {}
        self.counts: dict[str, int] = {}
        self.published_up_to: dict[tuple[str, str, str], int] = {}
        """The highest number of each sequence that was published to a swarm."""
        self.without_hub: set[tuple[tuple[str, str, str], int]] = set()
        """The events that their own publisher has put into a swarm, because its hub was away."""

    def count(self, what: str, more: int = 1) -> None:
        self.counts[what] = self.counts.get(what, 0) + more

    def enter(self, swarm: SimSwarm) -> None:
        self.swarms.setdefault(swarm.swarm_id, {})[swarm.endpoint.node_id] = swarm
        if not self._sweeping:
            self._sweeping = True
            self.world.after(SWEEP_INTERVAL, self._sweep)

    def reach(self, a: Process, b: Process) -> bool:
        return not a.frozen and not b.frozen and self.passes(a, b)

    def passes(self, a: Process, b: Process) -> bool:
        """Return whether gossip packets get from ``a`` to ``b``. ``blocked_until`` blocks only gossip, per host."""
        now = self.world.now
        blocked_until = self.blocked_until.get(a.host, 0.0) > now or self.blocked_until.get(b.host, 0.0) > now
        return a.alive and b.alive and not blocked_until and self.net.reach(a.host, b.host)

    def connect(self, one: SimSwarm, node_id: str) -> bool:
        """Make a peer a neighbour of ``one``, and return False if that is not possible."""
        other = self.swarms.get(one.swarm_id, {}).get(node_id)
        if other is None or other is one or other.ended or one.ended:
            return False
        admitted = node_id in one.endpoint.peers and one.endpoint.node_id in other.endpoint.peers
        if not admitted or not self.reach(one.process, other.process):
            return False
        if not (other.takes(one) and one.takes(other)):
            return False
        if other not in one.active:
            for a, b in ((one, other), (other, one)):
                a.active[b] = 0
                a.learn_neighbours_of(b)
                a.notify_neighbour(b, up=True)
        return True

    def disconnect(self, one: SimSwarm, other: SimSwarm) -> None:
        for a, b in ((one, other), (other, one)):
            if a.active.pop(b, None) is not None:
                a.notify_neighbour(b, up=False)
                a.refill()

    def _sweep(self) -> None:
        """Disconnect unresponsive neighbours, and schedule the next sweep."""
        for members in self.swarms.values():
            for node_id, swarm in list(members.items()):
                for other in list(swarm.active):
                    if self.reach(swarm.process, other.process):
                        swarm.active[other] = 0
                    elif swarm.process.alive and not swarm.process.frozen:
                        swarm.active[other] += 1
                        if swarm.active[other] >= DEAD_AFTER:
                            swarm.passive.pop(other.endpoint.node_id, None)
                            self.disconnect(swarm, other)
                if not swarm.process.alive and not swarm.active:
                    del members[node_id]
        self.world.after(SWEEP_INTERVAL, self._sweep)


def reference(frame: bytes) -> Frame:
    return len(frame), real.event_hash(frame)


def in_parts(frames: Sequence[Frame]) -> Parts | list[Frame]:
    """Return events in the extension's compact `Parts` form, which omits the metadata that the batch implies.

    The frames are returned unchanged if any of them is only a reference.
    """
    values: list[Any] = []
    for frame in frames:
        if isinstance(frame, tuple):
            return list(frames)
        message = orjson.loads(frame)
        added = {key: value for key, value in message["meta"].items() if key not in ("author", "epoch", "seq")}
        values += [message["detail"], added]
    return len(frames), orjson.dumps(values)


class SimSwarm:
    """Stands in for the extension's `Swarm`: one process's membership in the swarm of one topic."""

    def __init__(
        self,
        gossip: Gossip,
        endpoint: SimEndpoint,
        topic: str,
        swarm_id: bytes,
        hubs: Sequence[str],
        authors: Sequence[str] | None,
        events: str,
    ) -> None:
        self._parts = events == "parts"
        self.assigned: list[str] | None = []
        self._round = 0
        self._unfinished: dict[tuple[str, str, int], float] = {}
        """Events with a missing chunk, and the time at which their other chunks arrived."""
        self.gossip, self.endpoint, self.process = gossip, endpoint, endpoint.process
        self.topic, self.swarm_id, self.id = topic, swarm_id, next(gossip.ids)
        self.active: dict[SimSwarm, int] = {}
        """The neighbours, each with the number of consecutive sweeps in which it was unresponsive."""
        self.passive: dict[str, None] = {}
        self.ended = False
        self._hubs, self._authors = frozenset(hubs), None if authors is None else frozenset(authors)
        self._seen: dict[Message, float] = {}
        self._open: deque[tuple[str, str, int, list[bytes]]] = deque()
        self._waiting = 0
        self._closing = self._refused = False
        self._cache: deque[Message] = deque(maxlen=CACHED_BATCHES)
        self._inbox = 0
        self._rng = gossip.world.rng("swarm", endpoint.process.name, topic)
        gossip.enter(self)

    # -- neighbours

    def takes(self, other: SimSwarm) -> bool:
        if self.assigned is None or other.endpoint.node_id in self.assigned:
            return True
        return len(set(self.neighbours()).difference(self.assigned)) < MAX_GUESTS

    def assign(self, parent, children, spares=(), patience=0.0) -> None:
        before, self.assigned = self.assigned, [*filter(None, [parent]), *children, *spares]
        if before != self.assigned:
            for other in [other for other in self.active if other.endpoint.node_id not in self.assigned]:
                self.gossip.disconnect(self, other)
            self._dial_soon(self._delay() * 3)

    def unassign(self) -> None:
        self.assigned = None

    def _dial_soon(self, pause: float) -> None:
        self._round += 1
        self.gossip.world.after(pause, partial(self._dial_assigned, self._round, pause))

    def _dial_assigned(self, number: int, pause: float) -> None:
        if number == self._round and not self.ended and self.process.alive:
            linked = [self.gossip.connect(self, node_id) for node_id in self.assigned or ()]
            if not all(linked):
                self._dial_soon(max(2 * pause, FIRST_RETRY))

    def join_peers(self, peers: Sequence[str]) -> None:
        for node_id in peers:
            self.gossip.world.after(self._delay() * 3, lambda node_id=node_id: self._join(node_id))  # type: ignore[misc]

    def _join(self, node_id: str) -> None:
        """Join through a bootstrap peer, which passes the joiner on only to peers within two hops of itself."""
        if self.ended or not self.process.alive or not self.gossip.connect(self, node_id):
            return
        contact = self.gossip.swarms[self.swarm_id][node_id]
        near = dict.fromkeys(far for one in [contact, *contact.active] for far in (one, *one.active))
        others = [one for one in near if one is not self and one not in self.active and one.assigned is None]
        for other in self._rng.sample(others, min(len(others), 2)):
            self.gossip.connect(self, other.endpoint.node_id)

    def learn_neighbours_of(self, other: SimSwarm) -> None:
        """Add a peer and its neighbours to the passive view. This stands in for HyParView's shuffles."""
        self.passive.update(dict.fromkeys(one.endpoint.node_id for one in (other, *other.active) if one is not self))
        while len(self.passive) > MAX_PASSIVE:
            del self.passive[next(iter(self.passive))]

    def refill(self) -> None:
        """Try to replace a lost neighbour with a peer from the passive view."""
        if self.assigned is not None:
            self._dial_soon(FIRST_RETRY)
            return
        known = [node_id for node_id in self.passive if node_id not in self.neighbours()]
        if known and not self.ended:
            node_id = self._rng.choice(known)
            self.gossip.world.after(self._delay() * 3, lambda: self._replace(node_id))

    def _replace(self, node_id: str) -> None:
        if self.ended or not self.process.alive:
            return
        if not self.gossip.connect(self, node_id):
            self.passive.pop(node_id, None)
            self.refill()

    def notify_neighbour(self, other: SimSwarm, *, up: bool) -> None:
        self._notify(lambda to: to.neighbour(self.id, other.endpoint.node_id, up))

    def _notify(self, notify: Callable[[SwarmHandler], None]) -> None:
        """Call the process's swarm handler as one inbox batch, as soon as the process is not frozen."""

        def inside() -> None:
            if not self.ended:
                notify(self.endpoint.swarm_handler)
                self.endpoint.batch_done()

        self.gossip.world.after(0.0, lambda: self.process.when_awake(inside))

    # -- sending

    def publish(self, epoch: str, first_seq: int, frames: Sequence[bytes], *, author: str | None = None) -> bool:
        if self._waiting and self._waiting + len(frames) > MAX_QUEUED_EVENTS:
            self._refused = True
            return False
        self._open.append((author or self.endpoint.node_id, epoch, first_seq, list(frames)))
        key, last = (self.topic, author or self.endpoint.node_id, epoch), first_seq + len(frames) - 1
        self.gossip.published_up_to[key] = max(last, self.gossip.published_up_to.get(key, 0))
        if author is None:
            self.gossip.without_hub.update((key, seq) for seq in range(first_seq, last + 1))
        self._waiting += len(frames)
        if not self._closing:
            self._closing = True
            self.gossip.world.after(BATCH_DELAY, self._send_batch)
        return True

    def _send_batch(self) -> None:
        """Send the next batch of queued events, and schedule the one after it."""
        self._closing = False
        if not self._open or not self.process.alive:
            return
        author, epoch, first, frames = self._open.popleft()
        batch, rest = frames[:BATCH_EVENTS], frames[BATCH_EVENTS:]
        if rest:
            self._open.appendleft((author, epoch, first + len(batch), rest))
        self._waiting -= len(batch)
        named = tuple(one if len(one) <= self.max_event_bytes() else reference(one) for one in batch)
        self._broadcast(Message(False, self.endpoint.node_id, author, epoch, first, named))
        if self._refused and self._waiting * 2 <= MAX_QUEUED_EVENTS:
            self._refused = False
            self._notify(lambda to: to.swarm_drained(self.id))
        if self._open:
            self._closing = True
            self.gossip.world.after(SEND_INTERVAL, self._send_batch)

    def head(self, epoch: str, seq: int, *, author: str | None = None) -> None:
        me = self.endpoint.node_id
        self._broadcast(Message(True, me, author or me, epoch, seq, (), next(self.gossip.salt)))

    def _broadcast(self, message: Message) -> None:
        now = self.gossip.world.now
        if self._seen.get(message, float("-inf")) > now - DEDUPLICATION_WINDOW:
            self.gossip.count("same content")
            return
        self._seen[message] = now
        if not message.head:
            self._cache_batch(message)
        self.gossip.count("heads" if message.head else "batches")
        self._forward(message, None)

    def _is_chunked(self, frame: Frame) -> TypeGuard[bytes]:
        return isinstance(frame, bytes) and len(frame) > self.message_bytes()

    def _cache_batch(self, message: Message) -> None:
        """Add a batch to the repair cache, with references in place of chunked events."""
        frames = tuple(reference(one) if self._is_chunked(one) else one for one in message.frames)
        self._cache.append(message._replace(frames=frames))

    def _forward(self, message: Message, sender: SimSwarm | None) -> None:
        for other in self.active:
            if other is not sender:
                self.gossip.world.after(self._delay(), lambda other=other: other.receive(message, self))  # type: ignore[misc]

    def _delay(self) -> float:
        profile = self.gossip.profile
        return profile.latency + self._rng.random() * max(profile.jitter, 0.0005)

    # -- receiving

    def receive(self, message: Message, by: SimSwarm) -> None:
        if self.ended or not self.gossip.passes(by.process, self.process):
            return
        profile, now = self.gossip.profile, self.gossip.world.now
        if profile.gossip_loss and self._rng.random() < profile.gossip_loss:
            return
        if self._seen.get(message, float("-inf")) > now - DEDUPLICATION_WINDOW:
            return
        self._seen[message] = now
        if self.process.frozen:
            self._inbox += 1
            if self._inbox > INBOX_MESSAGES:
                self._inbox = 0
                self.gossip.count("lagged")
            if self._inbox == 0:
                return
        else:
            self._inbox = 0
        if not message.head:
            self._cache_batch(message)
        self._forward(message, by)
        if profile.gossip_loss and self._rng.random() < profile.gossip_loss / 2:
            self.gossip.count("lagged")
            return
        self._deliver(message)
        if profile.gossip_copies and self._rng.random() < profile.gossip_copies:
            self._deliver(message)

    def _deliver(self, message: Message) -> None:
        _, signer, author, epoch, first, frames, _ = message
        if signer != author and signer not in self._hubs:
            self.gossip.count("not allowed")
            return
        if self._authors is not None and author not in self._authors and author not in self._hubs:
            self.gossip.count("not allowed")
            return
        if message.head:
            self._notify(lambda to: to.headed(self.id, author, epoch, first))
        else:
            self.endpoint.trace(
                f"{self.topic}: batch {first}..{first + len(frames) - 1} of {author[-4:]} by {signer[-4:]}"
            )
            whole = [self._assemble((author, epoch, seq), one) for seq, one in enumerate(frames, first)]
            events = in_parts(whole) if self._parts else whole
            self._notify(lambda to: to.gossiped(self.id, author, epoch, first, events, by_hub=signer != author))

    def _assemble(self, origin: tuple[str, str, int], frame: Frame) -> Frame:
        """Return what the process receives for an event: its frame, or a reference if its chunks are unusable."""
        if not self._is_chunked(frame):
            return frame
        if self._rng.random() < self.gossip.profile.gossip_loss:
            self.gossip.count("chunks lost")
            self._unfinished[origin] = self.gossip.world.now
            return reference(frame)
        self.gossip.count("events in chunks")
        self._unfinished.pop(origin, None)
        return frame

    # -- the rest of ext.Swarm

    def allow(self, *, hubs: Sequence[str], authors: Sequence[str] | None) -> None:
        self._hubs, self._authors = frozenset(hubs), None if authors is None else frozenset(authors)

    def batches(self, author: str, epoch: str, a: int, b: int, max_bytes: int = 262_144) -> list[bytes]:
        found: dict[int, bytes] = {}
        for one in self._cache:
            if (one.author, one.epoch) == (author, epoch) and one.first <= b and one.first + len(one.frames) > a:
                frames = [it.decode() if isinstance(it, bytes) else (it[0], it[1].hex()) for it in one.frames]
                found[one.first] = orjson.dumps([self.topic, one.signer, author, epoch, one.first, frames])
        return [found[first] for first in sorted(found)]

    def neighbours(self) -> list[str]:
        return [other.endpoint.node_id for other in self.active]

    def message_bytes(self) -> int:
        return self.gossip.profile.message_bytes

    def max_event_bytes(self) -> int:
        return MAX_EVENT_BYTES

    def arriving(self, within: float) -> list[tuple[str, str, int]]:
        return [origin for origin, at in self._unfinished.items() if self.gossip.world.now - at < within]

    def counters(self) -> dict[str, int]:
        return {"neighbours": len(self.active)}

    def leave(self) -> None:
        if not self.ended:
            self.ended = True
            members: dict[str, Any] = self.gossip.swarms.get(self.swarm_id, {})
            if members.get(self.endpoint.node_id) is self:
                del members[self.endpoint.node_id]
            for other in list(self.active):
                self.gossip.disconnect(self, other)

    def cut(self, node_ids: Iterable[str]) -> None:
        """Disconnect the neighbours with these NodeIds, which are no longer admitted."""
        gone = set(node_ids)
        for other in [other for other in self.active if other.endpoint.node_id in gone]:
            self.passive.pop(other.endpoint.node_id, None)
            self.gossip.disconnect(self, other)
