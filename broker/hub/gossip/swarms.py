"""Topics over gossip at a hub: which have a swarm, when each is looked at, and what arrives from them.

A topic gets a swarm when the config says so, when a spoke asks for one, or when streams would cost the hub too much
(protocol/gossip/carrier.py, valve.py). A few topics with many distant subscribers keep a standby swarm, since forming
one takes seconds. One timer serves all of them. Not here: one topic's swarm (swarm.py), who is in it
(members.py), and what spokes say about it (messages.py).
"""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Iterator, Sequence
from random import Random
from typing import Any, Final

from broker import _gossip_ext as ext
from broker.runtime.clock import Clock
from broker.config import HubConfig, TopicsConfig
from broker.config.values import relay_url
from broker.hub.access.admission import Admission
from broker.hub.access.limits import Limits
from broker.hub.gossip.members import SwarmMembers
from broker.hub.gossip.peers import Peers
from broker.hub.gossip.swarm import TopicSwarm
from broker.hub.gossip.unshared import UnsharedTopics
from broker.hub.metrics.gossip import SwarmTotals
from broker.hub.metrics.metrics import HubMetrics
from broker.hub.part import Agenda, Part, earliest
from broker.hub.cluster.realm import Realm
from broker.hub.session import Session
from broker.hub.sessions import Sessions
from broker.hub.topics.channel import Channel
from broker.hub.topics.topics import Topics
from broker.protocol.gossip import overlay
from broker.protocol.gossip.carrier import LEAST_SUBSCRIBERS, Budget, Carrier, Choice, Load, weigh
from broker.protocol.gossip.failures import Failures
from broker.protocol.gossip.references import Frame
from broker.protocol.messages import Ack, Head
from broker.protocol.registration import GossipPlace
from broker.protocol.topics.patterns import matches
from broker.protocol.topics.sequence import Sequences
from broker.protocol.wire import HUB_TOPICS
from broker.transport import Transport

__all__ = ["Swarms"]

log = logging.getLogger("broker.hub")

MAX_SWARMS: Final = 1_000
"""Topics over gossip at a time. Each is some tasks in the extension, and heartbeats while its members change."""
MAX_GIVEN_UP: Final = 10_000
"""Topics remembered as not to be carried by a swarm."""
STANDBY_SUBSCRIBERS: Final = 16
"""Distant subscribers from which on an ``auto`` topic keeps a standby swarm."""
MAX_STANDBY: Final = 8
"""Standby swarms that are formed ahead of need. Each costs a subscriber up to five idle connections."""
MAX_STANDBY_PEERS: Final = 500
"""Spokes at a hub above which none is formed ahead of need: each member is sent the NodeIds of all, 16 MB in total."""
STANDBY_TIME: Final = 600.0
"""Seconds without an event after which a standby swarm ends."""
DISTANT: Final = 0.01
"""Seconds of round trip from which on a subscriber is taken to be across a wide-area network."""
ASSUMED_UPLINK: Final = 12_500_000.0
"""Bytes a second (100 Mbit/s) that the hub's uplink is taken to carry to distant subscribers until it is measured or
configured."""
LEAST_UPLINK: Final = 125_000.0
"""Bytes a second. An uplink that seems narrower was cut for a moment."""
PACKET_BYTES: Final = 1_400
MEASURED_TIME: Final = 600.0
"""Seconds for which a measurement of the uplink counts."""
LOOK: Final = 1.0
"""Seconds between looks at what topics cost."""
SOONEST: Final = 0.005
"""Seconds between turns of the timer at least."""
INBOX_BYTES: Final = 4 * 1024 * 1024
KEEP_BYTES: Final = 65_536
"""Little: the hub answers repairs from its rings."""


