"""The base class of the hub's components, and the scheduler that runs their flushes and timers.

To add a feature to the hub, write a `Component` and add it in wiring.py.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from functools import partial
from types import MappingProxyType
from typing import Any, Final, NamedTuple

from broker.config import HubConfig
from broker.hub.session import Session
from broker.protocol.liveness import Liveness
from broker.runtime.clock import Alarm, Clock

__all__ = ["AccessChange", "Component", "ControlHandler", "Scheduler", "earliest"]

RETRY_DELAY: Final = 1.0
"""Seconds after which a component's ``tick`` is called again if its ``tick`` or ``flush`` raised because of a bug."""

ControlHandler = Callable[[Session, Any], None]
"""A function that handles the payload of one type of control message from a connection. It may raise FrameError, which
closes the connection."""


class AccessChange(NamedTuple):
    """The connections and NodeIds that a change of the access policy concerns."""

    sessions: Sequence[Session]
    """The connections whose permissions or names have changed."""
    affected: Collection[str] | None
    """The NodeIds whose access may have changed, without newcomers; None stands for all."""


class Component:
    """Base class for one feature of the hub. A subclass overrides only the hooks that it needs.

    After any of its handlers or hooks has run, the scheduler calls its :meth:`flush`.
    """

    controls: Mapping[str, ControlHandler] = MappingProxyType({})
    """The component's handlers for control messages, by message type."""

    def on_connected(self, session: Session) -> None:
        """Handle a connection that has just been admitted."""

    def on_registered(self, session: Session) -> None:
        """Handle a spoke's ``hub.register`` message, which may come more than once on a connection."""

    def on_drained(self, conn: int) -> None:
        """Handle a connection whose full send queue accepts frames again."""

    def on_liveness_changed(self, session: Session, before: Liveness) -> None:
        """Handle a connected spoke that has fallen silent, become absent, or been heard again. ``session.liveness`` is
        its new state. The last case is reported before any message of the spoke is handled."""

    def on_overloaded(self, until: float) -> None:
        """Handle an overload of the hub, because of which a live spoke may not be back before that monotonic time."""

    def awaited(self) -> Iterable[int]:
        """Return the connections on whose spokes something depends now, so that their silence must be noticed early.
        A spoke that has just been sent something need not be listed, because it owes an acknowledgement."""
        return ()

    def on_disconnected(self, session: Session, code: int | None, reason: str) -> None:
        """Handle the end of a connection. ``code`` is its close code, or None if it broke."""

    def on_access_changed(self, change: AccessChange) -> None:
        """Handle a change of the access policy."""

    def on_tuned(self, config: HubConfig) -> None:
        """Take the new values of the keys that tuning.py lists. This must neither fail nor take long."""

    def retune(self) -> Iterable[int]:
        """Make what exists follow the values from :meth:`on_tuned`, and yield how many topics and connections each step
        has visited. Anything may change between two steps, and a further reload starts the work again."""
        return ()

    def tick(self, now: float) -> None:
        """Run timed work. The scheduler calls this at the earliest deadline that :meth:`flush` has returned, even if a
        later flush returned a later one."""

    def flush(self, now: float) -> float | None:
        """Send the output that the component has accumulated while handling the current batch of incoming messages.
        Return the monotonic time at which :meth:`tick` is due, or None."""
        return None

    def stop(self) -> None:
        """Release the component's resources when the hub stops."""


class Scheduler:
    """Flushes the components that a batch of input has affected, and keeps one timer for each component.

    ``send_output`` is called after each round of flushes, to hand the queued messages to the transport.
    """

    def __init__(self, clock: Clock, send_output: Callable[[], None]) -> None:
        self._clock = clock
        self._send_output = send_output
        self.dirty: dict[Component, None] = {}
        """The hub components whose ``flush`` must be called because they have pending work. The last one added is
        flushed first, so a component that was called by another finishes before its caller. Code that calls
        :meth:`flush` anyway may add entries directly."""
        self._alarms: dict[Component, Alarm] = {}
        self._flushing = self._stopped = False

    def schedule_flush(self, component: Component) -> None:
        """Arrange for a component's ``flush`` to be called after the current batch of incoming messages or, outside a
        batch, in the next turn of the event loop."""
        if not (self.dirty or self._flushing or self._stopped):  # in the first two cases a flush is coming anyway
            self._clock.call_soon(self.flush)
        self.dirty.pop(component, None)  # moves it to the end, from which components are flushed
        self.dirty[component] = None

    def flush_now(self, component: Component) -> None:
        """Flush a component, and all others that have pending work, without waiting for the next turn of the event
        loop. Call this only at the end of a callback of the loop."""
        self.dirty.pop(component, None)
        self.dirty[component] = None
        self.flush()

    def flush(self) -> None:
        """Call ``flush`` on every component that has pending work, set their timers, and send their output."""
        if self._stopped:
            return
        dirty = self.dirty
        now = self._clock.monotonic()
        self._flushing = True
        try:
            while dirty:  # a flush may add further components
                component, _ = dirty.popitem()
                try:
                    due = component.flush(now)
                except BaseException:
                    self._alarm_for(component).set(now + RETRY_DELAY)
                    raise
                if due is not None:
                    (self._alarms.get(component) or self._alarm_for(component)).set(due)
        finally:
            self._flushing = False
        self._send_output()

    def stop(self) -> None:
        self._stopped = True
        for alarm in self._alarms.values():
            alarm.cancel()

    def _alarm_for(self, component: Component) -> Alarm:
        return self._alarms.setdefault(component, Alarm(self._clock, partial(self._on_alarm, component)))

    def _on_alarm(self, component: Component) -> None:
        now = self._clock.monotonic()
        self.dirty[component] = None
        try:
            component.tick(now)
        except BaseException:
            self._alarms[component].set(now + RETRY_DELAY)
            raise
        self.flush()


def earliest(*deadlines: float | None) -> float | None:
    """Return the earliest of the deadlines that are not None, or None if there is none."""
    return min([due for due in deadlines if due is not None], default=None)
