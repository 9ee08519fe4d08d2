"""The benchmark behind the sizing of a cluster, at a tiny size."""

import re
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = [pytest.mark.system, pytest.mark.timeout(300), pytest.mark.extended]


def test_it_runs_and_a_reading_takes_about_as_much_of_redis_as_the_guide_says():
    options = ["--devices", "20", "--rates", "17", "--seconds", "1", "--rounds", "1"]
    command = [sys.executable, "-m", "benchmarks.cluster_size", *options]
    done = subprocess.run(command, cwd=Path(__file__).parents[2], capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    assert 0.7 < float(re.search(r"kB for a reading of \d+ bytes +(\S+)", done.stdout)[1]) < 1.3
    assert "% of a core at 17 readings a second" in done.stdout
