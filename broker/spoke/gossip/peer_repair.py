"""Fetches missed events from other members of a topic's gossip swarm while no hub is reachable.

A spoke requests a gap from its publisher or from a neighbour, over a separate connection, and responds to such requests
(repairs.py). The requester proves that it knows the swarm's id without revealing it. The proof is valid only between
these two spokes, and only until a ban changes the id.

A response is trusted for its signature alone. That one member lacks an event says nothing about the others, so only a
hub can report events as lost.
"""

from __future__ import annotations

import hmac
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
from broker.spoke.component import Acceptor, Component
from broker.spoke.gossip.repairs import RepairResponder, Requester
from broker.spoke.gossip.swarms import SpokeSwarms
from broker.spoke.link.link import Link

__all__ = ["PeerRepair", "membership_proof"]


MAX_OUTGOING: Final = 4
"""The most gossip swarm members to which a spoke has connections open to fetch missed events. A gap that would need
another is retried later."""
MAX_INCOMING: Final = 16
"""The most gossip swarm members that may be connected to a spoke at one time to fetch missed events from it. If a
thousand members have the same gap, those that are refused ask their neighbours."""
MAX_QUEUED_REQUESTS: Final = 256
"""The most requests for missed events that are queued for a gossip swarm member while it is being dialled. The oldest
is dropped and retried later."""
DIAL_TIMEOUT: Final = 3.0
IDLE_TIMEOUT: Final = 5.0
"""Seconds without a request or response after which a spoke closes a connection that it opened to fetch missed events
from another spoke."""
MAX_DIAL_JITTER: Final = 0.25
"""The longest random delay, in seconds, before a gossip swarm member is dialled to fetch missed events. Requests made
meanwhile share the connection."""
MAX_TRACKED_SEQUENCES: Final = 1_024
"""The most event sequences (topic, publisher, epoch) for which a spoke remembers which gossip swarm members it has
asked for missed events."""
PROOF_BYTES: Final = 20

SequenceKey = tuple[str, str, str]


def membership_proof(id: str, requester: str, responder: str) -> str:
    """Return a keyed hash which proves that ``requester`` knows the secret ``id`` (64 hex digits) of a gossip swarm,
    valid only towards ``responder``.

    Both are NodeIds.
    """
    nodes = bytes.fromhex(requester) + bytes.fromhex(responder)
    return blake2b(nodes, key=bytes.fromhex(id), digest_size=PROOF_BYTES, person=b"swarm-member").hexdigest()


class _RepairPeer:
    """A gossip swarm member from which this spoke requests missed events. ``conn`` is None until the connection is
    open."""

    __slots__ = ("conn", "idle_timer", "node_id", "requests")

    def __init__(self, node_id: str) -> None:
        self.node_id = node_id
        self.conn: int | None = None
        self.requests: deque[Repair] = deque(maxlen=MAX_QUEUED_REQUESTS)
        self.idle_timer: Timer | None = None


class _Attempts:
    """The gossip swarm members that have been asked for one publisher's missed events on a topic, and the one that
    responded last."""

    __slots__ = ("last_responder", "members")

    def __init__(self) -> None:
        self.members: set[str] = set()
        self.last_responder: str | None = None


