"""The benchmark command with real servers, at a tiny size."""

import json
import os
import subprocess
import sys
import time
from contextlib import suppress
from pathlib import Path

import psutil
import pytest

pytestmark = [pytest.mark.system, pytest.mark.timeout(300), pytest.mark.extended]
ROOT = Path(__file__).resolve().parents[2]
COMMAND = [sys.executable, "-m", "benchmarks", "--rounds", "1"]
OLD_HUB = [sys.executable, "-m", "benchmarks.old", "--devices", "60", "--redis-depth", "100", "--rate", "20"]
KEEPS_EVERYTHING = """
import sys
if "broker" not in sys.orig_argv:
    from benchmarks.many import measure as many, server
    from benchmarks.old import hub, measure as old
    server.HUB = server.HUB.replace("{depth}", "0")
    hub.RULE = hub.RULE.replace("{age}", "0")
    many.DELETION_SECONDS = old.CATCH_UP_TIMEOUT = 0
"""
LOSES_A_MESSAGE = """
import sys
if "benchmarks.ordinary.runner" in sys.orig_argv:
    from benchmarks.ordinary.our_client import OurClient
    from benchmarks.ordinary.turn import Turn
    publish, measure = OurClient.publish, Turn.measure

    async def publish_all_but_one(self, topic, message):
        if message["id"] != 3:
            await publish(self, topic, message)

    def measure_without_waiting_for_it(self, senders, receivers, due, *rest):
        return measure(self, senders, receivers, due - 1, *rest)

    OurClient.publish, Turn.measure = publish_all_but_one, measure_without_waiting_for_it
"""


