"""The demo: as lines of JSON, as text, on a terminal; and when its port is taken."""

from __future__ import annotations

import json
import signal
import socket
import subprocess
from pathlib import Path

import psutil
import pytest

from tests.cli.processes import broker, cli, environment, rows
from tests.cli.rig import Start, on_terminal

pytestmark = pytest.mark.slow

FREE = ("--http", "127.0.0.1:0")


def test_a_demo_shows_calls_and_events(start: Start) -> None:
    demo, seen = start("demo", "--spokes", 2, "--json", *FREE), []
    awaited = {"host.host-1.load", "host.host-2.load", "host.load", "host.memory"}
    while awaited:
        seen.append(row := demo.row())
        awaited -= {row.get("type"), row.get("operation")}
    demo.process.send_signal(signal.SIGINT)
    ready, *happenings, summary = seen + demo.rest()
    assert (demo.end(), demo.errors) == (130, "")
    assert ready["event"] == "ready"
    assert ready["ticket"].startswith("hub1")
    events = [row for row in happenings if "type" in row]
    assert {row["type"] for row in events} == {"host.host-1.load", "host.host-2.load"}
    assert [row for row in happenings if "error" in row] == []
    calls = {row["operation"]: row for row in happenings if row.get("event") == "call"}
    assert calls["host.memory"]["output"]["total"] == psutil.virtual_memory().total
    assert all(row["ms"] > 0 for row in calls.values())
    assert summary["event"] == "summary"
    assert (summary["events"], summary["failed_calls"], summary["verdicts"]) == (len(events), 0, ["complete"])


def test_a_demo_broadcasts_by_gossip_and_says_what_the_hub_saved(start: Start) -> None:
    demo = start("demo", "--spokes", 1, "--json", *FREE)
    # Forming the swarm can cost more than the first broadcasts save.
    while (row := demo.row()).get("event") != "broadcast" or (row["saved_bytes"] <= 0 and row["version"] < 5):
        pass
    assert row["received"] == row["subscribers"] == 20
    assert row["hub_bytes"] > 0
    assert row["saved_bytes"] == row["gossip_bytes"] - row["hub_bytes"] > 0
    demo.process.send_signal(signal.SIGINT)
    assert demo.rest()[-1]["broadcast"]["received"] == 20
    assert (demo.end(), demo.errors) == (130, "")


def test_a_demo_names_an_offline_device_which_then_catches_up(start: Start) -> None:
    demo = start("demo", "--spokes", 1, *FREE)
    results = (line.decode() for line in demo.stdout if line.startswith(b"fleet.config"))
    assert "#1: 20 of 20" in next(results)
    assert "; device-2 is offline" in next(results)
    assert "#2: 20 of 20" in next(results)
    assert (demo.end(signal.SIGINT), demo.errors) == (130, "")


@pytest.mark.extended
@pytest.mark.timeout(120)
def test_make_demo_ends_by_itself_without_a_terminal() -> None:
    command = ["make", "--old-file=.venv/.extension", "demo", f"ARGS={' '.join(FREE)}"]
    shown = subprocess.check_output(command, cwd=Path(__file__).parents[2], stdin=subprocess.DEVNULL, text=True)
    assert "20 of 20 devices have it" in shown


def test_a_demo_in_a_pipe_is_plain() -> None:
    done = broker("demo", "--spokes", 1, "--seconds", 1.5, *FREE)
    assert (done.returncode, done.stderr) == (0, "")
    assert "\x1b" not in done.stdout
    lines = done.stdout.splitlines()
    assert [line.split()[0] for line in lines[:3]] == ["hub", "ticket", "metrics"]
    assert "#invite=" not in done.stdout
    assert lines[-1].endswith(" ms")


def test_a_demo_is_interrupted(start: Start) -> None:
    demo = start("demo", "--spokes", 1, "--json", *FREE)
    assert demo.row()["event"] == "ready"
    while "type" not in demo.row():
        pass
    demo.process.send_signal(signal.SIGINT)
    assert demo.rest()[-1]["event"] == "summary"
    assert demo.end() == 130
    assert demo.errors == ""


def test_a_demo_takes_another_port_when_its_own_is_taken(monkeypatch) -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        address = f"127.0.0.1:{taken.getsockname()[1]}"
        monkeypatch.setattr("broker.cli.demo.HTTP", address)
        done = cli("demo", "--spokes", 1, "--seconds", 1, "--json")
        assert done.returncode == 0, done.stderr
        assert rows(done.stdout)[0]["http"] not in (address, None)
        assert cli("demo", "--seconds", 1, "--http", address).returncode == 3


def test_a_demo_on_a_terminal() -> None:
    status, shown = on_terminal("demo", "--spokes", 2, "--seconds", 3, *FREE, env=environment())
    assert status == 0
    assert "\x1b[" in shown
    for word in ("ticket", "hub1", "/metrics", "/#invite=", "20 devices", "complete", "p50"):
        assert word in shown
    assert "Traceback" not in shown


def test_commands_on_a_terminal(start: Start, tmp_path: Path) -> None:
    hub = start("hub", "--open", "--http", "off", "--json")
    ticket = hub.row()["ticket"]
    env = environment()
    file = tmp_path / "e.ndjson"
    file.write_text("".join(f'{{"n": {n}}}\n' for n in range(1_000)))
    status, shown = on_terminal("pub", ticket, "a.b", "--file", file, env=env)
    assert (status, "1,000 event(s) on a.b" in shown) == (0, True)
    status, shown = on_terminal("sub", ticket, "a.*", "--since", "start", "--count", 3, "--check", env=env)
    assert status == 0
    assert "Verdicts" in shown
    status, shown = on_terminal("call", ticket, "hub.topics", env=env)
    assert (status, '"topic"' in shown) == (0, True)
    status, shown = on_terminal("call", ticket, "hub.topics", "--json", env=env)
    assert json.loads(shown)[0]["topic"] == "a.b"
    status, shown = on_terminal("bench", ticket, "--calls", 100, "--events", 100, "--subscribers", 2, env=env)
    assert status == 0
    assert "deliveries/s to " in shown.replace("\x1b[0m", "")
