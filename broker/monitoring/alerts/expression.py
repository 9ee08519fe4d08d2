"""Alert conditions over the metrics of one process, which both render as PromQL and evaluate in Python.

The operators mean what they do in PromQL. A value is a set of labelled series. A comparison keeps the series for which
it holds, arithmetic pairs series with equal labels, and ``&``, ``|`` and ``unless`` are set operations that keep the
left value. An alert fires for each series that remains.

Labels are only ever removed by name (``sum without``), so the labels that a site gives its targets reach the alert.
"""

from __future__ import annotations

import operator
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import lru_cache
from textwrap import indent
from typing import Final, NamedTuple

from broker.monitoring.site import GROUP_LABELS, select

__all__ = ["TIME", "WINDOW", "Expression", "Growth", "Increase", "Labels", "Metric", "Reading", "Vector", "duration"]

WINDOW: Final = 180
"""Seconds over which a counter's increase is measured by default. That is three samples at one scrape a minute."""
LINE_CHARS: Final = 100

Labels = tuple[tuple[str, str], ...]
Vector = dict[Labels, float]


class Reading(NamedTuple):
    """The values of some metrics at one moment, which is given as monotonic seconds (``at``) and Unix seconds."""

    at: float
    time: float
    values: Mapping[Metric, Vector]


