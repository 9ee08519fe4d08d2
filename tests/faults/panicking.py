"""Programs in which the network panics. A panic fails every endpoint of its process, so each needs a process.

``python -m tests.faults.panicking ROLE ...`` runs one. It ends with status 0 if it saw what it should.
"""

import asyncio
import socket
import sys
from contextlib import asynccontextmanager, suppress

import aiohttp
import pytest

import broker
from broker import _gossip_ext as ext
from broker.cli import main
from broker.errors import EndpointFailed
from broker.protocol.address import split_address
from tests.ext.pair import wait_until
from tests.ext.swarms import EPOCH, events, join, peers
from tests.ports import free_port
from tests.rig import FAST, TIMEOUT, a_hub, until

PANICS = ("handshake", "connection", "driver")


def inject(endpoint, fault):
    ext.Diagnostics(endpoint)._inject_fault(fault)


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


def swarm():
    """Kill the driver of a gossip connection, and close both ends without the time to leave their swarm."""
    ext.start_thread()
    with peers(2) as nodes:
        swarms = join(nodes)
        addresses = [node.endpoint.addrs()[0] for node in nodes]
        inject(nodes[0].endpoint, "connection")
        for node, swarm in zip(nodes, swarms, strict=True):  # more than a dead connection can take
            assert swarm.publish(EPOCH, 1, events(node.node_id, 1, 900, "x" * 1_000))
        wait_until(nodes[0].endpoint.failure)
        for node in nodes:
            node.endpoint.close(0.001)
        wait_until(lambda: all(map(is_free, addresses)))


def is_free(address):
    with socket.socket(type=socket.SOCK_DGRAM) as probe, suppress(OSError):
        probe.bind(split_address(address))
        return True
    return False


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
    elif role == "swarm":
        swarm()
    else:
        run = {"broker.run": broker.run, "asyncio.run": asyncio.run}[arguments.pop(0)]
        run({"hub": embedded_hub, "spoke": spoke}[role](*arguments))
