"""Run the deterministic simulator on many seeds (`make sim SEEDS=10000`), or replay one (`make sim SEED=7`).

A failing scenario is shrunk, and the command that replays it is printed.
"""

from __future__ import annotations

import argparse
import os
import random
import sys
import time
from collections.abc import Iterable, Iterator, Sequence
from concurrent.futures import ProcessPoolExecutor
from itertools import pairwise

from tests.sim.runner import Run
from tests.sim.scenario import KINDS, Scenario, draw
from tests.sim.shrink import find_failure, numbers, ranges, shrink

BAR_WIDTH = 30
MAX_REPORTED = 3
"""Number of failing seeds that are shrunk and printed. Further failures are only listed."""
SEEDS_OF_A_KIND = min(after - first for first, after in pairwise(KINDS))


def outcome(seed: int) -> tuple[int, str | None]:
    return seed, find_failure(draw(seed))


def show_line(text: str = "") -> None:
    sys.stdout.write(text + "\n")
    sys.stdout.flush()


class ProgressBar:
    """Shows progress as a bar on a terminal, and otherwise as one line for every 10 %."""

    def __init__(self, total: int) -> None:
        self._total, self._done, self._failed = total, 0, 0
        self._began, self._drawn = time.monotonic(), 0.0
        self._live = sys.stderr.isatty()

    def step(self, failed: bool) -> None:
        self._done += 1
        self._failed += failed
        now = time.monotonic()
        tenth = self._done * 10 // self._total != (self._done - 1) * 10 // self._total
        if tenth if not self._live else (now - self._drawn > 0.1 or self._done == self._total):
            self._drawn = now
            left = (now - self._began) / self._done * (self._total - self._done)
            bar = ("#" * (self._done * BAR_WIDTH // self._total)).ljust(BAR_WIDTH, ".")
            text = f"[{bar}] {self._done}/{self._total} seeds, {self._failed} failed, {left:.0f} s left"
            sys.stderr.write(f"\r{text} " if self._live else f"{text}\n")
            if self._done == self._total and self._live:
                sys.stderr.write("\n")


def outcomes(seeds: Iterable[int], jobs: int) -> Iterator[tuple[int, str | None]]:
    if jobs == 1:
        yield from map(outcome, seeds)
        return
    with ProcessPoolExecutor(jobs) as pool:
        yield from pool.map(outcome, seeds, chunksize=20)


def of_every_kind(count: int, offset: int = 0) -> list[int]:
    """Return ``count`` seeds, taken in turn from each kind of scenario after its first ``offset``."""
    return [KINDS[number % len(KINDS)] + (offset + number // len(KINDS)) % SEEDS_OF_A_KIND for number in range(count)]


def run_many(seeds: Sequence[int], jobs: int) -> int:
    """Run the seeds in ``jobs`` processes, and return how many failed."""
    progress, failed = ProgressBar(len(seeds)), 0
    for seed, failure in outcomes(seeds, jobs):
        progress.step(failure is not None)
        if failure is not None:
            failed += 1
            if failed <= MAX_REPORTED:
                report(seed, failure)
            else:
                show_line(f"seed {seed} fails: {failure}")
    return failed


def report(seed: int, failure: str) -> None:
    show_line(f"\nseed {seed} fails: {failure}")
    kept, smaller = shrink(seed, failure)
    scenario = draw(seed)
    show_line(f"shrunk to {len(kept)} of {scenario.items} items: {smaller}")
    show(scenario.only(kept))
    show_line(f"replay with: make sim SEED={seed} ONLY={ranges(kept)}\n")


def show(scenario: Scenario) -> None:
    show_line(f"  {scenario.profile}\n  {scenario.hub_spec}, gentle={scenario.lossless}, scoped={scenario.scoped}")
    for one in (*scenario.spokes, *scenario.actions):
        show_line(f"  {one}")


def run_one(seed: int, kept: list[int] | None, *, trace: bool) -> int:
    """Print and run the scenario of one seed, restricted to the items ``kept`` if given. Return 1 if it fails."""
    scenario = draw(seed) if kept is None else draw(seed).only(kept)
    show(scenario)
    run = Run(scenario)
    if trace:
        run.world.trace = show_line
    try:
        run.run()
    except Exception as error:
        show_line(
            f"seed {seed} fails at {run.world.now:.3f} s, event {run.world.steps}: {type(error).__name__}: {error}"
        )
        return 1
    show_line(
        f"seed {seed} passes: {run.world.steps} events in {run.world.now:.1f} virtual seconds, digest {run.digest()}"
    )
    show_line("  " + ", ".join(f"{name} {count}" for name, count in sorted(run.counts().items())))
    return 0


def main() -> int:
    if os.environ.get("PYTHONHASHSEED") != "0":
        # The code under test iterates over sets of strings, so an exact replay needs a fixed hash seed.
        os.environ["PYTHONHASHSEED"] = "0"
        os.execv(sys.executable, [sys.executable, "-m", "tests.sim", *sys.argv[1:]])
    parser = argparse.ArgumentParser(prog="python -m tests.sim", description=__doc__, allow_abbrev=False)
    parser.add_argument("--seeds", type=int, default=1_000, help="number of seeds to run (default: 1000)")
    start = parser.add_mutually_exclusive_group()
    start.add_argument("--fresh", action="store_true", help="choose a random --offset, and print it")
    start.add_argument("--offset", type=int, default=0, help="skip this many seeds of every kind (default: 0)")
    start.add_argument("--first", type=int, help="run consecutive seeds from this one (default: seeds of every kind)")
    parser.add_argument(
        "--jobs", type=int, default=os.cpu_count() or 1, help="number of processes (default: one per core)"
    )
    parser.add_argument("--seed", type=int, help="run only this seed, and print its scenario")
    parser.add_argument("--only", type=numbers, help="with --seed: keep only these scenario items, such as 0,3-5")
    parser.add_argument("--trace", action="store_true", help="with --seed: print every delivered message")
    options = parser.parse_args()
    if options.seed is not None:
        return run_one(options.seed, options.only, trace=options.trace)
    first, count, offset = options.first, options.seeds, options.offset
    if options.fresh:
        offset = random.randrange(SEEDS_OF_A_KIND)
        show_line(f"repeat these seeds with: make sim SEEDS={count} ARGS=--offset={offset}")
    failed = run_many(of_every_kind(count, offset) if first is None else range(first, first + count), options.jobs)
    show_line(f"{count} seeds {'of every kind' if first is None else f'from {first}'}: {failed} failed")
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
