"""Chooses whom the hub asks for the events that it lacks of a topic, and tracks the responses.

A gap is requested from its publisher while that is connected. Otherwise a swarm's members are asked in turn, and
respond with the signed batches that they have cached. A range is lost if `DENIALS_UNTIL_LOST` members lack it and the
publisher is not expected back.

After a hub restart, members also report how far they have received. Such a report is unsigned, so it leads only to a
request to that member (a *refill*). Gap detection and repair delays are in protocol/topics/sequence.py.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, Final, TypeVar

from broker.protocol.messages import RepairMessage
from broker.protocol.topics.sequence_table import MAX_CURRENT_SEQUENCES

__all__ = ["RepairRequests"]

DENIALS_UNTIL_LOST: Final = 3
"""The number of gossip swarm members (or all, if there are fewer) that must lack a range of events before the hub
counts it as lost."""
MAX_REFILL_EVENTS: Final = 4_096
"""The most events that the hub requests at a time from a gossip swarm member that has reported newer events than the
hub has. It is a quarter of what can wait behind a gap (protocol/topics/tracker.py)."""
REFILL_RETRY_DELAY: Final = 0.3
"""Seconds without progress after which the hub again asks a gossip swarm member for events that the member has and the
hub lacks."""
PUBLISHER_CHECK_INTERVAL: Final = 1.0
"""Seconds between checks of whether a disconnected publisher has returned, before the hub asks gossip swarm members for
its missing events."""
MAX_REFILL_ATTEMPTS: Final = 3
"""The number of fruitless requests after which the hub stops asking a gossip swarm member for events that it claimed to
have."""
MAX_REFILL_PEERS: Final = 16
"""The most gossip swarm members that the hub remembers as sources for one publisher's missing events. One is asked, and
the next if that one leaves or fails."""

T = TypeVar("T")
Key = tuple[str, str]
"""A publisher's NodeId and epoch, which identify one series of sequence numbers on a topic."""
SendRequest = Callable[[int, dict[str, Any]], None]


class _Refill:
    """An attempt to fetch one publisher's events from gossip swarm members that report having them while the hub does
    not.

    ``claimed`` is the newest number that each member has reported. ``peer`` is the member being asked, so far
    ``attempts`` times without progress.
    """

    __slots__ = ("at", "attempts", "claimed", "newest", "peer")

    def __init__(self, peer: int, to: int, at: float) -> None:
        self.claimed = {peer: to}
        self.peer = peer
        self.newest = -1
        self.attempts = 0
        self.at = at

    @property
    def target(self) -> int:
        return self.claimed[self.peer]

    def choose_peer(self) -> None:
        """Choose as the source of the missing events the gossip swarm member that has reported the highest sequence
        number."""
        self.peer = max(self.claimed, key=self.claimed.__getitem__)
        self.attempts = 0


