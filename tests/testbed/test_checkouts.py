"""The Compose testbed starts on the volumes of a released Compose file, and from a checkout that others cannot read.

These tests use Compose 1.29, and all others the current one.
"""

from __future__ import annotations

import os
import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests import releases
from tests.testbed.testbed import ROOT, Testbed, built_images, run, until

pytestmark = [pytest.mark.system, pytest.mark.timeout(1200), pytest.mark.extended]


@pytest.fixture
def testbed() -> Iterator[Testbed]:
    bed = Testbed(f"brokerkept{os.getpid()}", old=True)
    try:
        yield bed
    finally:
        bed.down()


def test_a_sqlite_store_moves_to_redis_and_the_hubs_find_each_other(testbed: Testbed, tmp_path: Path) -> None:
    """The hubs of b985b8f's file store in SQLite, and have no host names in their tickets and their invite."""
    testbed.env |= built_images()
    releases.extract("b985b8f", tmp_path)
    released = "--file", str(tmp_path / "docker-compose.yml")
    testbed.compose(*released, "up", "-d", "--no-build", "hub2")
    until(lambda: testbed.is_healthy("hub2"), "hub2 is ready")
    assert testbed.crosses("lab.before")
    testbed.compose(*released, "down")
    with testbed.addresses_taken(3):
        testbed.compose("up", "-d", "--no-build", "--scale", "worker=1", "worker")
        for hub in ("hub1", "hub2"):
            assert '"topic":"lab.before","events":1' in testbed.broker(hub, "store", "/data/before-redis", "--json")
            replayed = testbed.broker(hub, "sub", f"@/tickets/{hub}", "lab.before", "--since", "start", "--count", "1")
            assert "lab.before" in replayed
        assert testbed.crosses("lab.after")
        testbed.compose("restart", "hub1")
        until(lambda: testbed.is_healthy("hub1") and testbed.is_healthy("worker"), "hub1 starts again")


def test_prometheus_and_grafana_can_read_a_private_checkout(testbed: Testbed, tmp_path: Path) -> None:
    """As after `umask 027; git clone`, by a user other than root. A stand-in reads the files as Grafana's user."""
    shutil.copy(ROOT / "docker-compose.yml", tmp_path)
    shutil.copytree(ROOT / "grafana", tmp_path / "grafana")
    run("chmod", "-R", "o-rwx", str(tmp_path))
    if os.geteuid() == 0:
        run("chown", "-R", "1000:1000", str(tmp_path / "grafana"))
    testbed.env |= {"COMPOSE_FILE": str(tmp_path / "docker-compose.yml"), "GRAFANA_IMAGE": testbed.env["BASE_IMAGE"]}
    testbed.compose("up", "-d", "prometheus")
    until(lambda: (testbed.api("rules") or {}).get("groups"), "Prometheus has loaded its rules")
    files = "/etc/grafana/dashboards/overview.json", "/etc/grafana/provisioning/datasources/prometheus.yml"
    read = testbed.compose("run", "--rm", "-T", "--no-deps", "--user", "472", "grafana", "cat", *files)
    assert '"panels"' in read
    assert "http://prometheus:9090" in read
