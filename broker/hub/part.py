"""What a feature of the hub is to the router, and when it gets its turn. One more feature is one more part in
wiring.py."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from functools import partial
from types import MappingProxyType
from typing import Any, Final

from broker.runtime.clock import Alarm, Clock
from broker.hub.session import Session

__all__ = ["Agenda", "Control", "Part", "earliest"]

RETRY: Final = 1.0
"""Seconds after which a part whose turn failed, by a bug of ours, has the next."""

Control = Callable[[Session, Any], None]
"""Takes a message's detail. It may raise FrameError, which ends the connection."""


class Part:
    """A part says what it has to do with; of the rest it need not know. After each of these it is asked to settle."""

    controls: Mapping[str, Control] = MappingProxyType({})
    """By the type of message."""

    def opened(self, session: Session) -> None:
        """A connection is admitted."""

    def registered(self, session: Session) -> None:
        """A spoke has said ``hub.register``; a later one counts too."""

    def drained(self, conn: int) -> None:
        """A lane that was full has room again."""

    def gone(self, session: Session, code: int | None, reason: str) -> None:
        """A connection has ended. ``code``: None for one that broke."""

    def access_changed(self, sessions: Sequence[Session]) -> None:
        """Who may do what is something else now; ``sessions`` have other scopes than before."""

    def tick(self, now: float) -> None:
        """A time that :meth:`settle` has named is there, also if a later one was named since."""

    def settle(self, now: float) -> float | None:
        """The batch is over: what it has gathered goes out. Returns when :meth:`tick` is due."""
        return None

    def stop(self) -> None:
        """The hub ends."""


class Agenda:
    """Which parts have something to settle, and an alarm for each. ``flush`` sends what they have said."""

    def __init__(self, clock: Clock, flush: Callable[[], None]) -> None:
        self._clock, self._flush = clock, flush
        self.touched: dict[Part, None] = {}
        """The last settles first: one that was called by another has done its share when that one goes on. Whoever
        calls :meth:`settle` anyway may enter a part here directly."""
        self._alarms: dict[Part, Alarm] = {}
        self._settling = self._stopped = False

    def touch(self, part: Part) -> None:
        """It settles at the end of this batch; outside of one, with the loop's next turn."""
        if not (self.touched or self._settling or self._stopped):
            self._clock.call_soon(self.settle)
        self.touched.pop(part, None)
        self.touched[part] = None

    def settle(self) -> None:
        if self._stopped:
            return
        touched, now = self.touched, self._clock.monotonic()
        self._settling = True
        try:
            while touched:
                part, _ = touched.popitem()
                try:
                    due = part.settle(now)
                except BaseException:
                    self._alarm(part).set(now + RETRY)
                    raise
                if due is not None:
                    (self._alarms.get(part) or self._alarm(part)).set(due)
        finally:
            self._settling = False
        self._flush()

    def stop(self) -> None:
        self._stopped = True
        for alarm in self._alarms.values():
            alarm.cancel()

    def _alarm(self, part: Part) -> Alarm:
        return self._alarms.setdefault(part, Alarm(self._clock, partial(self._tick, part)))

    def _tick(self, part: Part) -> None:
        now = self._clock.monotonic()
        self.touched[part] = None
        try:
            part.tick(now)
        except BaseException:
            self._alarms[part].set(now + RETRY)
            raise
        self.settle()


def earliest(*dues: float | None) -> float | None:
    """Of those that are times."""
    return min([due for due in dues if due is not None], default=None)
