"""``broker lab nat``, which tests NAT traversal, and its hidden helper commands.

``lab probe`` is the caller that takes the measurements. ``lab router`` and ``lab certificate`` set up the containers
of the Compose profile ``nat``. The implementation is in ``broker.lab``.
"""

from __future__ import annotations

import asyncio
import shutil
import tempfile
import threading
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from broker import Spoke, SpokeOptions
from broker.cli.logs import start_logging
from broker.cli.options import (
    ConnectTimeout,
    Json,
    LogFormatOption,
    LogLevelOption,
    RelayCaOption,
    TicketArgument,
)
from broker.cli.output import LineWriter, counting_bar, note, print_json, table
from broker.cli.parsing import duration_option, readable_path
from broker.cli.running import exit_status, in_thread, run, stop_signal, wait_for_either
from broker.discovery.ticket_file import read_ticket

if TYPE_CHECKING:
    from collections.abc import Iterable

    from broker.lab.internet import Nat
    from broker.lab.nat import NatLab, Pair

__all__ = ["certificate", "nat", "probe", "router"]


def nat(
    pair: Annotated[
        list[str] | None,
        typer.Option(
            "--pair",
            metavar="HUB/SPOKE",
            help="NAT types to test, each port-keeping, symmetric or udp-blocked; repeatable. \\[default: all]",
        ),
    ] = None,
    runs: Annotated[int, typer.Option("--runs", metavar="N", min=1, max=1_000, help="Runs per pair.")] = 1,
    watch: Annotated[float, duration_option("--watch", min=0.1, help="Seconds to wait for a direct path.")] = 3.0,
    seconds: Annotated[float, duration_option("--seconds", min=0.1, help="Seconds for which to make calls.")] = 2.0,
    inflight: Annotated[int, typer.Option("--inflight", metavar="N", min=1, max=1_024, help="Concurrent calls.")] = 16,
    logs: Annotated[
        Path | None,
        typer.Option("--logs", metavar="DIR", parser=readable_path, help="Save the programs' logs in this directory."),
    ] = None,
    json: Json = False,
) -> int:
    """Test NAT traversal: put a hub and spokes behind emulated NATs, with a relay, and report the path they end up on.

    Requires root, for network namespaces. Nothing outside these is changed, and they are removed afterwards.
    """
    from broker.lab.internet import NATS
    from broker.lab.nat import NatLab, parse_pair

    pairs = [parse_pair(one) for one in pair or ()] or [(hub, spoke) for hub in NATS for spoke in NATS]
    directory = logs or Path(tempfile.mkdtemp(prefix="broker-nat-"))
    stop = threading.Event()
    lab = NatLab(directory, watch=watch, seconds=seconds, inflight=inflight, stop=stop)
    try:
        return run(_measure(lab, pairs, runs, stop, json))
    finally:
        if logs is None:
            shutil.rmtree(directory, ignore_errors=True)


async def _measure(lab: NatLab, pairs: list[tuple[Nat, Nat]], runs: int, stop: threading.Event, json: bool) -> int:
    """Test NAT traversal for each pair of NAT types ``runs`` times, print the results, and return the exit status: 1 if
    any failed."""
    from broker.lab.nat import Pair

    writer = LineWriter()
    measured = list[Pair]()
    with counting_bar(quiet=json) as bar:
        shown = bar.add_task("creating the lab", total=len(pairs) * runs)
        try:
            await in_thread(lab.open, stop)
            for hub_nat, spoke_nat in pairs:
                bar.update(shown, description=f"{hub_nat} / {spoke_nat}")
                measured.append(pair := Pair(hub_nat, spoke_nat))
                for _ in range(runs):
                    await in_thread(partial(lab.run, pair), stop)
                    bar.advance(shown)
                if json:
                    await writer.json(pair.row())
        finally:
            await in_thread(lab.close, stop)
    if not json:
        await _show(measured, writer)
    return 0 if all(one.passed for one in measured) else 1


COLUMNS = {
    "hub": "hub_nat",
    "spoke": "spoke_nat",
    "path": "path",
    "first byte": "first_byte_ms",
    "direct": "direct_ms",
    "calls/s": "calls_per_s",
    "failed": "failed",
}


async def _show(pairs: Iterable[Pair], writer: LineWriter) -> None:
    rows = [pair.row() for pair in pairs]
    await writer.text(table("NAT traversal (first byte and direct: milliseconds after the start)", COLUMNS, rows))
    for row in rows:
        if not row["passed"]:
            reason = "; ".join(row["faults"]) or f"paths: {row['paths']}, calls failed: {row['failed']}"
            note(f"{row['hub_nat']} / {row['spoke_nat']} failed: {reason}")


def probe(
    ticket: TicketArgument,
    watch: Annotated[float, duration_option("--watch", min=0)] = 3.0,
    seconds: Annotated[float, duration_option("--seconds", min=0)] = 2.0,
    inflight: Annotated[int, typer.Option("--inflight", metavar="N", min=1, max=1_024)] = 16,
    rate: Annotated[
        float, typer.Option("--rate", metavar="N", min=0, help="Make N calls per second until stopped.")
    ] = 0,
    relay_ca: RelayCaOption = None,
    connect_timeout: ConnectTimeout = 30.0,
    log_level: LogLevelOption = None,
    log_format: LogFormatOption = None,
) -> int:
    """Call lab.echo through the hub, and print the connection's path and the call statistics as JSON lines."""
    from broker.lab.probe import PathProbe

    start_logging(log_level or "info", log_format or "text")
    spoke = Spoke("probe", options=SpokeOptions(relay_ca=relay_ca))
    hub = read_ticket(ticket)
    probe = PathProbe(spoke, print_json)

    async def main() -> int:
        with stop_signal() as stop:
            try:
                async with probe.connect(hub, connect_timeout):
                    await probe.wait_direct(watch)
                    if not rate:
                        await probe.call_at_full_speed(seconds, inflight)
                        return 0
                    stopping = asyncio.Event()
                    calling = asyncio.create_task(probe.call_at_rate(rate, stopping))
                    await wait_for_either(calling, stop)
                    stopping.set()
                    await calling
            finally:
                await spoke.close()
        return exit_status(stop.result() if stop.done() else None)

    return run(main())


def router(
    outside: Annotated[str, typer.Argument(metavar="HOST", help="Any host on the public network.")],
    nat: Annotated[str, typer.Option("--nat", metavar="NAT", help="port-keeping, symmetric or udp-blocked.")],
) -> int:
    """Configure this container as a NAT router, and run until stopped."""
    from broker.lab.internet import configure_router
    from broker.lab.nat import parse_nat

    note(f"running as a {nat} router with the public interface {configure_router(parse_nat(nat), outside)}")
    return run(_wait_for_stop())


async def _wait_for_stop() -> int:
    with stop_signal() as stop:
        return exit_status(await stop)


def certificate(
    directory: Annotated[Path, typer.Argument(metavar="DIR", parser=readable_path)],
    name: Annotated[str, typer.Argument(metavar="NAME")],
    hosts: Annotated[list[str], typer.Argument(metavar="HOST...", help="Host names or IP addresses.")],
) -> int:
    """Create ca.pem, NAME.pem and NAME.key in DIR, unless recent ones for the same hosts exist."""
    from broker.lab.authority import issue_or_reuse

    note(f"{issue_or_reuse(directory, name, hosts).cert}")
    return 0
