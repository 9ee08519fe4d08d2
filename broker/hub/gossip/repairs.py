"""What the hub lacks of a topic that travels by gossip, and whom it asks for it.

A hole is asked of its author while that is connected, else of members in turn, who answer with the signed batches they
keep. What as many as `DENIALS` members do not have, and the author will not come back to give, is lost. After a restart
members also report what they have heard; that is not signed, so nothing follows from it but a question to who reported
it. Not here: order and patience (protocol/topics/sequence.py).
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, Final, TypeVar

from broker.protocol.messages import RepairMessage
from broker.protocol.topics.sequence_table import MAX_CURRENT_SEQUENCES

__all__ = ["RepairRequests"]

DENIALS_UNTIL_LOST: Final = 3
"""Members that say they do not have a range, or all there are, before it is lost."""
MAX_REFILL_EVENTS: Final = 4_096
"""Asked of a member at a time; a quarter of what can be held back (protocol/topics/tracker.py)."""
REFILL_RETRY_DELAY: Final = 0.3
"""Seconds without progress after which the rest is asked for again."""
PUBLISHER_CHECK_INTERVAL: Final = 1.0
"""Seconds between looks whether a sequence's author is back."""
MAX_REFILL_ATTEMPTS: Final = 3
"""Questions in vain after which a member's word is worth nothing."""
MAX_REFILL_PEERS: Final = 16
"""Members whose word on a sequence is remembered: one of them is asked, and the next when that one has left or does not
have it."""

T = TypeVar("T")
Key = tuple[str, str]
SendRequest = Callable[[int, dict[str, Any]], None]


class _Refill:
    """``said``: how far members say to have heard it. Of them ``peer`` is asked, ``asks`` times in vain so far."""

    __slots__ = ("at", "attempts", "claimed", "newest", "peer")

    def __init__(self, peer: int, to: int, at: float) -> None:
        self.claimed, self.peer = {peer: to}, peer
        self.newest = -1
        self.attempts = 0
        self.at = at

    @property
    def target(self) -> int:
        return self.claimed[self.peer]

    def choose_peer(self) -> None:
        """Who has heard most is asked."""
        self.peer = max(self.claimed, key=self.claimed.__getitem__)
        self.attempts = 0


class RepairRequests:
    """One topic's, of ``most`` sequences. ``ask(peer, detail)`` sends ``topic.repair``."""

    def __init__(self, topic: str, send: SendRequest, max_sequences: int = MAX_CURRENT_SEQUENCES) -> None:
        self._topic, self._send, self._max_sequences = topic, send, max_sequences
        self._turns: dict[Key, int] = {}
        self._requested: dict[Key, None] = {}
        """Sequences of which a member was asked: only their batches are taken from members."""
        self._denied: dict[Key, tuple[int, int, set[int]]] = {}
        self._refills: dict[Key, _Refill] = {}

    def request(
        self,
        key: Key,
        first: int,
        last: int,
        publisher: int | None,
        members: Sequence[int],
        hubs: Sequence[int] = (),
    ) -> bool:
        """A hole is due. False when nobody is there to be asked."""
        if publisher is not None and publisher not in self._denied.get(key, (0, 0, ()))[2]:
            self._send_request(publisher, key, first, last)
            return True
        if not members and not hubs:
            return False
        turn = self._turns.get(key, 0)
        self._evict_if_full(self._turns)[key] = turn + 1
        if hubs:  # most likely it is in their rings
            self._send_request(hubs[turn % len(hubs)], key, first, last)
        if members and (turn % 2 or not hubs):
            self._send_request(members[turn % len(members)], key, first, last)
        return True

    def was_requested(self, key: Key) -> bool:
        return key in self._requested

    def on_denial(
        self, key: Key, peer: int, first: int, last: int, enough: Callable[[set[int]], bool]
    ) -> tuple[int, int] | None:
        """A peer does not have a range. Returns what is lost for that, if those who said so are ``enough``."""
        a, b, peers = self._denied.get(key, (first, last, set()))
        a, b = max(a, first), min(b, last)
        if a > b:
            a, b, peers = first, last, set()
        peers.add(peer)
        if enough(peers):
            self._denied.pop(key, None)
            return a, b
        self._evict_if_full(self._denied)[key] = (a, b, peers)
        return None

    # What members report after a restart of the hub.

    def on_report(self, key: Key, peer: int, seq: int, newest: int, now: float) -> None:
        """A member says that it has heard up to ``seq``; ``top`` is what the hub has."""
        if seq <= newest:
            return
        if (one := self._refills.get(key)) is None:
            self._evict_if_full(self._refills)[key] = _Refill(peer, seq, now - REFILL_RETRY_DELAY)
        elif peer in one.claimed or len(one.claimed) < MAX_REFILL_PEERS:
            most = one.target
            one.claimed[peer] = seq
            if seq > most:
                one.choose_peer()
                one.at = now - REFILL_RETRY_DELAY

    def postpone_refill(self, key: Key, now: float) -> None:
        """Its author may yet be back, and has all of it."""
        self._refills[key].at = now + PUBLISHER_CHECK_INTERVAL - REFILL_RETRY_DELAY

    def cancel_refill(self, key: Key) -> None:
        """Its author is back."""
        self._refills.pop(key, None)

    def refill(self, key: Key, newest: int, now: float) -> None:
        """Asks on, if it is time: ``top`` is what the hub has by now."""
        one = self._refills.get(key)
        if one is None:
            return
        if newest >= one.target:
            del self._refills[key]
            return
        if newest > one.newest:
            progress, one.newest, one.attempts = one.newest >= 0, newest, 0
            if progress and now < one.at + REFILL_RETRY_DELAY:
                one.at = now  # its answer is still coming
                return
        elif now < one.at + REFILL_RETRY_DELAY:
            return
        if one.attempts >= MAX_REFILL_ATTEMPTS:
            self._skip_peer(key, one.peer)
            return
        one.attempts, one.at = one.attempts + 1, now
        self._send_request(one.peer, key, newest + 1, min(one.target, newest + MAX_REFILL_EVENTS))

    def refilling(self) -> list[Key]:
        return list(self._refills)

    def next_due(self) -> float | None:
        return min((one.at + REFILL_RETRY_DELAY for one in self._refills.values()), default=None)

    def on_disconnect(self, peer: int) -> None:
        """A member's connection ended."""
        for key in [key for key, one in self._refills.items() if peer in one.claimed]:
            self._skip_peer(key, peer)

    def _skip_peer(self, key: Key, peer: int) -> None:
        one = self._refills[key]
        del one.claimed[peer]
        if not one.claimed:
            del self._refills[key]
        elif one.peer == peer:
            one.choose_peer()

    def _send_request(self, peer: int, key: Key, first: int, last: int) -> None:
        self._evict_if_full(self._requested)[key] = None
        self._send(peer, RepairMessage(self._topic, *key, first, last).to_json())

    def _evict_if_full(self, known: dict[Key, T]) -> dict[Key, T]:
        """Room for one more: the oldest goes."""
        if len(known) >= self._max_sequences:
            del known[next(iter(known))]
        return known
