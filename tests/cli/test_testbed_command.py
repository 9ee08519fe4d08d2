"""`broker testbed` and the job of the service `rollout`, without Docker. tests/testbed runs both in containers."""

import subprocess
import zipfile
from contextlib import ExitStack
from pathlib import Path

import pytest

from broker import _gossip_ext
from tests.cli.processes import ROOT, Running, cli, eventually, rows
from tests.ports import free_port

pytestmark = pytest.mark.slow


def test_the_project_has_the_checkouts_files_and_this_installation(tmp_path):
    assert cli("testbed", tmp_path).returncode == 0
    listed = subprocess.check_output(["git", "ls-files", "grafana/*/*", "examples/service"], cwd=ROOT, text=True)
    assert "grafana/dashboards/testbed.json" in listed
    for name in listed.split():
        assert (ROOT / "broker/lab/project" / name).is_symlink(), f"run: ln -sr {name} broker/lab/project/{name}"
        assert (tmp_path / name).read_bytes() == (ROOT / name).read_bytes()
    for name in ("Dockerfile", "docker-compose.yml"):
        assert "rust:" not in (tmp_path / name).read_text()
    with zipfile.ZipFile(tmp_path / "installed.zip") as archive:
        assert archive.read("package/broker/_gossip_ext.abi3.so") == Path(_gossip_ext.__file__).read_bytes()
        assert any(name.endswith(".dist-info/METADATA") for name in archive.namelist())
        needed = [line for line in archive.read("requirements.txt").decode().splitlines() if ";" not in line]
    assert any(line.startswith("redis") for line in needed)
    assert not any(line.startswith("iroh") for line in needed)


def test_a_users_file_is_replaced_only_by_force(tmp_path):
    (own := tmp_path / "Dockerfile").write_text("FROM mine")
    refused = cli("testbed", tmp_path)
    assert (refused.returncode, list(tmp_path.iterdir()), own.read_text()) == (2, [own], "FROM mine")
    assert "Dockerfile" in refused.stderr
    assert cli("testbed", tmp_path, "--force").returncode == 0
    assert "installed.zip" in own.read_text()


def test_a_rollout_counts_copies_and_receipts_and_fails_without_a_receiver(tmp_path):
    http, ticket = f"127.0.0.1:{free_port()}", f"@{tmp_path}/ticket"
    job = "lab", "rollout", ticket, "--metrics", http, "--size=300kB", "--json"
    hub = "hub", "--open", "--http", http, "--ticket-file", ticket[1:]
    with Running(*hub, errors=tmp_path / "hub.log"), ExitStack() as stack:
        eventually((tmp_path / "ticket").exists)
        for name in ("auto", "stream"):
            receive = "receive", ticket, f"files.{name}", tmp_path / name, "--follow"
            stack.enter_context(Running(*receive, errors=tmp_path / f"{name}.log"))
        done = cli(*job, "--receivers=1")
        assert done.returncode == 0, done.stderr
        assert [(row["carrier"], row["receipts"]) for row in rows(done.stdout)] == [("stream", 1), ("auto", 1)]
        assert all(1 <= row["hub_copies"] < 2.5 for row in rows(done.stdout))
        assert (tmp_path / "auto").stat().st_size == 300_000
        short = cli(*job, "--receivers=2", "--wait=0")
        assert short.returncode == 1
        assert "of 2 receivers answered" in short.stderr