class PeerRepair(Component):
    """Requests missing events from other gossip swarm members while no hub is reachable, and accepts their requests.

    It adds these counters to those of ``repairs``. For outgoing requests: ``members_asked``, ``members_full`` (over a
    limit), ``members_failed`` (no connection) and ``members_lacked`` (the member lacks the events). For incoming
    connections: ``members_let_in``, ``members_refused`` (over the limit) and ``members_unproved`` (invalid proof).
    """

    def __init__(self, link: Link, swarms: SpokeSwarms, repairs: RepairResponder) -> None:
        self._link = link
        self._connections = link.peer_connections
        self._swarms = swarms
        self._repairs = repairs
        self._counts = repairs.counts
        self._members: dict[str, _RepairPeer] = {}
        self._dials: dict[int, _RepairPeer] = {}
        self._outgoing: dict[int, _RepairPeer] = {}
        self._incoming: dict[int, tuple[str, Timer]] = {}
        """The connections on which other spokes fetch missed events from this one, each with the requester's NodeId and
        the timer that closes it when idle."""
        self._attempts: dict[SequenceKey, _Attempts] = {}
        self._take = self._connections.acceptor_for(self)
        self.controls = {"hub.peers": self.on_peers}

    # Outgoing requests.

    def request(self, repair: Repair) -> bool:
        """Request a range of missed events from a gossip swarm member, and return False if none can be asked now."""
        node_id = self._choose_peer(repair)
        if node_id is None:
            return False
        member = self._members.get(node_id)
        if member is None:
            if len(self._members) >= MAX_OUTGOING:
                self._counts["members_full"] += 1
                return False
            member = self._members[node_id] = _RepairPeer(node_id)
            self._link.clock.call_later(self._link.rng.uniform(0, MAX_DIAL_JITTER), self._dial, member)
        self._counts["members_asked"] += 1
        if member.conn is None:
            member.requests.append(repair)
        else:
            self._send_request(member, repair)
        return True

    def _choose_peer(self, repair: Repair) -> str | None:
        """Choose the gossip swarm member to ask for missed events: the last one that responded, else the publisher,
        else a neighbour that has not been asked.

        Once all have been asked, the rotation starts again.
        """
        key = repair[:3]
        attempts = self._attempts.get(key)
        if attempts is None:
            if len(self._attempts) >= MAX_TRACKED_SEQUENCES:
                self._attempts.clear()
            attempts = self._attempts[key] = _Attempts()
        responder = attempts.last_responder
        attempts.last_responder = None
        if not self._swarms.ids(repair.topic):
            return None
        candidates = {repair.publisher, *self._swarms.neighbours_of(repair.topic)}
        candidates -= {self._link.node_id, *self._swarms.hubs(repair.topic)}
        if responder in candidates:
            return responder
        if not (untried := candidates - attempts.members):
            attempts.members.clear()
            untried = candidates
        if not untried:
            return None
        node_id = repair.publisher if repair.publisher in untried else self._link.rng.choice(sorted(untried))
        attempts.members.add(node_id)
        return node_id

    def _dial(self, member: _RepairPeer) -> None:
        if self._members.get(member.node_id) is not member or self._link.endpoint is None:
            return
        try:
            token = self._connections.dial(self, member.node_id, (), timeout=DIAL_TIMEOUT)
        except (ValueError, Closed):  # a publisher's id need not be a valid NodeId
            self._on_dial_failure(member)
        else:
            self._dials[token] = member

    def _on_dial_failure(self, member: _RepairPeer) -> None:
        """Redirect the requests for missed events that were queued for an unreachable gossip swarm member to other
        members."""
        self._counts["members_failed"] += 1
        requests = list(member.requests)
        self._drop(member)
        for repair in requests:
            self._try_another(repair, member.node_id)

    def _try_another(self, repair: Repair, node_id: str) -> None:
        """Ask another gossip swarm member for a range of missed events that ``node_id`` could not supply. If all were
        asked, it is retried later."""
        attempts = self._attempts.get(repair[:3])
        if attempts is not None and not self._link.up:
            attempts.members.add(node_id)
            if self._swarms.neighbours_of(repair.topic) - attempts.members:
                self.request(repair)

    def _send_request(self, member: _RepairPeer, repair: Repair) -> None:
        assert member.conn is not None
        detail = repair.to_json() | self._claim(repair.topic, member)
        if not self._connections.send(member.conn, [encode("topic.repair", detail)]):
            self._counts["members_full"] += 1
        self._restart_idle_timer(member)

    def _claim(self, topic: str, member: _RepairPeer) -> dict[str, str]:
        """Return the ``topic`` and ``proof`` fields for a request to another spoke for missed events. The proof shows
        that this spoke is in the topic's gossip swarm, and is empty if it is not."""
        ids = self._swarms.ids(topic)
        return {"topic": topic, "proof": membership_proof(ids[0], self._link.node_id, member.node_id) if ids else ""}

    def _restart_idle_timer(self, member: _RepairPeer) -> None:
        if member.idle_timer is not None:
            member.idle_timer.cancel()
        member.idle_timer = self._link.clock.call_later(IDLE_TIMEOUT, self._close_idle, member)

    def _close_idle(self, member: _RepairPeer) -> None:
        self._drop(member)
        if member.conn is not None:
            self._connections.close(member.conn, CloseCode.NORMAL, "no more repair requests")

    def _drop(self, member: _RepairPeer) -> None:
        if self._members.get(member.node_id) is member:
            del self._members[member.node_id]
        if member.idle_timer is not None:
            member.idle_timer.cancel()

    # Incoming requests.

    def admit(self, node_id: str, said: Mapping[str, Any] | None) -> Acceptor | None:
        """Return the callback that takes over an incoming connection if the peer proves that it is in one of this
        spoke's gossip swarms, else None."""
        claim = said.get("member") if said is not None else None
        if not isinstance(claim, dict) or not self._is_proof_valid(node_id, claim):
            return None
        if len(self._incoming) >= MAX_INCOMING:
            self._counts["members_refused"] += 1
            return self._refuse
        return self._take

    def _refuse(self, conn: int, node_id: str) -> None:
        self._connections.close(
            conn, CloseCode.LIMIT, f"already serving repairs to {MAX_INCOMING} members; try another"
        )

    def _is_proof_valid(self, node_id: str, claim: Mapping[str, Any]) -> bool:
        topic = claim.get("topic")
        proof = claim.get("proof")
        if not isinstance(topic, str) or not isinstance(proof, str):
            return False
        offered = proof.encode("utf-8", "replace")
        valid_proofs = (membership_proof(id, node_id, self._link.node_id).encode() for id in self._swarms.ids(topic))
        return any(hmac.compare_digest(offered, valid) for valid in valid_proofs)

    def _on_request(self, conn: int, node_id: str, detail: Any) -> None:
        """Respond to a gossip swarm member's request for missed events. Each request needs a proof, since topics differ
        and members change."""
        repair = RepairMessage.read(detail).range
        if not self._is_proof_valid(node_id, detail):
            self._counts["members_unproved"] += 1
            self._connections.close(conn, CloseCode.NOT_ADMITTED, f"invalid swarm membership proof for {repair.topic}")
            return
        self._repairs.respond(Requester(lambda frames: self._connections.send(conn, frames, ext.TOPICS)), repair)
        self._keep_open(conn, node_id)

    def _keep_open(self, conn: int, node_id: str) -> None:
        if (before := self._incoming.get(conn)) is not None:
            before[1].cancel()
        end = self._link.clock.call_later(
            2 * IDLE_TIMEOUT, self._connections.close, conn, CloseCode.NORMAL, "idle repair connection"
        )
        self._incoming[conn] = node_id, end

    def on_peers(self, detail: Any) -> None:
        """Disconnect the spokes that the hub no longer allows as gossip peers (``hub.peers``). This closes the
        connections, incoming and outgoing, that are used to fetch missed events."""
        if not self._incoming and not self._outgoing:
            return
        message = PeerList.read(detail)
        add = set(message.add)
        remove = set(message.remove)
        live = [(conn, node_id) for conn, (node_id, _) in self._incoming.items()]
        live += [(conn, member.node_id) for conn, member in self._outgoing.items()]
        for conn, node_id in live:
            if node_id in remove or (message.full and node_id not in add):
                self._connections.close(conn, CloseCode.BANNED, "the hub has removed this NodeId from the gossip peers")

    # Callbacks of the peer connections (link/connections.py).

    def on_opened(self, conn: int, node_id: str, token: int) -> None:
        if not token:
            self._counts["members_let_in"] += 1
            self._keep_open(conn, node_id)
            return
        member = self._dials.pop(token)
        if self._members.get(node_id) is not member:
            self._connections.close(conn, CloseCode.NORMAL, "no more repair requests")
            return
        member.conn = conn
        self._outgoing[conn] = member
        requests = list(member.requests)
        member.requests.clear()
        claim = self._claim(requests[0].topic, member)
        self._connections.send(conn, [encode("hub.register", {"operations": [], "member": claim})])
        for repair in requests:
            self._send_request(member, repair)
        self._restart_idle_timer(member)

    def on_frames(self, conn: int, frames: list[bytes]) -> None:
        """Handle another member's repair requests, or its answers on a connection that this spoke has opened."""
        member = self._outgoing.get(conn)
        incoming = self._incoming.get(conn)
        try:
            for frame in frames:
                type, detail, _ = decode(frame)
                if type == "topic.repair" and incoming is not None:
                    self._on_request(conn, incoming[0], detail)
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
            if (attempts := self._attempts.get(sequence)) is not None:
                attempts.last_responder = member.node_id

    def on_drained(self, conn: int) -> None:
        """Ignore the notice that a connection's send queue has capacity again: a request for missed events that did not
        fit is repeated later anyway."""

    def on_closed(self, conn: int, code: int | None, reason: str, remote: bool) -> None:
        if (incoming := self._incoming.pop(conn, None)) is not None:
            incoming[1].cancel()
        if (member := self._outgoing.pop(conn, None)) is not None:
            member.conn = None
            self._drop(member)

    def on_dial_failed(self, token: int, kind: str, code: int | None, message: str) -> None:
        self._on_dial_failure(self._dials.pop(token))
