"""The traffic of idle hubs and spokes, on an emulated internet with NAT routers. Run `python -m benchmarks.idle`.

Every row has a line of its own, and all rows are measured at the same time. README.md has the figures.
"""

from __future__ import annotations

import math
import os
import signal
import socket
import subprocess
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated, Final, Literal

import typer

from benchmarks.access_link import AccessLink, InternetWithLinks
from broker.errors import UsageError
from broker.lab.authority import Authority
from broker.lab.internet import Lan, Nat, sweep
from broker.lab.network import check_privileges

__all__ = ["ROWS", "IdleLab", "Row", "idle_lab"]

ROUND_TRIP: Final = 0.05
START_TIMEOUT: Final = 60.0
MB_A_DAY: Final = 86_400 / 1e6
"""The megabytes a day that one byte a second makes."""
FLOWS: Final = ("relay", "https", "discovery", "direct", "punching")
"""The kinds of traffic: connections to a relay, short HTTPS requests to it, its address discovery over UDP, UDP to a
public address of a peer, and UDP to a private one, which only hole punching sends."""
ETHERNET_HEADER_BYTES: Final = 14
IPV4: Final = b"\x08\x00"
MAX_REQUEST_SECONDS: Final = 3.0
"""A TCP connection that is used for no longer than this counts as an HTTPS request."""

SPOKE: Final = """
import asyncio, sys, broker
from broker.spoke.options import SpokeOptions

async def main(ticket, ca, *flags):
    spoke = broker.Spoke(options=SpokeOptions(relay_ca=ca, **({"metered": True} if "metered" in flags else {})))
    spoke.start(ticket)
    await spoke.wait_connected(60)
    async with spoke.subscribe("idle.>") if "subscribes" in flags else asyncio.timeout(None):
        if "subscribes" in flags:
            await spoke.publish("idle.hello", 1)
        last = None
        while True:
            stats = spoke.stats()
            state = f"{stats.path if stats and spoke.connected else 'none'} {spoke.counts()['connects']}"
            if state != last:
                print("path", last := state, flush=True)
            await asyncio.sleep(0.25)

broker.run(main(*sys.argv[1:]))
"""
"""The program of an idle spoke. It prints its path and the number of its connects whenever they change."""


@dataclass(frozen=True, slots=True)
class Row:
    """One hub or spoke behind a NAT router whose line is measured."""

    hub: Literal["home", "public", "stopped"] | None = None
    """The spoke's hub: behind NAT with a relay, on a public address without one, or like the first but killed once its
    spokes have connected. None if the row is itself a hub, with a relay and no spokes."""
    nat: Nat = "port-keeping"
    metered: bool = False
    subscribes: bool = False


ROWS: Final = {
    "hub": Row(),
    "hub-metered": Row(metered=True),
    "spoke": Row("home"),
    "spoke-metered": Row("home", metered=True),
    "subscriber": Row("home", subscribes=True),
    "subscriber-metered": Row("home", metered=True, subscribes=True),
    "no-udp": Row("home", "udp-blocked"),
    "no-udp-metered": Row("home", "udp-blocked", metered=True),
    "symmetric": Row("home", "symmetric"),
    "symmetric-metered": Row("home", "symmetric", metered=True),
    "no-relay": Row("public"),
    "no-relay-metered": Row("public", metered=True),
    "hub-down": Row("stopped"),
    "hub-down-metered": Row("stopped", metered=True),
}


class Line(AccessLink):
    """An access link that counts bytes by flow. The kernel has segmented its packets, as it does for a wire."""

    def __init__(self, relay: str) -> None:
        super().__init__(rtt=ROUND_TRIP, kbit=math.inf)
        self._relay = socket.inet_aton(relay)
        self._packets: list[tuple[float, str | frozenset[bytes], int]] = []

    def rates(self, since: float, until: float) -> dict[str, float]:
        """Return the bytes per second of each flow between two monotonic times: whole IPv4 packets, both directions."""
        packets = list(self._packets)
        first = {flow: at for at, flow, _ in reversed(packets)}
        last = {flow: at for at, flow, _ in packets}
        totals = Counter[str]()
        for at, flow, size in packets:
            if since <= at < until:
                if not isinstance(flow, str):
                    flow = "https" if last[flow] - first[flow] <= MAX_REQUEST_SECONDS else "relay"
                totals[flow] += size
        return {flow: totals[flow] / (until - since) for flow in FLOWS}

    def _on_frame(self, frame: bytes) -> None:
        if frame[ETHERNET_HEADER_BYTES - 2 : ETHERNET_HEADER_BYTES] != IPV4:
            return
        packet = frame[ETHERNET_HEADER_BYTES:]
        protocol, source, destination = packet[9], packet[12:16], packet[16:20]
        flow: str | frozenset[bytes]
        if protocol == socket.IPPROTO_TCP:
            ports = packet[(packet[0] & 0x0F) * 4 :]
            flow = frozenset((source + ports[:2], destination + ports[2:4]))
        elif protocol != socket.IPPROTO_UDP:
            return  # the bridges' own IGMP, and ICMP errors, which the emulated routers make up
        elif self._relay in (source, destination):
            flow = "discovery"
        else:
            flow = "punching" if destination.startswith(bytes((192, 168))) else "direct"
        self._packets.append((time.monotonic(), flow, len(packet)))


