"""The NAT lab, which measures the connection between a hub and spokes for each pair of NAT types.

It runs the real ``broker`` commands: a relay on a public segment, a hub behind one NAT, and two spokes behind others.
internet.py provides the routers, probe.py takes the measurements, and cli/lab_nat.py prints the table.
"""

from __future__ import annotations

import json
import signal
import statistics
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final

from broker.errors import BrokerError, UsageError
from broker.lab.internet import NATS, Internet, Nat, sweep
from broker.lab.network import check_privileges
from broker.lab.process_lab import LabProcess, ProcessLab

__all__ = ["LabProcessError", "NatLab", "NatLabStopped", "NatRun", "Pair", "expected_path", "parse_nat", "parse_pair"]

RELAY_PORT: Final = 443
NO_ROOT_ADVICE: Final = "the NAT lab cannot run without them"
HOSTS_BEHIND_NAT: Final = ("hub", "server", "caller")
"""The NAT lab's hosts that are each behind their own router."""
START_TIMEOUT: Final = 30.0
"""Seconds that a program of the NAT lab may take to become ready, allowing for a busy machine."""
CALLER_GRACE: Final = 45.0
"""Seconds that the NAT lab's measuring client may run beyond its configured duration before the run counts
as failed."""
POLL_INTERVAL: Final = 0.01
LOG_TAIL_LINES: Final = 3


class LabProcessError(BrokerError):
    """A program of the NAT lab exited or timed out. The message names it and includes the end of its log."""


class NatLabStopped(Exception):
    """The NAT lab was asked to stop during a run."""


def expected_path(hub_nat: Nat, spoke_nat: Nat) -> str:
    """Return the network path, ``direct`` or ``relay``, that a connection between these NAT types should end up on.
    Hole punching works only if both routers preserve ports."""
    return "direct" if hub_nat == spoke_nat == "port-keeping" else "relay"


@dataclass(frozen=True, slots=True)
class NatRun:
    """The measurements of one connection in the NAT lab. Times are in milliseconds, or None if the event never
    occurred."""

    path: str
    first_byte_ms: float | None
    direct_ms: float | None
    calls: int
    failed: int
    calls_per_s: float
    p50_ms: float | None

    @staticmethod
    def from_rows(lines: Iterable[dict[str, Any]]) -> NatRun:
        """Build one connection's measurements from the JSON lines that ``broker lab probe`` printed."""
        rows = {row["event"] + row.get("path", "") * (row["event"] == "path"): row for row in reversed(list(lines))}
        end = rows["calls"]
        return NatRun(
            end["path"],
            rows["answer"]["ms"],
            rows.get("pathdirect", {}).get("ms"),
            end["calls"],
            sum(end["failed"].values()) + end["left_out"],
            end["calls_per_s"],
            end["p50_ms"],
        )


@dataclass(slots=True)
class Pair:
    """The results for one pair of NAT types: the completed runs, and the errors that ended other runs."""

    hub_nat: Nat
    spoke_nat: Nat
    runs: list[NatRun] = field(default_factory=list)
    faults: list[str] = field(default_factory=list)

    @property
    def passed(self) -> bool:
        """Whether every run for this pair of NAT types completed on the expected path (direct or relayed) without a
        failed call."""
        wanted = expected_path(self.hub_nat, self.spoke_nat)
        return (
            bool(self.runs)
            and not self.faults
            and all(r.path == wanted and r.calls and not r.failed for r in self.runs)
        )

    def row(self) -> dict[str, Any]:
        """Summarise the runs for this pair of NAT types as one output row, using medians. ``path`` is the most frequent
        path, or ``none`` without any run."""
        paths = Counter(run.path for run in self.runs)
        direct = [run.direct_ms for run in self.runs if run.direct_ms is not None]
        return {
            "hub_nat": self.hub_nat,
            "spoke_nat": self.spoke_nat,
            "path": paths.most_common(1)[0][0] if paths else "none",
            "first_byte_ms": _median(run.first_byte_ms for run in self.runs),
            "direct_ms": _median(direct),
            "calls_per_s": _median(run.calls_per_s for run in self.runs),
            "p50_ms": _median(run.p50_ms for run in self.runs),
            "calls": sum(run.calls for run in self.runs),
            "failed": sum(run.failed for run in self.runs),
            "runs": len(self.runs),
            "paths": dict(paths),
            "direct_ms_max": max(direct, default=None),
            "passed": self.passed,
            "faults": self.faults,
        }


def _median(values: Iterable[float | None]) -> float | None:
    known = [value for value in values if value is not None]
    return round(statistics.median(known), 1) if known else None


