"""The silence that the connection between a spoke and its hub survives."""

from __future__ import annotations

from typing import Final

__all__ = ["MAX_OUTAGE_TIMEOUT", "OUTAGE_TIMEOUT"]

OUTAGE_TIMEOUT: Final = 30.0
"""Seconds of silence after which a hub closes a spoke's connection by default. Through a relay, TCP's backoff can
stretch an outage to twice its length."""
MAX_OUTAGE_TIMEOUT: Final = 3_600.0
"""Seconds of silence that a spoke offers by default, so that the hub's lower value decides."""
