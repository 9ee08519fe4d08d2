"""Adds up the metrics of sources that come and go, such as the spokes of one process."""

from __future__ import annotations

from collections.abc import Iterable
from copy import copy
from typing import Final

from prometheus_client.core import Metric
from prometheus_client.samples import Sample

__all__ = ["Counted", "Totals"]

CUMULATIVE_TYPES: Final = ("counter", "histogram")

Series = tuple[str, tuple[tuple[str, str], ...]]
"""A sample's name and labels."""
Counted = dict[Series, float]
"""The highest value of each counter that one source has reported so far."""


class Totals:
    """The sum of each series over all sources. No series disappears, and no counter decreases.

    Counters and histograms grow by the increase that each source reports, so they keep the share of a source that has
    ended. Gauges are summed again after each :meth:`clear_gauges`.
    """

    def __init__(self) -> None:
        self._families: dict[str, tuple[Metric, dict[Series, float]]] = {}

    def add(self, families: Iterable[Metric], counted: Counted) -> None:
        """Add a reading of one source, and update ``counted``, which starts empty and belongs to that source.

        A counter that is lower than before is ignored, because Prometheus would take it for a restart. A reading can
        be too low if another thread changed the source meanwhile.
        """
        for family in families:
            values = self._families.setdefault(family.name, (family, {}))[1]
            for sample in family.samples:
                series, value = (sample.name, tuple(sample.labels.items())), sample.value
                if family.type in CUMULATIVE_TYPES:
                    before = counted.get(series, 0)
                    counted[series] = max(before, value)
                    value = counted[series] - before
                values[series] = values.get(series, 0) + value

    def clear_gauges(self) -> None:
        """Set all gauges to 0."""
        for family, values in self._families.values():
            if family.type not in CUMULATIVE_TYPES:
                values.update(dict.fromkeys(values, 0))

    def families(self) -> list[Metric]:
        """Return a snapshot of the sums."""
        found = []
        for template, values in self._families.values():
            family = copy(template)
            family.samples = [Sample(name, dict(labels), value) for (name, labels), value in values.items()]
            found.append(family)
        return found
