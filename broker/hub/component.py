"""What a feature of the hub is to the router, and when it gets its turn. One more feature is one more part in
wiring.py."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from functools import partial
from types import MappingProxyType
from typing import Any, Final

from broker.hub.session import Session
from broker.runtime.clock import Alarm, Clock

__all__ = ["Component", "ControlHandler", "Scheduler", "earliest"]

RETRY_DELAY: Final = 1.0
"""Seconds after which a part whose turn failed, by a bug of ours, has the next."""

ControlHandler = Callable[[Session, Any], None]
"""Takes a message's detail. It may raise FrameError, which ends the connection."""


class Component:
    """A part says what it has to do with; of the rest it need not know. After each of these it is asked to settle."""

    controls: Mapping[str, ControlHandler] = MappingProxyType({})
    """By the type of message."""

    def on_connected(self, session: Session) -> None:
        """A connection is admitted."""

    def on_registered(self, session: Session) -> None:
        """A spoke has said ``hub.register``; a later one counts too."""

    def on_drained(self, conn: int) -> None:
        """A lane that was full has room again."""

    def on_disconnected(self, session: Session, code: int | None, reason: str) -> None:
        """A connection has ended. ``code``: None for one that broke."""

    def on_access_changed(self, sessions: Sequence[Session]) -> None:
        """Who may do what is something else now; ``sessions`` have other scopes than before."""

    def tick(self, now: float) -> None:
        """A time that :meth:`settle` has named is there, also if a later one was named since."""

    def flush(self, now: float) -> float | None:
        """The batch is over: what it has gathered goes out. Returns when :meth:`tick` is due."""
        return None

    def stop(self) -> None:
        """The hub ends."""


class Scheduler:
    """Which parts have something to settle, and an alarm for each. ``flush`` sends what they have said."""

    def __init__(self, clock: Clock, send_output: Callable[[], None]) -> None:
        self._clock, self._send_output = clock, send_output
        self.dirty: dict[Component, None] = {}
        """The last settles first: one that was called by another has done its share when that one goes on. Whoever
        calls :meth:`settle` anyway may enter a part here directly."""
        self._alarms: dict[Component, Alarm] = {}
        self._flushing = self._stopped = False

    def schedule_flush(self, component: Component) -> None:
        """It settles at the end of this batch; outside of one, with the loop's next turn."""
        if not (self.dirty or self._flushing or self._stopped):
            self._clock.call_soon(self.flush)
        self.dirty.pop(component, None)
        self.dirty[component] = None

    def flush(self) -> None:
        if self._stopped:
            return
        touched, now = self.dirty, self._clock.monotonic()
        self._flushing = True
        try:
            while touched:
                part, _ = touched.popitem()
                try:
                    due = part.flush(now)
                except BaseException:
                    self._alarm_for(part).set(now + RETRY_DELAY)
                    raise
                if due is not None:
                    (self._alarms.get(part) or self._alarm_for(part)).set(due)
        finally:
            self._flushing = False
        self._send_output()

    def stop(self) -> None:
        self._stopped = True
        for alarm in self._alarms.values():
            alarm.cancel()

    def _alarm_for(self, part: Component) -> Alarm:
        return self._alarms.setdefault(part, Alarm(self._clock, partial(self._on_alarm, part)))

    def _on_alarm(self, part: Component) -> None:
        now = self._clock.monotonic()
        self.dirty[part] = None
        try:
            part.tick(now)
        except BaseException:
            self._alarms[part].set(now + RETRY_DELAY)
            raise
        self.flush()


def earliest(*dues: float | None) -> float | None:
    """Of those that are times."""
    return min([due for due in dues if due is not None], default=None)
