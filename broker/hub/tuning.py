"""Applies new values of the `CARRIER_KEYS` and `TUNING_KEYS` to a running hub.

The components take the values at once (`Component.on_tuned`), so all that begins afterwards follows them. The topics,
swarms and files that exist then follow in short steps (`Component.retune`), between which the hub serves its spokes.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Final

from broker.config import HubConfig
from broker.hub.component import Component, Scheduler

__all__ = ["CARRIER_KEYS", "TUNING_KEYS", "Tuner"]

CARRIER_KEYS: Final = ("topics.carrier", "topics.carriers")
TUNING_KEYS: Final = ("topics.uplink_bytes", "metrics.topic_patterns")
STEP_WORK: Final = 200
"""The topics and connections that one step visits."""
STEP_INTERVAL: Final = 0.005
"""Seconds between two steps."""


class Tuner(Component):
    """Runs the steps that follow a change of the tuning keys.

    Args:
        start: Gives the components a new config, and returns the work that remains, as `Component.retune` does.
    """

    def __init__(self, config: HubConfig, start: Callable[[HubConfig], Iterator[int]], scheduler: Scheduler) -> None:
        self._values = _tuning_values(config)
        self._start = start
        self._scheduler = scheduler
        self._work: Iterator[int] | None = None

    def tune(self, config: HubConfig) -> None:
        """Use the tuning keys of a valid config. Its work replaces what remains from an earlier one."""
        if (values := _tuning_values(config)) != self._values:
            self._values = values
            self._work = self._start(config)
            self._step()
            self._scheduler.schedule_flush(self)

    def flush(self, now: float) -> float | None:
        return None if self._work is None else now + STEP_INTERVAL

    def tick(self, now: float) -> None:
        self._step()

    def _step(self) -> None:
        done = 0
        while self._work is not None and done < STEP_WORK:
            if (visited := next(self._work, None)) is None:
                self._work = None
            else:
                done += visited


def _tuning_values(config: HubConfig) -> object:
    topics = config.topics
    carriers = list(topics.carriers.items())  # their order decides between patterns of one length
    return topics.carrier, carriers, topics.uplink_bytes, config.metrics.topic_patterns
