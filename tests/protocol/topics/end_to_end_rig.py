"""A simulated hub with publishers and subscribers, for testing Publication, Ring and Sequences together.

The hub and the spokes here are the smallest drivers that follow the state machines' rules. Links preserve order and
have bounded capacity; they can break at any point and lose their contents. Hubs lose their memory, publishers start new
epochs, and subscribers fall behind. test_end_to_end.py compares the verdicts with what was published.
"""

from __future__ import annotations

import random
from collections import deque
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

import orjson

from broker.protocol.topics.patterns import Policy, SubscribeOptions
from broker.protocol.topics.positions import Origin, Since, parse_origin, parse_since
from broker.protocol.topics.publication import Publication, PublicationLimits
from broker.protocol.topics.ring import AppendOutcome, Disconnect, Ring, RingSince
from broker.protocol.topics.sequence import Sequences

STEPS = 160
TOPICS = ("s", "t")

Key = tuple[str, str, str]


@dataclass(eq=False)
class Link:
    """One connection. ``down``, towards the spoke, has capacity for a few events. Control messages always fit."""

    id: int
    room: int
    up: deque[tuple[str, Any]] = field(default_factory=deque)
    down: deque[tuple[str, Any]] = field(default_factory=deque)
    open: bool = True

    def offer(self, frames: list[tuple[str, Any]]) -> int:
        """Queue as many frames as fit, and return their number."""
        taken = max(0, min(len(frames), self.room - len(self.down)))
        self.down.extend(frames[:taken])
        return taken


