"""Real runs of ``broker lab run``."""

import json
import signal
from contextlib import ExitStack

import psutil
import pytest

from broker.lab.experiment_plan import MAX_SIZE
from tests.cli.processes import COMMAND, Running, eventually

pytestmark = [pytest.mark.system, pytest.mark.timeout(180)]

WITHOUT_ROOT = ("unshare", "--map-user=1000", "--map-group=1000", *COMMAND)
"""Runs the command as a user without capabilities who can still read the source tree."""
WITHOUT_SYS_ADMIN = ("setpriv", "--bounding-set=-sys_admin", "--inh-caps=-all", *COMMAND)


@pytest.fixture
def scratch(tmp_path):
    """The directory for the experiments' temporary files."""
    (tmp_path / "scratch").mkdir()
    return tmp_path / "scratch"


@pytest.fixture
def start(tmp_path, scratch):
    with ExitStack() as stack:
        started = []

        def start(arguments, command=COMMAND):
            errors = tmp_path / f"{len(started)}.errors"
            run = Running(
                "lab", "run", *arguments.split(), errors=errors, command=command, cwd=tmp_path, TMPDIR=str(scratch)
            )
            started.append(stack.enter_context(run))
            return run

        yield start


def wait_until_publishing(run):
    eventually(lambda: "publishing" in run.errors or run.process.poll() is not None)
    return psutil.Process(run.process.pid).children()


@pytest.mark.extended
def test_carriers_are_compared_on_the_planned_network(start, tmp_path):
    run = start(
        "--nodes 10 --rate 20 --duration 1s --size 2kB --hub-uplink 2mbit --delay 50ms --loss 2% --nat 20% "
        "--carrier stream,gossip --expect p99<1m --output result.json",
        WITHOUT_ROOT,
    )
    text = run.stdout.read().decode()
    assert run.end() == 0, text + run.errors
    assert [line.split()[:4] for line in text.splitlines()[4:6]] == [
        [carrier, "100%", "0", "0"] for carrier in ("stream", "gossip")
    ]
    assert "gossip (2/2): publishing" in run.errors
    document = json.loads((tmp_path / "result.json").read_text())
    stream, gossip = document["results"]
    assert document["passed"]
    assert stream["delivered"] == gossip["delivered"] == 200
    assert (stream["on_gossip"], stream["verdicts"]) == (0, {"complete": 10})
    assert gossip["on_gossip"] > 0
    # Lower bounds that the network sets: two hops, and 300 kB (compressed) through 2 Mbit/s, due by 0.95 s.
    assert stream["p50_seconds"] > 0.1
    assert stream["max_seconds"] > 1.2 - 0.95
    assert 300_000 < stream["hub_bytes"] <= (stream["seconds"] + 0.2) * 250_000
    assert stream["packets_dropped"]["loss"] > 0


def test_gossip_crosses_the_line_of_a_site_once_and_streams_once_for_each_node(start, tmp_path):
    """The second carrier reuses the namespace of the first, as in a container."""
    run = start(
        "--nodes 9 --sites 2 --site-downlink 4mbit --site-uplink 1mbit --hub-uplink 100mbit --delay 10ms "
        "--rate 20 --duration 0.5s --size 10kB --carrier stream,gossip --output result.json",
        ("unshare", "--net", *WITHOUT_SYS_ADMIN),
    )
    text = run.stdout.read().decode()
    assert run.end() == 0, text + run.errors
    assert "sites 2 (uplink 1mbit, downlink 4mbit)" in text
    assert "The busiest site's downlink carried: stream " in text
    stream, gossip = json.loads((tmp_path / "result.json").read_text())["results"]
    copy = 75_000  # the padding is random base64, which compresses to three quarters
    assert [site["nodes"] for site in stream["sites"]] == [5, 4]
    assert all(site["down_bytes"] > site["nodes"] * copy for site in stream["sites"])
    assert stream["max_seconds"] > 0.75 - 0.45, "five copies take 0.75 s at 4 Mbit/s, and the last is due after 0.45 s"
    assert all(copy < site["down_bytes"] < 250_000 and site["up_bytes"] < 100_000 for site in gossip["sites"]), gossip


@pytest.mark.extended
def test_simultaneous_runs_fail_for_a_missed_expectation_and_for_late_events(start):
    # The first also reuses its namespace for a second network, as in a container.
    missed = start(
        "--nodes 1 --rate 5 --duration 0.4s --delay 0 --carrier stream,auto --expect auto:hub-bytes<1kB --json",
        ("unshare", "--net", *WITHOUT_SYS_ADMIN),
    )
    # The publisher's send buffer fills up, so that most events are never sent.
    late = start("--nodes 1 --size 500kB --duration 0.5s --node-uplink 10kbit --wait 0.5s --carrier stream --json")
    stream, auto = missed.row()["results"]
    assert (missed.end(), stream["failures"], auto["delivered"]) == (1, [], 2)
    assert [failure.partition(",")[0] for failure in auto["failures"]] == ["expected auto:hub-bytes<1kB"]
    [row] = late.row()["results"]
    assert (late.end(), row["delivered"], row["late"], row["lost"], row["false_complete"]) == (1, 0, 50, 0, 0)
    assert row["p50_seconds"] is None


@pytest.mark.extended
def test_events_that_leave_the_hubs_ring_are_lost(start):
    """The ring holds 64 of the 100 events, and the uplink carries one a second, so a slow publisher overruns it too."""
    run = start(
        f"--nodes 1 --size {MAX_SIZE} --rate 200 --duration 0.5s --hub-uplink 8mbit --delay 0 --wait 40s "
        "--carrier stream --json"
    )
    [row] = run.row()["results"]
    assert run.end() == 1
    assert row["lost"] > 0, row
    assert (row["delivered"] + row["late"] + row["lost"], row["false_complete"]) == (100, 0)


@pytest.mark.extended
def test_a_signal_or_a_dead_hub_leaves_nothing_behind(start, scratch):
    interrupted, terminated, crashed = runs = [start("--nodes 1 --rate 5 --duration 2m") for _ in range(3)]
    children = [wait_until_publishing(run) for run in runs]
    next(child for child in children[2] if "hub" in child.cmdline()).kill()
    assert [interrupted.end(signal.SIGINT), terminated.end(signal.SIGTERM), crashed.end()] == [130, 130, 3]
    assert "error: the stream run failed: the hub process was killed" in crashed.errors
    assert [[child.is_running() for child in own] for own in children] == [[False] * 4] * 3
    assert list(scratch.iterdir()) == []


def test_a_namespace_that_has_a_network_is_left_alone(start):
    with_address = 'ip tuntap add own mode tun && ip address add 192.0.2.1/32 dev own && exec "$@"'
    run = start("--nodes 1", ("unshare", "--net", "sh", "-c", with_address, "sh", *WITHOUT_SYS_ADMIN))
    assert run.end() == 2
    assert "--network none --cap-add NET_ADMIN" in run.errors
