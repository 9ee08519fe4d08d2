"""The parts of ``broker lab run`` that need no network: its options, its figures and its report."""

import io
import json
import math
import subprocess
import sys
import time
from dataclasses import replace

import psutil
import pytest
from rich.console import Console

from broker.cli.app import main
from broker.cli.lab_run import render
from broker.lab import experiment
from broker.lab.experiment import CpuWatch
from broker.lab.experiment_plan import Plan
from broker.lab.experiment_result import NodeRecord, Result, count_deliveries, find_failures, to_json
from broker.lab.fleet import FleetDelivery, FleetSubscriberReport
from broker.lab.quantity import BYTES, TIME

NUMBERS = range(1, 101)
DEADLINE = 1_000.0


def plan(**changes):
    options = {
        "nodes": 2, "rate": "100", "size": "1000", "duration": "1s", "wait": "5s", "hub_uplink": "5mbit",
        "node_uplink": "unlimited", "delay": "20ms", "loss": "0", "nat": "0", "carriers": ["stream,gossip"],
        "expectations": [], "sites": 0, "site_uplink": "unlimited", "site_downlink": "unlimited",
    }  # fmt: skip
    return Plan.parse(**options | changes)


def node(numbers=NUMBERS, verdict="complete", *, reported_lost=0, step=0.01, duplicates=0, error=""):
    """A node that read event N after N steps."""
    deliveries = [FleetDelivery("topic", 3, number, 0.0, number * step) for number in numbers]
    return NodeRecord(FleetSubscriberReport(deliveries, duplicates, 0, error=error), verdict, reported_lost)


def count(*nodes, deadline=DEADLINE, acknowledged=True):
    return count_deliveries(nodes, NUMBERS, deadline=deadline, acknowledged=acknowledged)


def result(carrier, *nodes, hub_bytes=1_000_000):
    return Result(
        carrier=carrier, delivery=count(*nodes), seconds=1.0, hub_bytes=hub_bytes, publisher_bytes=0,
        busiest_node_bytes=0, sites=[], on_gossip=0, packets_dropped={}, cpu_limited={}, overruns=0,
    )  # fmt: skip


def report(plan, *results):
    console = Console(file=io.StringIO(), width=200)
    console.print(render(plan, results))
    return [" ".join(line.split()) for line in console.file.getvalue().splitlines()]


def test_units_are_converted():
    parsed = plan(
        nodes=10, rate="0.5", size="4KiB", duration="2m", wait="3", hub_uplink="1.5Mbit", node_uplink="500kbit",
        delay="0.25s", loss="0.5%", nat="30%", carriers=["auto, stream", "auto"],
    )  # fmt: skip
    assert (parsed.events, parsed.size, parsed.wait, parsed.delay, parsed.loss) == (60, 4096, 3, 0.25, 0.005)
    assert (parsed.hub_uplink, parsed.node_uplink, plan().node_uplink) == (1_500_000, 500_000, None)
    assert (parsed.nodes_behind_nat, plan(nat="1%").nodes_behind_nat) == (3, 1)
    assert parsed.carriers == ("auto", "stream")


@pytest.mark.parametrize(
    ("option", "texts", "value"),
    [
        ("hub_uplink", ["8mbit", "8 MBIT", "8000kbit", ".008gbit", "8Mbit/s", "8Mbps", "1MB/s"], 8e6),
        ("hub_uplink", ["unlimited", "Unlimited"], None),
        ("size", ["2000", "2000.4", "2000B", "2 kB", "2KB", "0.002MB"], 2000),
        ("duration", ["90", "90s", "1.5m", "1m30s", " 90000 ms "], 90),
        ("delay", ["0", "0.0", "0ms"], 0),
        ("loss", ["2%", "2 %", "2.0%"], 0.02),
        ("rate", ["5", "5/s", "5 /s"], 5),
    ],
)
def test_a_value_can_be_written_in_several_ways(option, texts, value):
    assert {getattr(plan(**{option: text}), option) for text in texts} == {value}


