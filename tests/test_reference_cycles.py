"""No path that runs for each event, page or call leaves memory to the cycle collector.

`broker.run` makes collections rare, so whatever such a cycle refers to piles up. Each test runs hubs and spokes in this
process with the collector off, and then asks it what it would have freed.
"""

import asyncio
import gc
import random
from collections import Counter
from contextlib import asynccontextmanager, suppress

import pytest

from broker import Client, Spoke
from broker.errors import CallError
from tests.hub.cluster.rig import cluster_invite
from tests.redis.rig import server  # noqa: F401 - a fixture
from tests.rig import TIMEOUT, a_hub, serving, spokes, take, until

pytestmark = pytest.mark.slow

ROUNDS, EVENTS = 4, 20
CONFIG = {"http": "127.0.0.1:0", "topics": {"ring_events": 16, "retention": {"kept.>": {"age": 0}}}}
"""The ring is smaller than a round's events, so replays read the store."""


async def garbage_of(step):
    gc.collect()
    gc.disable()
    try:
        for _ in range(ROUNDS):
            await step()
        gc.set_debug(gc.DEBUG_SAVEALL)
        gc.collect()
        return Counter(type(one).__qualname__ for one in gc.garbage)
    finally:
        gc.set_debug(0)
        gc.garbage.clear()
        gc.enable()


async def assert_no_cycles(step):
    """Fail if every count finds garbage. An import or a cache leaves some only once."""
    for _ in range(5):
        if not (found := await garbage_of(step)):
            return
    pytest.fail(f"{ROUNDS} rounds left these objects to the collector: {dict(found)}")


@asynccontextmanager
async def two_hubs(folder, **config):
    async with (
        a_hub(data=folder / "a", **CONFIG, **config) as first,
        a_hub(data=folder / "b", join=cluster_invite(first), **CONFIG, **config) as second,
    ):
        await until(lambda: first.router.sessions.hubs() and second.router.sessions.hubs())
        yield first, second


@pytest.fixture(params=["iroh", "websocket", pytest.param("two hubs on redis", marks=pytest.mark.system)])
async def addresses(request, tmp_path):
    """Where the sender and the receiver connect."""
    if request.param == "two hubs on redis":
        async with two_hubs(tmp_path, store={"engine": request.getfixturevalue("server").url}) as hubs:
            yield [hub.ticket for hub in hubs]
    else:
        async with a_hub(data=tmp_path / "hub", **CONFIG) as hub:
            yield [hub.url if request.param == "websocket" else hub.ticket] * 2


@pytest.fixture
async def ticket(tmp_path):
    async with a_hub(data=tmp_path, **CONFIG) as hub:
        yield hub.ticket


@pytest.fixture
async def pair(addresses):
    async with spokes(addresses[0], "sender") as (sender,), spokes(addresses[1], "receiver") as (receiver,):
        yield sender, receiver


async def publish(sender, topic):
    for number in range(EVENTS):
        last = await sender.publish(topic, number, ttl=600 if number % 2 else None)
    await sender.flush()
    return last


async def check_live_events(sender, receiver, **options):
    async with receiver.subscribe("kept.a", **options) as events:

        async def step():
            last = await publish(sender, "kept.a")
            await take(events, EVENTS)
            await sender.receipts("kept.a", last)

        await assert_no_cycles(step)


@pytest.mark.parametrize("options", [{}, {"carrier": "log"}, {"group": "workers"}], ids=str)
async def test_live_events(pair, options):
    await check_live_events(*pair, **options)


async def test_gossip(ticket):
    async with spokes(ticket, "sender", "receiver") as pair:
        await check_live_events(*pair, carrier="gossip")


async def test_confirmed_events_of_the_blocking_client(ticket):
    client = await asyncio.to_thread(Client, ticket)
    try:
        await assert_no_cycles(lambda: asyncio.to_thread(client.publish, "kept.a", 1))
    finally:
        await asyncio.to_thread(client.close)


@pytest.mark.parametrize("carrier", ["auto", "log"])
@pytest.mark.parametrize("pattern", ["kept.a", "kept.*"])
async def test_replays(pair, pattern, carrier):
    sender, receiver = pair
    await publish(sender, "kept.a")
    await publish(sender, "kept.b")

    async def step():
        async with receiver.subscribe(pattern, since="start", carrier=carrier) as events:
            await take(events, EVENTS)
            await events.settle(TIMEOUT)

    await assert_no_cycles(step)


async def test_files(pair, tmp_path):
    sender, receiver = pair
    rng = random.Random(0)

    async def step():
        (tmp_path / "sent").write_bytes(rng.randbytes(400_000))
        await sender.send_file("kept.file", tmp_path / "sent")
        await receiver.receive_file("kept.file", tmp_path / "received", timeout=TIMEOUT)

    await assert_no_cycles(step)


@pytest.mark.parametrize("fails", [False, True])
@pytest.mark.parametrize("threaded", [False, True])
@pytest.mark.parametrize("options", [{}, {"group": "workers", "max_attempts": 1}], ids=str)
async def test_handlers(ticket, options, threaded, fails, caplog):
    caplog.set_level("CRITICAL", "broker")  # a captured record would keep a cycle alive
    receiver, handled = Spoke("receiver"), []

    def handle(number: int):
        handled.append(number)
        if fails:
            raise ValueError(number)

    async def handle_in_loop(number: int):
        handle(number)

    receiver.on("kept.a", **options)(handle if threaded else handle_in_loop)
    async with receiver.running(ticket), spokes(ticket, "sender") as (sender,):

        async def step():
            handled.clear()
            await publish(sender, "kept.a")
            await until(lambda: len(handled) >= EVENTS)

        await assert_no_cycles(step)


async def invert(number: int):
    return 1 / number


def invert_in_thread(number: int):
    return 1 / number


async def inverses(number: int):
    yield 1
    yield 1 / number


@pytest.mark.parametrize("number", [1, 0, "invalid"])
@pytest.mark.parametrize("operation", [invert, invert_in_thread, inverses])
async def test_calls(ticket, operation, number, caplog):
    caplog.set_level("CRITICAL", "broker")
    async with serving(ticket, "provider", op=operation), spokes(ticket, "caller") as (caller,):

        async def step():
            with suppress(CallError):
                if operation is inverses:
                    async for _ in caller.stream("op", {"number": number}):
                        pass
                else:
                    await caller.call("op", {"number": number})

        await assert_no_cycles(step)


async def test_aborted_calls(ticket):
    steps = asyncio.Queue()

    async def wait():
        steps.put_nowait("started")
        try:
            await asyncio.Future()
        finally:
            steps.put_nowait("ended")

    async with serving(ticket, "provider", op=wait), spokes(ticket, "caller") as (caller,):

        async def step():
            call = asyncio.create_task(caller.call("op"))
            await steps.get()
            call.cancel()
            await steps.get()

        await assert_no_cycles(step)