class IdleLab:
    """A relay, and the hubs and spokes of some rows. :func:`idle_lab` creates it."""

    def __init__(self, folder: Path, internet: InternetWithLinks, cleanup: ExitStack) -> None:
        self.folder, self.internet, self._cleanup = folder, internet, cleanup
        self.lines: dict[str, Line] = {}
        self.lans: dict[str, Lan] = {}
        self._processes: dict[str, subprocess.Popen[bytes]] = {}
        self._authority = Authority(folder)
        self._relay = internet.add("relay")
        issued = self._authority.issue("relay", [self._relay])
        tls = ("--tls-cert", issued.cert, "--tls-key", issued.key)
        self._start("relay", "-m", "broker", "relay", "--open", "--bind", f"{self._relay}:3340", "--http", "off", *tls)
        self.wait_for_log("relay", "https://")

    def start(self, rows: Mapping[str, Row]) -> None:
        """Start the programs of these rows, and return once all are connected."""
        hubs = {row.hub for row in rows.values() if row.hub}
        for hub in hubs:
            if hub == "public":
                self.internet.add(hub)
            else:
                self.lans[hub] = self.internet.add_lan(f"nat-{hub}", "port-keeping", hub)
            self._start_hub(hub, relay=hub != "public")
        for hub in hubs:
            self.wait_for_log(hub, "hub1" if hub == "public" else "is reachable")
        for name, row in rows.items():
            self.lines[name] = Line(self._relay)
            self.lans[name] = self.internet.add_lan(f"nat-{name}", row.nat, name, link=self.lines[name])
            if row.hub is None:
                self._start_hub(name, relay=True, metered=row.metered)
            else:
                flags = [flag for flag in ("metered", "subscribes") if getattr(row, flag)]
                self._start(name, "-c", SPOKE, f"@{row.hub}.ticket", self._authority.file, *flags)
        for name, row in rows.items():
            self.wait_for_log(name, "path " if row.hub else "is reachable")
        if "stopped" in hubs:
            self._processes["stopped"].kill()

    def log(self, host: str) -> str:
        return (self.folder / f"{host}.log").read_text(errors="replace")

    def wait_for_log(self, host: str, text: str, timeout: float = START_TIMEOUT) -> None:
        """Wait until a host's program has printed ``text``. Raises RuntimeError if it ends or takes too long."""
        deadline = time.monotonic() + timeout
        while text not in self.log(host):
            if self._processes[host].poll() is not None or time.monotonic() > deadline:
                raise RuntimeError(f"{host} did not print {text!r}:\n{self.log(host)}")
            time.sleep(0.1)

    def state(self, host: str) -> tuple[str, int]:
        """Return a spoke's current path (``direct``, ``relay`` or ``none``), and how often it has connected."""
        _, path, connects = [line for line in self.log(host).splitlines() if line.startswith("path ")][-1].split()
        return path, int(connects)

    def _start_hub(self, host: str, *, relay: bool, metered: bool = False) -> None:
        relays = ("--relay", f"https://{self._relay}:3340", "--relay-ca", self._authority.file) if relay else ()
        self._start(
            host, "-m", "broker", "hub", "--open", "--bind", "0.0.0.0:4433", "--http", "off", "--data", f"{host}-data",
            "--ticket-file", f"{host}.ticket", *relays, env={"BROKER_METERED": "true"} if metered else {},
        )  # fmt: skip

    def _start(self, host: str, *arguments: object, env: Mapping[str, str] | None = None) -> None:
        """Run Python on a host. Removing the emulated internet kills it."""
        inherited = {
            name: value
            for name, value in os.environ.items()
            if not name.startswith("BROKER_") and not name.lower().endswith("_proxy")
        }
        with (self.folder / f"{host}.log").open("wb") as log:
            self._processes[host] = process = subprocess.Popen(
                self.internet.command(host, sys.executable, *map(str, arguments)),
                cwd=self.folder, env=inherited | dict(env or {}), stdin=subprocess.DEVNULL, stdout=log, stderr=log,
            )  # fmt: skip
        self._cleanup.callback(process.wait)
        self._cleanup.callback(process.kill)


@contextmanager
def idle_lab(folder: Path, rows: Mapping[str, Row]) -> Iterator[IdleLab]:
    """Start the rows on a new emulated internet, and remove everything afterwards."""
    check_privileges("run it as root")
    sweep()
    with ExitStack() as cleanup:
        internet = InternetWithLinks()
        cleanup.callback(internet.down)
        internet.up()
        lab = IdleLab(folder, internet, cleanup)
        lab.start(rows)
        yield lab


def main(
    rows: Annotated[list[str] | None, typer.Argument(help=f"Some of: {', '.join(ROWS)}. Default: all.")] = None,
    seconds: Annotated[
        float, typer.Option(min=1, help="How long to measure. iroh repeats its full network report every 5 minutes.")
    ] = 600,
    settle: Annotated[float, typer.Option(min=0, help="Seconds between connecting and measuring.")] = 560,
) -> None:
    """Measure the traffic of idle hubs and spokes, and print a Markdown table in bytes a second. Needs root."""
    if unknown := set(rows or ()) - ROWS.keys():
        raise typer.BadParameter(f"unknown rows: {', '.join(sorted(unknown))}")
    chosen = {name: ROWS[name] for name in rows or ROWS}
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        with tempfile.TemporaryDirectory() as folder, idle_lab(Path(folder), chosen) as lab:
            since = time.monotonic() + settle
            time.sleep(settle + seconds)
            columns = ["row", "path", "connects", *FLOWS, "total", "MB a day"]
            print("|", " | ".join(columns), "|\n" + "|---" * len(columns) + "|")
            for name, row in chosen.items():
                rates = lab.lines[name].rates(since, since + seconds).values()
                figures = [*(f"{rate:.0f}" for rate in (*rates, sum(rates))), f"{sum(rates) * MB_A_DAY:.1f}"]
                state = map(str, lab.state(name)) if row.hub else ("", "")
                print("|", " | ".join([name, *state, *figures]), "|")
    except UsageError as error:
        raise SystemExit(str(error)) from None


if __name__ == "__main__":
    typer.run(main)
