"""`Declared`: an event handler that a program has registered with ``@spoke.on``, and the state of its subscription."""

from __future__ import annotations

import logging
from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import Any, Literal

from broker.errors import BrokerError
from broker.protocol.groups.policy import GroupPolicy
from broker.spoke.handlers.events import EventHandler

__all__ = ["Declared", "GroupOptions", "GroupSince"]

log = logging.getLogger("broker.spoke")

GroupSince = Literal["start", "last"] | datetime | timedelta | None
"""Where a new consumer group starts."""


@dataclass(frozen=True)
class GroupOptions:
    """The arguments of `Spoke.on` that concern a consumer group."""

    name: str
    since: GroupSince
    concurrency: int
    in_order: bool
    policy: GroupPolicy


@dataclass(eq=False)
class Declared:
    """An event handler with its topic patterns, and its consumer group if it has one."""

    handler: EventHandler
    patterns: tuple[str, ...]
    group: GroupOptions | None
    carrier: str = "auto"
    since: Any = None
    """Where a handler without a group starts."""
    refusal: str = ""
    """The reason for which the handler's subscription last failed; empty if none has."""

    def __str__(self) -> str:
        group = f" in consumer group {self.group.name}" if self.group else ""
        return f"the handler {self.handler.name} of {', '.join(self.patterns)}{group}"

    def on_refused(self, error: BrokerError | str) -> None:
        """Record why the handler receives no events, and log it unless the reason is the same as before."""
        if (reason := str(error) or type(error).__name__) != self.refusal:
            self.refusal = reason
            log.warning("%s receives no events until the hub allows it: %s", self, reason)
