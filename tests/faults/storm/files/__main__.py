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
from tests.faults.storm.files.parts import PARTS, run_parts
from tests.faults.storm.runner import last_release


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--rounds", type=int, default=20, help="random rounds after those that every storm has")
    parser.add_argument("--dir", type=Path, help="empty or new folder in which to keep the records")
    parser.add_argument("--only", choices=PARTS, help="run one part")
    parser.add_argument("--last-release", action="store_true", help="run the hubs and spokes of the last release")
    chosen = parser.parse_args()
    enter_user_namespace()
    with tempfile.TemporaryDirectory() as temporary:
        folder = Path(chosen.dir or temporary).resolve()
        release = last_release(folder) if chosen.last_release else None
        parts = [chosen.only] if chosen.only else PARTS
        found = asyncio.run(run_parts(chosen.seed, chosen.rounds, folder, parts, release))
    for part, findings in found.items():
        sys.stdout.write(f"{part}: {findings}\n")
    failed = any(one.faults or one.unexercised for one in found.values())
    sys.stdout.write("failed\n" if failed else "no fault\n")
    return failed


if __name__ == "__main__":
    sys.exit(main())
