"""A way to a hub that a test can cut."""

from contextlib import asynccontextmanager
from dataclasses import replace

from tests.faults.storm.proxy import UdpProxy
from tests.rig import FAST

# Hubs and spokes use different IP families, so that hole punching finds no way around the proxy.
IPV6, IPV4_ONLY = "[::1]:0", replace(FAST, bind="127.0.0.1:0")


@asynccontextmanager
async def cuttable(ticket: str):
    proxy, through = await UdpProxy.to(ticket)
    try:
        yield proxy, through
    finally:
        proxy.close()
