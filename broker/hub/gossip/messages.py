"""What spokes say about topics over gossip: whether they hear a swarm, what others have published, and their answers to
the hub's questions.

Not here: events and subscriptions (topics/messages.py). What is said of another's events counts only with that publisher's
signature: a report leads to a question, and a member's word that it has something no more to nothing lost by itself.
"""

from __future__ import annotations

import base64
import binascii
import logging
from collections.abc import Callable, Sequence
from typing import Any, Final

from broker.errors import FrameError, TopicError
from broker.hub.cluster_state import parse_address
from broker.hub.component import Component
from broker.hub.gossip.repairs import DENIALS_UNTIL_LOST
from broker.hub.gossip.swarm import TopicSwarm
from broker.hub.gossip.swarms import SwarmManager
from broker.hub.metrics.metrics import HubMetrics
from broker.hub.session import Session
from broker.hub.sessions import Sessions
from broker.protocol.codec import Message
from broker.protocol.gossip import overlay
from broker.protocol.gossip.references import Frame
from broker.protocol.messages import InvitationMessage, LostMessage, PeerList, SignedBatch, SwarmStateMessage
from broker.protocol.topics.positions import parse_origin
from broker.protocol.wire import CloseCode
from broker.runtime.clock import Clock

__all__ = ["OpenBatch", "SwarmMessages"]

log = logging.getLogger("broker.hub")

OpenBatch = Callable[[str, bytes, Sequence[str]], tuple[str, str, int, list[Frame]]]
"""``ext.open_batch``."""

MAX_BOOTSTRAP: Final = 16
MAX_BATCH_CHARS: Final = 90_000
"""Characters of a batch, whose parts are held until the last is there: the largest gossip message is 64 KiB."""