def duration(seconds: float) -> str:
    """Format whole seconds as a Prometheus duration, such as ``2m30s``."""
    hours, minutes = divmod(int(seconds) // 60, 60)
    return "".join(f"{n}{unit}" for n, unit in ((hours, "h"), (minutes, "m"), (int(seconds) % 60, "s")) if n) or "0s"


class Expression(ABC):
    """A query over the metrics of one process."""

    @abstractmethod
    def promql(self, selector: str) -> str:
        """Render the expression for all targets that match ``selector``."""

    @abstractmethod
    def evaluate(self, readings: Sequence[Reading]) -> Vector:
        """Compute the expression at the last of one process's readings, which are ordered oldest first."""

    @abstractmethod
    def metrics(self) -> Iterator[Metric]:
        """Yield the metrics that each reading must hold."""

    def unless(self, other: Expression) -> Expression:
        """Keep the series that ``other`` does not have."""
        return _Binary(self, "unless", other)

    def __and__(self, other: Expression) -> Expression:
        return _Binary(self, "and", other)

    def __or__(self, other: Expression) -> Expression:
        return _Binary(self, "or", other)

    def __add__(self, other: Expression) -> Expression:
        return _Binary(self, "+", other)

    def __sub__(self, other: Expression) -> Expression:
        return _Binary(self, "-", other)

    def __mul__(self, factor: float) -> Expression:
        return _Binary(self, "*", _operand(factor))

    def __truediv__(self, other: Expression | float) -> Expression:
        return _Binary(self, "/", _operand(other))

    def __gt__(self, other: Expression | float) -> Expression:
        return _Binary(self, ">", _operand(other))

    def __ge__(self, other: Expression | float) -> Expression:
        return _Binary(self, ">=", _operand(other))

    def __lt__(self, other: Expression | float) -> Expression:
        return _Binary(self, "<", _operand(other))


@dataclass(frozen=True, eq=False)
class Metric(Expression):
    """The current value of a metric.

    Attributes:
        name: The name of its series, with a suffix such as ``_total`` or ``_bucket``.
        without: The labels that are summed away. The remaining ones name an alert's subject.
        only: The value that a label must have.
        skip: Values that a label must not have, as plain words.
    """

    name: str
    without: tuple[str, ...] = ()
    only: Mapping[str, str] = field(default_factory=dict)
    skip: Mapping[str, tuple[str, ...]] = field(default_factory=dict)

    def series(self, selector: str) -> str:
        """Render the PromQL selector of the series, before they are summed."""
        only = (f'{label}="{value}"' for label, value in self.only.items())
        skip = (f'{label}!~"{"|".join(values)}"' for label, values in self.skip.items())
        return select(self.name, *only, *skip, selector)

    def summed(self, query: str) -> str:
        """Wrap a PromQL query over the metric's series in the sum that removes the labels ``without``."""
        return f"sum without ({', '.join(self.without)}) ({query})" if self.without else query

    def read(self, samples: Iterable[tuple[Labels, float]]) -> Vector:
        """Filter and sum the metric's samples, which are given as (labels, value)."""
        sums: Vector = {}
        for labels, value in samples:
            if (key := _subject(self, labels)) is not None:
                sums[key] = sums.get(key, 0) + value
        return sums

    def promql(self, selector: str) -> str:
        return self.summed(self.series(selector))

    def evaluate(self, readings: Sequence[Reading]) -> Vector:
        return readings[-1].values[self]

    def metrics(self) -> Iterator[Metric]:
        yield self


@lru_cache(maxsize=8_192)
def _subject(metric: Metric, labels: Labels) -> Labels | None:
    """Return the labels under which a metric sums a series, or None if it leaves the series out."""
    values = dict(labels)
    if metric.only.items() <= values.items() and not any(values.get(k) in v for k, v in metric.skip.items()):
        return tuple(item for item in labels if item[0] not in metric.without)
    return None


@dataclass(frozen=True, eq=False)
class Growth(Expression):
    """The change of a gauge over the last ``window`` seconds."""

    metric: Metric
    window: int = WINDOW

    def promql(self, selector: str) -> str:
        return self.metric.summed(f"delta({self.metric.series(selector)}[{duration(self.window)}])")

    def evaluate(self, readings: Sequence[Reading]) -> Vector:
        # Begin before the window, so that nothing is missed if the process stalled for longer than it.
        start = readings[-1].at - self.window
        begin = max((index for index, one in enumerate(readings) if one.at <= start), default=0)
        vectors = [one.values[self.metric] for one in readings[begin:]]
        return {labels: value - self._first(labels, vectors) for labels, value in vectors[-1].items()}

    def metrics(self) -> Iterator[Metric]:
        yield self.metric

    def _first(self, labels: Labels, vectors: Sequence[Vector]) -> float:
        first = vectors[0].get(labels)
        return next(vector[labels] for vector in vectors if labels in vector) if first is None else first


@dataclass(frozen=True, eq=False)
class Increase(Growth):
    """The increase of a counter over the last ``window`` seconds.

    Attributes:
        from_zero: A new series has counted from zero. Set it for counters whose first sample can hold a whole incident,
            which PromQL's ``increase`` would not see. Do not set it for counts that a hub loads from its store.
        stored_by: For a count that hubs load from their store, the label that names its subject. A series that appears
            continues from the last day's value at any hub of its group, so what happened in an outage counts.
    """

    from_zero: bool = False
    stored_by: str = ""

    def promql(self, selector: str) -> str:
        series = self.metric.series(selector)
        window = duration(self.window)
        query = f"increase({series}[{window}])"
        if self.stored_by:
            same = ", ".join((*GROUP_LABELS, self.stored_by))
            before = f"max by ({same}) (last_over_time({series}[1d] offset {window}))"
            new = [f"({series} unless {series} offset {window})", f"- on ({same}) group_left () {before} > 0"]
            query = _group([*new, f"or {query}"])
        if self.from_zero:
            # The process must have been scraped then, or have started since. Otherwise the whole history of a process
            # that is added to Prometheus would count.
            scraped = f"{select('broker_build_info', selector)} offset {window}"
            young = f"abs(time() - {select('process_start_time_seconds', selector)}) < {self.window}"
            new = [f"{series} unless {series} offset {window}", f"and on (job, instance) ({scraped} or {young})"]
            query = _group([*new, f"or {query}"])
            return self.metric.summed(query[1:-1]) if self.metric.without else query
        return self.metric.summed(query)

    def _first(self, labels: Labels, vectors: Sequence[Vector]) -> float:
        first = vectors[0].get(labels, 0) if self.from_zero else super()._first(labels, vectors)
        return first if first <= vectors[-1][labels] else 0  # the series has ended and begun again


@dataclass(frozen=True, eq=False)
class _Scalar(Expression):
    """A number without labels, which pairs with every series."""

    text: str
    value: Callable[[Reading], float]

    def promql(self, selector: str) -> str:
        return self.text

    def evaluate(self, readings: Sequence[Reading]) -> Vector:
        return {(): self.value(readings[-1])}

    def metrics(self) -> Iterator[Metric]:
        yield from ()


TIME: Final[Expression] = _Scalar("time()", operator.attrgetter("time"))
"""The current time in Unix seconds."""


def _operand(value: Expression | float) -> Expression:
    return value if isinstance(value, Expression) else _Scalar(f"{value:.12g}", lambda _: value)


_ARITHMETIC: Final[dict[str, Callable[[float, float], float]]] = {
    "+": operator.add,
    "-": operator.sub,
    "*": operator.mul,
    "/": lambda left, right: left / right if right else left * float("inf"),  # 0 / 0 is NaN, as in PromQL
}
_COMPARISONS: Final[dict[str, Callable[[float, float], bool]]] = {">": operator.gt, ">=": operator.ge, "<": operator.lt}


@dataclass(frozen=True, eq=False)
class _Binary(Expression):
    """An operator between two expressions. Only the right one may be a scalar."""

    left: Expression
    symbol: str
    right: Expression

    def promql(self, selector: str) -> str:
        left, right = (
            _group([side.promql(selector)]) if isinstance(side, _Binary) else side.promql(selector)
            for side in (self.left, self.right)
        )
        fits = len(left) + len(right) < LINE_CHARS or isinstance(self.right, _Scalar)
        return f"{left} {self.symbol} {right}" if fits else f"{left}\n{self.symbol} {right}"

    def evaluate(self, readings: Sequence[Reading]) -> Vector:
        left, right = self.left.evaluate(readings), self.right.evaluate(readings)
        if isinstance(self.right, _Scalar):
            right = dict.fromkeys(left, right[()])
        if self.symbol == "or":
            return right | left
        if self.symbol in ("and", "unless"):
            return {labels: value for labels, value in left.items() if (labels in right) == (self.symbol == "and")}
        pairs = ((labels, value, right[labels]) for labels, value in left.items() if labels in right)
        if self.symbol in _COMPARISONS:
            return {labels: value for labels, value, other in pairs if _COMPARISONS[self.symbol](value, other)}
        return {labels: _ARITHMETIC[self.symbol](value, other) for labels, value, other in pairs}

    def metrics(self) -> Iterator[Metric]:
        yield from self.left.metrics()
        yield from self.right.metrics()


def _group(lines: Sequence[str]) -> str:
    """Put lines of PromQL in parentheses, indented if there are several."""
    text = "\n".join(lines)
    return f"(\n{indent(text, '  ')}\n)" if "\n" in text else f"({text})"
