"""The commands ``broker lab up``, ``status`` and ``down`` on loopback, and their error messages."""

from __future__ import annotations

import json
import os
import subprocess
import sys
import urllib.request
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from broker.errors import UsageError
from broker.lab import process_lab as cluster
from broker.lab.faults import LabFaults
from broker.lab.internet import Internet, Lan
from broker.lab.network import Network
from broker.lab.process_lab import LabProcess, ProcessLab
from broker.lab.scenario import scenarios
from tests.cli.processes import broker, environment, rows
from tests.cli.rig import until

pytestmark = pytest.mark.timeout(180)
"""A test starts a lab and up to five commands, each as a process."""


LAB_TIMEOUT = 90.0


def lab(*args: object) -> subprocess.CompletedProcess[str]:
    return broker("lab", *args, timeout=LAB_TIMEOUT)


@pytest.fixture
def directory(tmp_path: Path) -> Iterator[Path]:
    yield tmp_path / "lab"
    if (tmp_path / "lab/state.json").exists():
        lab("down", "--dir", tmp_path / "lab")


def _alive(pid: int) -> bool:
    return Path(f"/proc/{pid}").exists() and b"broker" in Path(f"/proc/{pid}/cmdline").read_bytes()


def test_a_lab_comes_up_and_leaves_nothing_but_logs(directory: Path) -> None:
    up = lab("up", "--plain", "--spokes", 2, "--hubs", 1, "--dir", directory, "--json")
    assert up.returncode == 0, up.stderr
    members = {row["name"]: row for row in rows(up.stdout)}
    assert {"hub1", "spoke1", "spoke2", "observer"} <= set(members)

    def received() -> bool:
        try:
            with urllib.request.urlopen(members["observer"]["http"] + "/metrics", timeout=5) as answer:
                lines = answer.read().decode().splitlines()
        except OSError:
            return False
        counts = [float(line.split()[1]) for line in lines if line.startswith("broker_observer_events_received_total")]
        return sum(counts) > 3

    until(received)
    again = lab("up", "--plain", "--dir", directory)
    assert (again.returncode, "a lab already exists" in again.stderr) == (2, True)
    status = rows(lab("status", "--dir", directory, "--json").stdout)
    assert all(row["running"] for row in status)
    down = lab("down", "--dir", directory)
    assert down.returncode == 0, down.stderr
    assert not any(_alive(row["pid"]) for row in status)
    assert [path.name for path in directory.iterdir()] == ["logs"]


@pytest.mark.slow
def test_a_lab_works_with_a_relative_directory_next_to_another_broker_package(directory: Path) -> None:
    """The lab starts its processes with `python -m`, which would import that package without -P."""
    here = directory.parent
    (here / "broker").mkdir()
    (here / "broker/__init__.py").write_text("raise SystemExit('somebody else')")

    def typed(*args: object, cwd: Path) -> list[Any]:
        command = [sys.executable, "-P", "-m", "broker", *map(str, args)]
        done = subprocess.run(command, cwd=cwd, env=environment(), capture_output=True, text=True, check=True)
        return rows(done.stdout)

    members = typed("lab", "up", "--plain", "--spokes", 1, "--hubs", 2, "--dir", "lab", "--json", cwd=here)
    assert all(row["running"] for row in typed("lab", "status", "--dir", "lab", "--json", cwd=here))
    sizes = ("--calls", 10, "--events", 10, "--subscribers", 1, "--processes", 2)
    assert typed("bench", f"@{directory}/tickets/hub1", *sizes, "--json", cwd=here)
    typed("lab", "down", "--dir", directory, cwd=Path("/"))
    assert not any(_alive(row["pid"]) for row in members)


def _replace_pid(directory: Path, name: str, pid: int) -> int:
    """Replace a member's process id in the lab's state file, and return the previous one."""
    file = directory / "state.json"
    state = json.loads(file.read_text())
    (member,) = (row for row in state["members"] if row["name"] == name)
    before, member["pid"] = int(member["pid"]), pid
    file.write_text(json.dumps(state))
    return before