class Swarms(Part):
    """All swarms of a hub; the border's SwarmHandler."""

    def __init__(
        self,
        config: HubConfig,
        transport: Transport,
        endpoint: ext.Endpoint,
        sessions: Sessions,
        topics: Topics,
        realm: Realm,
        admission: Admission,
        limits: Limits,
        metrics: HubMetrics,
        agenda: Agenda,
        clock: Clock,
        chance: Random,
        *,
        make_sequences: Callable[..., Sequences[Any]],
    ) -> None:
        self.endpoint, self._sessions, self.topics, self.realm = endpoint, sessions, topics, realm
        self._limits, self._metrics, self._agenda, self._clock = limits, metrics, agenda, clock
        self._chance = chance
        self._make_sequences = make_sequences
        self._config = config.topics
        self._relays = config.relays
        self.enabled, self.message_bytes = config.gossip.enabled, config.gossip.message_bytes
        self.node_id = endpoint.node_id
        self.epoch = self._chance.randbytes(8).hex()
        """Of the heartbeats."""
        self.by_topic: dict[str, TopicSwarm] = {}
        self.totals = SwarmTotals()
        peers = Peers(transport, endpoint, realm.hubs, sessions.queue, most=sessions.max_frame_bytes)
        self.members = SwarmMembers(self, peers, sessions, admission, clock, chance, config.limits.idle_timeout)
        self.unshared = UnsharedTopics(sessions, topics.missing, agenda, clock)
        self._sharing = False
        """Another hub that can gossip has connected since the start."""
        self._budget = Budget(uplink_bytes=config.topics.uplink_bytes, deliveries=config.topics.cpu_deliveries)
        self._by_id: dict[int, TopicSwarm] = {}
        self._touched: dict[TopicSwarm, None] = {}
        self._published: dict[str, int] = {}
        """What topics had published at the last look."""
        self._given_up: dict[str, None] = {}
        """Topics that no swarm can carry."""
        self._failures = Failures()
        self._transport = transport
        self._measured, self._measured_until = 0.0, -math.inf
        self._looked_at = self._clock.monotonic()
        self._due: float | None = None

    # -- life

    def stop(self) -> None:
        for swarm in self.by_topic.values():
            for handle in swarm.handles.values():
                handle.leave()

    def registration(self) -> dict[str, Any]:
        """What the hub's own ``hub.register`` says of gossip."""
        place = self.place()
        return {} if place is None else {"gossip": place, "hubs": self.realm.hubs}

    def place(self) -> GossipPlace | None:
        """Where this hub is, for ``hub.register`` and as bootstrap."""
        if not self.enabled:
            return None
        endpoint = self.endpoint
        # A spoke takes some of them, and home is where the hub is reached.
        relays = dict.fromkeys(map(relay_url, (*endpoint.relay_urls(), *self._relays)))
        return GossipPlace(addrs=tuple(endpoint.addrs()), relays=tuple(relays), max=self.message_bytes)

    # -- which topics

    def choice(self, topic: str) -> Choice:
        """What the config says of a topic; of several patterns the longest."""
        if topic in self._given_up or topic.startswith(HUB_TOPICS):
            return "stream"
        found = [pattern for pattern in self._config.carriers if matches(pattern, topic)]
        return self._config.carriers[max(found, key=len)] if found else self._config.carrier

    def topic_opened(self, channel: Channel) -> None:
        if self.realm.shared:
            self.open(channel, shared=True)
        elif self.choice(channel.topic) == "gossip":
            self.open(channel)

    def topic_closed(self, channel: Channel) -> None:
        if (swarm := self.by_topic.get(channel.topic)) is not None:
            swarm.close()
        self.unshared.discard(channel.topic)

    def on_events(self, channel: Channel) -> None:
        """Have a topic reported to the other hubs if neither a swarm nor Redis takes its events there."""
        if not self._sharing or channel.topic.startswith(HUB_TOPICS):
            return
        swarm = self.by_topic.get(channel.topic)
        if (swarm is None or not swarm.carrier.gossip) and not (self.realm.one_store and channel.kept):
            self.unshared.add(channel.topic)

    def cannot_join(self, hub: str, topic: str) -> None:
        """Record that this hub is not in the swarm by which another hub shares a topic."""
        if not (topic.startswith(HUB_TOPICS) or (self.realm.one_store and self.topics.kept.keep_of(topic))):
            self.topics.missing.add(hub, [topic], "no_swarm")

    def open(self, channel: Channel, *, shared: bool = False, standby: bool = False) -> TopicSwarm | None:
        """The swarm of a topic; a new one if there is none. None: the config says stream, or there are too many.
        ``shared``: among the hubs of the realm there is one also for topics that spokes get by stream.
        ``standby``: a new one carries nothing until `move`."""
        if channel.topic.startswith(HUB_TOPICS):
            return None
        swarm, choice = self.by_topic.get(channel.topic), self.choice(channel.topic)
        if swarm is not None and shared and swarm.handle is None:
            swarm.begin(self._clock.monotonic())  # it ended a moment ago
        if swarm is not None or not self.enabled or (choice == "stream" and not shared):
            return swarm
        if len(self.by_topic) >= MAX_SWARMS:
            self._metrics.limited("swarms")
            if not shared:  # in a cluster the warning is about the events that do not cross
                log.warning("%s goes by stream: %d topics have a swarm, which is the limit", channel.topic, MAX_SWARMS)
            return None
        authors = self.members.authors_of(channel)
        if authors is not None and len(authors) > self.members.most_authors:
            self._keep_to_stream(channel.topic, f"more than {self.members.most_authors} authors publish to it")
            return None
        carrier = Carrier(choice, self._budget)
        if shared:
            carrier.share(None)
        elif not standby:
            carrier.found()
        swarm = self.by_topic[channel.topic] = TopicSwarm(
            self, channel, carrier, authors, self._clock, self._make_sequences
        )
        swarm.begin(self._clock.monotonic())
        self.touched(swarm)
        self.due(self._clock.monotonic())
        self._invite_hubs(swarm)
        return swarm

    def want(self, topic: str) -> TopicSwarm | None:
        """The swarm of a topic that may have no events yet. TopicError when there can be no such topic."""
        if not self.enabled or self.choice(topic) == "stream":
            return None
        return self.open(self.topics.channel(topic))

    def give_up(self, swarm: TopicSwarm, why: str, now: float) -> None:
        """No swarm can carry this topic."""
        self._keep_to_stream(swarm.topic, why)
        swarm.carrier.give_up()
        swarm.end(now)
        for hub in self.realm.others:
            self.cannot_join(hub, swarm.topic)

    def _keep_to_stream(self, topic: str, why: str) -> None:
        log.warning("%s goes by stream: %s", topic, why)
        self._metrics.limited("swarm_authors")
        if len(self._given_up) >= MAX_GIVEN_UP:
            del self._given_up[next(iter(self._given_up))]
        self._given_up[topic] = None

    # -- what ``auto`` knows of the hub's uplink, and of its moves

    def uplink(self, now: float) -> float:
        """Bytes a second that the hub's uplink is taken to carry."""
        if self.is_measured(now):
            return min(self._measured, self._budget.uplink_bytes)
        return self._budget.uplink_bytes if self.knows_uplink(now) else ASSUMED_UPLINK

    def knows_uplink(self, now: float) -> bool:
        """Whether the uplink was measured or configured, and is not only assumed."""
        return self.is_measured(now) or self._budget.uplink_bytes != TopicsConfig().uplink_bytes

    def delivered(self, peers: Sequence[int]) -> int:
        """About how many bytes these connections have carried to their spokes."""
        stats = filter(None, map(self._transport.stats, peers))
        return sum(one.bytes_sent - one.lost_packets * PACKET_BYTES for one in stats)

    def is_measured(self, now: float) -> bool:
        """Whether streams have filled the uplink of late."""
        return now < self._measured_until

    def measured(self, uplink: float, now: float) -> None:
        """Records that streams have filled the uplink at so many bytes a second."""
        self._measured, self._measured_until = max(uplink, LEAST_UPLINK), now + MEASURED_TIME

    def remote_sample(self, channel: Channel) -> tuple[list[int], bool]:
        """Returns a sample of a topic's subscribers that keep up and could gossip, and whether most of it is distant.
        It is empty if they are few, or if most are on this machine and so do not use the uplink."""
        could = sorted(filter(self.members.is_managed, channel.group.members()))
        if len(could) < LEAST_SUBSCRIBERS:
            return [], False
        sample = {peer: self._transport.stats(peer) for peer in could[:: len(could) // LEAST_SUBSCRIBERS]}
        here = ("127.", "[::1]", *(addr.rpartition(":")[0] + ":" for addr in self.endpoint.addrs()))
        remote = {peer: one.rtt for peer, one in sample.items() if one and not one.remote_addr.startswith(here)}
        if 2 * len(remote) < len(sample):
            return [], False
        return list(remote), 2 * sum(rtt >= DISTANT for rtt in remote.values()) >= len(sample)

    def may_move(self, channel: Channel, now: float, *, measured: bool = False) -> bool:
        """Whether ``auto`` may try gossip for a topic. Soon after a failure it may only if its streams were just
        ``measured`` to be far slower still."""
        rate = self._failures.rate(channel.topic, now)
        return rate is None or (measured and 2 * self.uplink(now) < rate * len(channel.group))

    def has_failed(self, topic: str, now: float) -> bool:
        """Whether a topic stays on streams because gossip has not helped it."""
        return self._failures.rate(topic, now) is not None

    def move(self, swarm: TopicSwarm, now: float) -> None:
        """Makes a standby swarm carry its topic, because of the uplink."""
        swarm.progress.uplink = uplink = self.uplink(now)
        known = "measured" if self.is_measured(now) else "configured" if self.knows_uplink(now) else "assumed"
        log.info("%s goes by gossip: its streams need more than the %s %.1f Mbit/s", swarm.topic, known, uplink * 8e-6)
        swarm.carrier.narrow(uplink)
        swarm.follow_carrier(now)

    def move_back(self, swarm: TopicSwarm, rate: float, now: float) -> None:
        """Ends a swarm that is no better than streams. It delivered ``rate`` bytes a second to most members."""
        backoff = self._failures.add(swarm.topic, rate, now)
        log.warning(
            "%s goes back to streams for %.0f s: gossip delivered only %.2f Mbit/s to each subscriber",
            *(swarm.topic, backoff, rate * 8e-6),
        )
        self.totals.failed_moves += 1
        swarm.carrier.move_back()
        swarm.end(now)

    def closed(self, swarm: TopicSwarm) -> None:
        """It is over: the topic goes by stream alone."""
        del self.by_topic[swarm.topic]
        self._touched.pop(swarm, None)
        self.members.forget(swarm.topic)
        self.totals.left_out += swarm.left_out
        self.totals.left_behind += swarm.pacing.left_behind

    def _look(self, now: float) -> None:
        """Whether topics should change their carrier."""
        channels, moved = self.topics.channels, self._moved(now)
        for topic in weigh(self._loads(moved, now), self._budget, now):
            swarm = self.by_topic.get(topic)
            if swarm is None or swarm.carrier.gossip:
                log.info("%s goes by gossip: the streams cost more than topics.uplink_bytes or cpu_deliveries", topic)
                if (swarm := swarm or self.open(channels[topic])) is not None:
                    swarm.progress.uplink = self.uplink(now)
                    swarm.follow_carrier(now)
                continue
            log.info("%s goes back to streams", topic)
            if swarm.may_stand_by and swarm.carrier.narrowed:
                swarm.follow_carrier(now)
            else:
                swarm.end(now)
        self._look_after_standby([topic for topic, events in moved.items() if events], now)

    def _look_after_standby(self, busy: list[str], now: float) -> None:
        """Ends standby swarms that are not needed, and forms them for ``busy`` topics that may need one."""
        for topic in self.by_topic.keys() & busy:
            self.by_topic[topic].used_at = now
        standby = [one for one in self.by_topic.values() if one.overlay.mode == "standby" and not one.overlay.ending]
        for swarm in standby:
            if now > swarm.used_at + STANDBY_TIME or swarm.overlay.readers < LEAST_SUBSCRIBERS:
                swarm.end(now)
        room = MAX_STANDBY - len(standby) if len(self.members.peers.sessions) <= MAX_STANDBY_PEERS else 0
        for channel in (self.topics.channels[topic] for topic in busy if topic not in self.by_topic):
            wanted = room > 0 and len(channel.group) >= STANDBY_SUBSCRIBERS and self.choice(channel.topic) == "auto"
            if wanted and self.may_move(channel, now) and self.remote_sample(channel)[1]:
                room -= self.open(channel, standby=True) is not None

    def _moved(self, now: float) -> dict[str, float]:
        """Events a second since the last look: of topics that had any, and of those over gossip."""
        seconds, self._looked_at = max(now - self._looked_at, 0.001), now
        published, moved = self._published, dict.fromkeys(self.by_topic, 0.0)
        channels = self.topics.channels
        for channel in reversed(channels.values()):
            before = published.get(channel.topic)
            if channel.published == before:
                break  # they are in the order of their last event, or of their beginning
            published[channel.topic] = channel.published
            moved[channel.topic] = max(channel.published - (before or 0), 0) / seconds
        if len(published) > 2 * len(channels) + 1_000:
            self._published = {topic: count for topic, count in published.items() if topic in channels}
        return moved

    def _loads(self, moved: dict[str, float], now: float) -> Iterator[tuple[str, Carrier, Load]]:
        """What there is to weigh: topics over gossip, and those that may be."""
        enough = len(self.members.peers.sessions) >= LEAST_SUBSCRIBERS
        for topic, events in moved.items():
            channel = self.topics.channels[topic]
            if (swarm := self.by_topic.get(topic)) is not None:
                if swarm.busy:
                    swarm.carrier.note_busy()
                    continue
                if swarm.overlay.ending and (swarm.carrier.narrowed or not self.may_move(channel, now)):
                    continue  # it has failed, or the ingress throttle moves it again once a new swarm has members
                carrier = swarm.carrier
            elif enough and self.choice(topic) == "auto" and self.may_move(channel, now):
                carrier = Carrier("auto", self._budget)
            else:
                continue
            wanted = self.topics.subscriptions.match(topic)
            could = sum(self.members.is_managed(peer) and self.members.may_join(peer, topic) for peer in wanted)
            size = channel.ring.bytes / max(len(channel.ring), 1)
            yield topic, carrier, Load(subscribers=could, events=events, bytes=events * size)

    # -- what a topic's swarm asks for (swarm.py)

    def choose(self, among: Sequence[str], most: int) -> list[str]:
        return self._chance.sample(among, min(most, len(among)))

    def join(self, swarm: TopicSwarm, generation: int) -> ext.Swarm:
        members = self.members.node_ids(swarm.overlay.members())
        handle = self.endpoint.join(
            swarm.topic,
            self.realm.id(swarm.topic, generation),
            self.choose(members, overlay.BOOTSTRAP),
            hubs=self.realm.hubs,
            authors=None if swarm.authors is None else list(swarm.authors),
            inbox_bytes=INBOX_BYTES,
            keep_bytes=KEEP_BYTES,
            chunks=True,
            hub_fed=swarm.overlay.mode != "gossip",
        )
        self._by_id[handle.id] = swarm
        self.totals.joins["hub"] += 1
        return handle

    def left(self, handle: ext.Swarm) -> None:
        """A handle is about to be left: its counts stay."""
        self._by_id.pop(handle.id, None)
        self.totals.add(handle.counters())

    def ack(self, peer: int, topic: str, epoch: str, seq: int) -> None:
        """An author need not wait, or send again, up to a number."""
        self._sessions.queue(peer, Ack(topic, epoch, seq).frame())

    def ask(self, peer: int, detail: dict[str, Any]) -> None:
        self.totals.repairs_asked += 1
        self._sessions.send(peer, "topic.repair", detail)

    def touched(self, swarm: TopicSwarm) -> None:
        """Something of it has to be sent, or will be due."""
        self._touched[swarm] = None
        self._agenda.touch(self)

    # -- the realm's other hubs

    def share(self, hub: Session) -> None:
        """Another hub has come: every topic here becomes one of the realm's, and it a member of its swarm."""
        if self.members.gossips(hub.peer):
            self._sharing = True
            self.topics.missing.discard_hub(hub.node_id)
        elif not hub.closing:
            self.topics.missing.add_hub(hub.node_id, "no_gossip")
        for known in self.by_topic.values():
            known.hub_came(self._clock.monotonic())
        for channel in list(self.topics.channels.values()):
            if (swarm := self.open(channel, shared=True)) is not None:
                self.invite_hub(hub, swarm)
            elif channel.ring.next_index:
                self.on_events(channel)
        self.unshared.on_hub_connected(hub)

    def invite_hub(self, hub: Session, swarm: TopicSwarm) -> None:
        self.unshared.discard(swarm.topic)
        swarm.carrier.share(hub.peer)
        swarm.follow_carrier(self._clock.monotonic())
        self.members.admit(swarm, hub.peer, reads=True, now=self._clock.monotonic())

    def _invite_hubs(self, swarm: TopicSwarm) -> None:
        for hub in self._sessions.hubs():
            self.invite_hub(hub, swarm)

    def tell_hubs(self, topic: str, author: str, epoch: str, seq: int) -> None:
        """How far a sequence is: they need not have heard it in the swarm."""
        for hub in self._sessions.hubs():
            self._sessions.queue(hub.peer, Head(topic, author, epoch, seq).frame())

    # -- broker.runtime.ffi.SwarmHandler

    def neighbour(self, swarm: int, node_id: str, up: bool) -> None:
        if (one := self._by_id.get(swarm)) is not None:
            log.debug("%s: neighbour %s %s", one.topic, node_id[:10], "up" if up else "down")
            one.neighbours_changed()
            for session in self._sessions.by_node.get(node_id, {}).values():
                if up and session.hub:  # what it does not have by now it will not hear
                    self.topics.readers.tell_heads(one.channel, session.peer)

    def gossiped(self, swarm: int, author: str, epoch: str, first_seq: int, frames: list[Frame]) -> None:
        one = self._by_id.get(swarm)
        if one is None or not self.members.may_publish(author, one.topic):
            return
        self.taken(one, author, one.from_gossip(author, epoch, first_seq, frames))

    def taken(self, swarm: TopicSwarm, author: str, count: int) -> None:
        """A batch was taken; 0 events: it contradicted itself."""
        if not count:
            self.totals.contradicted += 1
            log.warning("%s: a batch of %s is not what it says; it is dropped", swarm.topic, author[:10])
        elif (peer := self.members.connection(author)) is not None:
            self._limits.published(self._sessions[peer], count)

    def headed(self, swarm: int, author: str, epoch: str, seq: int) -> None:
        one = self._by_id.get(swarm)
        heartbeat = not seq and author in self.realm.hubs
        if one is not None and not heartbeat and self.members.may_publish(author, one.topic):
            one.head(author, epoch, seq)

    def lagged(self, swarm: int) -> None:
        if (one := self._by_id.get(swarm)) is not None:
            one.pacing.overrun(self._clock.monotonic())

    def swarm_drained(self, swarm: int) -> None:
        if (one := self._by_id.get(swarm)) is not None:
            self.touched(one)

    # -- time

    def touch(self) -> None:
        """Something may have to be told, or will be due."""
        self._agenda.touch(self)

    def due(self, at: float) -> None:
        """There is something to do then."""
        self._due = earliest(self._due, at)
        self._agenda.touch(self)

    def settle(self, now: float) -> float | None:
        """What the batch brought for swarms goes out."""
        if not self.enabled:
            return None
        self.members.flush(now)
        dues = [self._due, self._looked_at + LOOK, self.members.peers.next_due()]
        self._due = None
        while self._touched:
            swarm = next(iter(self._touched))
            del self._touched[swarm]
            swarm.flush()
            dues.append(swarm.next_due())
        self.topics.touch()
        return max(earliest(*dues) or now, now + SOONEST)

    def tick(self, now: float) -> None:
        self.members.peers.tick(now)
        if now >= self._looked_at + LOOK:
            self._look(now)
        for swarm in list(self.by_topic.values()):
            swarm.tick(now)
            if swarm.over:
                self._over(swarm, now)
            else:
                self.touched(swarm)

    def _over(self, swarm: TopicSwarm, now: float) -> None:
        """Everybody has left. It may be wanted again by now."""
        if swarm.carrier.gossip:
            swarm.begin(now)
            self.touched(swarm)
            self._invite_hubs(swarm)
        else:
            swarm.close()
