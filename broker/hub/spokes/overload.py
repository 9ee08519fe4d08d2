"""Watches whether the hub keeps up with its input (protocol/overload.py), and tells the other components if not."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Final

from prometheus_client.core import CounterMetricFamily, Metric
from prometheus_client.registry import Collector

from broker.hub.component import Component
from broker.protocol.overload import Load, Overload
from broker.runtime.clock import Clock

__all__ = ["OverloadWatch"]

READING_INTERVAL: Final = 2.0
"""Seconds between two readings: less than the silence after which a spoke is silent."""


class OverloadWatch(Component, Collector):
    """The hub component that keeps ``overload`` up to date.

    Args:
        read_load: Takes a reading; None for a hub without sockets.
        on_overloaded: Called after each reading that shows an overload, with the time before which no disconnected
            spoke may be given up.
    """

    def __init__(
        self, clock: Clock, read_load: Callable[[], Load] | None, on_overloaded: Callable[[float], None]
    ) -> None:
        self._read_load = read_load
        self._on_overloaded = on_overloaded
        self._load = Load()
        self._next_reading = clock.monotonic() + READING_INTERVAL
        self.overload = Overload(clock.monotonic())

    def tick(self, now: float) -> None:
        assert self._read_load is not None
        self._next_reading = now + READING_INTERVAL
        self._load = self._read_load()
        if (until := self.overload.on_reading(now, self._load)) is not None:
            self._on_overloaded(until)

    def flush(self, now: float) -> float | None:
        return None if self._read_load is None else self._next_reading

    def collect(self) -> Iterator[Metric]:
        yield CounterMetricFamily(
            "broker_overload_seconds",
            "Time in which the hub did not keep up with its UDP socket, or turned dials away. It then waits longer "
            "before it calls a spoke absent or publishes a will.",
            value=self.overload.seconds,
        )
        yield CounterMetricFamily(
            "broker_dials_turned_away",
            "Dials that waited in vain for the hub to have time for their handshakes. Their spokes try again.",
            value=self._load.turned_away,
        )
