"""Run one storm of files, and print its statistics and the guarantees that it violated.

Usage: ``python -m tests.faults.storm.files --seed 7 --rounds 20``.
"""

from __future__ import annotations

import argparse
import asyncio
import sys
import tempfile
from pathlib import Path

from broker.lab.namespace import enter_user_namespace
from tests.faults.storm.files.checker import check_records
from tests.faults.storm.files.plan import draw
from tests.faults.storm.files.runner import storm


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--rounds", type=int, default=20, help="random rounds after those that every storm has")
    parser.add_argument("--dir", type=Path, help="empty or new folder in which to keep the records")
    chosen = parser.parse_args()
    enter_user_namespace()
    plan = draw(chosen.seed, chosen.rounds)
    with tempfile.TemporaryDirectory() as folder:
        findings = check_records(asyncio.run(storm(plan, Path(chosen.dir or folder).resolve())))
    failed = bool(findings.faults or findings.unexercised)
    sys.stdout.write(f"{findings}\n{'replay with: ' + plan.command if failed else 'no fault'}\n")
    return failed


if __name__ == "__main__":
    sys.exit(main())
