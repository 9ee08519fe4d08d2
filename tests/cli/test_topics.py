"""pub and sub, across processes."""

from __future__ import annotations

import json
import signal
import subprocess
import time
import urllib.request
from pathlib import Path

import pytest

from broker.spoke.draining import LEAVE_TIMEOUT
from tests.cli.processes import COMMAND, TIMEOUT, Running, broker, cli, environment, eventually, rows
from tests.cli.rig import Start, subscribe

pytestmark = [pytest.mark.slow, pytest.mark.timeout(180)]  # up to a dozen processes, one after the other

LINES = 20_000


@pytest.fixture(scope="module")
def events(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A file of events, one a line."""
    path = tmp_path_factory.mktemp("events") / "orders.ndjson"
    path.write_text("".join(f'{{"id": {n}, "name": "Zoë", "total": {n / 4}}}\n' for n in range(LINES)))
    return path


def metric(hub: Running, name: str) -> float:
    with urllib.request.urlopen(f"http://{hub.ready['http']}/metrics", timeout=TIMEOUT) as response:
        lines = response.read().decode().splitlines()
    return sum(float(line.rpartition(" ")[2]) for line in lines if line.startswith(name + "{"))


def test_a_file_reaches_three_subscribers_complete(start: Start, hub: Running, events: Path, tmp_path: Path) -> None:
    outputs = [tmp_path / name for name in "abc"]
    subs = [
        subscribe(start, hub, "orders.*", "--count", LINES, "--check", "--json", output=output) for output in outputs
    ]
    done = broker("pub", hub.ticket, "orders.created", "--file", events, "--json")
    assert done.returncode == 0, done.stderr
    published = json.loads(done.stdout)
    assert set(published) == {"event", "count", "first_seq", "last_seq", "epoch", "author"}
    assert (published["event"], published["count"]) == ("published", LINES)
    assert (published["first_seq"], published["last_seq"]) == (1, LINES)
    for sub, output in zip(subs, outputs, strict=True):
        assert sub.end() == 0, sub.errors
        *received, verdict = rows(output.read_text())
        assert [row["detail"]["id"] for row in received] == list(range(LINES))
        assert received[0]["type"] == "orders.created"
        assert received[0]["meta"]["author"] == published["author"]
        assert {
            key: verdict[key] for key in ("event", "topic", "author", "epoch", "received", "duplicates", "lost")
        } == {
            "event": "verdict",
            "topic": "orders.created",
            "author": published["author"],
            "epoch": published["epoch"],
            "received": LINES,
            "duplicates": 0,
            "lost": [],
        }
        assert (verdict["verdict"], verdict["repaired"]) == ("complete", 0)
    assert metric(hub, "broker_events_published_total") == LINES
    assert metric(hub, "broker_events_delivered_total") == 3 * LINES
    assert metric(hub, "broker_events_lost_total") == 0


def test_one_event(start: Start, hub: Running) -> None:
    sub = subscribe(start, hub, "a.>", "b", "--count", 3)
    for topic, data in (("a.x", '{"n": 1}'), ("b", '"text"'), ("a.y.z", None)):
        args = [data] if data is not None else []
        done = broker("pub", hub.ticket, topic, *args)
        assert (done.returncode, json.loads(done.stdout)["count"]) == (0, 1)
    received = [(row["type"], row["detail"]) for row in sub.rest()]
    assert received == [("a.x", {"n": 1}), ("b", "text"), ("a.y.z", None)]
    assert sub.end() == 0


def test_events_from_stdin_as_they_come(start: Start, hub: Running) -> None:
    sub = subscribe(start, hub, "live.*", "--count", 2)
    pub = start("pub", hub.ticket, "live.data", "--file", "-")
    assert pub.process.stdin is not None
    pub.process.stdin.write(b"1\n")
    pub.process.stdin.flush()
    assert sub.row()["detail"] == 1  # while pub still waits for more
    pub.process.stdin.write(b"\n2")  # a blank line is skipped; the last line needs no newline
    pub.process.stdin.close()
    assert sub.row()["detail"] == 2
    assert pub.row()["count"] == 2
    assert pub.end() == 0


def test_a_bad_line_is_reported_with_a_summary_of_earlier_ones(hub: Running, tmp_path: Path) -> None:
    file = tmp_path / "e.ndjson"
    file.write_text('1\n2\n\n{"a": \n5\n')
    done = broker("pub", hub.ticket, "a.b", "--file", file, "--json")
    assert done.returncode == 2
    assert done.stderr.startswith(f"error: {file}:4: not JSON: ")
    assert len(done.stderr.splitlines()) <= 3
    assert json.loads(done.stdout)["count"] == 2


def test_count_does_not_wait_for_lost_events(start: Start, tmp_path: Path) -> None:
    ticket = start("hub", "--open", "--http", "off", "--json", BROKER_TOPICS_RING_EVENTS="16").row()["ticket"]
    file = tmp_path / "e.ndjson"
    file.write_text("".join(f"{n}\n" for n in range(1, 101)))
    assert broker("pub", ticket, "a.b", "--file", file).returncode == 0
    done = cli("sub", ticket, "a.b", "--since", "start", "--count", 100)
    assert [row["detail"] for row in rows(done.stdout)] == list(range(85, 101))
    assert (done.returncode, "16 of 100 events arrived" in done.stderr) == (1, True)
    fewer = cli("sub", ticket, "a.b", "--since", "start", "--count", 90, "--check")
    assert [row.get("detail") for row in rows(fewer.stdout)] == [*range(85, 101), None]
    assert (fewer.returncode, rows(fewer.stdout)[-1]["lost"]) == (1, [[1, 84]])
    enough = cli("sub", ticket, "a.b", "--since", "start", "--count", 16)
    assert [row["detail"] for row in rows(enough.stdout)] == list(range(85, 101))
    assert enough.returncode == 0
    assert "84 events of a.b are lost: the hub no longer has them" in enough.stderr


def test_since_replays_past_events(hub: Running, tmp_path: Path) -> None:
    file = tmp_path / "e.ndjson"
    file.write_text("".join(f"{n}\n" for n in range(1, 11)))
    broker("pub", hub.ticket, "past.one", "--file", file)
    start = rows(cli("sub", hub.ticket, "past.*", "--since", "start", "--count", 10).stdout)
    assert [row["detail"] for row in start] == list(range(1, 11))
    later = rows(cli("sub", hub.ticket, "past.one", "--since", "8", "--count", 3, "--check").stdout)
    assert [row.get("detail") for row in later] == [8, 9, 10, None]
    assert later[-1]["verdict"] == "complete"
    none = cli("sub", hub.ticket, "past.one", "--seconds", 0.3)
    assert (none.returncode, none.stdout) == (0, "")


def test_an_interrupted_subscriber_prints_its_verdict(start: Start, hub: Running) -> None:
    sub = subscribe(start, hub, "a.b", "--check")
    cli("pub", hub.ticket, "a.b", "1")
    assert sub.row()["detail"] == 1
    sub.process.send_signal(signal.SIGINT)
    assert [row["event"] for row in sub.rest()] == ["verdict"]
    assert sub.end() == 130
    assert "Traceback" not in sub.errors


def test_an_interrupted_publisher_prints_its_summary(start: Start, hub: Running) -> None:
    sub = subscribe(start, hub, "a.b", "--count", 1)
    pub = start("pub", hub.ticket, "a.b", "--file", "-")
    assert pub.process.stdin is not None
    pub.process.stdin.write(b"1\n")
    pub.process.stdin.flush()
    sub.row()
    pub.process.send_signal(signal.SIGINT)
    assert pub.row()["count"] == 1
    assert pub.end() == 130


def test_rate_limits_publishing(hub: Running, tmp_path: Path) -> None:
    file = tmp_path / "e.ndjson"
    file.write_text("1\n" * 50)
    broker("pub", hub.ticket, "slow.one", "--file", file, "--rate", 100)
    stamps = [row["meta"]["ts"] for row in rows(cli("sub", hub.ticket, ">", "--since", "start", "--count", 50).stdout)]
    assert 400 <= stamps[-1] - stamps[0] < 5_000


def test_a_closed_stdout_ends_a_busy_subscriber(hub: Running, tmp_path: Path, events: Path) -> None:
    broker("pub", hub.ticket, "orders.x", "--file", events)
    errors = tmp_path / "errors"
    with (
        errors.open("wb") as stderr,
        subprocess.Popen(
            [*COMMAND, "sub", hub.ticket, "orders.x", "--since", "start"],
            stdout=subprocess.PIPE,
            stderr=stderr,
            env=environment(),
        ) as sub,
    ):
        assert sub.stdout is not None
        assert sub.stdout.readline()
        sub.stdout.close()
        assert sub.wait(TIMEOUT) == 0
    assert errors.read_text() == ""


def test_a_closed_stdout_ends_an_idle_command(start: Start, hub: Running) -> None:
    serve = start("serve", hub.ticket, "--exec-stream", "one.item=sh -c 'echo 1; sleep 1000'", "--json")
    assert serve.row()["event"] == "ready"
    sub = subscribe(start, hub, "a.b")
    assert cli("pub", hub.ticket, "a.b", "1").returncode == 0
    for reading in (sub, start("call", hub.ticket, "one.item", "--stream")):
        reading.row()
        reading.stdout.close()
        assert (reading.process.wait(TIMEOUT), "error" in reading.errors) == (0, False)


def test_a_subscriber_that_pauses_gets_everything(start: Start, hub: Running, events: Path) -> None:
    """A full pipe stops the subscriber, not its connection: the hub keeps what it will ask for."""
    sub = subscribe(start, hub, "orders.*", "--count", LINES, "--check", "--max-block", "60")
    pub = start("pub", hub.ticket, "orders.y", "--file", events)
    first = sub.row()  # then nothing is read until backpressure stops the publisher
    assert first["detail"]["id"] == 0
    received = sub.rest()
    assert len(received) == LINES
    assert received[-1]["verdict"] == "complete"
    assert pub.row()["count"] == LINES
    assert (sub.end(), pub.end()) == (0, 0)


def restart(start: Start, data: Path) -> Running:
    hub = start("hub", "--open", "--http", "off", "--data", data, "--config", f"{data}.toml", "--json")
    hub.ready = hub.row()
    return hub


def test_a_last_value_with_its_key_and_time_to_live(hub: Running) -> None:
    assert cli("pub", hub.ticket, "state.a", "0", "--ttl", "-1").returncode == 2
    assert cli("pub", hub.ticket, "state.a", "1", "--ttl", "600", "--event-key", "k").returncode == 0
    (row,) = rows(cli("sub", hub.ticket, "state.*", "--since", "last", "--count", "1", "--json").stdout)
    assert (row["detail"], row["meta"]["key"], row["meta"]["ttl"]) == (1, "k", 600)


@pytest.mark.parametrize("engine", ["memory", "sqlite"])
def test_a_ticket_outlives_a_hub_that_was_killed(start: Start, tmp_path: Path, events: Path, engine: str) -> None:
    (tmp_path / "data.toml").write_text(f'store.engine = "{engine}"')
    hub = restart(start, tmp_path / "data")
    spoke = start("serve", hub.ticket, "--exec", "a.b=echo 1", "--json")
    spoke.row()
    outputs = [tmp_path / name for name in "ab"]
    subs = [subscribe(start, hub, "orders.*", "--count", LINES, "--check", output=output) for output in outputs]
    pub = start("pub", hub.ticket, "orders.created", "--file", events, "--rate", 8_000)
    eventually(lambda: all(output.stat().st_size > 100_000 for output in outputs))
    hub.end(signal.SIGKILL)
    again = restart(start, tmp_path / "data")
    assert again.ready["ticket"] == hub.ready["ticket"]
    assert pub.row()["count"] == LINES
    assert pub.end() == 0, pub.errors
    for sub, output in zip(subs, outputs, strict=True):
        assert sub.end() == (engine == "memory"), sub.errors
        *received, verdict = rows(output.read_text())
        assert [row["detail"]["id"] for row in received] == list(range(LINES))
        assert (verdict["received"], verdict["lost"], verdict["missing"]) == (LINES, [], [])
        if engine == "memory":
            assert (verdict["subscription"], verdict["why"][:18]) == ("unknown", "the hub was killed")
    eventually(lambda: cli("call", again.ticket, "a.b").stdout == "1\n")
    assert again.end(signal.SIGTERM) == 0


def test_lines_of_a_pipe_need_no_flag(start: Start, hub: Running, tmp_path: Path) -> None:
    sub = subscribe(start, hub, "a.b", "--count", 4)
    assert json.loads(broker("pub", hub.ticket, "a.b", input="1\n2\n").stdout)["count"] == 2
    (tmp_path / "f").write_text("3\n")
    with (tmp_path / "f").open() as file:
        subprocess.run([*COMMAND, "pub", hub.ticket, "a.b"], stdin=file, env=environment(), check=True)
    assert json.loads(broker("pub", hub.ticket, "a.b").stdout)["count"] == 1
    assert [row["detail"] for row in sub.rest()] == [1, 2, 3, None]


def test_an_oversized_line_is_reported_with_a_summary_of_earlier_ones(hub: Running) -> None:
    done = broker("pub", hub.ticket, "a.b", "--json", input=f'1\n\n2\n"{"x" * 2_000_000}"\n5\n')
    assert done.returncode == 1
    assert done.stderr.startswith("error: <stdin>:4: ")
    assert len(done.stderr.splitlines()) <= 3
    assert json.loads(done.stdout)["count"] == 2


@pytest.mark.parametrize(("signals", "input_ended"), [(0, False), (1, False), (1, True), (2, False)])
def test_a_publisher_waits_for_a_frozen_hub_until_its_timeout(
    start: Start, hub: Running, signals: int, input_ended: bool
) -> None:
    """The wait is --timeout without a signal, --drain-timeout after one, and zero after a second one."""
    times = ("--timeout", 0.5 if signals == 0 else 60, "--drain-timeout", 0.5 if signals == 1 else 60)
    pub = start("pub", hub.ticket, "a.b", "--file", "-", *times)
    assert pub.process.stdin is not None
    pub.process.stdin.write(b"1\n")
    pub.process.stdin.flush()
    eventually(lambda: cli("ls", hub.ticket, "topics", "--json").stdout != "")
    hub.process.send_signal(signal.SIGSTOP)
    try:
        pub.process.stdin.write(b"2\n3\n")
        pub.process.stdin.flush()
        if input_ended:
            pub.process.stdin.close()
        time.sleep(0.3)  # it has read them, and two signals at once would be one
        for _ in range(signals):
            pub.process.send_signal(signal.SIGTERM)
            time.sleep(0.3)
        pub.process.stdin.close()
        began = time.monotonic()
        assert pub.end() == (130 if signals == 2 else 3)
        assert time.monotonic() - began < LEAVE_TIMEOUT
    finally:
        hub.process.send_signal(signal.SIGCONT)
    assert "closing with 2 unacknowledged events, which may be lost (topic 'a.b', seq 2 to 3)" in pub.errors
    assert "Traceback" not in pub.errors


def test_a_disconnected_publisher_reports_what_may_be_lost(start: Start, tmp_path: Path) -> None:
    hub = start("hub", "--open", "--http", "off", "--json")
    hub.ready = hub.row()
    sub = subscribe(start, hub, "a.b", "--count", 1)
    pub = start("pub", hub.ticket, "a.b", "--timeout", 0.5, "--log-level", "info")
    assert pub.process.stdin is not None
    pub.process.stdin.write(b"1\n")
    pub.process.stdin.flush()
    assert sub.row()["detail"] == 1
    hub.end(signal.SIGKILL)
    eventually(lambda: "connecting again" in pub.errors)
    pub.process.stdin.write(b"2\n3\n")
    pub.process.stdin.close()
    assert pub.end() == 3
    error = pub.errors.partition("error: ")[2]
    assert " of 3 events on a.b are not acknowledged and may be lost: from seq " in error
    assert "while this spoke runs" not in error
    assert "broker ls" not in error, "there is no hub that could answer"
