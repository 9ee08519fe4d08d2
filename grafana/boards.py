"""The dashboards of this repository: those of the package, and one for the services that only the testbed has."""

from __future__ import annotations

import re
import time
from typing import Final

from broker.monitoring import boards
from broker.monitoring.boards.panel import Board, Panel
from broker.monitoring.boards.queries import sum_rate

__all__ = ["BOARDS", "TESTBED", "fill"]

NO_CHAOS: Final = "the profile chaos is not running"

TESTBED: Final = Board(
    name="testbed",
    title="Testbed",
    text="What the testbed's observer received, and the faults that were injected.",
    rows={
        "Observer": [
            Panel(
                title="Sequences lost or unknown",
                unit="none",
                bad=1,
                queries={"lost or unknown": 'sum(broker_observer_sequences{verdict=~"lost|unknown"})'},
                text="According to the observer. All other sequences are complete, repaired or pending.",
            ),
            Panel(
                title="Verdicts",
                unit="none",
                stacked=True,
                queries={"{{verdict}}": "sum by (verdict) (broker_observer_sequences)"},
            ),
            Panel(
                title="Events observed",
                unit="cps",
                queries={
                    outcome: sum_rate(f"broker_observer_events_{outcome}_total")
                    for outcome in ("received", "repaired", "duplicates", "lost")
                },
            ),
        ],
        "Injected faults": [
            Panel(
                title="Running scenarios",
                unit="none",
                width=12,
                stacked=True,
                queries={"{{scenario}}": "sum by (scenario) (broker_chaos_active)"},
                empty=NO_CHAOS,
                profile="chaos",
            ),
            Panel(
                title="Finished scenarios",
                unit="none",
                width=12,
                queries={"{{judgement}}": "sum by (judgement) (broker_chaos_scenarios_total)"},
                empty=NO_CHAOS,
                profile="chaos",
            ),
        ],
    },
)

BOARDS: Final = (*boards.BOARDS, TESTBED)


def fill(expression: str, *, window: int = 30, span: int = 900, end: float | None = None, **chosen: str) -> str:
    """Replace the variables in a query as Grafana does.

    Args:
        expression: A query of a panel or an annotation.
        window: The rate window, in seconds.
        span: The length of the dashboard's time range, in seconds.
        end: The Unix time at which that range ends. None means now.
        chosen: A regular expression for each variable that is not set to "All".
    """
    start = (time.time() if end is None else end) - span
    values = {"__rate_interval": f"{window}s", "__range": f"{span}s", "{__from:date:seconds}": f"{start:.0f}", **chosen}
    return re.sub(r"\$(\w+|\{[\w:]+\})", lambda found: values.get(found[1], ".*"), expression)
