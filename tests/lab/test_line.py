"""Emulated lines: their variables, the step ``shape``, and their effect on real packets between two namespaces.

tests/testbed tests them in containers.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path
from unittest.mock import Mock

import psutil
import pytest

from broker.errors import UsageError
from broker.lab import line
from broker.lab.faults import LabFaults
from broker.lab.network import Network
from broker.lab.process_lab import LabProcess, ProcessLab
from broker.lab.scenario import Step, scenarios
from tests.cli.processes import eventually

PROBE = str(Path(__file__).with_name("line_probe.py"))
LISTEN = "import socket; held = [socket.create_server(('', port)) for port in (9464, 6379)]; print('up'); input()"
CONNECT = "import socket, sys; socket.create_connection((sys.argv[1], int(sys.argv[2])), timeout=0.5)"
Start = Callable[..., subprocess.Popen[str]]


@pytest.mark.parametrize(
    ("name", "value", "message"),
    [
        ("SPOKE_LOSS", "150%", "at most 100%"),
        ("SPOKE_LOSS", "0.02", "a percentage"),
        ("SPOKE_DELAY", "fast", "a time with a unit"),
        ("HUB_DELAY", "80", "a time with a unit"),
        ("HUB_DELAY", "-5ms", "a time with a unit"),
        ("GUEST_DELAY", "2s", "at most 1s"),
        ("GUEST_LOSS", "nan", "a percentage"),
        ("HUB_UPLINK", "10MB", "bits per second"),
        ("MINE_UPLINK", "0", "at least 1kbit"),
    ],
)
def test_a_bad_variable_is_named(
    name: str, value: str, message: str, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setenv("TESTBED_LINE", "MINE")
    assert line.main("--check") == 0
    monkeypatch.setenv(name, value)
    assert line.main("--check") == 2
    assert f"{name} must be {message}" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("step", "message"),
    [
        ('shape = "spokes"', "step 1: shape changes nothing"),
        ('shape = "spokes", loss = "150%"', "step 1: loss must be at most 100%"),
        ('shape = "spokes", delay = "80"', "step 1: delay must be a time with a unit"),
        ('shape = "spokes", uplink = ""', "step 1: uplink must be bits per second"),
        ('lose = "hub1", delay = "80ms"', "lose does not accept delay"),
    ],
)
def test_a_bad_step_is_refused_when_the_file_is_read(step: str, message: str, tmp_path: Path) -> None:
    (file := tmp_path / "own.toml").write_text(f'[own]\ntext = "t"\nlinks = true\nsteps = [{{{step}}}, {{see = "up"}}]')
    with pytest.raises(UsageError, match=message):
        scenarios(file)


@pytest.fixture
def network() -> Iterator[Network]:
    network = Network(f"l{os.getpid() % 4096:03x}", "10.94.4")
    try:
        network.up()
        for host in ("near", "far"):
            network.add(host)
        yield network
    finally:
        network.down()


@pytest.fixture
def start(network: Network) -> Iterator[Start]:
    """Starts Python on a host, and returns after its first line of output. The probe's far end is running."""
    with ExitStack() as stack:

        def start(host: str, *arguments: str, **variables: str) -> subprocess.Popen[str]:
            command, env = network.command(host, sys.executable, "-u", *arguments), os.environ | variables
            process = subprocess.Popen(command, env=env, stdin=-1, stdout=-1, stderr=subprocess.STDOUT, text=True)
            stack.enter_context(process)
            stack.callback(process.kill)
            assert process.stdout is not None
            first = process.stdout.readline()
            assert first.startswith(("up", "line: delay")), first
            return process

        start("far", PROBE)
        yield start


def measure(network: Network) -> dict[str, float]:
    command = network.command("near", sys.executable, PROBE, network.address("far"))
    return json.loads(subprocess.run(command, stdout=subprocess.PIPE, check=True, timeout=60).stdout)


def connects(network: Network, source: str, target: str, port: int) -> bool:
    command = network.command(source, sys.executable, "-c", CONNECT, network.address(target), str(port))
    return subprocess.run(command, capture_output=True, check=False, timeout=60).returncode == 0


@pytest.mark.system
def test_variables_shape_a_line_and_requests_override_them_until_released(
    network: Network, start: Start, tmp_path: Path
) -> None:
    variables = {"TESTBED_LINE": "SPOKE", "SPOKE_DELAY": "50ms", "SPOKE_UPLINK": "1Mbit"}
    emulator = start("near", "-m", "broker.lab.line", str(tmp_path), **variables)
    requests, near = line.LineRequests(tmp_path), [network.address("near")]
    requests.send(near, {"loss": "100%"})
    requests.wait(near)
    for host in ("near", "far"):
        start(host, "-c", LISTEN)
    assert connects(network, "far", "near", 9464), "a scrape"
    assert connects(network, "near", "far", 6379), "Redis"
    assert not connects(network, "near", "far", 9464), "a WebSocket to a hub crosses the line"

    requests.release()
    assert emulator.stdout is not None
    assert "line: delay 50ms, uplink 1Mbit\n" in emulator.stdout
    found = measure(network)
    assert found["rtt"] >= 0.1
    assert found["lost"] == 0
    assert found["mbit"] < 1.5

    psutil.Process(emulator.pid).children()[0].kill()
    assert emulator.wait(30) == 1
    log = emulator.stdout.read()
    assert "by the full uplink" in log
    assert "the packet router ended with status -9" in log


@pytest.mark.system
@pytest.mark.usefixtures("start")
def test_a_step_shapes_a_member_of_a_lab_until_it_is_mended(network: Network, tmp_path: Path) -> None:
    lab = ProcessLab(tmp_path, network=network)
    (tmp_path / "data").mkdir()
    lab.members = {name: LabProcess(name, "misfit", "", []) for name in ("near", "prometheus")}
    faults, before = LabFaults(lab, 1), set(psutil.Process().children())
    try:
        faults.apply(Step(shape="all", delay="100ms"), Mock())
        faults.apply(Step(shape="near", loss="20%"), Mock())
        found = measure(network)
        assert found["rtt"] >= 0.2
        assert 0.24 < found["lost"] < 0.5, "a round trip can be lost in both directions: 36%"
    finally:
        faults.apply(Step(mend=True), Mock())
    found = measure(network)
    assert (found["rtt"] < 0.2, found["lost"]) == (True, 0)

    faults.apply(Step(shape="near", delay="1ms"), Mock())
    (emulator,) = set(psutil.Process().children()) - before
    emulator.kill()
    eventually(lambda: emulator.status() == psutil.STATUS_ZOMBIE and emulator.num_threads() == 1)
    with pytest.raises(UsageError, match="the emulated line of near ended early"):
        faults.apply(Step(mend=True), Mock())
