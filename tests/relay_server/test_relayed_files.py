"""A receiver of files that reaches its hub only through a relay."""

from contextlib import AsyncExitStack

import pytest

from tests.rig import spokes
from tests.spoke.files.exchange_rig import COUNT, NARROW, Fleet

pytestmark = pytest.mark.slow


async def test_a_relayed_receiver_gets_every_piece_from_the_hub(rig, tmp_path):
    async with (
        rig.relay() as relay,
        rig.hub(relay.url, topics=NARROW) as hub,
        spokes(hub.ticket, "sender", options=rig.options) as (sender,),
        AsyncExitStack() as stack,
    ):
        fleet = Fleet(hub, tmp_path, stack, sender)
        far = await fleet.add(options=rig.relay_only_options)
        await fleet.send_once_linked(*[await fleet.add(options=rig.options) for _ in range(2)])
        assert (far.spoke.stats().path, far.pieces("received"), far.pieces("sent")) == ("relay", COUNT, 0)
