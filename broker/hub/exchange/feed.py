"""Sends one receiver the runs that it has taken, as fast as its connection accepts them."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Any

from broker.hub.exchange.sources import Source
from broker.runtime.clock import Clock

__all__ = ["Feed"]


class Feed:
    """Reads one run at a time, so that a slow receiver holds little of the hub's memory.

    Args:
        encode: Returns the frames for a run and its pieces.
        send: Queues frames, or returns False if the connection's queue is full.
    """

    def __init__(
        self, source: Source, clock: Clock, encode: Callable[[range, list[bytes]], Any], send: Callable[[Any], bool]
    ) -> None:
        self._source = source
        self._clock = clock
        self._encode = encode
        self._send = send
        self._runs = deque[range]()
        self._refused: Any = None
        """The frames that wait for room in the connection's queue."""
        self._is_reading = False
        self._is_closed = False

    def add(self, run: range) -> None:
        self._runs.append(run)
        self._send_runs()

    def on_drained(self) -> None:
        """Send the run that waits. The others follow after the connection's events have had their turn."""
        if self._refused is not None:
            self._try_send(self._refused)
            self._clock.call_soon(self._send_runs)

    def close(self) -> None:
        self._is_closed = True
        self._refused = None
        self._runs.clear()

    def _send_runs(self) -> None:
        while self._runs and self._refused is None and not self._is_reading:
            run = self._runs.popleft()
            if packed := self._source.cached(run):
                self._try_send(self._encode(run, packed))
            else:
                self._is_reading = True
                self._source.read(run, partial(self._on_read, run))

    def _on_read(self, run: range, packed: list[bytes]) -> None:
        self._is_reading = False
        if not self._is_closed:
            self._try_send(self._encode(run, packed))
            self._send_runs()

    def _try_send(self, frames: Any) -> None:
        self._refused = None if self._send(frames) else frames
