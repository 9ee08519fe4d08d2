"""Programs in which the network panics. A panic fails every endpoint of its process, so each needs a process.

``python -m tests.faults.panicking ROLE ...`` runs one. It ends with status 0 if it saw what it should.
"""

import asyncio
import sys
from contextlib import asynccontextmanager

import aiohttp
import pytest

import broker
from broker import _gossip_ext as ext
from broker.cli import main
from broker.errors import EndpointFailed
from tests.ports import free_port
from tests.rig import FAST, TIMEOUT, a_hub, until

PANICS = ("handshake", "connection", "driver")


def inject(endpoint, fault):
    ext.Diagnostics(endpoint)._inject_fault(fault)  # noqa: SLF001


async def get(address, path):
    async with aiohttp.ClientSession() as session, session.get(f"http://{address}{path}") as response:
        return response.status, await response.json()


@asynccontextmanager
async def dialling(ticket):
    spoke = broker.Spoke(options=FAST)
    spoke.start(ticket)
    try:
        yield
    finally:
        await spoke.close(0)


async def embedded_hub():
    bind = f"127.0.0.1:{free_port()}"  # each hub needs the port of the one that has failed
    for fault in PANICS:
        async with a_hub(bind=bind, http="127.0.0.1:0") as hub:
            assert await get(hub.http_address, "/healthz") == (200, {"status": "ok"})
            inject(hub.router.endpoint, fault)
            async with dialling(hub.ticket), asyncio.timeout(TIMEOUT):
                with pytest.raises(EndpointFailed, match=r"panicked at .*injected by a test"):
                    await hub.serve_forever()
            status, body = await get(hub.http_address, "/healthz")
            assert status == 503
            assert "injected by a test" in body["reason"]
    async with a_hub(bind=bind) as hub, broker.connect(hub.ticket, timeout=TIMEOUT):
        assert hub.ready


async def spoke(ticket):
    """Publish 0 to 5, with a panic after each even number. A dial of the spoke sets off those that need a handshake."""
    async with broker.connect(ticket, options=FAST, timeout=TIMEOUT) as spoke:
        for number, fault in enumerate(PANICS):
            endpoint = spoke.endpoint
            inject(endpoint, fault)
            await spoke.publish("numbers", 2 * number)
            stranger = ext.Endpoint.bind(ext.generate_secret())
            stranger.dial(1, endpoint.node_id, [f"127.0.0.1:{endpoint.addrs()[0].rpartition(':')[2]}"])
            await until(lambda endpoint=endpoint: spoke.endpoint is not endpoint)
            stranger.close(0.1)
            assert "injected by a test" in endpoint.failure()
            await spoke.wait_connected(TIMEOUT)
            await spoke.publish("numbers", 2 * number + 1)
        await spoke.flush()


def command(*line):
    """Run a command whose first handshake panics."""
    endpoint = ext.Endpoint.bind(ext.generate_secret())
    inject(endpoint, "handshake")
    endpoint.close()
    sys.exit(main(list(line)))


if __name__ == "__main__":
    role, *arguments = sys.argv[1:]
    if role == "command":
        command(*arguments)
    run = {"broker.run": broker.run, "asyncio.run": asyncio.run}[arguments.pop(0)]
    run({"hub": embedded_hub, "spoke": spoke}[role](*arguments))
