"""The clock by which stored events age and expire, which is protected against jumps of the system clock.

A process stamps its events on a timeline of its own, which starts at the system date and ignores jumps. Stored stamps
never change. Instead the process records each jump, and later processes correct its stamps when they read them. A run's
watermark tells which process wrote it.
"""

from __future__ import annotations

import logging
import math
from bisect import bisect_left
from collections.abc import Callable, Mapping, Sequence, Set
from typing import Any, Final, Protocol

import orjson

from broker.hub.store import LogPage, PlainPage, StoredRun, StoreReader, StoreState
from broker.hub.store.redis_memory import RedisMemory
from broker.runtime.clock import Clock

__all__ = ["JUMPS_RECORD", "CorrectedReader", "Corrections", "Timeline"]

log = logging.getLogger("broker.hub")

JUMPS_RECORD: Final = ("clock", "jumps")
"""Kind and key of the stored record that lists the jumps of the system clock for each hub process (`Process`), oldest
first."""
MAX_STEP: Final = 3_600.0
"""Maximum seconds by which the system clock may be adjusted without that counting as a jump."""
TRUSTED_AFTER: Final = 86_400.0
"""Seconds after a jump of the system clock from which the new date is assumed to be correct."""
MAX_DATES: Final = 8
"""Maximum number of clock jumps that are recorded for one process."""

Process = tuple[int, Sequence[tuple[float, float]]]
"""The stored record of the system clock's jumps during one run of the hub, used to correct the timestamps of that run's
events.

The first item identifies those events: they come after this value of the hub-wide resume counter (watermark). The
second lists the dates that the clock showed before its first jump and after each jump. Each date is paired with its
distance in seconds from the jump-free clock (`Timeline`). Runs without a jump share one record, without dates.
"""


class Corrections:
    """Computes the offsets that correct stored events' timestamps for past jumps of the system clock, given that the
    current time is ``today``. Immutable, so any thread may use it."""

    def __init__(self, processes: Sequence[Process], today: float) -> None:
        self._starts = [start for start, _ in processes]
        self._seconds = [0.0, *(_correction(dates, today) for _, dates in processes)]
        self.are_zero = not any(self._seconds)

    def seconds(self, watermark: float) -> float:
        """Return the seconds to add to a stored event's timestamps to correct for jumps of the system clock.

        ``watermark`` is the value of the hub-wide resume counter that was stored with the event. It shows which run of
        the hub wrote the event.
        """
        return self._seconds[bisect_left(self._starts, watermark)]


def _correction(dates: Sequence[tuple[float, float]], today: float) -> float:
    """Return the seconds to add to the timestamps from a run of the hub during which the system clock jumped.

    ``dates`` has each date that the clock showed, with its offset from the run's timestamps. Dates ahead of ``today``
    are passed over. Of the remaining offsets the largest is chosen, which makes the events youngest.
    """
    earliest = min((jump for _, jump in dates), default=0.0)
    return max((jump for date, jump in dates if date <= today + MAX_STEP), default=earliest)