class Hub:
    def __init__(self, sim: Sim) -> None:
        self.sim = sim
        self.rings = {topic: Ring(sim.capacity, sim.capacity_bytes) for topic in TOPICS}
        self.links: dict[int, Link] = {}
        self.publishers: dict[Key, Link] = {}
        self.expected: dict[Key, tuple[int, int]] = {}
        self.options: dict[int, SubscribeOptions] = {}
        self.group: dict[str, set[int]] = {topic: set() for topic in TOPICS}

    def take(self, link: Link, kind: str, detail: Any) -> None:
        match kind:
            case "event":
                message = orjson.loads(detail)
                origin = parse_origin(message["meta"])
                assert origin is not None
                self.publish(link, message["type"], origin, detail)
            case "head":
                self.announced(link, detail)
            case "subscribe":
                self.subscribe(link, *detail)
            case "pause":
                for topic in TOPICS:
                    self.group[topic].discard(link.id)
                    self.rings[topic].pause(link.id, self.options[link.id])
            case "resume":
                for topic in TOPICS:
                    ring = self.rings[topic]
                    ring.start_lagging(link.id, ring.next_index, self.options[link.id], self.sim.now)
            case "repair":
                self.repair(link, *detail)

    def publish(self, link: Link, topic: str, origin: Origin, frame: bytes) -> None:
        ring = self.rings[topic]
        self.publishers[topic, origin.publisher, origin.epoch] = link
        if ring.append(*origin, frame) is AppendOutcome.DUPLICATE:
            return
        self.sim.accepted(self, topic, origin)
        for peer in sorted(self.group[topic]):
            if not self.links[peer].offer([("event", frame)]):
                ring.start_lagging(peer, ring.next_index - 1, self.options[peer], self.sim.now)
                self.group[topic].discard(peer)

    def announced(self, link: Link, detail: dict[str, Any]) -> None:
        topic, publisher, epoch = detail["topic"], detail["author"], detail["epoch"]
        ring = self.rings[topic]
        self.publishers[topic, publisher, epoch] = link
        link.down.append(("ack", (topic, epoch, ring.ackable(publisher, epoch))))
        if detail["seq"] > ring.newest(publisher, epoch):
            self.expected[topic, publisher, epoch] = (detail["acked"], detail["seq"])
            for peer in sorted(self.group[topic]):
                self.announce_expected(topic, self.links[peer])

    def announce_expected(self, topic: str, link: Link) -> None:
        """Announce the events that publishers have and the hub still lacks.

        For a publisher that this hub does not know, a new subscriber starts after the last event that any hub
        acknowledged.
        """
        for (of, publisher, epoch), (acked, seq) in self.expected.items():
            known = self.rings[topic].newest(publisher, epoch)
            if of == topic and seq > known:
                if not known:
                    link.down.append(("head", (topic, publisher, epoch, acked, True)))
                link.down.append(("head", (topic, publisher, epoch, seq, False)))

    def subscribe(self, link: Link, since: Any, options: SubscribeOptions) -> None:
        self.options[link.id] = options
        parsed = parse_since(orjson.loads(orjson.dumps(since)))
        self.sim.subscribed(link)
        for topic, ring in self.rings.items():
            at: RingSince = parsed.get(topic, {}) if isinstance(parsed, Mapping) else parsed
            heads = ring.seek(link.id, at, options, self.sim.now)
            messages = [("head", (topic, *head, parsed is None)) for head in heads]
            if self.sim.rng.random() < 0.2:
                link.down.extendleft(reversed(messages))
            else:
                link.down.extend(messages)
            self.group[topic].discard(link.id)
            if not ring.is_lagging(link.id):
                self.group[topic].add(link.id)
                self.announce_expected(topic, link)

    def repair(self, link: Link, topic: str, publisher: str, epoch: str, a: int, b: int) -> None:
        frames, missing = self.rings[topic].read_range(publisher, epoch, a, b, self.sim.rng.randint(1, 20))
        link.down.extend(("event", frame) for frame in frames)
        link.down.extend(("lost", (topic, publisher, epoch, *gap)) for gap in missing)

    def turn(self) -> None:
        """Serve lagging subscribers, disconnect overtaken ones, and send acknowledgements."""
        rng, now = self.sim.rng, self.sim.now
        for topic, ring in self.rings.items():
            for peer, link in list(self.links.items()):
                if ring.is_lagging(peer) and link.room > len(link.down):
                    self.feed(topic, ring, peer, link, rng.randint(1, 8))
            for effect in ring.tick(now):
                if isinstance(effect, Disconnect):
                    self.sim.cut(self.links.get(effect.peer))
            for publisher, epoch, seq in ring.newly_ackable():
                link_ = self.publishers.get((topic, publisher, epoch))
                if link_ is not None and link_.open:
                    link_.down.append(("ack", (topic, epoch, seq)))

    def feed(self, topic: str, ring: Ring, peer: int, link: Link, limit: int) -> None:
        batch = ring.read(peer, limit, 2_000, self.sim.now)
        link.down.extend(("lost", (topic, *lost)) for lost in batch.lost)
        taken = link.offer([("event", frame) for frame in batch.frames])
        if taken < len(batch.frames):
            ring.start_lagging(peer, batch.indexes[taken], self.options[peer], self.sim.now)
        elif batch.caught_up:
            ring.remove_cursor(peer)
            self.group[topic].add(peer)
            self.announce_expected(topic, link)

    def heads(self) -> None:
        """Send all subscribers the newest numbers, as a hub does when a topic becomes idle."""
        for topic, ring in self.rings.items():
            for peer in self.options:
                for head in ring.heads():
                    self.links[peer].down.append(("head", (topic, *head, False)))

    def gone(self, link: Link) -> None:
        self.links.pop(link.id, None)
        self.options.pop(link.id, None)
        for topic, ring in self.rings.items():
            ring.remove_cursor(link.id)
            self.group[topic].discard(link.id)


class Publisher:
    def __init__(self, sim: Sim, name: str) -> None:
        self.sim, self.name = sim, name
        self.epochs = 0
        self.link: Link | None = None
        self.restart()

    def restart(self) -> None:
        """Simulate a new process: unsent events are gone, and numbering starts again in a new epoch."""
        self.epochs += 1
        self.publications = {
            topic: Publication(topic, self.name, f"{self.epochs:016x}", self.sim.limits) for topic in TOPICS
        }
        self.unsent: dict[str, deque[bytes]] = {topic: deque() for topic in TOPICS}
        self.live = dict.fromkeys(TOPICS, False)

    def connected(self, link: Link) -> None:
        self.link = link
        for topic, publication in self.publications.items():
            self.live[topic] = False
            self.unsent[topic].clear()
            link.up.append(("head", {**publication.head(), "author": self.name, "acked": publication.acked}))

    def take(self, kind: str, detail: Any) -> None:
        topic, epoch, seq = detail
        publication = self.publications[topic]
        if kind != "ack" or epoch != publication.epoch:
            return
        if not self.live[topic]:
            self.unsent[topic] = deque(publication.resume(seq).frames)
            self.live[topic] = True
        publication.ack(seq)

    def publish(self, topic: str, size: int) -> None:
        publication = self.publications[topic]
        if not publication.full:
            self.unsent[topic].append(publication.publish("x" * size, 1))
            self.sim.published[topic, self.name, publication.epoch] = publication.next_seq - 1

    def turn(self) -> None:
        for topic, unsent in self.unsent.items():
            while unsent and self.link is not None and self.live[topic] and len(self.link.up) < 10:
                self.link.up.append(("event", unsent.popleft()))


