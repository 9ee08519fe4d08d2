"""Who is gone, stalled or shut down, and whom the coverage metrics name."""

import asyncio
import os

import pytest

from broker import connect
from broker.errors import OperationNotFound
from broker.hub.reports.coverage import MAX_NAMED
from broker.protocol.codec import encode
from broker.protocol.reports.coverage import MAX_TOPICS
from broker.protocol.reports.message import CRASHED, REPORTS
from broker.runtime.tasks import in_background
from tests.hub.cluster.rig import two_hubs
from tests.hub.reports.rig import (  # noqa: F401 - a fixture
    CLOSED,
    TOPIC,
    counts,
    devices,
    fleet,
    hub,
    missing,
    publish,
    reaches,
    series,
    slow_line,
    topics,
)
from tests.ports import free_port
from tests.rig import MetricValues, a_hub, serving, until
from tests.spoke.files.exchange_rig import (
    DATA,
    a_fleet,
    withheld,  # noqa: F401 - withheld is a fixture
)
from tests.spoke.files.rig import TOPIC as FILES
from tests.spoke.files.rig import a_rig, booted, content, use_events

# ruff: noqa: F811


def states(hub):
    return {one.labels["state"]: one.value for one in series("states", hub) if one.value}


def absent(*hubs):
    return sorted((one.labels["spoke"], one.labels["status"]) for one in series("absent_subscriber_seconds", *hubs))


def test_devices_that_have_the_event_are_gone_or_shut_down_until_they_return(hub, fleet):
    dies, *close = (fleet.join(TOPIC, name=name) for name in ("dies", "a", "b"))
    fleet.publish(to=(dies, *close))
    fleet.end(dies, fleet.join(TOPIC, capabilities=()))
    fleet.end(*close, fleet.join(TOPIC, capabilities=(REPORTS, "keyless")), **CLOSED)
    fleet.wait(70)
    assert (counts(hub), states(hub)) == ({"received": 1}, {"gone": 1, "shut_down": 2})
    assert absent(hub) == [("a", "shut_down"), ("b", "shut_down"), ("dies", "gone")]
    fleet.publish()
    fleet.wait()
    assert (counts(hub), states(hub)) == ({"offline": 1}, {"shut_down": 2})
    fleet.report(fleet.join(TOPIC, node=dies), fleet.join(TOPIC, node=close[0]))
    hub.router.receipts.forget(f"{close[1]:064x}")
    fleet.wait()
    assert (counts(hub), states(hub), absent(hub)) == ({"received": 2}, {}, [])


@pytest.mark.parametrize(
    ("ending", "uptime", "is_loop"),
    [({}, 20, True), (CLOSED | {"reason": CRASHED}, 280, True), ({}, 320, False), (CLOSED, 20, False)],
)
def test_a_device_in_a_crash_loop_stays_gone_until_it_has_run_for_longer(hub, fleet, ending, uptime, is_loop):
    conn = node = fleet.join(TOPIC)
    fleet.publish(to=(conn, fleet.join(TOPIC)))
    for crashes in range(1, 5):
        fleet.end(conn, **ending)
        fleet.report(conn := fleet.join(TOPIC, node=node))
        fleet.wait(uptime)
        gone = [(f"d{node}", "gone")] * (is_loop and crashes >= 3)
        assert (counts(hub), states(hub).get("gone", 0), absent(hub)) == ({"received": 2}, len(gone), gone)
    fleet.wait(uptime + 4)
    assert states(hub) == {}


@pytest.mark.slow
@pytest.mark.usefixtures("devices")
@pytest.mark.parametrize("ending", ["fails", "hangs"])
async def test_a_device_that_installs_is_not_stalled(tmp_path, monkeypatch, ending):
    async with a_rig(tmp_path) as rig, booted(rig.hub, rig.path) as installer:
        await rig.send(content(1))
        await installer.started.get()
        async with in_background(rig.other.follow_file(FILES, tmp_path / "other", lambda _: 1 / 0)):
            await until(lambda: (tmp_path / "other").exists() and counts(rig.hub, topic=FILES) == {"behind": 2})
            monkeypatch.setattr("broker.protocol.reports.coverage.STALL_SECONDS", 0)
            await until(lambda: states(rig.hub) == {"stalled": 1})
            if ending == "fails":
                installer.finish(succeeds=False)
            else:
                monkeypatch.setattr("broker.protocol.reports.coverage.INSTALL_SECONDS", 0)
            await until(lambda: states(rig.hub) == {"stalled": 2})


@pytest.mark.slow
@pytest.mark.usefixtures("devices")
async def test_devices_whose_exchange_advances_are_not_stalled(tmp_path, monkeypatch, withheld):
    withheld.update(range(50, 100))
    async with a_fleet(tmp_path) as rig:
        await rig.send(DATA)
        await rig.add(), await rig.add()
        with monkeypatch.context() as impatient:
            impatient.setattr("broker.protocol.reports.coverage.STALL_SECONDS", 0)
            await until(lambda: states(rig.hub) == {"stalled": 2})
        withheld.intersection_update([99])
        await until(lambda: not states(rig.hub) and counts(rig.hub, topic=FILES) == {"behind": 2})


