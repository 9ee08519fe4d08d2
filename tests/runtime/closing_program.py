"""Closes each kind of endpoint, under ``asyncio.run`` or ``broker.run`` as its argument says, and checks the result.

It is a program of its own, because a process in which a plain loop has used the network keeps the network's thread.
"""

import asyncio
import signal
import subprocess
import sys
from contextlib import AsyncExitStack, contextmanager
from dataclasses import replace

import broker
from broker import Spoke, connect
from broker import _gossip_ext as ext
from broker.errors import ConfigError
from broker.protocol.ticket import Ticket
from broker.relay.server import RelayConfig, RelayServer
from broker.targets import IrohEndpoint
from tests.ports import free_port
from tests.rig import FAST, TIMEOUT, a_hub, until
from tests.runtime.rig import assert_free, runs_beside_the_loop

NEIGHBOUR = """
import asyncio, sys, broker
async def main():
    async with broker.connect(sys.argv[1]) as spoke, spoke.subscribe("prices", carrier="gossip") as events:
        await events.settle()
        print(flush=True)
        await asyncio.sleep(100)
broker.run(main())
"""


@contextmanager
def neighbour_process(ticket):
    with subprocess.Popen([sys.executable, "-c", NEIGHBOUR, ticket], stdout=subprocess.PIPE) as process:
        try:
            yield process
        finally:
            process.kill()


async def spoke_on_a_fixed_port(hub):
    address = f"127.0.0.1:{free_port()}"
    spoke = Spoke("till", options=replace(FAST, bind=address))
    spoke.start(hub.ticket)
    await spoke.wait_connected(TIMEOUT)
    return spoke, address


async def a_hub_that_fails_to_start():
    """This comes first, so that the network has no thread yet. The hub lacks the key that such a store needs."""
    address = f"127.0.0.1:{free_port()}"
    try:
        async with a_hub(bind=address, store={"engine": "redis://127.0.0.1:0"}):
            raise AssertionError("the hub has started")
    except ConfigError:
        assert_free(address)


async def a_spoke_and_a_hub_with_a_frozen_peer():
    async with AsyncExitStack() as peers, AsyncExitStack() as hub_block:
        hub = await hub_block.enter_async_context(a_hub())
        neighbour = peers.enter_context(neighbour_process(hub.ticket))
        assert await asyncio.to_thread(neighbour.stdout.readline)
        neighbour.send_signal(signal.SIGSTOP)
        # A spoke that has not dialled the frozen neighbour may close too quickly to be seen.
        for _ in range(5):
            if await a_member_closes_beside_the_loop(hub):
                break
        else:
            raise AssertionError("closing a spoke blocks the loop")
        assert await runs_beside_the_loop(hub_block.aclose(), hub.router.endpoint), "closing a hub blocks the loop"
        assert_free(Ticket.decode(hub.ticket).addrs[0])


async def a_member_closes_beside_the_loop(hub):
    async with connect(hub.ticket, timeout=TIMEOUT) as spoke, spoke.subscribe("prices", carrier="gossip") as events:
        await events.settle()
        return await runs_beside_the_loop(spoke.close(), spoke.endpoint)


async def a_target_and_a_relay():
    endpoint = await IrohEndpoint.bind()
    (address,) = endpoint.addrs()
    await endpoint.close()
    assert_free(address)
    async with RelayServer(RelayConfig(bind="127.0.0.1:0", http="", open=True)) as server:
        relay = server.relay
    assert not relay.is_closing()


async def a_spoke_that_is_cancelled_at_each_step():
    async with a_hub() as hub:
        for turns in range(1, 7):
            spoke, address = await spoke_on_a_fixed_port(hub)
            closing = asyncio.create_task(spoke.close())
            for _ in range(turns):
                await asyncio.sleep(0)
            was_running = closing.cancel()
            await asyncio.wait([closing])
            assert closing.cancelled() == was_running, "the cancellation was lost"
            assert_free(address)
            await until(lambda: not hub.router.sessions, FAST.idle_timeout / 2)


async def a_hub_that_is_cancelled_again_and_again():
    async with AsyncExitStack() as block:
        hub = await block.enter_async_context(a_hub())
        async with connect(hub.ticket, timeout=TIMEOUT) as spoke:
            closing = asyncio.create_task(block.aclose())
            while not closing.done():
                if hub.router.endpoint.is_closing():
                    closing.cancel()
                await asyncio.sleep(0)
            assert_free(Ticket.decode(hub.ticket).addrs[0])
            await until(lambda: not spoke.connected, FAST.idle_timeout / 2)


async def two_closes_at_once_without_an_executor():
    """This comes last, because the executor stays shut down."""

    async def close():
        await spoke.close()
        assert_free(address)

    async with a_hub() as hub:
        spoke, address = await spoke_on_a_fixed_port(hub)
        await asyncio.get_running_loop().shutdown_default_executor()
        await asyncio.gather(close(), close())


def refuse_to_block(*_):
    raise AssertionError("the blocking close was called")


async def main():
    ext.Endpoint.close = ext.Relay.close = refuse_to_block
    await a_hub_that_fails_to_start()
    await a_spoke_and_a_hub_with_a_frozen_peer()
    await a_target_and_a_relay()
    await a_spoke_that_is_cancelled_at_each_step()
    await a_hub_that_is_cancelled_again_and_again()
    await two_closes_at_once_without_an_executor()
    assert asyncio.all_tasks() == {asyncio.current_task()}


if __name__ == "__main__":
    {"asyncio": asyncio, "broker": broker}[sys.argv[1]].run(main())
