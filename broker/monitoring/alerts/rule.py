"""One row of the table of alerts, and the two ways in which its summary is written."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from string import Formatter
from typing import Final, Literal, NamedTuple

from broker.monitoring.alerts.expression import WINDOW, Expression

__all__ = ["RECENTLY", "Console", "Rule", "Severity", "in_words"]

Severity = Literal["page", "warn"]

_SCALES: Final = {"percent": (100, "%"), "bytes": (1e-6, " MB"), "number": (1, "")}


class Console(NamedTuple):
    """An alert's short advice for the web console, and the name of the console page that has details."""

    advice: str
    page: str = ""


@dataclass(frozen=True, kw_only=True)
class Rule:
    """An alert.

    Attributes:
        name: The alert's name. Sites route and silence alerts by it and by the severity, so keep both.
        severity: ``page`` if somebody must act now, otherwise the default, ``warn``.
        condition: An expression over one process, or a function that returns PromQL for a selector.
        wait: Seconds for which the condition must hold before the alert fires.
        summary: One line that names the subject. It has these fields:

            - ``{hub}`` and ``{instance}`` name the process, with and without the word hub.
            - ``{value:UNIT}`` is the condition's value. The unit is ``number``, ``percent``, ``bytes`` or a noun.
            - ``{LABEL}`` is a label's value. ``{LABEL:TEXT}`` puts the text before it, or is empty without the label.
        names_failures: Whether the notification goes on to name the devices on which a broadcast has failed.
        runbook: Markdown that says what the alert means and what to do. Links are relative to docs/.
        console: Set if a hub evaluates the alert for its web console. The condition must then be an expression.
    """

    name: str
    severity: Severity = "warn"
    condition: Expression | Callable[[str], str]
    wait: int = 0
    summary: str
    names_failures: bool = False
    runbook: str
    console: Console | None = None

    def promql(self, selector: str) -> str:
        """Render the condition for the targets that match ``selector``."""
        return self.condition.promql(selector) if isinstance(self.condition, Expression) else self.condition(selector)

    def template(self) -> str:
        """Return the summary as a Prometheus template."""
        return self._fill(_template_field)

    def summarise(self, labels: Mapping[str, str], value: float) -> str:
        """Return the summary for one series of the condition, as a hub words it about itself."""

        def text(name: str, spec: str) -> str:
            if name in ("hub", "instance"):
                return "this hub"
            if name != "value":
                return spec + labels[name] if name in labels else ""
            scale, unit = _SCALES.get(spec, (1, f" {spec}{'' if round(value) == 1 else 's'}"))
            return f"{value * scale:,.0f}{unit}"

        return self._fill(text)

    def _fill(self, field: Callable[[str, str], str]) -> str:
        parts = Formatter().parse(self.summary)
        return "".join(text + (field(name, spec or "") if name else "") for text, name, spec, _ in parts)


def _template_field(name: str, spec: str) -> str:
    if name == "hub":
        return "hub {{ $labels.instance }}"
    if name != "value":
        return f"{{{{ with $labels.{name} }}}}{spec}{{{{ . }}}}{{{{ end }}}}" if spec else f"{{{{ $labels.{name} }}}}"
    number = '{{ printf "%.0f" $value }}'
    scaled = {"percent": "{{ $value | humanizePercentage }}", "bytes": "{{ $value | humanize }}B", "number": number}
    return scaled.get(spec, f'{number} {spec}{{{{ if ne (printf "%.0f" $value) "1" }}}}s{{{{ end }}}}')


def in_words(seconds: int) -> str:
    """Write a duration in the largest unit that divides it: "90 seconds", "1 hour"."""
    units = (("day", 86_400), ("hour", 3_600), ("minute", 60), ("second", 1))
    count, unit = next((seconds // size, unit) for unit, size in units if seconds % size == 0)
    return f"{count} {unit}{'' if count == 1 else 's'}"


RECENTLY: Final = f"in the last {in_words(WINDOW)}"
"""How a summary refers to the default window of a counter's increase."""
