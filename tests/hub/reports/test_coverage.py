"""The coverage of broadcast topics at one hub, in virtual time."""

# ruff: noqa: F811 - fixtures of a rig
from functools import partial

import pytest

from broker.hub.reports.coverage import MAX_NAMED
from broker.protocol.codec import encode
from broker.protocol.reports.coverage import MAX_TOPICS
from broker.protocol.reports.message import REPORTS
from tests.hub.reports.rig import (
    CLOSED,
    TOPIC,
    counts,
    fleet,  # noqa: F401 - a fixture
    hub,  # noqa: F401 - a fixture
    missing,
    series,
    topics,
)

DAY = 86_400


def receipts(fleet, **options):
    query = {"topic": TOPIC, "epoch": "0" * 16, "seq": 1, **options}
    fleet.hub.send(1, encode("call.requested", {"requestId": "r", "operationId": "hub.receipts", "input": query}))
    fleet.wait(1)
    return fleet.hub.received(1)[-1].detail["output"]


def test_each_status_is_counted_and_only_the_missing_are_named(hub, fleet):
    has, had, stuck, dead, closed, returns = (fleet.join(pattern) for pattern in (TOPIC, "fleet.*", ">") * 2)
    fleet.join(TOPIC, capabilities=())
    fleet.join(TOPIC, capabilities=(REPORTS, "observer"))
    fleet.end(fleet.join(TOPIC, capabilities=()), dead, returns)
    fleet.end(closed, **CLOSED)
    fleet.publish(to=(has, had))
    fleet.end(had)
    fleet.report(fleet.join(TOPIC), fleet.join(TOPIC, node=returns), first=2)
    fleet.wait(30)
    assert counts(hub) == {"received": 2, "behind": 1, "offline": 1, "missed": 1, "late": 1, "unreported": 1}
    assert missing(hub) == {f"d{conn}": 30 for conn in (stuck, dead, returns)}
    assert [one.value for one in series("missing_seconds", hub)] == [30]
    assert hub.router.coverage.subscribers(TOPIC)[f"{dead:064x}"]["missing_for"] == pytest.approx(30)


def test_on_a_busy_topic_only_the_stuck_and_the_dead_are_missing_and_their_time_grows(hub, fleet):
    *healthy, stuck, dead = (fleet.join(TOPIC) for _ in range(5))
    for second in range(120):
        if second % 3 == 0:
            fleet.report(*healthy, *((stuck, dead) if second < 40 else ()))
        if second == 40:
            fleet.end(dead)
        fleet.publish()
        fleet.wait(1)
        assert second < 6 or counts(hub)["received"] >= (5 if second < 40 else 3)
        assert second < 55 or all(second - 46 <= missing(hub)[f"d{conn}"] <= second - 37 for conn in (stuck, dead))
    assert counts(hub) == {"received": 3, "behind": 1, "offline": 1}
    fleet.report(stuck, fleet.join(TOPIC, node=dead))
    fleet.wait(2)
    assert (counts(hub), missing(hub)) == ({"received": 5}, {})


def test_a_silent_connection_is_offline_until_it_is_heard_again(hub, fleet, monkeypatch):
    other, silent = fleet.join(TOPIC), fleet.join(TOPIC)
    fleet.publish(to=[other])
    fleet.wait()
    with monkeypatch.context() as patch:
        patch.setattr(hub.endpoint, "silences", lambda: [(silent, 7.0)])
        fleet.wait(3)
        assert counts(hub) == {"received": 1, "offline": 1}
    fleet.wait(3)
    assert counts(hub) == {"received": 1, "behind": 1}


def test_eight_quiet_days_change_neither_coverage_nor_receipts(hub, fleet):
    has, had, dead = (fleet.join(TOPIC) for _ in range(3))
    fleet.end(dead)
    fleet.publish(to=(has, had))
    fleet.end(had)
    fleet.wait(2)
    for _ in range(8 * 24):
        hub.advance(3_600)
    assert (counts(hub), missing(hub)) == ({"received": 2, "offline": 1}, {f"d{dead}": 8 * DAY + 2})
    assert receipts(fleet, maxOffline=30 * DAY, summary=True)["counts"] == {"received": 2, "offline": 1}


def test_a_fleet_that_is_all_dead_is_covered_and_so_is_its_last_device(hub, fleet):
    last, *others = [fleet.join(TOPIC) for _ in range(3)]
    fleet.end(last, *others)
    fleet.publish()
    fleet.wait()
    assert counts(hub) == {"offline": 3}
    for conn in others:
        hub.router.receipts.forget(f"{conn:064x}")
    fleet.wait(130)
    assert counts(hub) == {"offline": 1}
    hub.router.admission.ban(f"{last:064x}")
    fleet.wait(2)
    assert topics(hub) == set()
    hub.router.admission.unban(f"{last:064x}")
    fleet.join(TOPIC)
    fleet.wait(2)
    assert counts(hub)["offline"] == 1