class Subscriber:
    def __init__(self, sim: Sim, since: Since, options: SubscribeOptions, bound: int) -> None:
        self.sim, self.since, self.options, self.bound = sim, since, options, bound
        self.sequences: Sequences[tuple[str, Origin]] = Sequences(since)
        self.queue: deque[tuple[str, Origin]] = deque()
        self.read: dict[Key, list[int]] = {}
        self.dropped: dict[Key, set[int]] = {}
        self.due: set[tuple[str, Origin]] = set()
        """The events that a hub first accepted after it had received this subscription."""
        self.link: Link | None = None
        self.subscribed = self.heard = self.paused = self.gaps = False

    def connected(self, link: Link) -> None:
        self.link = link
        if self.subscribed:
            self.sequences.on_resubscribe(self.sim.now)
        at: Any = self.sequences.positions() if self.subscribed else self.since
        self.subscribed, self.gaps = True, False
        link.up.append(("subscribe", (at, self.options)))
        if self.paused:
            link.up.append(("pause", None))

    def take(self, kind: str, detail: Any) -> None:
        now = self.sim.now
        out: list[tuple[str, Origin]] = []
        match kind:
            case "event":
                message = orjson.loads(detail)
                origin = parse_origin(message["meta"])
                assert origin is not None
                if self.paused and len(self.queue) >= 2 * self.bound:
                    self.gaps = True
                    self.sequences.on_overflow(message["type"], *origin, now)
                    return
                out = self.sequences.on_event(message["type"], *origin, (message["type"], origin), now)
            case "head":
                topic, publisher, epoch, seq, baseline = detail
                self.sequences.on_head(topic, publisher, epoch, seq, now, baseline=baseline)
            case "lost":
                topic, publisher, epoch, a, b = detail
                out = self.sequences.on_lost(topic, publisher, epoch, a, b, now)
        self.admit(out)

    def admit(self, items: list[tuple[str, Origin]]) -> None:
        self.queue.extend(items)
        while self.options.policy == "drop_oldest" and len(self.queue) > self.bound:
            topic, origin = self.queue.popleft()
            self.sequences.on_dropped(topic, *origin)
            self.dropped.setdefault((topic, origin.publisher, origin.epoch), set()).add(origin.seq)
        if self.options.policy == "block" and len(self.queue) > self.bound and not self.paused:
            self.paused = True
            if self.link is not None:
                self.link.up.append(("pause", None))

    def consume(self, count: int) -> None:
        for _ in range(min(count, len(self.queue))):
            topic, origin = self.queue.popleft()
            self.read.setdefault((topic, origin.publisher, origin.epoch), []).append(origin.seq)
        if self.paused and len(self.queue) <= self.bound // 2:
            self.paused = False
            if self.link is not None:
                if self.gaps:
                    self.link.up.append(("subscribe", (self.sequences.positions(), self.options)))
                else:
                    self.link.up.append(("resume", None))
            self.gaps = False

    def turn(self) -> None:
        if self.link is not None and not self.paused:
            self.admit(self.sequences.expire(self.sim.now))
            for repair in self.sequences.due_repairs(self.sim.now):
                self.link.up.append(("repair", tuple(repair)))


