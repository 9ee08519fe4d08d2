"""PromQL that several dashboards share, and the limiting of a query to one installation."""

from __future__ import annotations

import re
from typing import Final

from broker.monitoring.site import GROUP_LABELS, MARKERS, Role, down_targets, select
from broker.protocol.scrape import SOURCE_LABEL

__all__ = ["HUBS", "TOPIC", "down", "limit", "or_zero", "quantile", "rate", "rate_by", "sum_by", "sum_rate", "total"]

HUBS: Final = f"count({MARKERS['hub']})"
"""The number of hubs whose last scrape succeeded. It has no value if there is none."""
TOPIC: Final = '{topic=~"$topic"}'
"""The matcher for the topics that the reader has chosen."""

_METRIC: Final = re.compile(
    rf'(?<![\w"])(?!{SOURCE_LABEL}\b)'
    r"((?:broker[_:]|process_|node_filesystem_)[\w:]+|up\b|ALERTS\b)(?:\{([^}]*)\})?"
)


def limit(expression: str, selector: str) -> str:
    """Add label matchers to every metric in one of the dashboards' own expressions."""
    return _METRIC.sub(lambda found: select(found[1], found[2] or "", selector), expression)


def rate(counter: str) -> str:
    """Return a counter's rate per second, over the window that Grafana derives from the scrape interval."""
    return f"rate({counter}[$__rate_interval])"


def sum_rate(counter: str, by: str = "") -> str:
    """Return the sum of a counter's rates, for each value of the labels ``by``."""
    return f"sum by ({by}) ({rate(counter)})" if by else f"sum({rate(counter)})"


def sum_by(expression: str, *labels: str) -> dict[str, str]:
    """Return a panel's query that sums an expression by ``labels``, under a legend that shows their values."""
    legend = " ".join("{{" + label + "}}" for label in labels)
    return {legend: f"sum by ({', '.join(labels)}) ({expression})"}


def rate_by(counter: str, *labels: str) -> dict[str, str]:
    """Return a panel's query that sums a counter's rates, as `sum_by` does."""
    return sum_by(rate(counter), *labels)


def total(counter: str, stored_by: str = "") -> str:
    """Return how much each series of a counter grew in the dashboard's time range.

    ``increase`` extrapolates, and misses the first value of a new series, such as a broadcast on a new topic. So it is
    used only for a series that was reset. Otherwise the result is the last value, less the value at the start of the
    range if the series existed then.

    ``stored_by`` is for a count that hubs load from their store, and is the label that names its subject. Such a series
    continues at another hub, or after an outage.
    """
    within = f"{counter}[$__range]"
    highest = f"max by ({', '.join((*GROUP_LABELS, stored_by))}) " if stored_by else ""
    # Not `offset $__range`: Grafana's ad hoc filters can mistake that variable outside brackets for a metric.
    before = " or ".join(
        f"{highest}(last_over_time({counter}[{window}] @ ${{__from:date:seconds}}))"
        for window in (("5m", "1d") if stored_by else ("5m",))
    )
    last = f"{highest}(max_over_time({within}))"
    return f"({highest}(increase({within}) and resets({within}) > 0) or ({last} - ({before}) >= 0) or {last})"


def quantile(share: float, buckets: str, by: str = "") -> str:
    """Return a quantile of a histogram's buckets for each value of the labels ``by``. Without observations it has no
    value, rather than NaN."""
    return f"histogram_quantile({share}, sum by ({by and f'{by}, '}le) ({buckets})) >= 0"


def or_zero(expression: str) -> str:
    """Give an aggregate the value 0 if it has none, provided that a hub is up. Without one, 0 would look healthy."""
    return f"{expression} or 0 * {HUBS}"


def down(role: Role | None = None) -> str:
    """Return a series for each of our targets that is down.

    Failed scrapes are found without the recording rules. Targets that have left service discovery need them.
    """
    known = f"last_over_time({MARKERS[role] if role else 'broker_build_info'}[1d])"
    return f"((up == 0 and on (job, instance) {known}) or on (job, instance) {down_targets(role=role)})"
