"""PromQL that finds this product's processes in a Prometheus that also scrapes other systems.

A target is recognised by a metric that it exports, whatever its job is named. A *selector* limits a query to one
installation. It is a list of label matchers without braces, such as ``namespace="prod"``; an empty one matches all.

Alert rules and dashboards build their queries from these functions. alerts/targets.py has the recording rules that
remember a target after it has stopped answering.
"""

from __future__ import annotations

import json
import re
from typing import Final, Literal

from broker.errors import UsageError
from broker.protocol.scrape import SOURCE_LABEL

__all__ = [
    "GROUP_LABELS",
    "MARKERS",
    "PRODUCT",
    "ROLE_LABEL",
    "TARGET_DOWN",
    "TARGET_UP",
    "Role",
    "down_targets",
    "firing_alerts",
    "only_ours",
    "select",
    "split_selector",
    "targets",
    "validate_selector",
]

Role = Literal["hub", "spoke", "relay"]

MARKERS: Final[dict[Role, str]] = {
    "hub": "broker_connects_total",
    "spoke": "broker_spoke_connected",
    "relay": "broker_relay_server_clients",
}
"""For each kind of process, a metric that only this kind exports, from its start."""
GROUP_LABELS: Final = ("job", "cluster", "namespace", "environment", "env", "service", "app")
"""Targets of one role can replace each other if they agree in these labels. A site needs none of them but ``job``."""
PRODUCT: Final = "broker"
"""The value of the label ``product``, which every alert has."""
ROLE_LABEL: Final = "broker_role"
"""The label of the recorded target series that says hub, spoke or relay. Many sites already use ``role``."""
TARGET_UP: Final = "broker:target:up"
"""The recorded series that repeats ``up`` for each hub, spoke and relay."""
TARGET_DOWN: Final = "broker:target:down"
"""The recorded series that is 1 for a hub, spoke or relay that fails its scrapes or has vanished unreplaced, else 0."""

_MATCHER: Final = re.compile(r'\s*([a-zA-Z_]\w*)\s*(=~|!~|!=|=)\s*("(?:[^"\\]|\\["\\])*")\s*(?:,|$)', re.ASCII)
_NOT_RE2: Final = re.compile(r"\(\?(?!:|i[:)])|\\(?![dDsSwWb])[a-zA-Z0-9]|[*+?}]\+|\{[\d,]*\d{4}")
"""Finds syntax that Python's regular expressions accept and those of Prometheus may not, such as lookahead."""


def validate_selector(text: str) -> str:
    """Check a selector that a user typed, and return it in a normal form. Braces around it are removed.

    Raises:
        UsageError: The text is not a list of PromQL label matchers.
    """
    rest = text.strip()
    matchers = []
    if rest.startswith("{") and rest.endswith("}"):
        rest = rest[1:-1].strip()
    while rest:
        if (found := _MATCHER.match(rest)) is None or not found[3].isprintable():
            raise UsageError(
                f"the selector {text!r} is not valid at {rest!r}: write label matchers with double quotes, "
                """such as 'namespace="prod",job=~"broker.*"', and write a backslash twice"""
            )
        label, operator, value = found.groups()
        if label.startswith("__"):
            raise UsageError(f"the selector {text!r} uses the reserved label {label}: use a label of your targets")
        if "~" in operator and (problem := _pattern_problem(json.loads(value))):
            raise UsageError(f"the selector {text!r} has an invalid regular expression for {label}: {problem}")
        matchers.append(label + operator + value)
        rest = rest[found.end() :]
    return ",".join(matchers)


def split_selector(selector: str) -> list[tuple[str, str, str]]:
    """Return the label, the operator and the value of each matcher of a validated selector."""
    return [(label, operator, json.loads(value)) for label, operator, value in _MATCHER.findall(selector)]


def _pattern_problem(pattern: str) -> str | None:
    if found := _NOT_RE2.search(re.sub(r"\\\W", "x", pattern)):
        return f"{found[0]} is not supported"
    try:
        re.compile(pattern)
    except re.error as error:
        return error.msg
    return None


def select(metric: str, *matchers: str) -> str:
    """Return ``metric{matchers}``. Each argument is a selector, and empty ones are left out.

    A device can send metrics of any name through its hub. So the series of devices are excluded, unless the first
    matcher is about their label, as in devices.py.
    """
    chosen = [one for one in matchers if one]
    if not (chosen and re.match(rf"{SOURCE_LABEL}\b", chosen[0])):
        chosen.insert(0, f'{SOURCE_LABEL}=""')
    return f"{metric}{{{','.join(chosen)}}}"


def only_ours(expression: str, selector: str = "", role: Role | None = None) -> str:
    """Limit an expression over metrics that other exporters also have, such as ``process_*``, to our processes.

    The expression must keep the labels ``job`` and ``instance``. Without a ``role``, every kind of process counts.
    """
    return f"({expression} and on (job, instance) {select(MARKERS[role] if role else 'broker_build_info', selector)})"


def targets(selector: str = "", role: Role | None = None) -> str:
    """Return a query with one series for each of our targets: 1 if its last scrape succeeded, otherwise 0.

    The series have the target's labels and `ROLE_LABEL`. The query needs the recording rules.
    """
    return select(TARGET_UP, _role_matcher(role), selector)


def down_targets(selector: str = "", role: Role | None = None) -> str:
    """Return a query with the value 1 for each of our targets that fails its scrapes, or that has left service
    discovery without a replacement. It has no series for a healthy target, and needs the recording rules."""
    return f"({select(TARGET_DOWN, _role_matcher(role), selector)} == 1)"


def _role_matcher(role: Role | None) -> str:
    return f'{ROLE_LABEL}="{role}"' if role else ""


def firing_alerts(selector: str = "") -> str:
    """Return a query for this product's firing alerts."""
    return select("ALERTS", f'product="{PRODUCT}",alertstate="firing"', selector)
