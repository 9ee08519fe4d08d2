"""The data classes that describe a dashboard. boards/ defines the dashboards, and draw.py and pictures.py
render them."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Literal

__all__ = ["RANGE", "Board", "Panel"]

RANGE = "[30s]"
"""The rate window that panel queries use, suited to the testbed. draw.py replaces it with ``$__rate_interval``."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Panel:
    """One graph or single value on a dashboard.

    Attributes:
        queries: The PromQL expression for each legend. Rates use the window RANGE.
        width: Columns, out of 24.
        warn: The value from which the panel is orange.
        bad: The value from which the panel is red.
        text: The panel's description.
        empty: Why the panel may have no data in a healthy system. Without it, the tests require data.
        profile: The profile of docker-compose.yml without which the panel has no data.
    """

    title: str
    unit: str
    queries: dict[str, str]
    kind: Literal["series", "stat"] = "series"
    width: int = 8
    warn: float | None = None
    bad: float | None = None
    text: str = ""
    empty: str = ""
    profile: str = ""
    stacked: bool = False
    exemplars: bool = False
    """Whether the graph marks single calls, with their request ids."""

    @property
    def empty_reason(self) -> str:
        """The reason why the panel may have no data, or an empty string if it must have some."""
        return self.empty or (self.profile and f"this needs the testbed's profile {self.profile}")


@dataclass(frozen=True, slots=True, kw_only=True)
class Board:
    """A dashboard. ``variables`` maps each filter variable to a metric whose label of the same name supplies its
    values."""

    uid: str
    title: str
    text: str
    rows: dict[str, list[Panel]]
    variables: dict[str, str] = field(default_factory=dict)
