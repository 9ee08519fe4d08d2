"""Events that wait for the reader of a subscription, as the runs in which they came.

A reader of single events is given them from a run that has been taken apart, and a reader of runs is given them as they
are: of a batch of gossip (`codec.Run`) no event is made then. Not here: how many may wait, and what comes of too many
(subscription.py).
"""

from __future__ import annotations

import marshal
from collections import deque
from collections.abc import Iterator, Sequence
from itertools import chain

from broker.events import Event

__all__ = ["UnreadQueue", "estimate_size"]


def estimate_size(event: Event) -> int:
    """Return roughly the bytes of an event as JSON, for one whose size on the wire is not at hand."""
    return len(marshal.dumps(tuple(event)))  # orjson does not write every depth that it reads


class UnreadQueue:
    """In the order of arrival."""

    __slots__ = ("_later", "_later_bytes", "_next_size", "_runs", "_sizes", "next")

    def __init__(self) -> None:
        self.next: deque[Event] = deque()
        """The rest of the run that was taken apart. When it is empty, `refill` takes the next one."""
        self._runs: deque[Sequence[Event]] = deque()
        self._sizes: deque[int] = deque()
        """The bytes of each of ``_runs``."""
        self._later = self._later_bytes = 0
        self._next_size = 0
        """The average bytes of an event in `next`."""

    def __len__(self) -> int:
        return len(self.next) + self._later

    @property
    def bytes(self) -> int:
        """The size of all unread events."""
        return len(self.next) * self._next_size + self._later_bytes

    def add(self, run: Sequence[Event], size: int = 0) -> None:
        """Append consecutive events of one sequence, of ``size`` bytes in all. They are neither copied nor changed."""
        if count := len(run):
            self._runs.append(run)
            self._sizes.append(size)
            self._later += count
            self._later_bytes += size

    def refill(self) -> bool:
        """Whether there is a `next` event now."""
        if not self.next and self._runs:
            self._next_size = self._sizes[0] // len(self._runs[0])
            self.next.extend(self.pop_run())
        return bool(self.next)

    def pop_run(self) -> Sequence[Event]:
        """The oldest run, or what is left of it. IndexError when nothing waits."""
        if self.next:
            run: Sequence[Event] = list(self.next)
            self.next.clear()
        else:
            run = self._runs.popleft()
            self._later -= len(run)
            self._later_bytes -= self._sizes.popleft()
        return run

    def peek_runs(self) -> Iterator[Sequence[Event]]:
        """The runs, which stay."""
        if self.next:
            yield self.next
        yield from self._runs

    def pop_all_events(self) -> list[Event]:
        """All that wait."""
        return list(chain.from_iterable(self.pop_all_runs()))

    def pop_all_runs(self) -> list[Sequence[Event]]:
        """The same, as runs."""
        runs: list[Sequence[Event]] = [list(self.next), *self._runs] if self.next else list(self._runs)
        self.next.clear()
        self._runs.clear()
        self._sizes.clear()
        self._later = self._later_bytes = 0
        return runs
