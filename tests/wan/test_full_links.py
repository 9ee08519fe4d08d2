"""A full link slows delivery, and what is sent into it stays close to what it carries."""

import pytest

from broker.lab.deployment import Deployment
from broker.lab.wan import HUB, PUBLISHER, spoke_hosts

pytestmark = [pytest.mark.system, pytest.mark.timeout(300)]

BY_STREAM = '[topics]\ncarrier = "stream"\n'


@pytest.mark.extended
async def test_spokes_stay_connected_to_a_hub_that_has_20_kbit_for_each(tmp_path):
    async with Deployment(tmp_path) as lab:
        await lab.start_hub(config=BY_STREAM)
        fleet = await lab.start_fleet()
        await fleet.connect([PUBLISHER])
        await fleet.connect(spoke_hosts(30), "news")
        lab.wan.configure(HUB, up_mbit=0.6)
        await fleet.publish("news", count=10, size=4_000, hosts=[PUBLISHER], flush=False)
        meter = lab.wan.meter()
        assert await fleet.wait(10, timeout=60)
        assert {report.counts["connects"] for report in (await fleet.report()).values()} == {1}
        assert meter(HUB).queue_drops < meter(HUB).sent_packets


async def test_a_large_event_does_not_pile_up_in_a_deep_queue(tmp_path):
    async with Deployment(tmp_path) as lab:
        await lab.start_hub(config=BY_STREAM)
        fleet, (device,) = await lab.start_fleet(), spoke_hosts(1)
        await fleet.connect([PUBLISHER])
        await fleet.connect([device], "news")
        # A relay tolerates a queue of about this length. QUIC alone would queue half of the event, which is 3.2 s.
        lab.wan.configure(device, down_mbit=0.5, queue=2.0)
        meter = lab.wan.meter()
        await fleet.publish("news", count=1, size=400_000, hosts=[PUBLISHER], flush=False)
        assert await fleet.wait(1, timeout=60)
        assert meter(device).queue_drops == 0
