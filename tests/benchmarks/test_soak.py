"""The soak's checks, and a short soak that must find an injected leak and an injected loss."""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from benchmarks.soak.checks import Ledger, Trend

ROOT = Path(__file__).resolve().parents[2]
FAULTS = """
import sys

if "benchmarks.worker" in sys.orig_argv:
    from benchmarks.soak import roles

    hoard, measure_memory, publish = [], roles.measure_memory, roles.Activity.publish

    def leak(count_types):
        if "broker.hub" in sys.modules:
            hoard.append(b"x" * (20 << 20))
        return measure_memory(count_types)

    async def lose(self, spoke, topic, id):
        await publish(self, spoke, "nowhere" if id == "order fill 1" else topic, id)

    roles.measure_memory, roles.Activity.publish = leak, lose
"""
SHORT_SOAK = "from benchmarks.soak import __main__ as soak; soak.DRAIN_TIMEOUT = 1; soak.main(0.05, 0.0001)"


def test_growth_counts_only_after_the_warm_up_and_a_spike_is_no_growth():
    assert Trend.of([10, 20, 30, 60, 80, 90, 100, 100, 101, 100, 300, 101]).is_level
    assert not Trend.of(range(100, 112)).is_level


def test_only_a_job_may_arrive_twice():
    ledger = Ledger()
    ledger.add([], ["order 1", "job 1", "job 1"])
    ledger.add(["order 1", "order 2", "job 1"], ["order 1"])
    assert (ledger.lost, ledger.duplicated) == (["order 2"], ["order 1"])


@pytest.mark.system
@pytest.mark.timeout(300)
@pytest.mark.extended
def test_a_leak_and_a_lost_event_fail_the_soak(tmp_path):
    (tmp_path / "sitecustomize.py").write_text(FAULTS)
    environment = os.environ | {"PYTHONPATH": f"{tmp_path}{os.pathsep}{ROOT}"}
    done = subprocess.run([sys.executable, "-c", SHORT_SOAK], cwd=ROOT, env=environment, capture_output=True, text=True)
    assert done.returncode == 1
    assert re.search(r"FAILED: hub: bytes grew by \d\d\.\d%", done.stderr), done.stdout + done.stderr
    assert re.search(r"FAILED: \d+ acknowledged events were lost, such as: .*order fill 1", done.stderr)
