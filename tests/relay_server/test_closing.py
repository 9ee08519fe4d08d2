"""A spoke that closes after an unanswered dial leaves its relay and its port, although QUIC would drain for 27 s."""

from __future__ import annotations

import asyncio
import socket

import pytest

from broker import Spoke, SpokeOptions
from broker import _gossip_ext as ext
from broker.protocol.ticket import Ticket
from tests.relay_server.rig import RelayRig
from tests.rig import until

WELL_BEFORE_DRAINED = 10.0


def is_free(port: int) -> bool:
    with socket.socket(type=socket.SOCK_DGRAM) as probe:
        try:
            probe.bind(("127.0.0.1", port))
        except OSError:
            return False
    return True


@pytest.mark.parametrize("dial_timeout", [0.5, 60.0], ids=["after the dial", "during the dial"])
async def test_a_closed_spoke_leaves_its_relay_and_its_port(rig: RelayRig, dial_timeout: float) -> None:
    async with rig.relay() as relay:
        spoke = Spoke(options=SpokeOptions(bind="127.0.0.1:0", relay_ca=rig.ca, dial_timeout=dial_timeout))
        spoke.start(Ticket(ext.node_id(ext.generate_secret()), relays=(relay.url,)))
        try:
            await until(lambda: relay.relay.counters()["clients"])
            port = int(spoke.endpoint.overview([]).sockets[0].rpartition(":")[2])
            await asyncio.sleep(1.0)
        finally:
            await spoke.close()
        await until(lambda: not relay.relay.counters()["clients"] and is_free(port), WELL_BEFORE_DRAINED)