class Sim:
    def __init__(self, seed: int, *, gentle: bool = False) -> None:
        """Draw a random world. If ``gentle``, links break and subscribers are slow, but nothing has to be lost."""
        self.rng = rng = random.Random(seed)
        self.gentle = gentle
        self.now = 0.0
        self.capacity = 10_000 if gentle else rng.choice([3, 10, 40, 10_000])
        self.capacity_bytes = 10**6 if gentle else rng.choice([300, 2_000, 10**6])
        self.limits = PublicationLimits(
            unacked_events=rng.choice([2, 10, 100]), retained_events=10_000 if gentle else rng.choice([0, 5, 1_000])
        )
        self.ids = 0
        self.published: dict[Key, int] = {}
        self.taken: set[tuple[str, Origin]] = set()
        self.hub = Hub(self)
        self.publishers = [Publisher(self, name) for name in "ab"[: rng.randint(1, 2)]]
        self.subscribers = [self.subscriber() for _ in range(rng.randint(1, 3))]
        self.spokes: list[Publisher | Subscriber] = [*self.publishers, *self.subscribers]

    def subscriber(self) -> Subscriber:
        rng = self.rng
        policies: list[Policy] = ["block", "block", "drop_oldest", "disconnect"]
        policy: Policy = "block" if self.gentle else rng.choice(policies)
        options = SubscribeOptions(policy=policy, max_block=rng.choice([0.0, 2.0]))
        return Subscriber(self, rng.choice([None, None, "start", 3]), options, rng.choice([2, 10, 1_000]))

    # Records for the final check.

    def accepted(self, hub: Hub, topic: str, origin: Origin) -> None:
        if hub is self.hub and (topic, origin) not in self.taken:
            self.taken.add((topic, origin))
            for one in self.subscribers:
                if one.heard and origin.seq >= (one.since if isinstance(one.since, int) else 1):
                    one.due.add((topic, origin))

    def subscribed(self, link: Link) -> None:
        for one in self.subscribers:
            one.heard = one.heard or one.link is link

    # Actions and faults.

    def connect(self, spoke: Publisher | Subscriber) -> None:
        self.ids += 1
        link = Link(self.ids, self.rng.choice([1, 5, 50]))
        self.hub.links[link.id] = link
        spoke.connected(link)

    def cut(self, link: Link | None) -> None:
        if link is None or not link.open:
            return
        link.open = False
        self.hub.gone(link)
        for spoke in self.spokes:
            if spoke.link is link:
                spoke.link = None

    def wipe(self) -> None:
        for link in list(self.hub.links.values()):
            self.cut(link)
        self.hub = Hub(self)

    def carry(self, link: Link, spoke: Publisher | Subscriber, limit: int) -> None:
        for _ in range(limit):
            if link.open and link.up:
                self.hub.take(link, *link.up.popleft())
            if link.open and link.down:
                spoke.take(*link.down.popleft())

    def step(self) -> None:
        rng = self.rng
        self.now += rng.choice([0.0, 0.001, 0.01, 0.5])
        spoke = rng.choice(self.spokes)
        if spoke.link is None and rng.random() < 0.4:
            self.connect(spoke)
        roll = rng.random()
        if roll < 0.04:
            self.cut(spoke.link)
        elif roll < 0.05 and not self.gentle:
            self.wipe()
        elif roll < 0.055 and not self.gentle and isinstance(spoke, Publisher):
            self.cut(spoke.link)
            spoke.restart()
        elif roll < 0.5 and isinstance(spoke, Publisher):
            topic = rng.choice(TOPICS)
            for _ in range(rng.randint(1, 15)):
                spoke.publish(topic, rng.choice([0, 0, 20, 400]))
        elif roll < 0.8 and isinstance(spoke, Subscriber):
            spoke.consume(rng.randint(1, 12))
        for one in self.spokes:
            one.turn()
            if one.link is not None and rng.random() < 0.7:
                self.carry(one.link, one, rng.randint(0, 12))
        if rng.random() < 0.8:
            self.hub.turn()

    def settle(self) -> None:
        """Reconnect everyone, read everything and advance the time, until nothing is in transit."""
        spokes = self.spokes
        quiet = 0
        for round_ in range(4_000):
            for spoke in spokes:
                if spoke.link is None:
                    self.connect(spoke)
                spoke.turn()
                if spoke.link is not None:
                    self.carry(spoke.link, spoke, 50)
                if isinstance(spoke, Subscriber):
                    spoke.consume(1_000)
            self.hub.turn()
            self.now += 0.05 if round_ % 10 else 5.0
            busy = any(spoke.link is None or spoke.link.up or spoke.link.down for spoke in spokes)
            busy = busy or any(one.sequences.next_due() is not None for one in self.subscribers)
            busy = busy or any(ring.lagging_count for ring in self.hub.rings.values())
            busy = busy or any(
                publication.unacked for publisher in self.publishers for publication in publisher.publications.values()
            )
            if busy:
                quiet = 0
            elif quiet < 2:
                quiet += 1
                self.hub.heads()
            else:
                return
        raise AssertionError("it does not come to rest")

    def run(self) -> None:
        for _ in range(STEPS):
            self.step()
        self.settle()
