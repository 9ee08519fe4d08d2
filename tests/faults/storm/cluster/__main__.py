"""Run pairs of faults against three hubs on Redis, and print the guarantees that each seed violated."""

from __future__ import annotations

import argparse
import itertools
import os
import random
import shutil
import signal
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from broker.lab.namespace import enter_user_namespace
from tests.faults.storm.cluster.campaign import Result, run_seed, summary


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--minutes", type=float, default=60.0, help="time after which no further seed starts")
    parser.add_argument("--seed", type=int, nargs="+", help="run these seeds instead of fresh ones")
    parser.add_argument("--round", type=int, help="run only this round of each seed, counted from 0; 3 is the restore")
    parser.add_argument("--at-once", type=int, default=2 * len(os.sched_getaffinity(0)), help="seeds side by side")
    parser.add_argument("--dir", type=Path, default=Path("build/campaign"), help="where failed seeds are kept")
    chosen = parser.parse_args()
    enter_user_namespace()
    signal.signal(signal.SIGINT, signal.SIG_DFL)  # the seeds' processes die with this one
    chosen.dir.mkdir(parents=True, exist_ok=True)
    seeds = iter(chosen.seed or itertools.count(random.randrange(10**8)))
    end, results = time.monotonic() + 60 * chosen.minutes, list[Result]()

    def work(_: int) -> None:
        while time.monotonic() < end and (seed := next(seeds, None)) is not None:
            folder = Path(tempfile.mkdtemp(prefix=f"{seed}-", dir=chosen.dir.resolve()))
            results.append(result := run_seed(seed, chosen.round, folder))
            sys.stdout.write(f"{result}\n")
            sys.stdout.flush()
            if not result.findings.faults:
                shutil.rmtree(folder)

    with ThreadPoolExecutor(chosen.at_once) as pool:
        list(pool.map(work, range(chosen.at_once)))
    sys.stdout.write(f"{summary(results)}\n")
    return any(result.findings.faults for result in results)


if __name__ == "__main__":
    sys.exit(main())
