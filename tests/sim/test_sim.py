"""Under any simulated fault, each event is delivered once or reported lost, each call ends once, and verdicts are true.

CI runs 25 of these seeds and `make release-check` 400; `make sim SEEDS=10000` runs more.
"""

from __future__ import annotations

import os
import subprocess
import sys
from collections import Counter
from pathlib import Path

import pytest

from tests.sim import __main__ as command_line
from tests.sim import scenario
from tests.sim.rig import ROOT, sim
from tests.sim.runner import run
from tests.sim.scenario import FAILED_SEEDS, KINDS, RARE_SEEDS, draw
from tests.sim.shrink import find_failure, numbers, ranges

SEEDS = 400
EXTENDED_SEEDS = (range(25, 150), range(150, 275), range(275, SEEDS))


@pytest.mark.timeout(300)
@pytest.mark.parametrize(
    "seeds", [range(25), *(pytest.param(one, marks=pytest.mark.extended) for one in EXTENDED_SEEDS)], ids=str
)
@pytest.mark.slow
def test_every_guarantee_holds(seeds: range) -> None:
    reached = sum((Counter(run(seed).counts()) for seed in seeds), Counter())
    # Without repairs, losses or failed calls, the guarantees would hold trivially.
    wanted = {"delivered", "repaired", "lost", "duplicates", "verdicts held"}
    wanted |= {f"calls {end}" for end in ("answered", "finished", "given up", "TIMEOUT", "EXECUTION_ERROR")}
    wanted |= {"hubs joined", "spokes moved", "members that share a site"}
    wanted |= {f"gossip {what}" for what in ("batches", "heads", "lagged")}
    assert wanted - reached.keys() == set()


def test_fresh_seeds_differ_and_the_printed_command_repeats_them(monkeypatch, capsys) -> None:
    def seeds_of(option: str) -> tuple[int, ...]:
        seeds = []
        monkeypatch.setattr(command_line, "run_many", lambda given, _jobs: seeds.extend(given))
        monkeypatch.setattr(sys, "argv", ["sim", option])
        command_line.main()
        return tuple(seeds)

    monkeypatch.setenv("PYTHONHASHSEED", "0")  # or the command would replace this process
    fresh = [seeds_of("--fresh") for _ in range(3)]
    assert len(set(fresh)) > 1
    assert seeds_of(capsys.readouterr().out.partition("ARGS=")[2].split()[0]) == fresh[0]


def test_the_command_takes_its_seeds_from_every_kind_of_scenario() -> None:
    firsts = [0, *(first for name, first in vars(scenario).items() if name.startswith("WITH_"))]
    seeds = command_line.of_every_kind(2 * len(firsts))
    assert sorted(seeds) == sorted(first + step for first in firsts for step in (0, 1))


@pytest.mark.parametrize("seed", [*RARE_SEEDS, *FAILED_SEEDS], ids=(RARE_SEEDS | FAILED_SEEDS).get)
@pytest.mark.slow
def test_seeds_that_reach_rare_states(seed: int) -> None:
    assert find_failure(draw(seed)) is None


@pytest.mark.slow
@pytest.mark.extended
def test_some_seed_has_a_thousand_spokes() -> None:
    seed = next(seed for seed in range(10_000) if len(draw(seed).spokes) == 1_000)
    result = run(seed)
    assert len(result.spokes) == 1_000
    assert result.counts()["delivered"] > 1_000


@pytest.mark.timeout(300)
@pytest.mark.slow
@pytest.mark.extended
def test_seeds_replay_exactly_in_another_process() -> None:
    """Memory addresses and unseeded generators differ between processes, so this detects any dependence on them."""
    seeds = [*range(SEEDS + 1, SEEDS + 30), *(first + SEEDS for first in KINDS)]  # which no other test runs
    digests = f"from tests.sim.runner import run; print([run(seed).digest() for seed in {seeds}])"
    env = {**os.environ, "PYTHONHASHSEED": "0"}
    command = [sys.executable, "-c", digests]
    first, second = (subprocess.check_output(command, cwd=ROOT, env=env, text=True, timeout=120) for _ in range(2))
    assert first == second
    assert sim("--seed", str(SEEDS)).partition("digest ")[2].split()[0] in first


@pytest.mark.slow
@pytest.mark.extended
def test_a_failing_seed_is_printed_with_its_replay_command(tmp_path: Path) -> None:
    broken = tmp_path / "broken.py"
    broken.write_text(
        "import os, sys\n"
        "from broker.protocol.topics.tracker import Tracker\n"
        "take = Tracker.on_event\n"
        "again = lambda self, seq, item: [item] if seq < self.next else []\n"
        "Tracker.on_event = lambda self, seq, item, now: take(self, seq, item, now) or again(self, seq, item)\n"
        "from tests.sim.__main__ import run_many, run_one\n"
        "from tests.sim.shrink import numbers\n"
        "if len(sys.argv) > 1:\n"
        "    run_one(int(sys.argv[1]), numbers(sys.argv[2]), trace=False)\n"
        "else:\n"
        "    run_many(range(8), 1)\n"
    )
    env = {**os.environ, "PYTHONHASHSEED": "0", "PYTHONPATH": str(ROOT)}
    first = subprocess.run([sys.executable, broken], cwd=ROOT, env=env, capture_output=True, text=True, timeout=60)
    command = first.stdout.partition("replay with: make sim SEED=")[2].splitlines()[0]
    seed, _, kept = command.partition(" ONLY=")
    smaller = first.stdout.partition(" items: ")[2].splitlines()[0]
    again = [sys.executable, str(broken), seed, kept]
    second = subprocess.run(again, cwd=ROOT, env=env, capture_output=True, text=True, timeout=60)
    assert smaller in second.stdout


def test_a_scenario_can_be_played_in_part() -> None:
    whole = draw(7)
    kept = [0, 1, *range(len(whole.spokes), whole.items)]
    part = whole.only(kept)
    assert len(part.spokes) == 2
    assert all(one.who in {"s1", "s2"} or not one.who.startswith("s") for one in part.actions)
    assert run(7, kept).digest() == run(7, kept).digest()
    assert numbers(ranges(kept)) == kept