@pytest.mark.parametrize("order", [1, -1])
def test_the_connection_that_was_heard_last_decides_whether_a_device_has_closed(hub, fleet, monkeypatch, order):
    fleet.publish(to=(fleet.join(TOPIC), fleet.join(TOPIC)))
    crashed, survivor = fleet.join(TOPIC), fleet.join(TOPIC)
    monkeypatch.setattr(hub.endpoint, "silences", lambda: [(crashed, 4.0)])
    fleet.wait(1)
    fleet.end(fleet.join([TOPIC, "fleet.>"][order < 0], node=crashed), fleet.join(TOPIC, node=survivor), **CLOSED)
    fleet.wait(1)
    fleet.end(*(crashed, survivor)[::order])
    fleet.wait()
    assert set(missing(hub)) == {f"d{survivor}"}


def test_a_hub_that_wakes_up_does_not_claim_to_have_just_heard_its_devices(hub, fleet):
    moved, paused_at = fleet.join(TOPIC), hub.clock.time()
    hub.clock.now += 600
    fleet.end(moved)
    assert [one.heard for one in hub.router.receipts.listings(f"{moved:064x}")] == [pytest.approx(paused_at, abs=2)]


def test_a_device_that_has_unsubscribed_is_not_missed_when_it_dies(hub, fleet):
    *others, leaves = (fleet.join(TOPIC, "other") for _ in range(3))
    hub.send(leaves, encode("__unsubscribe", {"topics": [TOPIC]}))
    fleet.end(leaves)
    fleet.publish(to=others)
    fleet.wait()
    assert counts(hub) == {"received": 2}


def test_a_new_node_id_replaces_a_dead_one_only_if_both_have_no_key_and_a_unique_name(hub, fleet):
    join = partial(fleet.join, capabilities=(REPORTS, "keyless"))
    same = [join(TOPIC, name="same") for _ in range(2)]
    unrelated, keyed = join(TOPIC, name="unrelated"), fleet.join(TOPIC, name="keyed")
    for _ in range(2):  # a crash loop
        crashed = join(TOPIC, name="unique")
        fleet.wait(2)
        fleet.end(crashed)
    fleet.end(*same, unrelated, keyed)
    fleet.publish()
    fleet.wait()
    join("other", name="unrelated")
    namesakes = join(TOPIC, name="same"), join(TOPIC, name="keyed"), fleet.join(TOPIC, name="keyed")
    fleet.report(*namesakes, restarted := join(TOPIC, name="unique"), first=2)
    fleet.wait()
    assert counts(hub) == {"offline": 4, "late": 3, "missed": 1}
    fleet.report(restarted)
    fleet.wait(2)
    assert set(missing(hub)) == {"same", "unrelated", "keyed"}


def test_topics_of_single_devices_and_of_collectors_are_no_broadcasts(hub, fleet):
    for number in range(30):
        fleet.join(f"config.{number}", "fleet.>")
        fleet.publish(f"sales.{number}")
        fleet.publish(f"config.{number}")
    fleet.join("sales.*", "config.>", "hub.presence.*")
    fleet.join("sales.*", "hub.presence.*")
    fleet.publish()
    fleet.wait(2)
    assert topics(hub) == {TOPIC}


def test_topics_and_names_are_bounded_and_the_rest_is_counted(hub, fleet):
    names = [f"a.{number}" for number in range(MAX_TOPICS + 5)]
    fleet.end(*(fleet.join(*names, TOPIC) for _ in range(3)), fleet.join(TOPIC))
    for topic in (*names, TOPIC):
        fleet.publish(topic)
    fleet.wait(2)
    named = series("missing_subscriber_seconds", hub)
    assert (len(topics(hub)), len(named), counts(hub)) == (MAX_TOPICS, MAX_NAMED, {"offline": 4})
    assert len(missing(hub)) == 4
    omitted = {one.labels["kind"]: one.value for one in series("omitted", hub)}
    assert omitted == {"topics": 6, "names": 3 * MAX_TOPICS + 1 - MAX_NAMED}


def test_the_time_offline_goes_on_when_a_silent_connection_times_out(hub, fleet, monkeypatch):
    silent = fleet.join(TOPIC)
    fleet.publish()
    with monkeypatch.context() as patch:
        patch.setattr(hub.endpoint, "silences", lambda: [(silent, 7.0)])
        fleet.wait(20)
        before = receipts(fleet)["rows"][0]["offline_for"]
    fleet.end(silent)
    assert receipts(fleet)["rows"][0]["offline_for"] == before + 1