def run(*arguments):
    done = subprocess.run([*COMMAND, *arguments], cwd=ROOT, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    return [json.loads(line) for line in done.stdout.splitlines()[1:]], done.stderr


def test_every_system_calls_and_works_off_a_backlog():
    figures, tables = run("call1", "group", "--scale", "0.002", "--loop", "uvloop")
    assert [(one["row"], one["system"], sorted(one["cpu_us"])) for one in figures] == [
        *(("call1", system, ["caller", "server", "service"]) for system in ("ours", "nats", "redis")),
        *(("group", system, ["server", "worker"]) for system in ("ours", "jetstream", "redis")),
    ]
    assert all(one["switches"]["server"] > 0 for one in figures if one["row"] == "call1")
    assert "### Ordinary use on uvloop" in tables


def test_iroh_is_compared_with_websocket_and_the_hub_with_bare_ones():
    _, tables = run("transports-connect", "transports-bare-call", "--scale", "0.01")
    assert "| Row | Workload | Unit | Ours | Ours over WebSocket |" in tables
    assert "| Ours over WebSocket | Bare aiohttp | Bare picows |" in tables


def test_a_missing_message_fails_the_run_whether_subscribers_decode_or_count(tmp_path):
    (tmp_path / "sitecustomize.py").write_text(LOSES_A_MESSAGE)
    command = [*COMMAND, "fanout", "native", "--subscribers", "1", "--scale", "0.001", "--systems", "ours"]
    environment = os.environ | {"PYTHONPATH": f"{tmp_path}{os.pathsep}{ROOT}"}
    done = subprocess.run(command, cwd=ROOT, env=environment, capture_output=True, text=True)
    assert done.returncode == 1
    assert "fanout1, ours: 1 missing\n" in done.stderr
    assert "native1, ours: 1 missing\n" in done.stderr


def test_a_fleet_comes_back_to_each_server_and_misses_nothing():
    figures, tables = run("many", "--spokes", "6", "--scale", "0.05")
    assert [(one["deliveries"], one["missing"], one["failures"]) for one in figures[:4]] == [(66, 0, [])] * 4
    assert "| Measurement | 6 over WebSocket | 6 over iroh | 6 on Mosquitto | 6 on JetStream |" in tables
    assert all(one["readings_write_iops"] > 0 for one in figures[:2])
    sizes = {one["day"]: one["kb"] for one in figures[4:]}
    assert 0 < sizes[365] < 1.25 * sizes[30]


def test_a_fleet_s_run_fails_if_retention_deletes_nothing(tmp_path):
    (tmp_path / "sitecustomize.py").write_text(KEEPS_EVERYTHING)
    environment = os.environ | {"PYTHONPATH": f"{tmp_path}{os.pathsep}{ROOT}"}
    for command in (
        [*COMMAND, "many-websocket", "--spokes", "2", "--scale", "0.01"],
        [*OLD_HUB, "alone", "--seconds", "4"],
    ):
        done = subprocess.run(command, cwd=ROOT, env=environment, capture_output=True, text=True)
        assert done.returncode == 1
        assert "readings were matched by 0 deletions" in done.stderr


def test_an_old_hub_is_measured_beside_each_reader_and_at_each_limit():
    parts = ["alone", "since", "device", "backup", "check", "cpu", "overload"]
    done = subprocess.run([*OLD_HUB, *parts, "--seconds", "2"], cwd=ROOT, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    figures = [json.loads(line) for line in done.stdout.splitlines()]
    assert [one["part"] for one in figures if "reader_seconds" in one] == ["since", "device", "backup", "check"]
    assert [(one["engine"], one["limit"]) for one in figures if one["part"] == "cpu" and one["deletions"]] == [
        (engine, limit) for engine in ("sqlite", "redis") for limit in ("age", "bytes")
    ]
    assert "### Retention under overload" in done.stderr


def test_batches_and_a_topic_that_is_not_stored_write_less_for_a_reading():
    command = [*OLD_HUB, "writes", "--devices", "120", "--seconds", "3"]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    single, ten, sixty, ten_events, few_topics, not_stored = map(json.loads, done.stdout.splitlines())
    assert single["written_kb"] / 3 > ten["written_kb"] > sixty["written_kb"] > not_stored["written_kb"]
    assert single["written_kb"] / 2 > ten_events["written_kb"]
    assert (few_topics["topics"], not_stored["deletions"]) == (100, 0)
    assert "### Disk writes" in done.stderr


def test_the_peak_memory_of_sending_and_receiving_a_file_is_measured():
    (small, large), tables = run("files", "--scale", "0.002")
    assert (small["size"], large["size"]) == (200_000, 600_000)
    assert all(20 < large[f"{role}_mib"] < 200 for role in ("hub", "send", "waiting", "late"))
    assert large["pieces"] > small["pieces"] > 0
    assert "| Command | MiB for 0.2 MB | MiB for 0.6 MB | Ratio |" in tables


def is_alive(process):
    with suppress(psutil.NoSuchProcess):
        return process.is_running() and process.status() != psutil.STATUS_ZOMBIE
    return False


@pytest.mark.parametrize(("system", "server"), [("ours", "hub"), ("redis", "redis-server")])
def test_a_killed_benchmark_leaves_no_process(system, server, tmp_path):
    command = [*COMMAND, "one-paced", "--scale", "10", "--systems", system]
    environment = os.environ | {"TMPDIR": str(tmp_path)}
    with subprocess.Popen(command, cwd=ROOT, env=environment, stdout=subprocess.DEVNULL) as benchmark:
        try:
            # The runner, the server, a publisher and a subscriber.
            while len(children := psutil.Process(benchmark.pid).children(recursive=True)) < 4:
                assert benchmark.poll() is None
                time.sleep(0.05)
            assert any(server in " ".join(child.cmdline()) for child in children)
        finally:
            benchmark.kill()
    deadline = time.monotonic() + 15  # an orphaned runner would end its turn after 20 s
    while (left := list(filter(is_alive, children))) and time.monotonic() < deadline:
        time.sleep(0.05)
    for process in left:
        process.kill()
    assert left == []


@pytest.mark.parametrize("arguments", ["iroh idle outage return", "iroh burst", "websocket return", "mosquitto down"])
def test_a_small_crowd_goes_through_its_phases(arguments):
    options = "--devices 4 --scale 0.005 --share 0.5 --wills"
    command = [sys.executable, "-m", "benchmarks.many.crowd", *arguments.split(), *options.split()]
    figures = json.loads(subprocess.check_output(command, cwd=ROOT))
    assert 1 < figures["connect_kb"] < (100 if "burst" in arguments else 22)  # which includes joining its swarm
    assert (figures["missing"], figures["wills"]) == (0, 0)
