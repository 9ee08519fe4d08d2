"""The templates with which the alerts for a fleet name the devices on which a file or event has failed.

The names are in annotations, because Alertmanager notifies again for each change of a label. Prometheus runs a
template's queries at each evaluation of an active alert.
docs/decisions/0082-naming-failed-devices.md gives the reasons.
"""

from __future__ import annotations

import json
from typing import Final

from broker.monitoring.site import GROUP_LABELS, select

__all__ = ["MAX_NAMES", "description", "summary"]

MAX_NAMES: Final = 3
"""The most devices that a notification names."""
MAX_NAME_CHARS: Final = 64
_UNSAFE: Final = r"[^\pL\pM\pN _.-]"
"""The characters that a notification replaces in a name. A device chooses its name, and chat programs read markup."""


def summary(selector: str) -> str:
    """Return the template that continues an alert's summary. It is empty unless a device has failed."""
    failed = _of_group("broker_coverage_failed_subscriber_seconds", "topic=%q", selector)
    # Two hubs name a device that is moving between them.
    newest = _query(f"bottomk({MAX_NAMES}, min by (spoke, node_id) ({failed}))", "$topic")
    name = f'{{{{ label "spoke" $one | reReplaceAll {_literal(_UNSAFE)} "?" | printf "%.{MAX_NAME_CHARS}s" }}}}'
    device = f'"{name}" ({{{{ label "node_id" $one | printf "%.10s" }}}})'
    names = "{{ range $index, $one := $names }}{{ if $index }}, {{ end }}" + device + "{{ end }}"
    # Templates have no arithmetic.
    more = (
        '{{ with printf "vector(%s - %d) > 0" $count (len $names) | query }}'
        ' and {{ first . | value | printf "%.0f" }} more{{ end }}'
    )
    return _if_failed(
        selector,
        '{{ $count := first . | value | printf "%.0f" }}'
        f'{{{{ $names := {newest} | sortByLabel "spoke" }}}}'
        "; the broadcast{{ if not $labels.topic }} of topic {{ $topic }}{{ end }} has failed on "
        f"{names}{more}",
    )


def description(selector: str) -> str:
    """Return the template that says where the errors of the failed devices are. It is empty without any."""
    return _if_failed(
        selector,
        "For the errors of the failed devices, run `broker receipts TICKET {{ $topic }} --key DATA/admin.key`, "
        "or open the console as an administrator.",
    )


def _if_failed(selector: str, template: str) -> str:
    """Expand a template if a device has failed on the alert's topic or, for an alert without one, on any topic.

    In the template, ``$topic`` is the topic with the most failed devices, and the dot a vector with their number.
    """
    # A topic's name has no character that a regular expression reads, except the dot.
    pattern = '(or (reReplaceAll "[.]" "[.]" $labels.topic) ".+")'
    counts = _of_group("broker_coverage_steps", 'step="failed",topic=~%q', selector)
    worst = _query(f"topk(1, sum by (topic) ({counts}) > 0)", pattern)
    return f'{{{{ with {worst} }}}}{{{{ $topic := first . | label "topic" }}}}{template}{{{{ end }}}}'


def _of_group(metric: str, matchers: str, selector: str) -> str:
    """Return a format for `_query` that selects the series of those hubs whose subscribers the alert counts."""
    group = ",".join(f"{label}=%q" for label in GROUP_LABELS)
    return select(metric, matchers, group, selector.replace("%", "%%"))


def _query(promql: str, topic: str) -> str:
    """Return the pipeline that fills in a query's topic and the alert's group labels, and runs it."""
    group = " ".join(f"$labels.{label}" for label in GROUP_LABELS)
    return f"printf {_literal(promql)} {topic} {group} | query"


def _literal(text: str) -> str:
    """Write printable text as a string of a Go template."""
    return json.dumps(text, ensure_ascii=False)