class Timeline:
    """A clock for the age of stored events, which ignores jumps of the system clock. Calling it returns seconds since
    1970.

    ``save`` is called to store the list of jumps. ``on_trusted`` is called once a jumped date has lasted long enough to
    be assumed correct, which can shift the timestamps from earlier runs of the hub.
    """

    def __init__(
        self, clock: Clock, state: StoreState, *, save: Callable[[Any], None], on_trusted: Callable[[], None]
    ) -> None:
        self._clock = clock
        self._save = save
        self._on_trusted = on_trusted
        self._suspended: Callable[[], float] = getattr(clock, "suspended", float)
        """A function that returns the seconds for which the machine has been suspended, which count towards stored
        events' age. A simulated clock has none."""
        self._offset = clock.time() - clock.monotonic() - self._suspended()
        self.jump = 0.0
        """Seconds by which the system clock has jumped ahead of the clock by which stored events age."""
        self.jumped_at: float | None = None
        """The monotonic time at which the system clock jumped, while its new date is not trusted yet;
        otherwise None."""
        self.trusted = 0.0
        """The part of `jump` that has lasted long enough to count towards the age of earlier runs' events."""
        self._dates: list[tuple[float, float]] = []
        self._start = max((one.watermark for one in state.sequences.values()), default=-1)
        self._recorded: list[Process] = orjson.loads(state.records.get(JUMPS_RECORD, b"[]"))
        self._earlier = [process for process in self._recorded if process[0] < self._start]
        self._corrections = Corrections(self._recorded, clock.time())
        self.previous_correction = self._corrections.seconds(math.inf)
        """Seconds to add to a timestamp stored by the previous hub process, to correct for jumps of the
        system clock."""

    @property
    def has_jumps(self) -> bool:
        """Whether the system clock jumped during an earlier hub process, so that stored timestamps may need
        correcting."""
        return bool(self._earlier)

    @property
    def is_distrusted(self) -> bool:
        """Whether the system clock has jumped to a date that may be wrong."""
        return self.jumped_at is not None

    def begin(self) -> None:
        """Record in the store that a new run of the hub begins, so that corrections for earlier runs' clock jumps are
        not applied to its events.

        This does nothing if no jump has been recorded.
        """
        if self._recorded:
            self._record()

    def __call__(self) -> float:
        date = self._clock.time()
        monotonic = self._clock.monotonic()
        offset = date - monotonic - self._suspended()
        step = offset - self._offset
        self._offset = offset
        if abs(step) > MAX_STEP:
            self._on_jump(step, date, monotonic)
        elif self.jumped_at is not None and monotonic - self.jumped_at >= TRUSTED_AFTER:
            self.trusted = self.jump
            self.jumped_at = None
            self._corrections = Corrections(self._earlier, date)
            self._on_trusted()
        return date - self.jump

    def _on_jump(self, step: float, date: float, monotonic: float) -> None:
        log.warning("the clock has jumped by %+.0f s; stored events keep their age", step)
        before = self._dates[:1] or [(date - step, 0.0)]
        self.jump = self.jump + step if abs(self.jump + step) > MAX_STEP else 0.0
        self._dates = [*before, *self._dates[1:][1 - MAX_DATES :], (date, self.jump)] if self.jump else []
        if abs(self.jump - self.trusted) <= MAX_STEP:
            self.jumped_at = None
        elif self.jumped_at is None:
            self.jumped_at = monotonic
        self._record()

    def _record(self) -> None:
        needs_row = self._dates or (self._earlier and self._earlier[-1][1])
        self._save([*self._earlier, (self._start, self._dates)] if needs_row else self._earlier or None)

    def uptime(self) -> float:
        """Return a monotonic time that goes on while the machine is suspended."""
        return self._clock.monotonic() + self._suspended()

    def date(self) -> float:
        """Return the date by which the store interprets times that users give, in seconds since 1970."""
        return self() + self.jump

    def correct_all(self, runs: list[StoredRun]) -> list[StoredRun]:
        """Do what `correct` does, for many rows."""
        return runs if self._corrections.are_zero and not self.trusted else list(map(self.correct, runs))

    def correct(self, run: StoredRun) -> StoredRun:
        """Return stored events with their arrival and expiry times corrected for jumps of the system clock. May be
        called from the store's thread."""
        if run.watermark > self._start or not (seconds := self._corrections.seconds(run.watermark) - self.trusted):
            return run
        # A timeline may begin in 1970, and an expiry that is not positive would mean "never".
        return run._replace(at=run.at + seconds, expires=run.expires and max(run.expires + seconds, math.ulp(0.0)))


class _Corrector(Protocol):
    def correct(self, run: StoredRun, /) -> StoredRun: ...
    def correct_all(self, runs: list[StoredRun], /) -> list[StoredRun]: ...


class CorrectedReader:
    """A `broker.hub.store.StoreReader` that corrects the timestamps of the events it reads: for jumps of the system
    clock, or for the gaps of downtime.py."""

    def __init__(self, store: StoreReader, corrector: _Corrector) -> None:
        self._store = store
        self._correct = corrector.correct
        self._correct_all = corrector.correct_all

    def read(self, topic: str, index: int, max_bytes: int) -> list[StoredRun]:
        return self._correct_all(self._store.read(topic, index, max_bytes))

    def find(self, topic: str, publisher: str, epoch: str, first: int, max_bytes: int) -> list[StoredRun]:
        return self._correct_all(self._store.find(topic, publisher, epoch, first, max_bytes))

    def oldest(self, topic: str, index: int, count: int) -> list[StoredRun]:
        return self._correct_all(self._store.oldest(topic, index, count))

    def oldest_of_each(self, indexes: Mapping[str, int], count: int) -> dict[str, list[StoredRun]]:
        return {topic: self._correct_all(runs) for topic, runs in self._store.oldest_of_each(indexes, count).items()}

    def read_log(self, topics: Set[str], start: int, end: int, max_bytes: int) -> LogPage:
        runs, end = self._store.read_log(topics, start, end, max_bytes)
        return LogPage(self._correct_all(runs), end)

    def read_plain(self, topics: Set[str], start: int, end: int, max_bytes: int) -> PlainPage | None:
        return self._store.read_plain(topics, start, end, max_bytes)

    def rows_at(self, indexes: Mapping[str, int], max_bytes: int | None) -> dict[str, StoredRun | None]:
        return {topic: run and self._correct(run) for topic, run in self._store.rows_at(indexes, max_bytes).items()}

    def rows_from(self, topics: Set[str], offset: int) -> dict[str, StoredRun]:
        return {topic: self._correct(run) for topic, run in self._store.rows_from(topics, offset).items()}

    def newest_seq(self, topic: str, publisher: str, epoch: str) -> int:
        return self._store.newest_seq(topic, publisher, epoch)

    def next_row(self, offset: int) -> StoredRun | None:
        run = self._store.next_row(offset)
        return run and self._correct(run)

    def free_space(self, reserve: int) -> int | RedisMemory | None:
        return self._store.free_space(reserve)