class NatLab:
    """Emulated NAT routers and a relay, to measure NAT traversal. :meth:`open` sets them up, and :meth:`close` removes
    everything except the logs in ``directory``.

    In each run, the caller waits up to ``watch`` seconds for a direct path. It then makes calls for ``seconds``, with
    ``inflight`` of them at a time.
    """

    def __init__(self, directory: Path, *, watch: float, seconds: float, inflight: int, stop: threading.Event) -> None:
        self._watch = watch
        self._seconds = seconds
        self._inflight = inflight
        self._stop = stop
        self._internet = Internet()
        self._lab = ProcessLab(directory, network=self._internet)
        self._opened = False

    def open(self) -> None:
        """Clean up after killed labs, create the network and start the relay. Raise UsageError without root or the
        tools."""
        check_privileges(NO_ROOT_ADVICE)
        sweep()
        self._opened = True
        self._lab.create()
        self._build()
        self._start("relay")

    def close(self) -> None:
        """Stop all processes and remove the network, even if :meth:`open` did not finish."""
        if self._opened:
            self._kill(*HOSTS_BEHIND_NAT)  # they have nothing to drain
            self._lab.down()

    def _build(self) -> None:
        lab = self._lab
        net = self._internet
        relay = lab.add_relay("relay", RELAY_PORT)
        for name in HOSTS_BEHIND_NAT:
            net.add_lan(f"nat-{name}", "port-keeping", name)
        ticket = lab.ticket("hub")
        caller = ["--watch", str(self._watch), "--seconds", str(self._seconds), "--inflight", str(self._inflight)]
        for name, command in {
            "hub": ["hub", "--open", "--name", "hub", "--bind", "0.0.0.0:0", "--http", "off", "--json",
                    "--ticket-file", str(ticket), *relay],
            "server": ["serve", f"@{ticket}", "broker.lab.probe:app", "--json"],
            "caller": ["lab", "probe", f"@{ticket}", *caller],
        }.items():  # fmt: skip
            lab.add(LabProcess(name, "hub" if name == "hub" else "spoke", "", [*command, *lab.relay_ca_flags]))

    def run(self, pair: Pair) -> None:
        """Measure one connection between the NAT types of ``pair``, with new processes, and add the result or error to
        ``pair``. Raises NatLabStopped if ``stop`` is set."""
        try:
            pair.runs.append(self._run(pair.hub_nat, pair.spoke_nat))
        except LabProcessError as fault:
            pair.faults.append(str(fault))
        finally:
            self._kill(*HOSTS_BEHIND_NAT)
            self._archive_logs(f"{pair.hub_nat}+{pair.spoke_nat}-{len(pair.runs) + len(pair.faults)}")

    def _run(self, hub_nat: Nat, spoke_nat: Nat) -> NatRun:
        for name in HOSTS_BEHIND_NAT:
            self._internet.lans[f"nat-{name}"].set_nat(hub_nat if name == "hub" else spoke_nat)
        for name in ("hub", "server"):
            self._start(name)
        self._lab.start("caller")
        within = self._watch + self._seconds + CALLER_GRACE
        self._wait_for(lambda: any(row["event"] == "calls" for row in self._json_rows("caller")), within, "caller")
        return NatRun.from_rows(self._json_rows("caller"))

    def _start(self, name: str) -> None:
        """Start one of the lab's programs, and wait until it prints that it is ready."""
        self._lab.start(name)
        self._wait_for(lambda: any(row["event"] == "ready" for row in self._json_rows(name)), START_TIMEOUT, name)

    def _wait_for(self, condition: Callable[[], bool], within: float, name: str) -> None:
        deadline = time.monotonic() + within
        while not condition():
            if self._stop.is_set():
                raise NatLabStopped
            if not self._lab.is_running(name) and not condition():
                raise LabProcessError(f"{name} exited: {self._log_tail(name)}")
            if time.monotonic() > deadline:
                raise LabProcessError(f"{name} timed out after {within:g} s: {self._log_tail(name)}")
            time.sleep(POLL_INTERVAL)

    def _json_rows(self, name: str) -> list[dict[str, Any]]:
        """Return the JSON lines that a program has written to its log so far."""
        text = self._read_log(name)
        return [json.loads(line) for line in text[: text.rfind("\n") + 1].splitlines() if line.startswith('{"event"')]

    def _log_tail(self, name: str) -> str:
        return " / ".join(self._read_log(name).splitlines()[-LOG_TAIL_LINES:]) or "its log is empty"

    def _read_log(self, name: str) -> str:
        try:
            return self._lab.log(name).read_text()
        except FileNotFoundError:
            return ""

    def _kill(self, *names: str) -> None:
        for name in names:
            if name in self._lab.members:
                self._lab.stop(name, signal.SIGKILL)

    def _archive_logs(self, run: str) -> None:
        for name in HOSTS_BEHIND_NAT:
            log = self._lab.log(name)
            if log.exists():
                log.replace(log.with_name(f"{run}-{name}.log"))
        self._lab.ticket("hub").unlink(missing_ok=True)


def parse_pair(text: str) -> tuple[Nat, Nat]:
    """Parse the argument ``HUB_NAT/SPOKE_NAT`` into two NAT types. Raise UsageError if it is invalid."""
    hub, slash, spoke = text.partition("/")
    if slash and {hub, spoke} <= set(NATS):
        return parse_nat(hub), parse_nat(spoke)
    raise UsageError(f"--pair must be HUB_NAT/SPOKE_NAT, not {text!r}; the NAT types are {', '.join(NATS)}")


def parse_nat(text: str) -> Nat:
    for nat in NATS:
        if nat == text:
            return nat
    raise UsageError(f"unknown NAT type {text!r}; use one of {', '.join(NATS)}")
