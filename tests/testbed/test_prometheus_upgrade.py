"""The testbed with a PROMETHEUS_IMAGE of version 2, and then with version 3 on the same volume."""

import os
import shutil
import time
from pathlib import Path

import pytest

from tests.testbed.testbed import Testbed, built_images, remove_images, run, until

pytestmark = [pytest.mark.system, pytest.mark.alone, pytest.mark.extended, pytest.mark.timeout(1200)]


@pytest.fixture
def testbed():
    bed = Testbed(f"brokerupgrade{os.getpid()}")
    bed.env |= built_images()
    yield bed
    bed.down()


@pytest.fixture
def old_image(tmp_path: Path):
    """The replacement image, with this machine's Prometheus 2 in place of its own."""
    tag = f"brokerupgrade{os.getpid()}:prometheus2"
    shutil.copy(shutil.which("prometheus"), tmp_path)
    (tmp_path / "Dockerfile").write_text(f"FROM {built_images()['PROMETHEUS_IMAGE']}\nCOPY prometheus /usr/bin/\n")
    run("docker", "build", "--quiet", "--tag", tag, str(tmp_path))
    yield tag
    remove_images(tag)


def start(bed, image, major):
    """Start the testbed with this image, and wait until it has scraped every kind of target and evaluated its rules."""
    bed.env["PROMETHEUS_IMAGE"] = image
    bed.up(spokes=1)
    started = time.time()
    assert until(lambda: bed.api("status/buildinfo"), "Prometheus answers")["version"].startswith(f"{major}.")
    jobs = f"count(count by (job) (up == 1 and timestamp(up) > {started}))"
    until(lambda: bed.value(jobs) == 5, bed.diagnose)  # hub, spoke, observer, prometheus and broker-devices

    def health():
        return {rule["health"] for group in bed.api("rules")["groups"] for rule in group["rules"]}

    until(lambda: health() == {"ok"}, health)


def test_version_2_works_and_version_3_continues_its_series(old_image, testbed):
    new_image = testbed.env["PROMETHEUS_IMAGE"]
    start(testbed, old_image, 2)
    moment = time.time()
    start(testbed, new_image, 3)
    # Version 3 rewrites le="1" as le="1.0", which would begin another series.
    buckets = 'broker_loop_lag_seconds_bucket{node="hub1"}'
    before, after = (
        {frozenset(labels.items()) for labels, _ in testbed.query(query)}
        for query in (f"{buckets} @ {moment}", buckets)
    )
    assert before
    assert before == after
