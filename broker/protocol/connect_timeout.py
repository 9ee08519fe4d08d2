"""The default time to wait for a connection to a hub, which a slow link extends."""

from __future__ import annotations

from typing import Final

__all__ = ["CONNECT_TIMEOUT", "StepTimeout"]


class StepTimeout(float):
    """Seconds that start again at each step of connecting: when a relay is first connected, and when the hub first
    answers. An ordinary number limits the whole wait."""


CONNECT_TIMEOUT: Final = StepTimeout(10.0)
"""The default of `connect` and of the commands."""
