"""Keeps a wrong future date from deleting stored events.

A hub that starts cannot tell such a date from a long downtime. So the store records up to when it was running, and a
later date leaves a *gap*. Retention does not count a gap towards the age of earlier events until hubs have run for
`TRUSTED_AFTER` with that date, in one run or in several. Readers do count it, so that no event outlives its ttl.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import Any, Final, NamedTuple

import orjson

from broker.hub.store import StoredRun
from broker.hub.store.timeline import MAX_STEP, TRUSTED_AFTER, Timeline
from broker.protocol.topics.retention import RetentionPolicy

__all__ = ["DOWNTIME_RECORD", "SAVE_INTERVAL", "Downtime", "Gaps"]

log = logging.getLogger("broker.hub")

DOWNTIME_RECORD: Final = ("clock", "downtime")
"""Kind and key of the stored record with the time up to which the store has run, and its gaps."""
SAVE_INTERVAL: Final = 60.0
"""Seconds between two writes of the record while a gap waits to be trusted."""
IDLE_SAVE_INTERVAL: Final = MAX_STEP / 2
"""Seconds between its writes otherwise. The record may be that old without making a restart look like a gap."""
MAX_GAPS: Final = 64
"""Maximum number of gaps. Beyond it the oldest is trusted, since that many later dates have agreed with it."""
LONG_GAP: Final = RetentionPolicy().age
"""Seconds from which a gap is suspicious enough for an alert. A hub that is off at weekends raises none."""


class _Gap(NamedTuple):
    """A time in which the store did not run, if the date ``end`` was right.

    Attributes:
        left: Seconds for which hubs must still run until it is trusted.
        skew: How far the date was then ahead of the store's clock, which ignores jumps. It falls with a correction.
    """

    begin: float
    end: float
    left: float
    skew: float


class Gaps(NamedTuple):
    """Takes the gaps that are not trusted off the age of stored events. Immutable, so any thread may use it.

    Attributes:
        spans: The end of each gap on the `Timeline`, and its seconds.
    """

    spans: tuple[tuple[float, float], ...] = ()

    def correct(self, run: StoredRun) -> StoredRun:
        # On a shared log, other hubs may store events just before the leader finds the gap.
        if not (seconds := sum(length for end, length in self.spans if run.at < end - MAX_STEP / 2)):
            return run
        return run._replace(at=run.at + seconds, expires=run.expires and run.expires + seconds)

    def correct_all(self, runs: list[StoredRun]) -> list[StoredRun]:
        return list(map(self.correct, runs))


class Downtime:
    """Finds and records the gaps of a persistent store. Only the hub that deletes its events may call `update`.

    Args:
        load, save: Read and write the record.
        newest: When the newest stored event arrived, or 0. It stands in for a record that the store lacks.
    """

    def __init__(
        self, timeline: Timeline, load: Callable[[], bytes | None], save: Callable[[Any], None], newest: float
    ) -> None:
        self._timeline = timeline
        self._load = load
        self._save = save
        self._newest = newest
        self._origin: float | None = None
        """The timeline's lead over the uptime at the last update. It rises only where a shared log's time leaps."""
        self._started = self._saved = timeline.uptime()
        self.gaps = Gaps()
        self.is_suspicious = False
        """Whether a long gap waits to be trusted."""

    def pause(self) -> None:
        """Leave the record to another hub, until the next `update`."""
        self._origin = None
        self.is_suspicious = False

    def update(self) -> None:
        """Bring `gaps` and the record up to date."""
        timeline = self._timeline
        uptime = timeline.uptime()
        origin = timeline() - uptime
        now = origin + uptime + timeline.trusted
        skew = timeline.jump - timeline.trusted
        record = self._load()
        ran_until, rows = orjson.loads(record) if record else (self._newest or now, [])
        before = [_Gap(*row) for row in rows]
        is_due = now - ran_until >= IDLE_SAVE_INTERVAL
        if self._origin is None:
            self._saved = uptime
        else:
            ran_until = max(ran_until, now - (origin - self._origin))
        self._origin = origin
        ran = uptime - self._saved

        gaps = [gap for gap in before if gap.end <= now + MAX_STEP]
        if len(gaps) < len(before):  # the date has gone back, so those were wrong
            ran_until = min(gap.begin for gap in before if gap not in gaps)
        is_changed = len(gaps) < len(before)
        # A correction that the store's clock ignores stops the count. A shared log's time never goes back.
        counting = {gap for gap in gaps if skew >= gap.skew - MAX_STEP}
        gaps = [gap._replace(left=gap.left - ran) if gap in counting else gap for gap in gaps]
        if now - ran_until > MAX_STEP:
            gaps.append(_Gap(ran_until, now, TRUSTED_AFTER, skew))
            is_changed = True
            log.warning(
                "the store was last in use %.0f hour(s) before the present date. If that date is wrong, correct it "
                "within a day: until then, that time deletes no stored event",
                (now - ran_until) / 3_600,
            )
        waiting = [gap for gap in gaps if gap.left > 0][-MAX_GAPS:]
        is_due |= ran >= (SAVE_INTERVAL if counting else IDLE_SAVE_INTERVAL)
        if is_changed or is_due or waiting != gaps:
            # An earlier date must last too. A board that boots in 1970 would otherwise make a gap of its next start.
            has_lasted = uptime - self._started >= TRUSTED_AFTER
            self._save([now if has_lasted else max(now, ran_until), [list(gap) for gap in waiting]])
            self._saved = uptime
        self.gaps = Gaps(tuple((gap.end - timeline.trusted, gap.end - gap.begin) for gap in waiting))
        self.is_suspicious = any(gap.end - gap.begin > LONG_GAP and skew >= gap.skew - MAX_STEP for gap in waiting)
