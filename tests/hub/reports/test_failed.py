"""The coverage of a file that fails on some devices, is postponed, or is purged."""

import pytest

from broker import _gossip_ext as ext
from broker.admin import Admin
from broker.hub.reports.coverage import MAX_NAMED
from broker.protocol.codec import encode
from broker.runtime.tasks import in_background
from broker.spoke.files import failure
from tests.hub.reports.rig import Fleet, devices, missing, series  # noqa: F401 - a fixture
from tests.hub.stepped import stepped_hub
from tests.rig import until
from tests.spoke.files.rig import ADMIN, ADMINS, administered, content
from tests.spoke.files.rig import TOPIC as FILE_TOPIC


@pytest.fixture
def fleet(tmp_path):
    with stepped_hub(tmp_path / "topics.db", **ADMINS) as hub:
        yield Fleet(hub)


def failed(hub):
    return [(one.labels["topic"], one.labels["spoke"]) for one in series("failed_subscriber_seconds", hub)]


def nonzero(name, label, hub):
    return {one.labels[label]: one.value for one in series(name, hub) if one.value}


def released_series(hub):
    return [one.labels for one in series("missing_subscriber_seconds", hub)]


def test_failed_devices_are_named_in_a_large_fleet_and_displace_no_released_series(fleet):
    conns = [fleet.join("firmware") for _ in range(2 * MAX_NAMED)]
    fleet.send_file("firmware")
    fleet.report_step("firmware", "installing", *conns)
    fleet.wait()
    before = released_series(fleet.hub)
    first = conns[0]
    assert (len(before), f"d{first}" in missing(fleet.hub), failed(fleet.hub)) == (MAX_NAMED, False, [])

    fleet.report_step("firmware", "failed", first, conns[-1])
    fleet.wait()
    assert sorted(failed(fleet.hub)) == [("firmware", f"d{first}"), ("firmware", f"d{conns[-1]}")]
    assert released_series(fleet.hub) == before

    fleet.end(first)
    fleet.report_step("firmware", "installed", conns[-1])
    fleet.wait()
    assert failed(fleet.hub) == [("firmware", f"d{first}")]
    fleet.hub.router.receipts.forget(f"{first:064x}")
    assert failed(fleet.hub) == []  # even before the next update


def test_many_failures_on_one_topic_leave_room_for_those_of_another(fleet):
    conns = [fleet.join("maps", "firmware") for _ in range(MAX_NAMED + 20)]
    for topic, failing in ("maps", conns[:1]), ("firmware", conns):
        fleet.send_file(topic)
        fleet.report_step(topic, "failed", *failing)
        fleet.wait()
    assert len(failed(fleet.hub)) == MAX_NAMED
    assert ("maps", f"d{conns[0]}") in failed(fleet.hub)


def test_a_purge_stalls_no_device_that_has_postponed_the_file(fleet):
    *patient, silent = (fleet.join("firmware") for _ in range(4))
    fleet.send_file("firmware")
    fleet.report_step("firmware", "postponed", *patient)
    fleet.report_step("firmware", "waiting", silent)
    fleet.wait()
    request = {"requestId": "r", "operationId": "hub.purge", "input": {"topic": "firmware"}}
    admin = fleet.join(name="admin", node=int(ext.node_id(ADMIN), 16))
    fleet.hub.send(admin, encode("call.requested", request))
    fleet.wait(90)
    assert nonzero("steps", "step", fleet.hub) == {"unavailable": 4}
    assert nonzero("states", "state", fleet.hub) == {"stalled": 1}
    assert nonzero("postponed_seconds", "topic", fleet.hub)["firmware"] >= 90


@pytest.mark.usefixtures("devices")
async def test_a_restart_after_a_purge_keeps_the_failed_device_in_the_coverage(tmp_path, monkeypatch):
    monkeypatch.setattr(failure, "SHUTDOWN_SECONDS", 0.02)
    topic = FILE_TOPIC
    async with (
        administered(tmp_path, data=tmp_path / "data") as rig,
        in_background(rig.other.follow_file(topic, tmp_path / "other")),
        in_background(rig.device.follow_file(topic, rig.path, lambda _: 1 / 0)),
    ):
        await rig.send(content(1))
        await until(lambda: nonzero("steps", "step", rig.hub) == {"installed": 1, "failed": 1})
        await Admin(rig.admin).purge(topic)
    async with administered(tmp_path, data=tmp_path / "data") as rig:
        await until(lambda: failed(rig.hub) == [(topic, "device")])
        await rig.device.call("hub.files", {"topic": topic})  # as a receiver does when it returns
        rig.hub.router.coverage.update()
        assert failed(rig.hub) == [(topic, "device")]
        assert nonzero("subscribers", "status", rig.hub) == {"offline": 1}