@pytest.mark.parametrize("is_file", [False, True])
def test_a_subscriber_stalls_unless_it_confirms_events_or_gets_pieces_of_a_file(hub, fleet, is_file):
    confirms, collects, _silent = (fleet.join(TOPIC) for _ in range(3))
    for offset in range(20):
        fleet.publish(detail=is_file and {"sha256": "a" * 64, "size": 20, "step": 1, "offset": offset, "data": "AA=="})
    for step in range(1, 15):
        for conn, last in ((confirms, step), (collects, 0)):
            row = [TOPIC, f"{1:064x}", "0" * 16, 1, last, [], [1, 99, 0, 0, 0, 0, 0], []]
            hub.send(conn, encode("topic.report", {"clock": 0, "sequences": [row]}))
        fleet.wait(11)
        assert states(hub) == ({"stalled": 1 if is_file else 2} if step > 5 else {})
    fleet.wait(60)
    assert (counts(hub), states(hub)) == ({"behind": 3}, {"stalled": 3})


@pytest.mark.parametrize("dead", [30, 2 * MAX_NAMED])
def test_new_failures_are_named_however_many_devices_have_long_been_dead(hub, fleet, dead):
    recent = [fleet.join("fleet.*") for _ in range(5)]
    fleet.end(*(fleet.join("fleet.*") for _ in range(dead)))
    fleet.wait()
    fleet.end(*recent)
    for topic in "abcd":
        fleet.publish(f"fleet.{topic}")
    fleet.wait()
    assert set(list(missing(hub))[:5]) == {f"d{conn}" for conn in recent}
    assert len(missing(hub)) == min(dead + 5, MAX_NAMED)


def test_a_pattern_with_many_topics_does_not_displace_the_others(hub, fleet):
    dead, *_ = [fleet.join(TOPIC, "catalog.>") for _ in range(10)]
    fleet.end(dead, fleet.join("catalog.>"))
    for number in range(MAX_TOPICS + 10):
        fleet.publish(f"catalog.{number}")
    fleet.wait()
    fleet.publish()
    fleet.wait()
    assert TOPIC in topics(hub)


@pytest.mark.slow
async def test_an_expired_event_excuses_only_devices_that_had_shut_down(devices, tmp_path):
    async with two_hubs(tmp_path) as (a, b):
        await devices.start(a, "sleeps", "sleeps-and-moves", "dies", "dies-and-moves")
        await devices.start(b, "stays")
        await publish(a)
        await reaches(a, b, received=5)
        await devices.stop("sleeps", "sleeps-and-moves")
        await devices.kill(a, "dies", "dies-and-moves")
        await publish(a, ttl=0.5)
        await reaches(a, b, received=1, offline=2)
        assert absent(a, b) == [("sleeps", "shut_down"), ("sleeps-and-moves", "shut_down")]
        await asyncio.sleep(1)  # for the ttl
        await devices.start(a, "sleeps", "dies", since="last")
        await devices.start(b, "sleeps-and-moves", "dies-and-moves", since="last")
        await until(lambda: not absent(a, b))
        await reaches(a, b, received=1, late=2, missed=2)
        assert set(missing(a, b)) == {"dies", "dies-and-moves"}
        await devices.stop()


@pytest.mark.slow
async def test_a_receiver_of_files_on_a_slow_line_counts_as_downloading(tmp_path, monkeypatch):
    use_events(monkeypatch)
    line, port = free_port(), free_port()
    (tmp_path / "file").write_bytes(os.urandom(4_000_000))
    async with (
        a_hub(data=tmp_path / "data", http=f"127.0.0.1:{port}", web={"origins": [f"http://127.0.0.1:{line}"]}) as hub,
        slow_line(line, port, 200_000),
        connect(hub.ticket) as sender,
        connect(f"ws://127.0.0.1:{line}") as device,
    ):
        await sender.send_file("firmware", tmp_path / "file")
        receiving = asyncio.create_task(device.receive_file("firmware", tmp_path / "copy"))
        await until(lambda: MetricValues(hub)("slow_consumers_downloading") == MetricValues(hub)("slow_consumers") == 1)
        receiving.cancel()
        await asyncio.wait([receiving])


async def test_calls_to_an_absent_device_are_counted_apart():
    async with a_hub() as hub, serving(hub.ticket, "on", poll=lambda: 1), connect(hub.ticket, name="idle") as caller:
        for name in ("off", "off", "idle"):
            with pytest.raises(OperationNotFound):
                await caller.call("poll", to=name)
        values = MetricValues(hub)
        assert [values(f"calls{kind}_total", operation="poll") for kind in ("", "_target_absent")] == [3, 2]
