"""Repair between members of a swarm, for a spoke that can reach no hub: it asks the author of a hole, or a neighbour,
over a connection of its own, and answers when it is asked.

Who asks proves that it knows the swarm's id, without saying it: a proof is worth something between these two alone, and
nothing any more when a ban has changed the id. What comes is believed for its signature. That a member has not got a
thing says nothing about others: only a hub names what is lost.

Not here: when a hole is asked for (subscriptions.py), and what an answer holds (repairs.py).
"""

from __future__ import annotations

import hmac
import logging
from collections import deque
from collections.abc import Mapping
from hashlib import blake2b
from typing import Any, Final

from broker import _gossip_ext as ext
from broker.errors import Closed, FrameError
from broker.protocol.codec import decode, encode
from broker.protocol.messages import LostMessage, PeerList, RepairMessage
from broker.protocol.topics.sequence import Repair
from broker.protocol.wire import CloseCode
from broker.runtime.clock import Timer
from broker.spoke.component import Component
from broker.spoke.gossip.repairs import RepairResponder, Requester
from broker.spoke.gossip.swarms import SpokeSwarms
from broker.spoke.link.incoming import Acceptor
from broker.spoke.link.link import Link

__all__ = ["PeerRepair", "membership_proof"]

log = logging.getLogger("broker.spoke")

MAX_OUTGOING: Final = 4
"""Members with whom there is a connection to ask. Holes that find no room here are due again."""
MAX_INCOMING: Final = 16
"""Members that ask here at a time: of a thousand with one hole, those that find no room ask their neighbours."""
MAX_QUEUED_REQUESTS: Final = 256
"""Of one member while its connection is under way; the oldest goes, and is due again."""
DIAL_TIMEOUT: Final = 3.0
IDLE_TIMEOUT: Final = 5.0
"""Seconds without a question or an answer, after which a connection is closed."""
MAX_DIAL_JITTER: Final = 0.25
"""Seconds, at most, before a member is dialled. What is asked meanwhile goes with it."""
MAX_TRACKED_SEQUENCES: Final = 1_024
"""Sequences of which it is known who was asked."""
PROOF_BYTES: Final = 20

SequenceKey = tuple[str, str, str]


def membership_proof(id: str, requester: str, responder: str) -> str:
    """That ``asker`` (a NodeId) knows the swarm's id (64 hex digits), for the eyes of ``asked``."""
    nodes = bytes.fromhex(requester) + bytes.fromhex(responder)
    return blake2b(nodes, key=bytes.fromhex(id), digest_size=PROOF_BYTES, person=b"swarm-member").hexdigest()


class _RepairPeer:
    """One that is asked. ``conn`` is None until it is there."""

    __slots__ = ("conn", "idle_timer", "node_id", "requests")

    def __init__(self, node_id: str) -> None:
        self.node_id = node_id
        self.conn: int | None = None
        self.requests: deque[Repair] = deque(maxlen=MAX_QUEUED_REQUESTS)
        self.idle_timer: Timer | None = None


class _Attempts:
    """Who was asked for a sequence. ``good``: whoever answered last."""

    __slots__ = ("last_responder", "members")

    def __init__(self) -> None:
        self.members: set[str] = set()
        self.last_responder: str | None = None


