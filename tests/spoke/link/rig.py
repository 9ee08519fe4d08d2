"""Access to a spoke's link to its hub, for tests that observe or disturb it."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from broker import Spoke
from broker.spoke.link.health import HealthWatch
from broker.spoke.link.link import Link


def hub_link(spoke: Spoke) -> Link:
    return spoke._link


def listener_of(link: Link) -> Any:
    """Return the runtime that receives a link's events, so that a test can replace its methods."""
    return link._listener


def hub_message_handlers(spoke: Spoke) -> dict[str, Callable[[Any], None]]:
    """Return the live table of a spoke's handlers for control messages, by message type."""
    return spoke._runtime.controls


def poll_for_stall(watch: HealthWatch, now: float) -> None:
    """Run one check for a stall at the virtual time ``now``, in place of the timer."""
    watch._poll(now)


def record_close_timeouts(spoke: Spoke, timeouts: list[float]) -> None:
    """Append to ``timeouts`` the seconds that the spoke allows for closing its transport, each time that it does."""
    bound = spoke._link._bound
    spoke._link._bound = bound._replace(close=lambda seconds: timeouts.append(seconds) or bound.close(seconds))
