"""The coverage of a broadcast in a cluster on Redis whose hubs stop and are replaced."""

import pytest

from tests.hub.reports.rig import TOPIC, devices, missing, reaches  # noqa: F401 - devices is a fixture
from tests.redis.membership_rig import (
    ask,
    at,
    hubs,  # noqa: F401 - hubs is a fixture
)
from tests.rig import TIMEOUT

# ruff: noqa: F811
pytestmark = [pytest.mark.system, pytest.mark.timeout(120)]


async def publish(hub):
    async with at(hub) as publisher:
        await publisher.publish(TOPIC, confirm=True)


async def test_offline_devices_are_counted_once_while_all_hubs_are_replaced(hubs, devices):
    a, b, c = await hubs.cluster(3)
    await devices.start(a, "stays")
    await devices.start(c, "dead", "retired", "closes")
    await devices.kill(c, "dead", "retired")
    await devices.stop("closes")
    await publish(a)
    await reaches(c, offline=2)  # although it has no use for the events
    await devices.start(c, "had", "moves", since="last")
    await reaches(a, b, c, received=3, offline=2)
    await devices.kill(c, "had")
    await hubs.stop(c)
    await reaches(a, b, received=3, offline=2)
    await ask(a, "hub.forget", {"node_id": devices.node_id("retired")})
    await reaches(a, b, received=3, offline=1)
    await devices.stop()
    await hubs.stop(a, b)
    d, e = await hubs.cluster(2)
    await reaches(d, e, received=1, offline=1, timeout=2 * TIMEOUT)
    assert missing(d, e).keys() == {"dead"}
    await devices.start(e, "dead", since="last")
    await devices.start(d, "stays")
    await reaches(d, e, received=3)
    await devices.stop()
