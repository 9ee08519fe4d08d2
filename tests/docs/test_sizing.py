"""Runs the configs and the program of docs/operate/sizing.md, and checks what each way of writing less costs."""

import asyncio
import runpy
import signal
from contextlib import asynccontextmanager

import pytest

from broker import Spoke, connect, keys
from broker.errors import TopicError
from tests.docs.page_rig import Page
from tests.faults.gossip_rig import START_TIMEOUT, until

pytestmark = [pytest.mark.system, pytest.mark.extended, pytest.mark.timeout(300)]

STORED = "sales.kiosk-1"
NOT_STORED = "live.kiosk-1"


class Sized(Page):
    """A hub with the page's config, and the page's ``send_in_batches``."""

    def __init__(self, folder):
        super().__init__("docs/operate/sizing.md", folder)
        (folder / "hub.toml").write_text(self.block("[store]") + "\n" + self.block('"live.*" = false'))
        (folder / "batches.py").write_text(self.block("# batches.py"))
        self.send_in_batches = runpy.run_path(str(folder / "batches.py"))["send_in_batches"]
        self.ticket = f"@{folder}/hub.ticket"

    def start_hub(self):
        hub = self.start("broker hub --config hub.toml --open --http off --data data --ticket-file hub.ticket --json")
        until(lambda: hub.lines() or not hub.running, START_TIMEOUT, lambda: hub.errors)
        assert hub.running, hub.errors
        self._hub = hub

    def restart_hub(self, number):
        self._hub.send(number)
        self._hub.status(START_TIMEOUT)
        self.start_hub()

    @asynccontextmanager
    async def outbox(self):
        app = Spoke("kiosk-1", secret=keys.load_or_create(self.folder / "device.key"))
        async with app.running(self.ticket), app.outbox(self.folder / "outbox.db") as outbox:
            yield outbox

    async def replay(self, topic, since="start"):
        """Return the payloads that the hub has for a subscriber, and its verdict."""
        async with connect(self.ticket) as spoke, spoke.subscribe(topic, since=since) as events:
            verdict = await events.settle(START_TIMEOUT)
        return [event.detail async for event in events], verdict


@pytest.fixture
def page(tmp_path):
    with Sized(tmp_path) as page:
        page.start_hub()
        yield page


async def readings(count):
    for value in range(count):
        yield value


def values(batch):
    return [reading["value"] for reading in batch]


def test_the_config_for_a_cluster_is_valid(tmp_path):
    with Sized(tmp_path) as page:
        (tmp_path / "cluster.toml").write_text(page.block('age = "6h"'))
        assert "sales.*" in page.run("broker check cluster.toml 2>&1")


async def test_confirmed_batches_survive_a_kill_and_a_group_gets_an_unfinished_one_whole(page):
    async with page.outbox() as outbox:
        await page.send_in_batches(outbox, STORED, readings(25))
        await outbox.flush()
    async with connect(page.ticket) as spoke, spoke.subscribe(STORED, group="ledger", since="start") as events:
        await (await anext(events)).ack()
        unfinished = await anext(events)
    await asyncio.to_thread(page.restart_hub, signal.SIGKILL)

    batches, verdict = await page.replay(STORED)
    assert [values(batch) for batch in batches] == [[*range(10)], [*range(10, 20)], [*range(20, 25)]]
    assert verdict == "complete"
    async with connect(page.ticket) as spoke, spoke.subscribe(STORED, group="ledger") as events:
        assert (await anext(events)).detail == unfinished.detail == batches[1]


async def test_a_batch_waits_in_memory_until_it_is_full_or_its_task_is_cancelled(page):
    is_waiting = asyncio.Event()

    async def three_readings_so_far():
        async for value in readings(3):
            yield value
        is_waiting.set()
        await asyncio.Future()

    async with page.outbox() as outbox:
        task = asyncio.create_task(page.send_in_batches(outbox, STORED, three_readings_so_far()))
        await is_waiting.wait()
        await outbox.flush()
        assert await page.replay(STORED) == ([], "complete")
        task.cancel()
        await asyncio.wait([task])
        await outbox.flush()
    (batch,), _ = await page.replay(STORED)
    assert values(batch) == [0, 1, 2]


@pytest.mark.parametrize(("number", "verdict"), [(signal.SIGTERM, "complete"), (signal.SIGKILL, "unknown")])
async def test_a_restart_loses_the_confirmed_events_of_a_topic_that_is_not_stored(page, number, verdict):
    async with connect(page.ticket) as spoke:
        await spoke.publish(NOT_STORED, "confirmed", confirm=True)
    async with page.outbox() as outbox:
        outbox.add(NOT_STORED, "from the outbox")
        await outbox.flush()
    assert await page.replay(NOT_STORED) == (["confirmed", "from the outbox"], "complete")

    async with connect(page.ticket) as spoke, spoke.subscribe(NOT_STORED) as running:
        await running.settle(START_TIMEOUT)  # otherwise the subscription may begin only after the restart
        await asyncio.to_thread(page.restart_hub, number)
        await spoke.publish(STORED, "the spoke is back", confirm=True)
        assert await running.settle(START_TIMEOUT) == verdict
    async with page.outbox() as outbox:
        assert outbox.backlog().events == 0
    for since in "start", "last":
        assert await page.replay(NOT_STORED, since) == ([], "unknown")
    assert await page.replay(STORED) == (["the spoke is back"], "complete")


async def test_a_group_gets_nothing_from_a_topic_that_is_not_stored(page):
    async with connect(page.ticket) as spoke:
        with pytest.raises(TopicError):
            async with spoke.subscribe("live.*", group="refused") as events:
                await events.settle(START_TIMEOUT)
        async with spoke.subscribe("*.kiosk-1", group="wide") as events:
            await spoke.publish(NOT_STORED, "skipped", confirm=True)
            await spoke.publish(STORED, "delivered", confirm=True)
            event = await anext(events)
            await event.ack()
            assert (event.detail, await events.settle(START_TIMEOUT)) == ("delivered", "complete")