def test_figures_are_written_in_the_nearest_unit():
    assert [TIME.format(one) for one in (0, 0.0421, 0.9999, 75)] == ["0ms", "42.1ms", "1s", "75s"]
    assert [BYTES.format(one) for one in (0, 1_030, 13_323_615)] == ["0B", "1.03kB", "13.3MB"]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ("--nodes 0", "--nodes must be from 1 to 244"),
        ("--nodes 245", "--nodes must be from 1 to 244"),
        ("--rate nan", "--rate must be a number of events per second, such as 100 or 0.5; got 'nan'"),
        ("--rate 0", "--rate must be at least"),
        ("--duration inf", "--duration must be a time"),
        ("--wait 61m", "--wait must be at most 3600s"),
        ("--size 1MiB", "--size must be at most 1.047552MB; got '1MiB'"),
        ("--hub-uplink 5", "--hub-uplink must be bits per second"),
        ("--hub-uplink 5MB", "--hub-uplink must be bits per second"),
        ("--node-uplink 0", "--node-uplink must be at least 1kbit"),
        ("--delay 20", "--delay must be a time with a unit"),
        ("--delay -1ms", "--delay must be a time with a unit"),
        ("--loss 0.01", "--loss must be a percentage"),
        ("--nat 101%", "--nat must be at most 100%"),
        ("--loss nan%", "--loss must be a percentage"),
        ("--sites -1", "--sites must be from 0 to the number of nodes, 10; got -1"),
        ("--sites 11", "--sites must be from 0 to the number of nodes, 10; got 11"),
        ("--sites 2 --site-uplink 5", "--site-uplink must be bits per second"),
        ("--sites 2 --site-downlink 0", "--site-downlink must be at least 1kbit"),
        ("--site-downlink 5mbit", "add --sites N"),
        ("--sites 2 --node-uplink 1mbit", "use --site-uplink, not --node-uplink"),
        ("--sites 2 --nat 50%", "leave out --nat"),
        ("--carrier stream,pigeon", "one or more of stream, gossip, auto; got 'pigeon'"),
        ("--carrier ,", "--carrier must be one or more"),
        ("--expect p99", "--expect must be a limit"),
        ("--expect p99>2s", "--expect must be a limit"),
        ("--expect p95<2s", "unknown figure 'p95'; use one of p50, p99, max, hub-bytes"),
        ("--expect p99<2", "the limit of --expect p99 must be a time with a unit"),
        ("--expect gossip:p99<2s --carrier stream", "names a carrier that does not run"),
        ("--nodes 100 --rate 10000", "10,000,000 deliveries, and a run can record 2,000,000"),
        ("--output missing/result.json", "--output missing/result.json cannot be written: No such file"),
        ("--output .", "--output . cannot be written: Is a directory"),
    ],
)
def test_a_bad_value_is_refused_before_anything_starts(arguments, message, capsys, monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(experiment, "prepare", lambda _: pytest.fail("the run started"))
    assert main(["lab", "run", *arguments.split()]) == 2
    assert message in capsys.readouterr().err


def test_a_fleet_that_exceeds_the_memory_limit_is_refused_and_no_output_is_touched(capsys, monkeypatch, tmp_path):
    monkeypatch.setattr(experiment, "memory_limit", lambda: 200_000_000)
    monkeypatch.setattr(experiment, "enter_user_namespace", lambda: None)
    monkeypatch.setattr(experiment, "check_requirements", lambda _: None)
    (tmp_path / "old.json").write_text("old")
    for name in ("old.json", "new.json"):
        assert main(["lab", "run", "--nodes", "200", "--output", str(tmp_path / name)]) == 2
        assert "of memory, and 200MB is available" in capsys.readouterr().err
    assert {path.name: path.read_text() for path in tmp_path.iterdir()} == {"old.json": "old"}


def test_percentiles_cover_all_nodes():
    delivery = count(node(), node(step=0.02, verdict="repaired(3)"))
    assert (delivery.delivered, delivery.late, delivery.lost, delivery.false_complete) == (200, 0, 0, 0)
    assert (delivery.p50, delivery.p99, delivery.max) == pytest.approx((0.67, 1.96, 2.0))
    assert delivery.verdicts == {"complete": 1, "repaired": 1}


def test_undelivered_events_count_as_infinitely_slow():
    delivery = count(node(range(1, 61), "pending"))
    assert (delivery.p50, delivery.p99) == (0.5, math.inf)


@pytest.mark.parametrize(
    ("record", "options", "delivered", "late", "lost", "false_complete"),
    [
        pytest.param(node(range(1, 91), "pending"), {}, 90, 10, 0, 0, id="still under way"),
        pytest.param(node(), {"deadline": 0.905}, 90, 10, 0, 0, id="read after the deadline"),
        pytest.param(node([1, 2, 10], "pending"), {}, 3, 90, 7, 0, id="passed over"),
        pytest.param(node(range(1, 91), "lost([92,95])", reported_lost=4), {}, 90, 6, 4, 0, id="reported"),
        pytest.param(node(range(1, 91), "pending", error="Closed()"), {}, 90, 0, 10, 0, id="failed"),
        pytest.param(node(range(2, 101), "repaired(1)"), {"acknowledged": False}, 99, 0, 1, 1, id="silent gap"),
        pytest.param(node(range(1, 100)), {}, 99, 1, 0, 1, id="silent tail"),
        pytest.param(node(range(1, 100)), {"acknowledged": False}, 99, 1, 0, 0, id="not yet at the hub"),
        pytest.param(node(range(101)), {}, 100, 0, 0, 0, id="warm-up event"),
    ],
)
def test_the_ledger_tells_late_from_lost(record, options, delivered, late, lost, false_complete):
    found = count(record, **options)
    assert (found.delivered, found.late, found.lost, found.false_complete) == (delivered, late, lost, false_complete)


def test_an_expectation_applies_to_its_carrier():
    limits = plan(expectations=["p50<=500ms, max<1s", "gossip:hub-bytes<1MB"])
    assert list(find_failures(limits, result("stream", node()))) == ["expected max<1s, got 1s"]
    assert list(find_failures(limits, result("gossip", node(step=0.001)))) == ["expected gossip:hub-bytes<1MB, got 1MB"]


def test_the_report_has_a_row_per_carrier_and_names_the_best():
    stream, gossip = result("stream", node(), node()), result("gossip", node(step=0.02), node(), hub_bytes=250_000)
    assert report(
        plan(), stream, replace(gossip, cpu_limited={"nodes": 2.0}, on_gossip=2, busiest_node_bytes=400_000)
    ) == [
        "nodes 2 (0 behind NAT), events 100 of 1kB at 100/s",
        "hub uplink 5mbit, node uplink unlimited, one-way delay 20ms, packet loss 0%",
        "",
        "carrier delivered late lost p50 p99 hub bytes on gossip verdicts",
        "stream 100% 0 0 500ms 990ms 1MB 0 2 complete",
        "gossip 100% 0 0 670ms 1.96s 250kB 2 2 complete",
        "",
        "Of the carriers that delivered everything, lowest p99: stream; fewest hub bytes: gossip.",
        "The busiest node sent: stream 0B, gossip 400kB.",
        "warning: gossip: this machine's CPU was a limit (nodes for 2.0s), which inflates the latencies",
        "PASSED: every node received every event.",
    ]


def test_a_verdict_that_is_still_pending_is_explained():
    *_, warning, outcome = report(
        plan(), result("gossip", node(), node()), result("stream", node(), node(verdict="pending"))
    )
    assert warning.startswith("warning: stream: 1 of the nodes got no final verdict")
    assert outcome.startswith("PASSED")


def test_a_carrier_that_loses_events_fails_and_cannot_win():
    results = result("stream", node(), node()), result("gossip", node(duplicates=1), node([100]), hub_bytes=1)
    assert report(plan(expectations=["p99<1m"]), *results)[5:] == [
        "gossip 50.5% 0 99 1s - 1B 0 2 complete",
        "",
        "Of the carriers that delivered everything, lowest p99: stream; fewest hub bytes: stream.",
        "The busiest node sent: stream 0B, gossip 0B.",
        "FAILED: gossip: 99 of 200 deliveries lost",
        "FAILED: gossip: 1 of 200 deliveries duplicated",
        "FAILED: gossip: 1 of 2 nodes missed events despite a verdict of complete or repaired",
        "FAILED: gossip: expected p99<1m, got an undelivered event",
    ]
    document = json.loads(json.dumps(to_json(plan(), results), allow_nan=False))
    assert (document["passed"], document["results"][1]["p99_seconds"]) == (False, None)


def test_an_experiment_with_a_carrier_left_over_has_not_passed():
    stream = result("stream", node(), node())
    assert to_json(plan(carriers=["stream"]), [stream])["passed"]
    assert not to_json(plan(), [stream])["passed"]
    assert report(plan(), stream)[-1] == "STOPPED: the run ended before it had measured gossip"


def test_the_report_says_when_the_fleet_is_too_small_for_auto():
    auto, note = result("auto", node(), node()), "auto stays on streams with fewer than 8 nodes."
    assert note in report(plan(carriers=["auto"]), auto)
    assert note not in report(replace(plan(carriers=["auto"]), nodes=8), auto)


@pytest.mark.slow
def test_only_a_busy_process_counts_as_short_of_cpu():
    def start(code):
        return subprocess.Popen([sys.executable, "-c", f"print(flush=True)\n{code}"], stdin=-1, stdout=-1)

    with start("while True: pass") as busy, start("input()") as idle:
        try:
            for process in (busy, idle):
                process.stdout.readline()
            while psutil.Process(idle.pid).status() != psutil.STATUS_SLEEPING:
                time.sleep(0.01)
            watch = CpuWatch({"busy": [idle.pid, busy.pid], "idle": [idle.pid]})
            while not watch.limited_seconds:
                time.sleep(0.05)
                watch.sample()
        finally:
            busy.kill()
            idle.kill()
    assert list(watch.limited_seconds) == ["busy"]
