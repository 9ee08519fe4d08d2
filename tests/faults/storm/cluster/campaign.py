"""Runs seeds, each in a process and a network of its own, and sums up what they have exercised."""

from __future__ import annotations

import subprocess
import sys
import time
from collections import Counter
from collections.abc import Mapping
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path

from broker.lab.namespace import Namespace
from tests.faults.storm.cluster.checker import Findings, check_records
from tests.faults.storm.cluster.plan import KINDS, SETUPS, Plan, draw
from tests.faults.storm.records import read

SEED_TIMEOUT = 900.0
OWN_SHARED_MEMORY = ("unshare", "--mount", "sh", "-c", 'mount -t tmpfs none /dev/shm && exec "$@"', "sh")
"""A command prefix. Under libfaketime, a killed process leaves files in /dev/shm that are named after its pid."""


@dataclass
class Result:
    plan: Plan
    findings: Findings
    folder: Path
    seconds: float

    def __str__(self) -> str:
        plan, faults = self.plan, self.findings.faults
        figures = f"{self.findings.counts['acknowledged']} events, {self.seconds:.0f} s"
        lines = [f"seed {plan.seed} ({plan.setup}): {'FAILED' if faults else 'ok'}, {figures}"]
        if faults:
            played = [*plan.rounds, plan.rollback][: self.findings.counts["round"]]
            lines += [f"round {n}: {one}" for n, one in enumerate(played)]
            lines += [f"{what}: {example}" for what, example in faults.items()]
            lines.append(f'see {self.folder}; replay with: make campaign ARGS="--seed {plan.seed}"')
        return "\n    ".join(lines)


def run_seed(seed: int, only: int | None, folder: Path, release: Mapping[str, str] | None = None) -> Result:
    """Run a seed, or ``only`` one of its rounds, and leave its ledger and logs in the empty ``folder``."""
    began, ledger = time.monotonic(), folder / "ledger.ndjson"
    ledger.touch()
    command = [sys.executable, "-m", f"{__package__}.runner", str(seed), *[str(only)] * (only is not None)]
    with closing(Namespace(folder)) as namespace:
        try:
            failed = namespace.start([*OWN_SHARED_MEMORY, *command], log="clients", env=release).wait(SEED_TIMEOUT)
        except subprocess.TimeoutExpired:
            failed = True
    findings = check_records(read(ledger))
    if failed:
        findings.faults["the clients failed"] = namespace.read_log("clients")[-600:]
    for log in folder.glob("hub*.log"):
        if b"Traceback" in log.read_bytes():
            findings.faults["a hub logged a traceback"] = log.name
    return Result(draw(seed, only), findings, folder, time.monotonic() - began)


def summary(results: list[Result]) -> str:
    """Return a table of the rounds that have run, by kind of fault and set-up."""
    cells = Counter[tuple[str, str]]()
    totals = ("all rounds", "loss permitted", "unknown permitted", "progress required")
    for result in results:
        for one in result.plan.rounds[: result.findings.counts["round"]]:
            cells.update({(fault.kind, one.setup) for fault in one.faults})
            for name, holds in zip(totals, (True, one.may_lose, one.may_be_unknown, one.must_progress), strict=True):
                cells[name, one.setup] += holds
    lines = [" " * 24 + "".join(f"{setup:>14}" for setup in SETUPS)]
    for name in (*KINDS, *totals):
        possible = KINDS[name].setups if name in KINDS else SETUPS
        lines.append(f"{name:24}" + "".join(f"{cells[name, one] if one in possible else '-':>14}" for one in SETUPS))
    counts = sum((result.findings.counts for result in results), Counter())
    failed = [result.plan.seed for result in results if result.findings.faults]
    checked = f"{counts['acknowledged']} events, {counts['verdict']} verdicts, {counts['receipts']} receipts"
    played = f"{len(results)} seeds, {counts['promoted']} failovers, {counts['restore']} restores"
    return "\n".join([*lines, f"{played}, {checked}; failed: {failed or 0}"])
