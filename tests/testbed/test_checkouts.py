"""The Compose testbed starts on the volumes of a cluster without Redis, and from a checkout that others cannot read.

These tests use Compose 1.29, and all others the current one.
"""

from __future__ import annotations

import asyncio
import json
import os
import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests import releases
from tests.compatibility.cluster_rig import run_old_members
from tests.testbed.testbed import ROOT, Testbed, built_images, run, until

pytestmark = [pytest.mark.system, pytest.mark.timeout(releases.BUILD_TIMEOUT), pytest.mark.extended]


@pytest.fixture
def testbed() -> Iterator[Testbed]:
    bed = Testbed(f"brokerkept{os.getpid()}", old=True)
    try:
        yield bed
    finally:
        bed.down()


def test_a_sqlite_store_moves_to_redis_and_the_hubs_find_each_other(testbed: Testbed, tmp_path: Path) -> None:
    asyncio.run(run_old_members(releases.environment(releases.LAST), tmp_path))
    testbed.env |= built_images()
    for hub, data in ("hub1", "a"), ("hub2", "b"):
        volumes = "-v", f"{tmp_path / data}:/old:ro", "-v", f"{testbed.project}_{hub}:/data"
        copy = "cp -a /old/. /data && chown -R 10001:10001 /data"
        run("docker", "run", "--rm", *volumes, testbed.env["BASE_IMAGE"], "sh", "-c", copy)
    testbed.compose("up", "-d", "--no-build", "--scale", "worker=1", "worker")
    for hub, events in ("hub1", 2), ("hub2", 3):
        assert f'"topic":"t","events":{events}' in testbed.broker(hub, "store", "/data/before-redis", "--json")
        replayed = testbed.broker(hub, "sub", f"@/tickets/{hub}", "t", "--since", "start", "--count", "2", "--json")
        assert [json.loads(line)["detail"] for line in replayed.splitlines() if line.startswith("{")] == [1, 2]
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
