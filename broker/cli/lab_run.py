"""``broker lab run``: compares the carriers for one fleet on one emulated network. The experiment itself is in
``broker.lab.experiment``; this module has its options, progress display and report."""

from __future__ import annotations

import math
import os
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Final

import typer
from rich.console import Console, Group
from rich.progress import BarColumn, MofNCompleteColumn, Progress, TextColumn, TimeElapsedColumn
from rich.table import Column, Table

from broker.cli import running
from broker.cli.options import Json
from broker.cli.output import LineWriter, dumps, join_lines, note
from broker.cli.parsing import readable_path
from broker.errors import UsageError

if TYPE_CHECKING:
    from broker.lab.experiment import OnProgress
    from broker.lab.experiment_plan import Plan
    from broker.lab.experiment_result import Result

__all__ = ["render", "run"]

LOG_INTERVAL_SECONDS: Final = 5.0
"""Seconds between two lines of progress when stderr is not a terminal."""


def _option(flag: str, metavar: str, text: str, panel: str, **options: Any) -> Any:
    return typer.Option(flag, metavar=metavar, help=text, rich_help_panel=panel, **options)


def run(
    nodes: Annotated[int, _option("--nodes", "N", "Number of nodes; each subscribes to the topic.", "Load")] = 10,
    rate: Annotated[str, _option("--rate", "N", "Events per second, from one publisher.", "Load")] = "100",
    size: Annotated[str, _option("--size", "BYTES", "Padding per event, such as 1000 or 4kB.", "Load")] = "1000",
    duration: Annotated[str, _option("--duration", "TIME", "How long to publish, for each carrier.", "Load")] = "10s",
    carrier: Annotated[
        list[str] | None,
        _option("--carrier", "LIST", "Delivery modes to compare. Default: stream,gossip,auto.", "Load"),
    ] = None,
    hub_uplink: Annotated[
        str, _option("--hub-uplink", "RATE", "The hub's uplink, such as 500kbit, 1gbit or unlimited.", "Network")
    ] = "5mbit",
    node_uplink: Annotated[
        str, _option("--node-uplink", "RATE", "The uplink of each node and of the publisher.", "Network")
    ] = "unlimited",
    delay: Annotated[
        str,
        _option("--delay", "TIME", "One-way delay between any two hosts; a round trip takes twice that.", "Network"),
    ] = "20ms",
    loss: Annotated[
        str, _option("--loss", "PERCENT", "Share of packets lost between any two hosts, in each direction.", "Network")
    ] = "0%",
    nat: Annotated[
        str, _option("--nat", "PERCENT", "Share of nodes behind an address-restricted NAT, with no relay.", "Network")
    ] = "0%",
    sites: Annotated[
        int, _option("--sites", "N", "Spread the nodes over N sites, each behind one NAT router and line.", "Network")
    ] = 0,
    site_uplink: Annotated[
        str, _option("--site-uplink", "RATE", "The uplink that the nodes of a site share.", "Network")
    ] = "unlimited",
    site_downlink: Annotated[
        str, _option("--site-downlink", "RATE", "The downlink that the nodes of a site share.", "Network")
    ] = "unlimited",
    wait: Annotated[
        str, _option("--wait", "TIME", "How long after --duration an event may arrive before it is late.", "Result")
    ] = "60s",
    expect: Annotated[
        list[str] | None,
        _option(
            "--expect",
            "LIMIT",
            "A limit on p50, p99, max or hub-bytes, such as 'p99<2s' or 'gossip:hub-bytes<5MB'. Repeatable.",
            "Result",
        ),
    ] = None,
    output: Annotated[
        Path | None, _option("--output", "FILE", "Also write the result as JSON.", "Result", parser=readable_path)
    ] = None,
    json: Json = False,
) -> int:
    """Broadcast to a fleet on an emulated network, and compare the carriers' delivery, latency and hub traffic.

    Exits with status 1 if an event is lost or late, or an expectation is missed.
    """
    from broker.lab.experiment import prepare
    from broker.lab.experiment_plan import CARRIERS, Plan

    plan = Plan.parse(
        nodes=nodes,
        rate=rate,
        size=size,
        duration=duration,
        wait=wait,
        hub_uplink=hub_uplink,
        node_uplink=node_uplink,
        delay=delay,
        loss=loss,
        nat=nat,
        sites=sites,
        site_uplink=site_uplink,
        site_downlink=site_downlink,
        carriers=carrier or list(CARRIERS),
        expectations=expect or [],
    )
    if output is not None:
        _check_writable(output)
    prepare(plan)
    return running.run(_run(plan, output, json))


def _check_writable(path: Path) -> None:
    """Raise UsageError if the result could not be written to ``path``. An existing file keeps its content."""
    try:
        existed = path.exists()
        if not path.is_fifo():  # closing a pipe would end its reader's input
            path.open("ab").close()
        if not existed:
            os.unlink(path.resolve())
    except OSError as error:
        raise UsageError(f"--output {path} cannot be written: {error.strerror}; --json prints to stdout") from None


