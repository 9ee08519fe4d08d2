"""Turns the records of an experiment into figures, and decides whether it passed. Everything here is pure.

The figures come from each node's ledger: the numbers and arrival times of the events that its program read. The
subscription's own verdict is shown beside them and checked against them, and never counts an event as delivered.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import asdict, dataclass
from typing import Any, Final, NamedTuple

from broker.lab.experiment_plan import FIGURES, Plan
from broker.lab.fleet import FleetSubscriberReport

__all__ = ["Delivery", "NodeRecord", "Result", "count_deliveries", "find_failures", "find_warnings", "to_json"]

CLAIMS_EVERYTHING: Final = ("complete", "repaired")
"""The verdicts with which a subscription states that it has missed nothing."""


class NodeRecord(NamedTuple):
    """One node's state at the end of a run: its ledger, and its subscription's final verdict and count of losses."""

    report: FleetSubscriberReport
    verdict: str
    reported_lost: int


@dataclass(frozen=True, slots=True, kw_only=True)
class Delivery:
    """The delivery counts and latencies of one carrier in an experiment. Counts are summed over the nodes.

    Attributes:
        expected: Events times nodes; the sum of the next three.
        delivered: Events that were read before the deadline.
        late: Events that were not read before the deadline, but might still have been.
        lost: Events that can no longer arrive: a node read a later one, was told that they are lost, or failed.
        duplicates: Events that were read again.
        out_of_order: Events that were read after a later one.
        p50: The median of the seconds from when an event was due to be published until it was read. An event that was
            not delivered counts as infinitely slow, so that dropping slow events cannot improve a percentile.
        p99: The 99th percentile of the same times.
        max: The longest of them.
        verdicts: The number of nodes with each verdict, such as ``complete``.
        false_complete: The number of nodes whose verdict claims events that their ledger lacks.
    """

    expected: int
    delivered: int
    late: int
    lost: int
    duplicates: int
    out_of_order: int
    p50: float
    p99: float
    max: float
    verdicts: dict[str, int]
    false_complete: int


@dataclass(frozen=True, slots=True, kw_only=True)
class Result:
    """The outcome of an experiment for one carrier.

    Attributes:
        seconds: The length of the measurement, which starts with the first event.
        hub_bytes: Bytes of IP packets that the hub's uplink carried in that time.
        publisher_bytes: The same for the publisher.
        busiest_node_bytes: The same for the node that sent most; None with sites, whose nodes share their lines.
        sites: For each site, its number of ``nodes``, and the ``down_bytes`` and ``up_bytes`` that its line carried.
        on_gossip: The number of nodes that received the topic by gossip at the end.
        packets_dropped: Packets that the network dropped, by cause: ``loss``, ``nat`` or a full ``queue``.
        cpu_limited: For each kind of process that was short of CPU time, the seconds for which it was.
        overruns: Packets that the emulated network dropped because its router could not keep up.
    """

    carrier: str
    delivery: Delivery
    seconds: float
    hub_bytes: int
    publisher_bytes: int
    busiest_node_bytes: int | None
    sites: list[dict[str, int]]
    on_gossip: int
    packets_dropped: dict[str, int]
    cpu_limited: dict[str, float]
    overruns: int

    def figure(self, name: str) -> float:
        """Return the figure that an expectation calls ``name``."""
        return self.hub_bytes if name == "hub-bytes" else float(getattr(self.delivery, name))


def count_deliveries(records: Sequence[NodeRecord], numbers: range, *, deadline: float, acknowledged: bool) -> Delivery:
    """Compare the nodes' ledgers with what was to be published.

    Args:
        records: One for each node.
        numbers: The numbers of the events that every node should have, whether or not the publisher got to send them.
        deadline: The monotonic time after which an arrival is late.
        acknowledged: Whether the hub had acknowledged all events before the verdicts were taken. Otherwise a verdict
            rightly ignores the last ones.
    """
    latencies: list[float] = []
    lost = false_complete = 0
    for report, verdict, reported_lost in records:
        read = [one for one in report.deliveries if one.number in numbers]
        latencies += (one.received_at - one.sent_at for one in read if one.received_at <= deadline)
        missing = len(numbers) - len(read)
        # Events are delivered in order, so one that was passed over will not come.
        skipped = max((one.number + 1 - numbers.start for one in read), default=0) - len(read)
        lost += missing if report.error else max(skipped, min(missing, reported_lost))
        false_complete += verdict.startswith(CLAIMS_EVERYTHING) and (missing if acknowledged else skipped) > 0
    latencies.sort()
    expected = len(numbers) * len(records)

    def percentile(percent: int) -> float:
        rank = math.ceil(expected * percent / 100)
        return latencies[rank - 1] if rank <= len(latencies) else math.inf

    return Delivery(
        expected=expected,
        delivered=len(latencies),
        late=expected - len(latencies) - lost,
        lost=lost,
        duplicates=sum(record.report.duplicates for record in records),
        out_of_order=sum(record.report.out_of_order for record in records),
        p50=percentile(50),
        p99=percentile(99),
        max=percentile(100),
        verdicts=dict(Counter(record.verdict.partition("(")[0] for record in records).most_common()),
        false_complete=false_complete,
    )


def find_failures(plan: Plan, result: Result) -> Iterator[str]:
    """Yield a sentence for each reason why a carrier fails the experiment."""
    delivery = result.delivery
    total = f"of {delivery.expected:,} deliveries"
    for count, what in (
        (delivery.lost, f"{total} lost"),
        (delivery.late, f"{total} still outstanding after --wait {plan.wait:g}s"),
        (delivery.duplicates, f"{total} duplicated"),
        (delivery.out_of_order, f"{total} out of order"),
        (delivery.false_complete, f"of {plan.nodes} nodes missed events despite a verdict of complete or repaired"),
    ):
        if count:
            yield f"{count:,} {what}"
    for one in plan.expectations:
        if one.carrier in (None, result.carrier) and not one.holds(value := result.figure(one.figure)):
            found = FIGURES[one.figure].format(value, 4) if math.isfinite(value) else "an undelivered event"
            yield f"expected {one.text}, got {found}"


def find_warnings(result: Result) -> Iterator[str]:
    """Yield a sentence for each way in which this machine limited a carrier, or a check was left out."""
    if result.cpu_limited:
        processes = ", ".join(f"{name} for {seconds:.1f}s" for name, seconds in result.cpu_limited.items())
        yield f"this machine's CPU was a limit ({processes}), which inflates the latencies"
    if result.overruns:
        yield f"this machine's CPU was too slow for the emulated network, which dropped {result.overruns:,} packets"
    if not result.delivery.late and (pending := result.delivery.verdicts.get("pending")):
        yield f"{pending:,} of the nodes got no final verdict in time, so only the events that they read were checked"


def to_json(plan: Plan, results: Sequence[Result]) -> dict[str, Any]:
    """Return the JSON document of an experiment. A percentile that falls on an undelivered event is None."""
    rows = []
    for result in results:
        row = {"carrier": result.carrier, **asdict(result.delivery), **asdict(result)}
        del row["delivery"]
        for name in ("p50", "p99", "max"):
            seconds = row.pop(name)
            row[f"{name}_seconds"] = round(seconds, 6) if math.isfinite(seconds) else None
        rows.append(row | {"failures": list(find_failures(plan, result)), "warnings": list(find_warnings(result))})
    settings = asdict(plan) | {"expectations": [one.text for one in plan.expectations]}
    return {
        "passed": len(rows) == len(plan.carriers) and not any(row["failures"] for row in rows),
        "plan": settings | {"events": plan.events, "nodes_behind_nat": plan.nodes_behind_nat},
        "results": rows,
    }
