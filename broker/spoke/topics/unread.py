"""The queue of a subscription's unread events, stored as the runs of consecutive events in which they arrived.

For a reader of single events, one run at a time is unpacked. A reader of runs gets them unchanged, so no event objects
are built for a lazy `codec.Run`. subscription.py enforces the limits.
"""

from __future__ import annotations

import marshal
from collections import deque
from collections.abc import Iterator, Sequence
from itertools import chain

from broker.events import Event

__all__ = ["UnreadQueue", "estimate_size"]


def estimate_size(event: Event) -> int:
    """Estimate the size of an event as JSON, in bytes, for when its size on the wire is not available."""
    return len(marshal.dumps(tuple(event)))  # orjson does not write every depth that it reads


class UnreadQueue:
    """A first-in, first-out queue of unread events that tracks their number and total size."""

    __slots__ = ("_later", "_later_bytes", "_next_size", "_runs", "_sizes", "next")

    def __init__(self) -> None:
        self.next: deque[Event] = deque()
        """The unread events at the front of the queue, ready to be read one by one. Later events stay in the batches in
        which they arrived, until `refill` moves the next batch here."""
        self._runs: deque[Sequence[Event]] = deque()
        self._sizes: deque[int] = deque()
        """The size in bytes of each batch of events in the unread queue, oldest first."""
        self._later = self._later_bytes = 0
        self._next_size = 0
        """The average size in bytes of an event in the batch that is currently being read one by one."""

    def __len__(self) -> int:
        return len(self.next) + self._later

    @property
    def bytes(self) -> int:
        """The total size of the unread events, in bytes."""
        return len(self.next) * self._next_size + self._later_bytes

    def add(self, run: Sequence[Event], size: int = 0) -> None:
        """Append consecutive events of one publisher on one topic, of ``size`` bytes in all, to the unread queue. They
        are neither copied nor changed."""
        if count := len(run):
            self._runs.append(run)
            self._sizes.append(size)
            self._later += count
            self._later_bytes += size

    def refill(self) -> bool:
        """Prepare the oldest unread events for reading one by one, and return whether there are any. If the deque
        `next` is empty, this moves the oldest batch into it."""
        if not self.next and self._runs:
            self._next_size = self._sizes[0] // len(self._runs[0])
            self.next.extend(self.pop_run())
        return bool(self.next)

    def pop_run(self) -> Sequence[Event]:
        """Remove and return the oldest group of consecutive events that arrived together, or what is left of it. Raises
        IndexError if the queue is empty."""
        if self.next:
            run: Sequence[Event] = list(self.next)
            self.next.clear()
        else:
            run = self._runs.popleft()
            self._later -= len(run)
            self._later_bytes -= self._sizes.popleft()
        return run

    def peek_runs(self) -> Iterator[Sequence[Event]]:
        """Yield the unread events, in the groups of consecutive events in which they arrived, without removing them."""
        if self.next:
            yield self.next
        yield from self._runs

    def pop_all_events(self) -> list[Event]:
        """Empty the queue, and return its events as one list."""
        return list(chain.from_iterable(self.pop_all_runs()))

    def pop_all_runs(self) -> list[Sequence[Event]]:
        """Empty the queue, and return its events in the groups of consecutive events in which they arrived."""
        runs: list[Sequence[Event]] = [list(self.next), *self._runs] if self.next else list(self._runs)
        self.next.clear()
        self._runs.clear()
        self._sizes.clear()
        self._later = self._later_bytes = 0
        return runs
