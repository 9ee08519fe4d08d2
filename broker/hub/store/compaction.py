"""Has the storage engine recover the space of deleted events, between commits and until it is done."""

from __future__ import annotations

import logging
from typing import Final

from broker.hub.store import StoreEngine, StoreError
from broker.hub.store.worker import StoreWorker
from broker.runtime.clock import Alarm, Clock

__all__ = ["Compaction"]

log = logging.getLogger("broker.hub")

START_DELAY: Final = 1.0
"""Seconds from a deletion until its space is recovered, so that one series of steps serves many deletions."""
RETRY_DELAY: Final = 10.0
"""Seconds after a step that failed or was put off, for example by a backup."""


class Compaction:
    """Runs `broker.hub.store.StoreEngine.compact` one step at a time, so that a commit waits for one at most."""

    def __init__(self, engine: StoreEngine, worker: StoreWorker, clock: Clock) -> None:
        self._engine = engine
        self._worker = worker
        self._clock = clock
        self._alarm = Alarm(clock, self._step)
        self._is_busy = self._is_wanted = False
        self._is_stopped = not engine.persistent

    def request(self) -> None:
        """Recover space soon. Call this at startup, and after each commit that deleted events."""
        self._is_wanted = True
        if not self._is_busy:
            self._schedule(START_DELAY)

    def stop(self) -> None:
        """Start no further step."""
        self._is_stopped = True
        self._alarm.cancel()

    def _schedule(self, delay: float) -> None:
        self._is_busy = True
        if not self._is_stopped:
            self._alarm.set(self._clock.monotonic() + delay)

    def _step(self) -> None:
        self._worker.submit(self._engine.compact, self._on_step_done)

    def _on_step_done(self, has_more: bool | StoreError) -> None:
        self._is_busy = False
        if isinstance(has_more, StoreError):
            log.debug("the space of deleted events cannot be recovered now: %s", has_more)
            self._schedule(RETRY_DELAY)
        elif has_more:
            self._schedule(0.0)
        elif self._is_wanted:  # the deletion may have come too late for this series
            self._is_wanted = False
            self._schedule(START_DELAY)