class PeerRepair(Component):
    """Host of the connections (connections.py) in both directions. Its counters are those of ``repairs``:
    ``members_asked`` questions to members, ``members_full`` and ``members_failed`` ones that found no room or no
    connection, ``members_lacked`` answers that it is not there, and of those who ask here ``members_let_in``,
    ``members_refused`` and ``members_unproved``."""

    def __init__(self, link: Link, swarms: SpokeSwarms, repairs: RepairResponder) -> None:
        self._link, self._connections, self._swarms, self._repairs = link, link.peer_connections, swarms, repairs
        self._counts = repairs.counts
        self._members: dict[str, _RepairPeer] = {}
        self._dials: dict[int, _RepairPeer] = {}
        self._outgoing: dict[int, _RepairPeer] = {}
        self._incoming: dict[int, tuple[str, Timer]] = {}
        """Connections of those who ask here, each with its end unless it goes on."""
        self._attempts: dict[SequenceKey, _Attempts] = {}
        self._take = self._connections.acceptor_for(self)
        self.controls = {"hub.peers": self.on_peers}

    # Asking.

    def request(self, wanted: Repair) -> bool:
        """False: nobody can be asked for this now."""
        whom = self._choose_peer(wanted)
        if whom is None:
            return False
        member = self._members.get(whom)
        if member is None:
            if len(self._members) >= MAX_OUTGOING:
                self._counts["members_full"] += 1
                return False
            member = self._members[whom] = _RepairPeer(whom)
            self._link.clock.call_later(self._link.rng.uniform(0, MAX_DIAL_JITTER), self._dial, member)
        self._counts["members_asked"] += 1
        if member.conn is None:
            member.requests.append(wanted)
        else:
            self._send_request(member, wanted)
        return True

    def _choose_peer(self, wanted: Repair) -> str | None:
        """Whoever answered last; else the author first, then neighbours that were not asked yet. When all were asked it
        begins anew."""
        key = wanted[:3]
        tried = self._attempts.get(key)
        if tried is None:
            if len(self._attempts) >= MAX_TRACKED_SEQUENCES:
                self._attempts.clear()
            tried = self._attempts[key] = _Attempts()
        good, tried.last_responder = tried.last_responder, None
        if not self._swarms.ids(wanted.topic):
            return None
        candidates = {wanted.publisher, *self._swarms.neighbours_of(wanted.topic)}
        candidates -= {self._own_id(), *self._swarms.hubs(wanted.topic)}
        if good in candidates:
            return good
        if not (fresh := candidates - tried.members):
            tried.members.clear()
            fresh = candidates
        if not fresh:
            return None
        whom = wanted.publisher if wanted.publisher in fresh else self._link.rng.choice(sorted(fresh))
        tried.members.add(whom)
        return whom

    def _dial(self, member: _RepairPeer) -> None:
        if self._members.get(member.node_id) is not member or self._link.endpoint is None:
            return
        try:
            token = self._connections.dial(self, member.node_id, (), timeout=DIAL_TIMEOUT)
        except (ValueError, Closed):  # an author may call itself anything
            self._on_dial_failure(member)
        else:
            self._dials[token] = member

    def _on_dial_failure(self, member: _RepairPeer) -> None:
        """What it was to be asked goes to others at once."""
        self._counts["members_failed"] += 1
        questions = list(member.requests)
        self._drop(member)
        for wanted in questions:
            self._try_another(wanted, member.node_id)

    def _try_another(self, wanted: Repair, node_id: str) -> None:
        """``node_id`` has not got it. When everybody has been asked it waits until it is due again."""
        tried = self._attempts.get(wanted[:3])
        if tried is not None and not self._link.up:
            tried.members.add(node_id)
            if self._swarms.neighbours_of(wanted.topic) - tried.members:
                self.request(wanted)

    def _send_request(self, member: _RepairPeer, wanted: Repair) -> None:
        assert member.conn is not None
        detail = wanted.to_json() | self._claim(wanted.topic, member)
        if not self._connections.send(member.conn, [encode("topic.repair", detail)]):
            self._counts["members_full"] += 1
        self._restart_idle_timer(member)

    def _claim(self, topic: str, member: _RepairPeer) -> dict[str, str]:
        """By the swarm's id of the newest generation that is heard. Without a swarm it proves nothing."""
        ids = self._swarms.ids(topic)
        return {"topic": topic, "proof": membership_proof(ids[0], self._own_id(), member.node_id) if ids else ""}

    def _restart_idle_timer(self, member: _RepairPeer) -> None:
        if member.idle_timer is not None:
            member.idle_timer.cancel()
        member.idle_timer = self._link.clock.call_later(IDLE_TIMEOUT, self._close_idle, member)

    def _close_idle(self, member: _RepairPeer) -> None:
        self._drop(member)
        if member.conn is not None:
            self._connections.close(member.conn, CloseCode.NORMAL, "nothing more to ask")

    def _drop(self, member: _RepairPeer) -> None:
        if self._members.get(member.node_id) is member:
            del self._members[member.node_id]
        if member.idle_timer is not None:
            member.idle_timer.cancel()

    # Being asked.

    def admit(self, node_id: str, said: Mapping[str, Any] | None) -> Acceptor | None:
        """A member of one of the swarms here."""
        claim = said.get("member") if said is not None else None
        if not isinstance(claim, dict) or not self._is_proof_valid(node_id, claim):
            return None
        if len(self._incoming) >= MAX_INCOMING:
            self._counts["members_refused"] += 1
            return self._refuse
        return self._take

    def _refuse(self, conn: int, node_id: str) -> None:
        self._connections.close(conn, CloseCode.LIMIT, f"{MAX_INCOMING} members ask here already; ask another")

    def _is_proof_valid(self, node_id: str, claim: Mapping[str, Any]) -> bool:
        topic, proof = claim.get("topic"), claim.get("proof")
        if not isinstance(topic, str) or not isinstance(proof, str):
            return False
        brought = proof.encode("utf-8", "replace")
        rights = (membership_proof(id, node_id, self._own_id()).encode() for id in self._swarms.ids(topic))
        return any(hmac.compare_digest(brought, right) for right in rights)

    def _on_request(self, conn: int, node_id: str, detail: Any) -> None:
        """A question of one that was let in, perhaps for another topic: proved each time, since members change."""
        wanted = RepairMessage.read(detail).range
        if not self._is_proof_valid(node_id, detail):
            self._counts["members_unproved"] += 1
            self._connections.close(conn, CloseCode.NOT_ADMITTED, f"no member of the swarm of {wanted.topic}")
            return
        self._repairs.respond(Requester(lambda frames: self._connections.send(conn, frames, ext.TOPICS)), wanted)
        self._keep_open(conn, node_id)

    def _keep_open(self, conn: int, node_id: str) -> None:
        if (before := self._incoming.get(conn)) is not None:
            before[1].cancel()
        end = self._link.clock.call_later(
            2 * IDLE_TIMEOUT, self._connections.close, conn, CloseCode.NORMAL, "nothing was asked"
        )
        self._incoming[conn] = node_id, end

    def on_peers(self, detail: Any) -> None:
        """Who must not gossip with us any more must not ask either."""
        if not self._incoming and not self._outgoing:
            return
        said = PeerList.read(detail)
        add, remove = set(said.add), set(said.remove)
        live = [(conn, node_id) for conn, (node_id, _) in self._incoming.items()]
        live += [(conn, member.node_id) for conn, member in self._outgoing.items()]
        for conn, node_id in live:
            if node_id in remove or (said.full and node_id not in add):
                self._connections.close(conn, CloseCode.BANNED, "the hub says that this is no peer any more")

    # What the connections bring (broker.spoke.link.connections.Host).

    def on_opened(self, conn: int, node_id: str, token: int) -> None:
        if not token:
            self._counts["members_let_in"] += 1
            self._keep_open(conn, node_id)
            return
        member = self._dials.pop(token)
        if self._members.get(node_id) is not member:
            self._connections.close(conn, CloseCode.NORMAL, "nothing to ask any more")
            return
        member.conn, self._outgoing[conn] = conn, member
        questions = list(member.requests)
        member.requests.clear()
        claim = self._claim(questions[0].topic, member)
        self._connections.send(conn, [encode("hub.register", {"operations": [], "member": claim})])
        for wanted in questions:
            self._send_request(member, wanted)
        self._restart_idle_timer(member)

    def on_frames(self, conn: int, frames: list[bytes]) -> None:
        member, asking = self._outgoing.get(conn), self._incoming.get(conn)
        try:
            for frame in frames:
                type, detail, _ = decode(frame)
                if type == "topic.repair" and asking is not None:
                    self._on_request(conn, asking[0], detail)
                elif type == "topic.batch" and member is not None:
                    self._on_batch(member, detail)
                elif type == "topic.lost" and member is not None:
                    self._counts["members_lacked"] += 1
                    self._try_another(LostMessage.read(detail).range, member.node_id)
        except FrameError as error:
            self._connections.close(conn, error.close_code, str(error))

    def _on_batch(self, member: _RepairPeer, detail: Any) -> None:
        if (sequence := self._repairs.accept_batch(detail)) is not None:
            self._restart_idle_timer(member)
            if (tried := self._attempts.get(sequence)) is not None:
                tried.last_responder = member.node_id

    def on_drained(self, conn: int) -> None:
        """What found no room is asked again."""

    def on_closed(self, conn: int, code: int | None, reason: str, remote: bool) -> None:
        if (asking := self._incoming.pop(conn, None)) is not None:
            asking[1].cancel()
        if (member := self._outgoing.pop(conn, None)) is not None:
            member.conn = None
            self._drop(member)

    def on_dial_failed(self, token: int, kind: str, code: int | None, message: str) -> None:
        self._on_dial_failure(self._dials.pop(token))

    def _own_id(self) -> str:
        return self._link.endpoint.node_id if self._link.endpoint is not None else ""
