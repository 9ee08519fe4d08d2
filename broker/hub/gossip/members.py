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

from broker.hub.access.admission import Admission
from broker.hub.component import Component
from broker.hub.gossip.peers import DISCONNECT_GRACE, GossipPeers
from broker.hub.gossip.repairs import Key
from broker.hub.session import Session
from broker.hub.sessions import Sessions
from broker.hub.topics.state import TopicState
from broker.protocol.chunks import split_message
from broker.protocol.gossip import overlay
from broker.protocol.topics.patterns import matches
from broker.protocol.wire import MANAGED_GOSSIP
from broker.runtime.clock import Clock

if TYPE_CHECKING:
    from broker.hub.gossip.swarm import TopicSwarm
    from broker.hub.gossip.swarms import SwarmManager

__all__ = ["SwarmMembers"]

log = logging.getLogger("broker.hub")

MAX_LISTED_PUBLISHERS: Final = 1_000
"""Authors of a topic that not everybody may publish to, as all its members are told: 66 KB. One with more goes by
stream, as does one with more than half a frame takes."""
ID_BYTES: Final = 67
"""A NodeId in a list."""


RECONNECT_GRACE: Final = 10.0
"""Seconds in which an author that lost its connection comes back, and sends again what the hub does not have."""


class SwarmMembers(Component):
    """The members of all swarms of a hub."""

    def __init__(
        self,
        swarms: SwarmManager,
        peers: GossipPeers,
        sessions: Sessions,
        admission: Admission,
        clock: Clock,
        rng: Random,
        idle_timeout: float,
    ) -> None:
        self._swarms, self.peers, self._sessions, self._admission = swarms, peers, sessions, admission
        self._clock, self._rng = clock, rng
        self._frame_bytes, self._idle_timeout = sessions.max_frame_bytes, idle_timeout
        self.max_publishers = min(MAX_LISTED_PUBLISHERS, self._frame_bytes // 2 // ID_BYTES)
        """Authors that a topic over gossip can have, if not everybody may publish to it."""
        self._alone_at = self._clock.monotonic()
        """When the hub was last alone."""
        self._adopted: list[tuple[TopicSwarm, frozenset[str]]] = []
        """Swarms, and who must leave them by another hub's decision."""
        self._denied = self._admission.policy.deny
        self._invites: dict[tuple[str, int], overlay.Invite] = {}
        """By topic and peer, the invitations that wait."""
        self._after_invitations: list[Callable[[], None]] = []

    # -- who may what

    def can_gossip(self, peer: int) -> bool:
        return peer in self.peers.sessions

    def is_managed(self, peer: int) -> bool:
        """Whether a connection can gossip, follows the hub's decisions and reports its progress."""
        session = self.peers.sessions.get(peer)
        return session is not None and MANAGED_GOSSIP in session.registration.capabilities

    def may_join(self, peer: int, topic: str) -> bool:
        session = self.peers.sessions.get(peer)
        return session is not None and not session.closing and session.grant.may("subscribe", topic)

    def may_publish(self, publisher: str, topic: str) -> bool:
        """A hub is the author of wills, on any topic."""
        admission = self._admission
        allowed = admission.admits(publisher) and admission.permissions_of(publisher).may("publish", topic)
        return allowed or publisher in self._swarms.cluster.hubs

    def allowed_publishers(self, channel: TopicState) -> dict[str, None] | None:
        """Who may publish on a topic; None: whoever is in its swarm."""
        if not self._admission.policy.scopes:
            return None
        authors = dict.fromkeys(author for author, _, _ in channel.ring.heads())
        return {author: None for author in authors if self.may_publish(author, channel.topic)}

    # -- who is there

    def newest_connection(self, node_id: str) -> int | None:
        """A NodeId's newest connection."""
        sessions = self._sessions.by_node.get(node_id)
        return next(reversed(sessions)) if sessions else None

    def publisher_connection(self, swarm: TopicSwarm, node_id: str) -> int | None:
        """The connection of whoever publishes into a swarm: of several with its key, one that was invited."""
        sessions = self._sessions.by_node.get(node_id, {})
        return max(reversed(sessions), key=swarm.overlay.__contains__, default=None)

    def node_ids(self, peers: Iterable[int]) -> list[str]:
        """Of connections, each once."""
        known = self.peers.sessions
        return list(dict.fromkeys(known[peer].node_id for peer in peers if peer in known))

    def repair_sources(self, swarm: TopicSwarm, key: Key) -> tuple[int | None, list[int], list[int]]:
        """The connection that holds a sequence as its author, or else members that may have some of it; and other
        hubs."""
        peer = swarm.channel.publishers.get(key)
        session = None if peer is None else self._sessions.get(peer)
        hubs = [session.peer for session in self._sessions.hubs()]
        if session is not None and session.node_id == key[0]:
            return peer, [], hubs
        newest = self.newest_connection(key[0])
        others = [peer for peer in swarm.overlay.joined() if peer != newest]
        self._rng.shuffle(others)
        members = [peer for peer in others if peer not in hubs]
        members = members if newest is None else [newest, *members]
        return None, members, hubs

    def has_left(self, publisher: str, now: float) -> bool:
        """Whether an author is not just away for a moment: after a restart of the hub, everybody is."""
        if self.newest_connection(publisher) is not None or now < self._alone_at + RECONNECT_GRACE:
            return False
        away = self.peers.disconnected_for(publisher, now)
        return away is None or away >= RECONNECT_GRACE

    def is_presumed_gone(self, publisher: str, now: float) -> bool:
        """Whether an author is not expected any more. Until then it may have what members do not: it is not lost."""
        return (
            self.newest_connection(publisher) is None
            and publisher not in self.peers
            and now >= self._alone_at + DISCONNECT_GRACE
        )

    # -- who is invited

    def invite_all(self, swarm: TopicSwarm, now: float) -> None:
        """Whom the topic concerns: those who subscribe, and the authors that are here."""
        readers = self._swarms.topics.subscriptions.match(swarm.topic)
        authors = set(swarm.channel.publishers.values()).difference(readers) if swarm.active else ()
        wanted = [self._admit_event(swarm, peer, subscribes=peer in readers) for peer in (*readers, *authors)]
        swarm.perform(swarm.overlay.admit([one for one in wanted if one is not None], now))
        self._swarms.touch_swarm(swarm)

    def admit(self, swarm: TopicSwarm, peer: int, *, subscribes: bool, now: float, requested: bool = False) -> None:
        """Invites one connection, if it belongs into the swarm. ``asked``: it has asked to, or is in the swarm
        already."""
        if (admit := self._admit_event(swarm, peer, subscribes=subscribes, requested=requested)) is not None:
            swarm.step(admit, now)
            self._swarms.touch_swarm(swarm)

    def _admit_event(
        self, swarm: TopicSwarm, peer: int, *, subscribes: bool, requested: bool = False
    ) -> overlay.Admit | None:
        """No spoke is let into a swarm that is there for the cluster's hubs alone. One of a released version forwards
        through relays and at any speed, so it is invited only where somebody has asked for gossip."""
        if not self.may_join(peer, swarm.topic):
            return None
        session = self.peers.sessions[peer]
        if session.is_hub:
            return overlay.Admit(peer, session.node_id, subscribes, "hub")
        managed = self.is_managed(peer)
        if swarm.selector.setting == "stream" or not (managed or requested or swarm.selector.mode == "gossip"):
            return None
        return overlay.Admit(peer, session.node_id, subscribes, "spoke" if managed else "released")

    def on_publisher(self, swarm: TopicSwarm, peer: int, publisher: str, now: float) -> None:
        """An author's connection is heard on a topic for the first time."""
        if swarm.publishers is not None and publisher not in swarm.publishers:
            if len(swarm.publishers) >= self.max_publishers:
                self._swarms.disable_gossip(swarm, f"more than {self.max_publishers} authors publish to it", now)
                return
            swarm.publishers[publisher] = None
            swarm.send_allow_lists(now)
        self.admit(swarm, peer, subscribes=False, now=now)

    def add_remote_publishers(self, swarm: TopicSwarm, publishers: Sequence[str] | None, now: float) -> None:
        """Who publishes at another hub of the realm, of those who may do so here."""
        if swarm.publishers is None or publishers is None:
            return
        new = [one for one in publishers if one not in swarm.publishers]
        new = [one for one in new if self.may_publish(one, swarm.topic)]
        if len(swarm.publishers) + len(new) > self.max_publishers:
            self._swarms.disable_gossip(swarm, f"more than {self.max_publishers} authors publish to it", now)
        elif new:
            swarm.publishers.update(dict.fromkeys(new))
            swarm.send_allow_lists(now)

    def on_subscribe(self, session: Session, patterns: Sequence[str]) -> None:
        """Of topics over gossip that these cover it is told now; of others when they appear."""
        if self._swarms.by_topic and session.peer in self.peers.sessions:
            now = self._clock.monotonic()
            for swarm in list(self._swarms.by_topic.values()):
                if any(matches(pattern, swarm.topic) for pattern in patterns):
                    self.admit(swarm, session.peer, subscribes=True, now=now)

    def on_unsubscribe(self, peer: int) -> None:
        """It has fewer subscriptions than before. Where it publishes it stays."""
        now = self._clock.monotonic()
        for swarm in list(self._swarms.by_topic.values()):
            wanted = self._swarms.topics.subscriptions.match(swarm.topic)
            if peer in swarm.overlay and peer not in wanted and peer not in swarm.channel.publishers.values():
                swarm.step(overlay.Revoke(peer), now)

    # -- what they are told

    def queue_invitation(self, swarm: TopicSwarm, invite: overlay.Invite) -> None:
        self._invites[swarm.topic, invite.peer] = invite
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

    def send_pending(self, now: float) -> None:
        """Tells the peers of each other, and then those who are invited."""
        if self.peers.changed:
            self.peers.flush(now)
        if self._invites and not self.peers.has_pending_additions:
            invites, self._invites = self._invites, {}
            for (topic, peer), tell in invites.items():
                swarm = self._swarms.by_topic.get(topic)
                if swarm is not None and peer in swarm.overlay:
                    self.peers.send_peer_list(peer)
                    detail = self._invitation(swarm, tell)
                    for frame in split_message("topic.swarm", detail, self._frame_bytes, cut=("bootstrap",)):
                        self._sessions.queue(peer, frame)
        while self._after_invitations and not self._invites:
            self._after_invitations.pop()()

    def _invitation(self, swarm: TopicSwarm, invite: overlay.Invite) -> dict[str, Any]:
        swarms, generation = self._swarms, swarm.overlay.generation
        managed = {"mode": swarm.overlay.mode, "reserve": invite.reserve} if self.is_managed(invite.peer) else {}
        return {
            "topic": swarm.topic,
            "id": swarms.cluster.swarm_id(swarm.topic, generation).hex(),
            "generation": generation,
            "bootstrap": [one for node_id in invite.bootstrap if (one := self._contact(node_id)) is not None],
            "hubs": list(swarms.cluster.hubs),
            "authors": None if swarm.publishers is None else list(swarm.publishers),
            "max": swarms.message_bytes,
            **managed,
        }

    def _contact(self, node_id: str) -> dict[str, Any] | None:
        if node_id != self._swarms.node_id:
            return self.peers.contact(node_id)
        place = self._swarms.address()
        return None if place is None else {"id": node_id, "addrs": list(place.addrs), "relays": list(place.relays)}

    # -- sessions

    def on_registered(self, session: Session) -> None:
        """A spoke has said what it can do."""
        others = [one for one in self._sessions.values() if one.registered and not one.is_hub]
        if not any(one is not session for one in others):
            self._alone_at = self._clock.monotonic()  # the hub was cut off: all that were here are on their way back
        place, limit = session.registration.gossip, self._swarms.message_bytes
        if not self._swarms.enabled or not session.registration.supports_gossip or place is None:
            return
        if place.max != limit:
            why = f"its gossip messages have at most {place.max} bytes, this realm's {limit} (gossip.message_bytes)"
            self._sessions.send_error(session.peer, "NO_SWARM", f"{why}; it gets every topic by stream", None)
            return
        now = self._clock.monotonic()
        try:
            self.peers.on_register(session, place, now)
        except ValueError as error:
            self._sessions.send_error(session.peer, "VALIDATION_ERROR", f"hub.register: gossip: {error}", None)
            return
        self._swarms.touch()
        if len(self._sessions_with_same_key(session)) > 1:
            wait = 2 * self._idle_timeout  # a connection that broke is here for one after it was replaced
            self._clock.call_later(wait, self._warn_of_shared_key, session)
        self.on_subscribe(session, self._swarms.topics.subscriptions.patterns(session.peer))

    def _sessions_with_same_key(self, session: Session) -> list[Session]:
        """The connections of its NodeId that can gossip."""
        return [one for peer, one in self._sessions.by_node.get(session.node_id, {}).items() if self.can_gossip(peer)]

    def _warn_of_shared_key(self, session: Session) -> None:
        sharing = self._sessions_with_same_key(session)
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

    def on_disconnected(self, session: Session, code: int | None, reason: str) -> None:
        """Its connection ended."""
        now = self._clock.monotonic()
        for swarm in list(self._swarms.by_topic.values()):
            swarm.on_disconnect(session.peer, now)
        self.peers.on_disconnect(session, code, now)
        self._swarms.touch()

    def on_access_changed(self, sessions: Sequence[Session]) -> None:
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
            if any(map(swarm.overlay.may_know_id, leaving)):
                affected.append((swarm, leaving))
        if self._swarms.cluster.adopting:
            self._adopted += affected  # whether the other hub has seen to it shows in its generations
        elif affected or out:
            self._rekey(affected, now)
        for swarm in list(self._swarms.by_topic.values()):
            swarm.refresh_publishers(now)
        self.send_pending(now)
        self._swarms.wake_at(now)

    def adopt_generations(self, banned: frozenset[str]) -> None:
        """Another hub of the realm has told of hubs and generations: swarms move to theirs, ``out`` stay behind."""
        now, realm = self._clock.monotonic(), self._swarms.cluster
        self.peers.set_hubs(realm.hubs, now)
        for swarm in list(self._swarms.by_topic.values()):
            if (generation := realm.generation(swarm.topic)) > swarm.overlay.generation:
                swarm.step(overlay.Banned(banned, generation, agreed=True), now)
            swarm.send_allow_lists(now)
        adopted, self._adopted = self._adopted, []
        # The hub that banned them did not know that they had been told here.
        if unmoved := [(swarm, out) for swarm, out in adopted if any(map(swarm.overlay.may_know_id, out))]:
            self._rekey(unmoved, now)
        self.send_pending(now)
        self._swarms.wake_at(now)

    def _rekey(self, affected: list[tuple[TopicSwarm, frozenset[str]]], now: float) -> None:
        named = {swarm.topic for swarm, _ in affected}
        live = self._swarms.by_topic.items()
        generation = self._swarms.cluster.rekey(
            {topic: swarm.overlay.generation for topic, swarm in live if topic not in named}
        )
        for swarm, leaving in affected:
            log.info("%s gets a new swarm: %d NodeIds that knew the old one are out", swarm.topic, len(leaving))
            swarm.step(overlay.Banned(leaving, generation), now)
            self._swarms.touch_swarm(swarm)