class RepairRequests:
    """Sends the hub's requests for the missing events of one gossip topic, and tracks who has been asked and who lacks
    what.

    Args:
        send: Sends ``topic.repair`` with the given detail to a connection.
        max_sequences: The most sequences that are tracked.
    """

    def __init__(self, topic: str, send: SendRequest, max_sequences: int = MAX_CURRENT_SEQUENCES) -> None:
        self._topic = topic
        self._send = send
        self._max_sequences = max_sequences
        self._turns: dict[Key, int] = {}
        self._requested: dict[Key, None] = {}
        """Each (publisher, epoch) for which the hub has requested missing events. Swarm members' responses are accepted
        only for these."""
        self._denied: dict[Key, tuple[int, int, set[int]]] = {}
        self._refills: dict[Key, _Refill] = {}

    def request(self, key: Key, first: int, last: int, publisher: int | None, members: Sequence[int]) -> None:
        """Request the missing events ``first`` to ``last`` from their publisher, or else from the members in turn."""
        if publisher is not None:
            self._send_request(publisher, key, first, last)
        elif members:
            turn = self._turns.get(key, 0)
            self._evict_if_full(self._turns)[key] = turn + 1
            self._send_request(members[turn % len(members)], key, first, last)

    def was_requested(self, key: Key) -> bool:
        return key in self._requested

    def on_denial(self, key: Key, peer: int, first: int, last: int, needed: int) -> tuple[int, int] | None:
        """Record that a peer does not have the missing events ``first`` to ``last`` that the hub asked it for.

        Once ``needed`` peers have replied so, return the range that now counts as lost, otherwise None.
        """
        a, b, peers = self._denied.get(key, (first, last, set()))
        a = max(a, first)
        b = min(b, last)
        if a > b:
            a = first
            b = last
            peers = set()
        peers.add(peer)
        if len(peers) >= needed:
            self._denied.pop(key, None)
            return a, b
        self._evict_if_full(self._denied)[key] = (a, b, peers)
        return None

    # -- refills, from what members report after a hub restart

    def on_report(self, key: Key, peer: int, seq: int, newest: int, now: float) -> None:
        """Plan to fetch a publisher's events from a gossip swarm member, if the member reports newer ones than the hub
        has.

        ``seq`` is the member's newest sequence number of that publisher, and ``newest`` is the hub's.
        """
        if seq <= newest:
            return
        if (refill := self._refills.get(key)) is None:
            self._evict_if_full(self._refills)[key] = _Refill(peer, seq, now - REFILL_RETRY_DELAY)
        elif peer in refill.claimed or len(refill.claimed) < MAX_REFILL_PEERS:
            target = refill.target
            refill.claimed[peer] = seq
            if seq > target:
                refill.choose_peer()
                refill.at = now - REFILL_RETRY_DELAY

    def postpone_refill(self, key: Key, now: float) -> None:
        """Delay fetching a publisher's missing events from gossip swarm members, because the publisher, which has them
        all, may still reconnect."""
        self._refills[key].at = now + PUBLISHER_CHECK_INTERVAL - REFILL_RETRY_DELAY

    def cancel_refill(self, key: Key) -> None:
        """Stop fetching a publisher's missing events from gossip swarm members, because the publisher has
        reconnected."""
        self._refills.pop(key, None)

    def refill(self, key: Key, newest: int, now: float) -> None:
        """Ask a gossip swarm member for the next range of a publisher's events that it has and the hub lacks, if a
        request is due. ``newest`` is the newest sequence number that the hub has by now."""
        refill = self._refills.get(key)
        if refill is None:
            return
        if newest >= refill.target:
            del self._refills[key]
            return
        if newest > refill.newest:
            progress = refill.newest >= 0
            refill.newest = newest
            refill.attempts = 0
            if progress and now < refill.at + REFILL_RETRY_DELAY:
                refill.at = now  # the response is still arriving
                return
        elif now < refill.at + REFILL_RETRY_DELAY:
            return
        if refill.attempts >= MAX_REFILL_ATTEMPTS:
            self._skip_peer(key, refill.peer)
            return
        refill.attempts = refill.attempts + 1
        refill.at = now
        self._send_request(refill.peer, key, newest + 1, min(refill.target, newest + MAX_REFILL_EVENTS))

    def refilling(self) -> list[Key]:
        return list(self._refills)

    def next_due(self) -> float | None:
        """Return when the first unfinished refill is due for another request, or None."""
        return min((refill.at + REFILL_RETRY_DELAY for refill in self._refills.values()), default=None)

    def on_disconnect(self, peer: int) -> None:
        """Stop requesting missing events from a gossip swarm member whose connection has closed."""
        for key in [key for key, refill in self._refills.items() if peer in refill.claimed]:
            self._skip_peer(key, peer)

    def _skip_peer(self, key: Key, peer: int) -> None:
        refill = self._refills[key]
        del refill.claimed[peer]
        if not refill.claimed:
            del self._refills[key]
        elif refill.peer == peer:
            refill.choose_peer()

    def _send_request(self, peer: int, key: Key, first: int, last: int) -> None:
        self._evict_if_full(self._requested)[key] = None
        self._send(peer, RepairMessage(self._topic, *key, first, last).to_json())

    def _evict_if_full(self, known: dict[Key, T]) -> dict[Key, T]:
        """Evict the oldest entry of a table if it is full, and return the table."""
        if len(known) >= self._max_sequences:
            del known[next(iter(known))]
        return known