class SwarmMessages(Component):
    """What spokes and other hubs say about swarms."""

    def __init__(
        self, sessions: Sessions, swarms: SwarmManager, metrics: HubMetrics, clock: Clock, open_batch: OpenBatch
    ) -> None:
        self._sessions, self._swarms, self._metrics, self._clock = sessions, swarms, metrics, clock
        self._open_batch = open_batch
        self.controls = {
            "topic.swarm": self.on_swarm_state,
            "topic.batch": self.on_batch,
            "topic.lost": self.on_lost,
            "hub.peers": self._on_peers,
        }

    def flush(self, now: float) -> None:
        self._swarms.schedule_flush()

    def subscribed(self, session: Session, patterns: Sequence[str]) -> None:
        self._swarms.members.on_subscribe(session, patterns)

    def unsubscribed(self, peer: int) -> None:
        self._swarms.members.on_unsubscribe(peer)

    def on_swarm_state(self, session: Session, detail: Any) -> None:
        """A spoke hears a swarm, or does not, or wants one."""
        if session.is_hub and isinstance(detail, dict) and "id" in detail:
            self._on_invitation(session, InvitationMessage.read(detail))
            return
        said = SwarmStateMessage.read(detail)
        topic, generation, joined, want = said.topic, said.generation, said.joined, said.want
        # Also one that is refused: what it knows of peers may be from another connection, and out of date.
        self._swarms.directory.peers.send_peer_list(session.peer)
        swarms, now = self._swarms, self._clock.monotonic()
        swarm = swarms.by_topic.get(topic)
        if not (joined or want or said.linked):
            if swarm is not None:
                if not said.pin:
                    swarm.selector.unpin(session.peer)
                swarm.membership.step(overlay.NotJoined(session.peer), now)
                swarms.touch_swarm(swarm)
            return
        asks = said.pin or (want and not generation)
        if swarm is None and not asks and swarms.uplink.has_failed(topic, now):
            self._dismiss(session, topic)  # the first dismissal is still on its way
            return
        if swarm is None and (swarm := self._open(session, topic)) is None:
            return
        if not swarms.directory.may_join(session.peer, topic):
            self._refuse(session, topic)
            return
        if asks and not swarm.selector.pin(session.peer):
            self._refuse_no_swarm(session, topic)
            return
        swarm.apply_mode(now)
        reads = session.peer in swarms.topics.subscriptions.match(topic)
        swarm.membership.admit(session.peer, subscribes=reads, now=now, requested=True)
        if said.lagged and session.peer in swarm.overlay:
            swarm.pacing.on_overrun(now)
        if joined:
            swarm.membership.step(overlay.Joined(session.peer, generation), now)
            if session.is_hub:
                swarms.topics.lagging.send_heads(swarm.state, session.peer)
        elif want:
            swarm.membership.step(overlay.NotJoined(session.peer), now)
            swarm.membership.step(overlay.BootstrapRequested(session.peer), now)
        if said.linked:
            swarm.membership.on_linked(session.peer, now)
        swarms.touch_swarm(swarm)

    def _open(self, session: Session, topic: str) -> TopicSwarm | None:
        """A spoke asks for the swarm of a topic, or is in it already: the hub was restarted."""
        swarms = self._swarms
        if not swarms.directory.may_join(session.peer, topic):
            self._refuse(session, topic)
            return None
        try:
            swarm = swarms.open_on_request(topic)
        except TopicError as error:
            self._sessions.send_error(session.peer, error.code, str(error), topic)
            return None
        if swarm is None:
            self._refuse_no_swarm(session, topic)
        return swarm

    def _refuse(self, session: Session, topic: str) -> None:
        if self._swarms.directory.can_gossip(session.peer):
            self._sessions.deny(session, "subscribe", topic)
        else:
            self._refuse_no_swarm(session, topic)

    def _refuse_no_swarm(self, session: Session, topic: str) -> None:
        """It leaves, if it is in one, and goes on by stream."""
        why = "this topic goes by stream at this hub (topics.carrier, gossip.enabled), or too many have a swarm"
        self._sessions.send_error(session.peer, "NO_SWARM", why, topic)
        self._dismiss(session, topic)

    def _dismiss(self, session: Session, topic: str) -> None:
        self._sessions.send(session.peer, "topic.swarm", {"topic": topic, "id": None, "generation": 0})

    def on_batch(self, session: Session, detail: Any) -> None:
        """Signed events that a member was asked for."""
        said = SignedBatch.read(detail)
        topic, data, session.batch_chunks = said.topic, session.batch_chunks + said.data, ""
        if len(data) > MAX_BATCH_CHARS:
            raise FrameError(f"topic.batch: more than {MAX_BATCH_CHARS} characters", close_code=CloseCode.BAD_MESSAGE)
        if said.more:
            session.batch_chunks = data
            return
        swarms = self._swarms
        if (swarm := swarms.by_topic.get(topic)) is None or session.peer not in swarm.overlay:
            return
        try:
            publisher, epoch, first, frames = self._open_batch(
                topic, base64.b64decode(data, validate=True), swarms.cluster.hubs
            )
        except (ValueError, binascii.Error) as error:
            self._sessions.send_error(session.peer, "VALIDATION_ERROR", f"topic.batch: {error}", topic)
            return
        if swarm.repairs.was_requested((publisher, epoch)) and swarms.directory.may_publish(publisher, topic):
            swarms.count_batch(swarm, publisher, swarm.on_gossip(publisher, epoch, first, frames, requested=True))

    def on_lost(self, session: Session, detail: Any) -> None:
        """Who was asked does not have a range (any more). Of its own events an publisher's word is the last."""
        topic, publisher, epoch, first, last = LostMessage.read(detail).range
        swarm, key, now = self._swarms.by_topic.get(topic), (publisher, epoch), self._clock.monotonic()
        if swarm is None or not swarm.repairs.was_requested(key):
            return
        shared = self._swarms.cluster.has_other_hubs
        owner = swarm.state.publishers.get(key)
        its_own = publisher == session.node_id and owner == session.peer
        if shared and (session.is_hub or its_own):
            # It has passed that hub's ring, or its publisher's memory: what no hub of the realm has any more is lost, as
            # with one hub. One that is away may have it until the hole is given up.
            hubs = [one.peer for one in self._sessions.hubs()]
            asked = {*hubs, *([owner] if owner in self._sessions else [])}
            whole = len(hubs) >= len(self._swarms.cluster.others)
            gone = swarm.repairs.on_denial(
                key, session.peer, first, last, lambda peers: whole and asked.issubset(peers)
            )
            if gone is None and its_own:
                swarm.ack_past_gap(key, first, last)
                swarm.repairs.request(key, first, last, None, (), hubs)
        elif its_own:
            gone = first, last
        elif session.peer in swarm.overlay and not shared and self._swarms.directory.is_presumed_gone(publisher, now):
            # Where there are other hubs, its publisher may be at one of them.
            most = min(DENIALS_UNTIL_LOST, len(swarm.overlay.joined()))
            gone = swarm.repairs.on_denial(key, session.peer, first, last, lambda peers: len(peers) >= most)
        else:
            return
        if gone is not None:
            swarm.mark_lost(key, *gone)
            if owner is not None:
                swarm.ack_lost_tail(key, owner)

    def reported(self, session: Session, topic: str, publisher: str, epoch: str, seq: int) -> None:
        """How far a member has heard another's: every so many events, and after it has come back."""
        swarms = self._swarms
        swarm, key = swarms.by_topic.get(topic), (publisher, epoch)
        if swarm is None or session.peer not in swarm.overlay:
            return
        swarm.on_progress_report(session.peer, key, seq)
        if not swarms.directory.may_publish(publisher, topic):
            return
        if publisher == session.node_id and not session.is_hub:
            return  # the swarm has brought it its own, from the hub
        if session.is_hub:
            swarm.on_head(publisher, epoch, seq)
        elif swarms.directory.newest_connection(publisher) is not None:
            swarm.pace_for_member(session.peer, key, seq)
        elif seq > swarm.newest_known(key):  # its publisher would send again what the hub does not have
            swarm.repairs.on_report(key, session.peer, seq, swarm.newest_known(key), self._clock.monotonic())
            swarms.touch_swarm(swarm)

    # -- what other hubs say

    def _on_peers(self, session: Session, detail: Any) -> None:
        if not session.is_hub:
            raise FrameError("hub.peers is for hubs of this realm to say", close_code=CloseCode.BAD_MESSAGE)
        said, peers = PeerList.read(detail), self._swarms.directory.peers
        if left_out := peers.on_remote_peers(
            session.node_id, said.add, said.remove, said.full, self._clock.monotonic()
        ):
            self._metrics.record_limit("remote_peers")
            log.warning("%d peers of %s are left out: too many", left_out, session.name)

    def _on_invitation(self, session: Session, said: InvitationMessage) -> None:
        """Another hub has a topic and invites this one into its swarm."""
        if said.id is None:
            return  # it ends there; here it ends when nobody wants it
        swarms, topic = self._swarms, said.topic
        known: list[str] = []
        for contact in said.bootstrap[:MAX_BOOTSTRAP]:
            one = parse_address({"id": contact.id, "addrs": list(contact.addrs), "relays": list(contact.relays)})
            if one is not None and one.node_id != swarms.cluster.hub:
                swarms.endpoint.learn(one.node_id, list(one.addrs), list(one.relays))
                known.append(one.node_id)
        try:
            swarm = swarms.open(swarms.topics.get_or_open(topic), shared=True)
        except TopicError as error:
            self._sessions.send_error(session.peer, error.code, str(error), topic)
            return
        if swarm is None or (handle := swarm.membership.handle) is None:
            self._sessions.send_error(
                session.peer, "NO_SWARM", "this hub has too many swarms, or does not gossip", topic
            )
            swarms.mark_unshared(session.node_id, topic)
            return
        swarms.topics.missing.discard(session.node_id, topic)
        handle.join_peers(known)
        swarm.membership.add_remote_publishers(said.authors, self._clock.monotonic())
        swarms.invite_hub(session, swarm)
        self._sessions.queue(session.peer, SwarmStateMessage(topic, said.generation, joined=True, neighbours=1).frame())

    def relayed(self, session: Session, message: Message, frame: bytes) -> None:
        """An event that was asked of another hub: what it had in its ring."""
        place = parse_origin(message.meta)
        swarm = self._swarms.by_topic.get(message.type)
        if swarm is None or place is None or not self._swarms.directory.may_publish(place.publisher, message.type):
            return
        swarm.on_gossip(place.publisher, place.epoch, place.seq, [frame])