async def _run(plan: Plan, output: Path | None, json: bool) -> int:
    from broker.lab.experiment import run_carrier
    from broker.lab.experiment_result import to_json

    results: list[Result] = []
    try:
        for carrier in plan.carriers:
            with _show_progress(plan, carrier) as on_progress:
                results.append(await run_carrier(plan, carrier, on_progress))
    finally:  # a run that fails or is interrupted still reports the carriers that it has finished
        document = to_json(plan, results)
        if results:
            try:
                if output is not None:
                    output.write_bytes(dumps(document))  # noqa: ASYNC240 - nothing else is running
            finally:
                with suppress(BrokenPipeError):  # a closed pipe must not turn a failure into status 0
                    await (LineWriter().json(document) if json else LineWriter().text(render(plan, results)))
    return 0 if document["passed"] else 1


@contextmanager
def _show_progress(plan: Plan, carrier: str) -> Iterator[OnProgress]:
    """Show one carrier's progress on stderr: as a bar on a terminal, and otherwise as a line every few seconds."""
    title = f"{carrier} ({plan.carriers.index(carrier) + 1}/{len(plan.carriers)})"
    console = Console(stderr=True)
    if console.is_interactive:
        columns = TextColumn("{task.description}"), BarColumn(), MofNCompleteColumn(), TimeElapsedColumn()
        with Progress(*columns, console=console, transient=True, refresh_per_second=4) as bar:
            task = bar.add_task(title, total=plan.deliveries)
            yield lambda phase, count: bar.update(task, description=f"{title}: {phase}", completed=count)
        return
    last_phase = ""
    last_at = 0.0

    def log(phase: str, count: int) -> None:
        nonlocal last_phase, last_at
        if phase != last_phase or time.monotonic() - last_at >= LOG_INTERVAL_SECONDS:
            last_phase, last_at = phase, time.monotonic()
            note(f"{title}: {phase}" + (f", {count:,} of {plan.deliveries:,} delivered" if count else ""))

    yield log


def render(plan: Plan, results: Sequence[Result]) -> Group:
    """Return an experiment's report: the conditions, a row for each carrier, the best carriers and any problems."""
    from broker.lab.experiment_result import find_failures, find_warnings
    from broker.lab.quantity import BYTES, TIME
    from broker.protocol.gossip.policy import MIN_SUBSCRIBERS

    figures = ("delivered", "late", "lost", "p50", "p99", "hub bytes", "on gossip")
    columns = (Column(header, justify="right", overflow="fold") for header in figures)
    table = Table("carrier", *columns, Column("verdicts", overflow="fold"), box=None, pad_edge=False)
    for result in results:
        one = result.delivery
        table.add_row(
            result.carrier,
            f"{10_000 * one.delivered // one.expected / 100:g}%",  # rounded down, so that 100% means all
            f"{one.late:,}",
            f"{one.lost:,}",
            *(TIME.format(seconds) if math.isfinite(seconds) else "-" for seconds in (one.p50, one.p99)),
            BYTES.format(result.hub_bytes),
            str(result.on_gossip),
            ", ".join(f"{count} {verdict}" for verdict, count in one.verdicts.items()),
        )
    lines = []
    complete = [result for result in results if result.delivery.delivered == result.delivery.expected]
    if complete and len(results) > 1:
        fastest = min(complete, key=lambda result: result.delivery.p99).carrier
        cheapest = min(complete, key=lambda result: result.hub_bytes).carrier
        lines.append(f"Of the carriers that delivered everything, lowest p99: {fastest}; fewest hub bytes: {cheapest}.")
    busiest: dict[str, Callable[[Result], int]] = {"node sent": lambda result: result.busiest_node_bytes or 0}
    if plan.sites:
        busiest = {
            "site's downlink carried": lambda result: max(site["down_bytes"] for site in result.sites),
            "site's uplink carried": lambda result: max(site["up_bytes"] for site in result.sites),
        }
    for title, figure in busiest.items():
        amounts = (f"{result.carrier} {BYTES.format(figure(result))}" for result in results)
        lines.append(f"The busiest {title}: {', '.join(amounts)}.")
    if plan.nodes < MIN_SUBSCRIBERS and any(result.carrier == "auto" for result in results):
        lines.append(f"auto stays on streams with fewer than {MIN_SUBSCRIBERS} nodes.")
    lines += [f"warning: {result.carrier}: {text}" for result in results for text in find_warnings(result)]
    failures = [f"FAILED: {result.carrier}: {text}" for result in results for text in find_failures(plan, result)]
    if left := plan.carriers[len(results) :]:
        failures.append(f"STOPPED: the run ended before it had measured {', '.join(left)}")
    passed = f"PASSED: every node received every event{', and all expectations hold' if plan.expectations else ''}."
    return Group(join_lines([plan.describe(), ""]), table, join_lines(["", *lines, *(failures or [passed])]))
