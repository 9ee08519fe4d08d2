"""The queue of a subscription's unread events, stored as the batches in which they arrived.

A batch is either a run (consecutive events of one publisher on one topic) or `Interleaved`. For a reader of single
events, one batch at a time is unpacked. A reader of runs gets those unchanged, so no event objects are built for a lazy
`codec.Run`. subscription.py enforces the limits.
"""

from __future__ import annotations

import marshal
from collections import deque
from collections.abc import Iterator, Sequence
from itertools import chain, islice
from typing import Any

from broker.events import Event

__all__ = ["Interleaved", "UnreadQueue", "copy_events", "copy_value", "estimate_size"]


def estimate_size(event: Event) -> int:
    """Estimate the size of an event as JSON, in bytes, for when its size on the wire is not available."""
    return len(marshal.dumps(tuple(event)))  # orjson does not write every depth that it reads


def copy_events(events: Sequence[Event]) -> list[Event]:
    """Return deep copies of events, so that changes made by one subscription's reader are not seen by another."""
    return [Event(*fields) for fields in copy_value([tuple(event) for event in events])]


def copy_value(value: Any) -> Any:
    """Deep-copy a decoded JSON value, which may be nested too deeply for orjson or `copy.deepcopy`."""
    return marshal.loads(marshal.dumps(value))


class Interleaved(list[Event]):
    """A batch of events that may belong to different sequences."""

    __slots__ = ()


class UnreadQueue:
    """A first-in, first-out queue of unread events that tracks their number and total size."""

    __slots__ = ("_batches", "_later", "_later_bytes", "_next_is_run", "_next_size", "_sizes", "next")

    def __init__(self) -> None:
        self.next: deque[Event] = deque()
        """The unread events at the front of the queue, ready to be read one by one. Later events stay in the batches in
        which they arrived, until `refill` moves the next batch here."""
        self._batches: deque[Sequence[Event]] = deque()
        self._sizes: deque[int] = deque()
        """The size in bytes of each batch of events in the unread queue, oldest first."""
        self._later = self._later_bytes = 0
        self._next_size = 0
        """The average size in bytes of an event in the batch that is currently being read one by one."""
        self._next_is_run = True

    def __len__(self) -> int:
        return len(self.next) + self._later

    @property
    def bytes(self) -> int:
        """The total size of the unread events, in bytes. Each event in `next` counts with its batch's mean size."""
        return len(self.next) * self._next_size + self._later_bytes

    def add(self, batch: Sequence[Event], size: int = 0) -> None:
        """Append a run or an `Interleaved` batch, of ``size`` bytes in all. It is neither copied nor changed."""
        if count := len(batch):
            self._batches.append(batch)
            self._sizes.append(size)
            self._later += count
            self._later_bytes += size

    def refill(self) -> bool:
        """Prepare the oldest unread events for reading one by one, and return whether there are any. If the deque
        `next` is empty, this moves the oldest batch into it."""
        if not self.next and self._batches:
            self._next_size = self._sizes[0] // len(self._batches[0])
            self._next_is_run = type(self._batches[0]) is not Interleaved
            self.next.extend(self._pop_batch())
        return bool(self.next)

    def _pop_batch(self) -> Sequence[Event]:
        """Remove and return the oldest batch that has not been unpacked into `next`."""
        batch = self._batches.popleft()
        self._later -= len(batch)
        self._later_bytes -= self._sizes.popleft()
        return batch

    def pop_run(self) -> Sequence[Event]:
        """Remove and return the oldest run of events that arrived together, or what is left of it. Raises IndexError if
        the queue is empty."""
        if not self.next and type(self._batches[0]) is not Interleaved:
            return self._pop_batch()
        self.refill()
        unread = self.next
        run = [first := unread.popleft()]
        while unread and (self._next_is_run or _continues(unread[0], first, len(run))):
            run.append(unread.popleft())
        return run

    def peek_run_starts(self) -> Iterator[Event]:
        """Yield, in order and without removing them, some unread events that include the first of each run."""
        yield from islice(self.next, 1 if self._next_is_run else None)
        for batch in self._batches:
            yield from batch if type(batch) is Interleaved else (batch[0],)

    def pop_all_events(self) -> list[Event]:
        """Empty the queue, and return its events as one list."""
        return list(chain.from_iterable(self.pop_all_batches()))

    def pop_all_batches(self) -> list[Sequence[Event]]:
        """Empty the queue, and return its events in the batches in which they arrived."""
        batches: list[Sequence[Event]] = [list(self.next), *self._batches] if self.next else list(self._batches)
        self.next.clear()
        self._batches.clear()
        self._sizes.clear()
        self._later = self._later_bytes = 0
        return batches


def _continues(event: Event, first: Event, distance: int) -> bool:
    """Return whether an event is that many after ``first`` in the same sequence."""
    if event.type != first.type:
        return False
    origin = event.author, event.meta.get("epoch"), event.seq - distance
    return origin == (first.author, first.meta.get("epoch"), first.seq)
