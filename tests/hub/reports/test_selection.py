"""The limit on the topics with coverage hides no failed or missing device."""

from broker.protocol.reports.coverage import MAX_TOPICS
from tests.hub.reports.rig import counts, fleet, hub, topics  # noqa: F401 - fixtures

# ruff: noqa: F811
REGIONS = [f"region.{number:03}" for number in range(MAX_TOPICS + 10)]


def settled(fleet):
    """Return the two devices of each region, which all have their region's event."""
    devices = {topic: (fleet.join(topic), fleet.join(topic)) for topic in REGIONS}
    for topic, both in devices.items():
        fleet.publish(topic, to=both)
    fleet.wait(30)
    assert topics(fleet.hub) == set(REGIONS[:MAX_TOPICS])
    return devices


def test_a_missing_device_gets_its_topic_a_place_until_it_has_caught_up(fleet):
    devices = settled(fleet)
    last = REGIONS[-1]
    for topic, both in devices.items():
        fleet.publish(topic, to=both[:1] if topic == last else both)
    fleet.wait(30)
    assert topics(fleet.hub) == {*REGIONS[: MAX_TOPICS - 1], last}
    fleet.wait(130)
    assert counts(fleet.hub, topic=last) == {"received": 1, "behind": 1}
    fleet.report(*devices[last], topic=last)
    fleet.wait(130)
    assert topics(fleet.hub) == set(REGIONS[:MAX_TOPICS])


def test_a_lone_canary_that_fails_comes_before_topics_on_which_devices_are_missing(fleet):
    devices = settled(fleet)
    for topic, both in devices.items():
        fleet.publish(topic, to=both[:1])
    canary = fleet.join("zz.canary")
    fleet.send_file("zz.canary")
    fleet.wait(30)
    assert "zz.canary" not in topics(fleet.hub)
    fleet.report_step("zz.canary", "failed", canary)
    fleet.wait(130)
    assert counts(fleet.hub, topic="zz.canary") == {"behind": 1}


def test_one_device_that_is_missing_everywhere_hides_no_other(fleet):
    everywhere = fleet.join(*REGIONS)
    devices = {topic: fleet.join(topic) for topic in REGIONS}
    fleet.end(everywhere)
    for topic, device in devices.items():
        fleet.publish(topic, to=[] if topic == REGIONS[-1] else [device])
    fleet.wait(130)
    assert counts(fleet.hub, topic=REGIONS[-1]) == {"behind": 1, "offline": 1}
