"""Who may be in which swarm, and what they are told: invitations, the allow set, bans.

A member can read, so it must be allowed to subscribe; it may publish if it is on the list that every member is given,
or if there is none. Invitations wait until the peers that they name have been told of each other (peers.py). Not here:
who hears a swarm (protocol/gossip/overlay.py), and which topics have one (swarms.py).
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable, Sequence
from random import Random
from typing import TYPE_CHECKING, Any, Final

from broker.runtime.clock import Clock
from broker.hub.access.admission import Admission
from broker.hub.gossip.peers import AWAY, Peers
from broker.hub.gossip.repairs import Key
from broker.hub.part import Part
from broker.hub.session import Session
from broker.hub.sessions import Sessions
from broker.hub.topics.channel import Channel
from broker.protocol.chunks import chunks
from broker.protocol.gossip import overlay
from broker.protocol.topics.patterns import matches
from broker.protocol.wire import MANAGED_GOSSIP

if TYPE_CHECKING:
    from broker.hub.gossip.swarm import TopicSwarm
    from broker.hub.gossip.swarms import Swarms

__all__ = ["SwarmMembers"]

log = logging.getLogger("broker.hub")

MAX_AUTHORS_LISTED: Final = 1_000
"""Authors of a topic that not everybody may publish to, as all its members are told: 66 KB. One with more goes by
stream, as does one with more than half a frame takes."""
ID_BYTES: Final = 67
"""A NodeId in a list."""


RETURN_TIME: Final = 10.0
"""Seconds in which an author that lost its connection comes back, and sends again what the hub does not have."""


class SwarmMembers(Part):
    """The members of all swarms of a hub."""

    def __init__(
        self,
        swarms: Swarms,
        peers: Peers,
        sessions: Sessions,
        admission: Admission,
        clock: Clock,
        chance: Random,
        idle_timeout: float,
    ) -> None:
        self._swarms, self.peers, self._sessions, self._admission = swarms, peers, sessions, admission
        self._clock, self._chance = clock, chance
        self._frame_bytes, self._idle_timeout = sessions.max_frame_bytes, idle_timeout
        self.most_authors = min(MAX_AUTHORS_LISTED, self._frame_bytes // 2 // ID_BYTES)
        """Authors that a topic over gossip can have, if not everybody may publish to it."""
        self._began = self._clock.monotonic()
        """When the hub was last alone."""
        self._adopted: list[tuple[TopicSwarm, frozenset[str]]] = []
        """Swarms, and who must leave them by another hub's decision."""
        self._denied = self._admission.policy.deny
        self._invites: dict[tuple[str, int], overlay.Tell] = {}
        """By topic and peer, the invitations that wait."""
        self._after_invitations: list[Callable[[], None]] = []

    # -- who may what

    def gossips(self, peer: int) -> bool:
        return peer in self.peers.sessions

    def is_managed(self, peer: int) -> bool:
        """Whether a connection can gossip, follows the hub's decisions and reports its progress."""
        session = self.peers.sessions.get(peer)
        return session is not None and MANAGED_GOSSIP in session.registration.capabilities

    def may_join(self, peer: int, topic: str) -> bool:
        session = self.peers.sessions.get(peer)
        return session is not None and not session.closing and session.grant.may("subscribe", topic)

    def may_publish(self, author: str, topic: str) -> bool:
        """A hub is the author of wills, on any topic."""
        admission = self._admission
        allowed = admission.admits(author) and admission.grant(author).may("publish", topic)
        return allowed or author in self._swarms.realm.hubs

    def authors_of(self, channel: Channel) -> dict[str, None] | None:
        """Who may publish on a topic; None: whoever is in its swarm."""
        if not self._admission.policy.scopes:
            return None
        authors = dict.fromkeys(author for author, _, _ in channel.ring.heads())
        return {author: None for author in authors if self.may_publish(author, channel.topic)}

    # -- who is there

    def connection(self, node_id: str) -> int | None:
        """A NodeId's newest connection."""
        sessions = self._sessions.by_node.get(node_id)
        return next(reversed(sessions)) if sessions else None

    def author(self, swarm: TopicSwarm, node_id: str) -> int | None:
        """The connection of whoever publishes into a swarm: of several with its key, one that was invited."""
        sessions = self._sessions.by_node.get(node_id, {})
        return max(reversed(sessions), key=swarm.overlay.__contains__, default=None)

    def node_ids(self, peers: Iterable[int]) -> list[str]:
        """Of connections, each once."""
        known = self.peers.sessions
        return list(dict.fromkeys(known[peer].node_id for peer in peers if peer in known))

    def who_has(self, swarm: TopicSwarm, key: Key) -> tuple[int | None, list[int], list[int]]:
        """The connection that holds a sequence as its author, or else members that may have some of it; and other
        hubs."""
        peer = swarm.channel.authors.get(key)
        session = None if peer is None else self._sessions.get(peer)
        hubs = [session.peer for session in self._sessions.hubs()]
        if session is not None and session.node_id == key[0]:
            return peer, [], hubs
        newest = self.connection(key[0])
        others = [peer for peer in swarm.overlay.joined() if peer != newest]
        self._chance.shuffle(others)
        members = [peer for peer in others if peer not in hubs]
        members = members if newest is None else [newest, *members]
        return None, members, hubs

    def has_left(self, author: str, now: float) -> bool:
        """Whether an author is not just away for a moment: after a restart of the hub, everybody is."""
        if self.connection(author) is not None or now < self._began + RETURN_TIME:
            return False
        away = self.peers.away_for(author, now)
        return away is None or away >= RETURN_TIME

    def is_gone(self, author: str, now: float) -> bool:
        """Whether an author is not expected any more. Until then it may have what members do not: it is not lost."""
        return self.connection(author) is None and author not in self.peers and now >= self._began + AWAY

    # -- who is invited

    def invite(self, swarm: TopicSwarm, now: float) -> None:
        """Whom the topic concerns: those who subscribe, and the authors that are here."""
        readers = self._swarms.topics.subscriptions.match(swarm.topic)
        authors = set(swarm.channel.authors.values()).difference(readers) if swarm.active else ()
        wanted = [self._admit(swarm, peer, reads=peer in readers) for peer in (*readers, *authors)]
        swarm.perform(swarm.overlay.admit([one for one in wanted if one is not None], now))
        self._swarms.touched(swarm)

    def admit(self, swarm: TopicSwarm, peer: int, *, reads: bool, now: float, asked: bool = False) -> None:
        """Invites one connection, if it belongs into the swarm. ``asked``: it has asked to, or is in the swarm
        already."""
        if (admit := self._admit(swarm, peer, reads=reads, asked=asked)) is not None:
            swarm.step(admit, now)
            self._swarms.touched(swarm)

    def _admit(self, swarm: TopicSwarm, peer: int, *, reads: bool, asked: bool = False) -> overlay.Admit | None:
        """No spoke is let into a swarm that is there for the cluster's hubs alone. One of a released version forwards
        through relays and at any speed, so it is invited only where somebody has asked for gossip."""
        if not self.may_join(peer, swarm.topic):
            return None
        session = self.peers.sessions[peer]
        if session.hub:
            return overlay.Admit(peer, session.node_id, reads, "hub")
        managed = self.is_managed(peer)
        if swarm.carrier.choice == "stream" or not (managed or asked or swarm.carrier.mode == "gossip"):
            return None
        return overlay.Admit(peer, session.node_id, reads, "spoke" if managed else "released")

    def publishes(self, swarm: TopicSwarm, peer: int, author: str, now: float) -> None:
        """An author's connection is heard on a topic for the first time."""
        if swarm.authors is not None and author not in swarm.authors:
            if len(swarm.authors) >= self.most_authors:
                self._swarms.give_up(swarm, f"more than {self.most_authors} authors publish to it", now)
                return
            swarm.authors[author] = None
            swarm.lists_changed(now)
        self.admit(swarm, peer, reads=False, now=now)

    def authors_elsewhere(self, swarm: TopicSwarm, authors: Sequence[str] | None, now: float) -> None:
        """Who publishes at another hub of the realm, of those who may do so here."""
        if swarm.authors is None or authors is None:
            return
        new = [one for one in authors if one not in swarm.authors]
        new = [one for one in new if self.may_publish(one, swarm.topic)]
        if len(swarm.authors) + len(new) > self.most_authors:
            self._swarms.give_up(swarm, f"more than {self.most_authors} authors publish to it", now)
        elif new:
            swarm.authors.update(dict.fromkeys(new))
            swarm.lists_changed(now)

    def subscribed(self, session: Session, patterns: Sequence[str]) -> None:
        """Of topics over gossip that these cover it is told now; of others when they appear."""
        if self._swarms.by_topic and session.peer in self.peers.sessions:
            now = self._clock.monotonic()
            for swarm in list(self._swarms.by_topic.values()):
                if any(matches(pattern, swarm.topic) for pattern in patterns):
                    self.admit(swarm, session.peer, reads=True, now=now)

    def unsubscribed(self, peer: int) -> None:
        """It has fewer subscriptions than before. Where it publishes it stays."""
        now = self._clock.monotonic()
        for swarm in list(self._swarms.by_topic.values()):
            wanted = self._swarms.topics.subscriptions.match(swarm.topic)
            if peer in swarm.overlay and peer not in wanted and peer not in swarm.channel.authors.values():
                swarm.step(overlay.Revoke(peer), now)

    # -- what they are told

    def tell(self, swarm: TopicSwarm, tell: overlay.Tell) -> None:
        self._invites[swarm.topic, tell.peer] = tell
        self._swarms.touch()

    def after_invitations(self, then: Callable[[], None]) -> None:
        """Call a function once all waiting invitations have been sent."""
        self._after_invitations.append(then)
        self._swarms.touch()

    def dismiss(self, swarm: TopicSwarm, peer: int) -> None:
        self._invites.pop((swarm.topic, peer), None)
        detail = {"topic": swarm.topic, "id": None, "generation": swarm.overlay.generation}
        self._sessions.send(peer, "topic.swarm", detail)

    def forget(self, topic: str) -> None:
        """Its swarm is over."""
        for key in [key for key in self._invites if key[0] == topic]:
            del self._invites[key]

    def flush(self, now: float) -> None:
        """Tells the peers of each other, and then those who are invited."""
        if self.peers.changed:
            self.peers.flush(now)
        if self._invites and not self.peers.gathering:
            invites, self._invites = self._invites, {}
            for (topic, peer), tell in invites.items():
                swarm = self._swarms.by_topic.get(topic)
                if swarm is not None and peer in swarm.overlay:
                    self.peers.tell(peer)
                    detail = self._invitation(swarm, tell)
                    for frame in chunks("topic.swarm", detail, self._frame_bytes, cut=("bootstrap",)):
                        self._sessions.queue(peer, frame)
        while self._after_invitations and not self._invites:
            self._after_invitations.pop()()

    def _invitation(self, swarm: TopicSwarm, tell: overlay.Tell) -> dict[str, Any]:
        swarms, generation = self._swarms, swarm.overlay.generation
        managed = {"mode": swarm.overlay.mode, "reserve": tell.reserve} if self.is_managed(tell.peer) else {}
        return {
            "topic": swarm.topic,
            "id": swarms.realm.id(swarm.topic, generation).hex(),
            "generation": generation,
            "bootstrap": [one for node_id in tell.bootstrap if (one := self._contact(node_id)) is not None],
            "hubs": list(swarms.realm.hubs),
            "authors": None if swarm.authors is None else list(swarm.authors),
            "max": swarms.message_bytes,
            **managed,
        }

    def _contact(self, node_id: str) -> dict[str, Any] | None:
        if node_id != self._swarms.node_id:
            return self.peers.contact(node_id)
        place = self._swarms.place()
        return None if place is None else {"id": node_id, "addrs": list(place.addrs), "relays": list(place.relays)}

    # -- sessions

    def registered(self, session: Session) -> None:
        """A spoke has said what it can do."""
        others = [one for one in self._sessions.values() if one.registered and not one.hub]
        if not any(one is not session for one in others):
            self._began = self._clock.monotonic()  # the hub was cut off: all that were here are on their way back
        place, limit = session.registration.gossip, self._swarms.message_bytes
        if not self._swarms.enabled or not session.registration.gossips or place is None:
            return
        if place.max != limit:
            why = f"its gossip messages have at most {place.max} bytes, this realm's {limit} (gossip.message_bytes)"
            self._sessions.complain(session.peer, "NO_SWARM", f"{why}; it gets every topic by stream", None)
            return
        now = self._clock.monotonic()
        try:
            self.peers.registered(session, place, now)
        except ValueError as error:
            self._sessions.complain(session.peer, "VALIDATION_ERROR", f"hub.register: gossip: {error}", None)
            return
        self._swarms.touch()
        if len(self._sharing(session)) > 1:
            wait = 2 * self._idle_timeout  # a connection that broke is here for one after it was replaced
            self._clock.call_later(wait, self._tell_of_shared_key, session)
        self.subscribed(session, self._swarms.topics.subscriptions.patterns(session.peer))

    def _sharing(self, session: Session) -> list[Session]:
        """The connections of its NodeId that can gossip."""
        return [one for peer, one in self._sessions.by_node.get(session.node_id, {}).items() if self.gossips(peer)]

    def _tell_of_shared_key(self, session: Session) -> None:
        sharing = self._sharing(session)
        if session not in sharing or len(sharing) < 2:
            return
        if not any(one.shares_key for one in sharing):
            names = ", ".join(dict.fromkeys(one.name for one in sharing))
            log.warning(
                "%d programs share one key, and so the NodeId %s (%s): by gossip others may miss what one of them "
                "publishes; give each its own, or turn SpokeOptions.gossip off",
                *(len(sharing), session.node_id, names),
            )
        for one in sharing:
            one.shares_key = True

    def gone(self, session: Session, code: int | None, reason: str) -> None:
        """Its connection ended."""
        now = self._clock.monotonic()
        for swarm in list(self._swarms.by_topic.values()):
            swarm.gone(session.peer, now)
        self.peers.gone(session, code, now)
        self._swarms.touch()

    def access_changed(self, sessions: Sequence[Session]) -> None:
        """The lists of who may do what are others now: who must not hear a topic any more leaves it, and what it knew
        of is worth nothing."""
        now, admission = self._clock.monotonic(), self._admission
        policy = admission.policy
        out = {one for one in self.peers.node_ids() if not admission.admits(one)}
        # Nothing but a ban takes admission away, so these are all that were told of a swarm and must not hear it now.
        out |= policy.deny - self._denied
        self._denied = policy.deny
        self.peers.remove(out)
        affected: list[tuple[TopicSwarm, frozenset[str]]] = []
        for swarm in self._swarms.by_topic.values():
            lost = [peer for peer in swarm.overlay.members() if not self.may_join(peer, swarm.topic)]
            leaving = frozenset(out.union(self.node_ids(lost)))
            if any(map(swarm.overlay.knew, leaving)):
                affected.append((swarm, leaving))
        if self._swarms.realm.adopting:
            self._adopted += affected  # whether the other hub has seen to it shows in its generations
        elif affected or out:
            self._rekey(affected, now)
        for swarm in list(self._swarms.by_topic.values()):
            swarm.authors_changed(now)
        self.flush(now)
        self._swarms.due(now)

    def adopt(self, out: frozenset[str]) -> None:
        """Another hub of the realm has told of hubs and generations: swarms move to theirs, ``out`` stay behind."""
        now, realm = self._clock.monotonic(), self._swarms.realm
        self.peers.hubs_changed(realm.hubs, now)
        for swarm in list(self._swarms.by_topic.values()):
            if (generation := realm.generation(swarm.topic)) > swarm.overlay.generation:
                swarm.step(overlay.Banned(out, generation, settled=True), now)
            swarm.lists_changed(now)
        adopted, self._adopted = self._adopted, []
        # The hub that banned them did not know that they had been told here.
        if unmoved := [(swarm, out) for swarm, out in adopted if any(map(swarm.overlay.knew, out))]:
            self._rekey(unmoved, now)
        self.flush(now)
        self._swarms.due(now)

    def _rekey(self, affected: list[tuple[TopicSwarm, frozenset[str]]], now: float) -> None:
        named = {swarm.topic for swarm, _ in affected}
        live = self._swarms.by_topic.items()
        generation = self._swarms.realm.rekey(
            {topic: swarm.overlay.generation for topic, swarm in live if topic not in named}
        )
        for swarm, leaving in affected:
            log.info("%s gets a new swarm: %d NodeIds that knew the old one are out", swarm.topic, len(leaving))
            swarm.step(overlay.Banned(leaving, generation), now)
            self._swarms.touched(swarm)