@pytest.mark.slow
def test_an_unrelated_process_is_not_taken_for_a_member(directory: Path) -> None:
    up = lab("up", "--plain", "--spokes", 1, "--hubs", 1, "--dir", directory, "--json")
    assert up.returncode == 0, up.stderr
    pid = _replace_pid(directory, "hub1", os.getpid())
    status = {row["name"]: row for row in rows(lab("status", "--dir", directory, "--json").stdout)}
    assert not status["hub1"]["running"]
    _replace_pid(directory, "hub1", pid)
    assert lab("down", "--dir", directory).returncode == 0


@pytest.mark.slow
def test_a_missing_lab_and_an_unknown_scenario_are_reported(directory: Path) -> None:
    missing = lab("down", "--dir", directory)
    assert (missing.returncode, "start one with `broker lab up`" in missing.stderr) == (2, True)
    unknown = lab("chaos", "--scenario", "sunshine", "--dir", directory)
    assert (unknown.returncode, "there is no scenario sunshine" in unknown.stderr) == (2, True)
    listed = rows(lab("chaos", "--list", "--json").stdout)
    assert len(listed) >= 20


@pytest.mark.slow
def test_a_hub_that_gives_no_invite_in_time_is_named(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(cluster, "INVITE_TIMEOUT", 0.01)
    built = ProcessLab(tmp_path, network=None)
    with pytest.raises(UsageError, match=r"did not write .*tickets/hub1 within 0\.01 s"):
        built.invite("hub2")
    built.ticket("hub1").parent.mkdir()
    built.ticket("hub1").write_text("x")
    with pytest.raises(UsageError, match=r"issued no invite for hub2 within 0\.01 s; see .*logs/hub1\.log"):
        built.invite("hub2")


def test_a_lab_behind_nat_is_saved_and_loaded(tmp_path: Path) -> None:
    (tmp_path / "tickets").mkdir()
    internet = Internet("bl000", "10.99.9")
    internet.hosts.update(home=2, away=3, relay=4)
    for router, host in (("home", "hub1"), ("away", "spoke1")):
        internet.lans[router] = lan = Lan(internet, router)
        lan.hosts[host] = 2
    built = ProcessLab(tmp_path, network=internet)
    built.relay_ca_flags = ("--relay-ca", "ca.pem")
    built.save()
    found = ProcessLab.load(tmp_path)
    assert found.internet is not None
    assert found.relay_ca_flags == built.relay_ca_flags
    assert found.internet.state() == internet.state()
    assert found.internet.address("spoke1") == "192.168.3.2"
    assert found.internet.routers(["spoke1", "relay"]) == ["away"]


def test_scenarios_say_which_lab_they_are_for(tmp_path: Path) -> None:
    known = scenarios()
    for network, fits, not_this, message in (
        (Internet("bl000", "10.99.9"), "direct-cut", "kill-both-hubs", "started without --nat"),
        (Network("bl000", "10.99.9"), "cut-hub", "direct-cut", "with NAT; start one with `broker lab up --nat`"),
    ):
        built = ProcessLab(tmp_path, network=network)
        built.members["prometheus"] = LabProcess("prometheus", "prometheus", "127.0.0.1:1", [])
        faults = LabFaults(built, 1)
        faults.check(known[fits])
        with pytest.raises(UsageError, match=message):
            faults.check(known[not_this])


@pytest.mark.slow
def test_a_lab_behind_nat_has_one_hub_and_is_not_plain(directory: Path) -> None:
    plain = lab("up", "--nat", "--plain", "--dir", directory)
    assert (plain.returncode, "--nat and --plain cannot be combined" in plain.stderr) == (2, True)
    two = lab("up", "--nat", "--hubs", 2, "--dir", directory)
    assert (two.returncode, "--nat supports one hub, not 2" in two.stderr) == (2, True)
    assert not directory.exists()
