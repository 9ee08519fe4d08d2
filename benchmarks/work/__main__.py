"""Count the work that one event or call causes, exactly and whatever the machine's load.

The real hub, spokes and SQLite store run in one thread, over the memory transport, in virtual time. Work in C, Rust and
the kernel shows only through its causes: wake-ups, control messages, timers, store jobs, SQL statements and bytes.
"""

from __future__ import annotations

import argparse
import json
import os
import subprocess
import sys
from pathlib import Path

from benchmarks.work.budget import ADVICE, NEED_SAME_PYTHON, PYTHON, Budget
from benchmarks.work.imports import count_imports
from benchmarks.work.meter import Meter, VirtualLoop
from benchmarks.work.rows import ROWS, Counts

ROOT = Path(__file__).resolve().parents[2]
BUDGET = ROOT / "benchmarks" / "budget.json"
NAMES = (*ROWS, "import")
PLACES_SHOWN = 25


def _count_here(name: str, by: str | None) -> Counts:
    """Return the counts of a row. This process must not have imported ``broker``, and loses its real clocks."""
    if name == "import":
        return count_imports(ROOT / "pyproject.toml")
    row, meter = ROWS[name], Meter(ROOT / "broker")
    loop = VirtualLoop(meter)
    loop.replace_clocks()
    from benchmarks.work.scenarios import run  # only now, because broker keeps references to the clocks

    loop.run_until_complete(run(row, meter))
    counts: Counts = {}
    for (role, what), total in sorted(meter.totals.items()):
        counts.setdefault(role, {})[what] = round(total / row.units(role), 3)
    if by:
        for role in counts:
            for place, total in meter.bytecodes_of(role, by_file=by == "file").most_common(PLACES_SHOWN):
                print(f"{role:<11}{total / row.units(role):9.1f}  {place}", file=sys.stderr)
    return counts


def _count(name: str, by: str | None) -> Counts:
    """Count a row in a new process, which the caller's settings for Python and for the package do not reach."""
    kept = {key: value for key, value in os.environ.items() if not key.startswith(("PYTHON", "BROKER_"))}
    command = [sys.executable, "-m", "benchmarks.work", name, "--child", *(["--by", by] if by else [])]
    output = subprocess.check_output(command, cwd=ROOT, env={**kept, "PYTHONHASHSEED": "0"})
    counts: Counts = json.loads(output)
    return counts


def _parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.work", description=__doc__, allow_abbrev=False)
    parser.add_argument("rows", nargs="*", metavar="ROW", help=f"{', '.join(NAMES)} (default: all)")
    mode = parser.add_mutually_exclusive_group()
    mode.add_argument("--check", action="store_true", help="fail if a count is above its budget, or far below it")
    mode.add_argument("--save", action="store_true", help=f"record the counts in benchmarks/{BUDGET.name}")
    parser.add_argument("--by", choices=["function", "file"], help="list where the most bytecodes run")
    parser.add_argument("--child", action="store_true", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if unknown := set(options.rows).difference(NAMES):
        parser.error(f"there is no row {min(unknown)!r}; choose from {', '.join(NAMES)}")
    return options


def main() -> None:
    options = _parse_arguments()
    if options.child:
        print(json.dumps(_count_here(options.rows[0], options.by)))
        return
    budget = Budget.load(BUDGET)
    if budget.python != PYTHON:
        versions = f"The budget is for Python {budget.python}, and this is {PYTHON}"
        if options.save:
            sys.exit(f'{versions}. Save it with that version, or change "python" in {BUDGET} and save all rows.')
        if options.check:
            print(f"{versions}: {' and '.join(NEED_SAME_PYTHON)} are not checked.")
    rows = {}
    for name in options.rows or NAMES:
        rows[name] = _count(name, options.by)
        for role, counts in rows[name].items():
            print(f"{name:<15}{role:<11}" + ", ".join(f"{what} {n:g}" for what, n in counts.items()), flush=True)
    if options.save:
        Budget(PYTHON, budget.rows | rows if options.rows else rows).save(BUDGET)
    if options.check and (differences := list(budget.differences(rows))):
        sys.exit("\n".join([*differences, ADVICE]))


if __name__ == "__main__":
    main()
