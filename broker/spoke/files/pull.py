"""Decides when to request which events of a finished transfer, to keep to a limited rate. It does no I/O."""

from __future__ import annotations

import math
from typing import Any, Final

from broker.protocol.exchange.rate import PACKET_OVERHEAD, RateLimit
from broker.protocol.files import Piece, Transfer
from broker.protocol.topics.sequence import Repair

__all__ = ["Pull"]

ENVELOPE_BYTES: Final = 400
"""The bytes of a piece's event beside its data and its topic."""
REQUEST_SECONDS: Final = 0.02
"""One request covers the pieces that the rate allows in this time, and at least one."""
MAX_REQUEST_BYTES: Final = 256 * 1024
WINDOW_SECONDS: Final = 0.5
"""The longest round trip at which the rate is reached. It limits the pieces that are requested and not yet taken."""
MAX_WINDOW_BYTES: Final = 1024 * 1024
FIRST_TIMEOUT: Final = 1.0
"""Seconds without a piece after which the requests are repeated. They double each time."""
LONGEST_TIMEOUT: Final = 60.0


class Pull:
    """The download of a transfer from the event ``first`` on. Each request is paid for before it is sent."""

    def __init__(self, topic: str, transfer: Transfer, first: int, limit: RateLimit) -> None:
        self.transfer = transfer
        self._key = topic, transfer.author, transfer.epoch
        self._limit = limit
        in_base64 = min(transfer.step, transfer.size) * 4 / 3
        self._piece_bytes = math.ceil((in_base64 + ENVELOPE_BYTES + len(topic)) * PACKET_OVERHEAD)
        self._per_request = max(1, self._pieces_in(REQUEST_SECONDS, MAX_REQUEST_BYTES))
        self._window = max(2, self._pieces_in(WINDOW_SECONDS, MAX_WINDOW_BYTES))
        self._next_taken = first
        self._next_requested = first
        self._arrived: dict[int, Piece] = {}
        self._timeout = FIRST_TIMEOUT
        self._silent_since = 0.0
        self.has_failed = False
        """Whether a piece is lost or damaged."""

    def _pieces_in(self, seconds: float, max_bytes: int) -> int:
        return int(min(self._limit.rate * seconds, max_bytes) / self._piece_bytes)

    @property
    def has_ended(self) -> bool:
        return self.has_failed or self._next_taken > self.transfer.last

    @property
    def is_hopeless(self) -> bool:
        """Whether requests have expired so often that the download should begin again with a query."""
        return self._timeout > LONGEST_TIMEOUT

    def request(self, now: float) -> Repair | None:
        """Return the events to request now, if any."""
        if self._until_request() > 0:
            return None
        if self._next_requested == self._next_taken:
            self._silent_since = now
        first = self._next_requested
        count = min(self._per_request, self.transfer.last + 1 - first)
        self._next_requested += count
        self._limit.spend(count * self._piece_bytes)
        return Repair(*self._key, first, first + count - 1)

    def on_event(self, key: tuple[str, str, str], seq: int, detail: Any) -> bool:
        """Keep an event if it is in the window. Return whether it belongs to the transfer."""
        transfer = self.transfer
        if key != self._key or not transfer.first <= seq <= transfer.last:
            return False
        if self._next_taken <= seq < self._next_taken + self._window:
            piece = Piece.of(detail)
            if piece is None or piece.sha256 != transfer.sha256:
                self.has_failed = True
            else:
                self._arrived[seq] = piece
        return True

    def on_lost(self, lost: Repair) -> None:
        if lost[:3] == self._key and lost.first <= self.transfer.last and lost.last >= self._next_taken:
            self.has_failed = True

    def take(self, now: float) -> list[Piece]:
        """Remove and return the pieces that are next in the file."""
        pieces = []
        while self._next_taken in self._arrived:
            pieces.append(self._arrived.pop(self._next_taken))
            self._next_taken += 1
            self._timeout = min(self._timeout, LONGEST_TIMEOUT / 4)  # a slow line keeps its longer timeout
            self._silent_since = now
        self._next_requested = max(self._next_requested, self._next_taken)
        return pieces

    def expire(self, now: float) -> bool:
        """Forget the requests and return True if the hub has not answered them in time."""
        if self._until_timeout(now) > 0:
            return False
        self._next_requested = self._next_taken
        self._timeout *= 2
        return True

    def until_due(self, now: float) -> float:
        """Return the seconds until `request` or `expire` has work to do."""
        return min(self._until_request(), self._until_timeout(now))

    def _until_request(self) -> float:
        is_full = self._next_requested + self._per_request > self._next_taken + self._window
        if is_full or self._next_requested > self.transfer.last:
            return math.inf
        return -self._limit.credit() / self._limit.rate

    def _until_timeout(self, now: float) -> float:
        if self._next_requested == self._next_taken:
            return math.inf
        return self._silent_since + self._timeout + self._piece_bytes / self._limit.rate - now
