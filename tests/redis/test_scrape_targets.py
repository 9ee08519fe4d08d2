"""The hubs of a cluster on Redis have one list of the devices that allow scrapes."""

# ruff: noqa: F811 - fixtures of a rig
import pytest

from broker.protocol.ticket import Ticket
from tests.hub.http_rig import NODE_ID
from tests.hub.scrape_rig import device, id_of, listed, until_listed, until_status
from tests.redis.membership_rig import (
    ask,
    hubs,  # noqa: F401 - a fixture
    linked,
)

pytestmark = [pytest.mark.system, pytest.mark.timeout(120)]

CONFIG = {"http": "127.0.0.1:0", "admission": {"allow": [NODE_ID]}}


async def test_a_device_is_a_target_at_every_hub_until_it_is_forgotten(hubs):
    first, second = await hubs.cluster(2, **CONFIG)
    invite = await ask(first, "hub.invite", {"uses": 1})
    async with device(Ticket(first.node_id, Ticket.decode(first.ticket).addrs, secret=invite["secret"])):
        await until_listed(second, "kiosk")
        await until_status(second, "kiosk", 200)
    await hubs.stop(first)
    third = await hubs.start(**CONFIG)
    await linked(second, third)
    assert await listed(third) == ["kiosk"]
    await until_status(third, "kiosk", 503)
    await ask(second, "hub.forget", {"node_id": id_of("kiosk")})
    await until_listed(third)
