"""Redis comes back empty or older, and the only hub that had the events is dead. Whoever can detect that never reports
`complete`."""

# ruff: noqa: F811 - fixtures of a rig
import signal
from contextlib import AsyncExitStack

import pytest

from tests.hub.store.contract import ANN
from tests.redis.hubs_rig import (
    at,
    handle,
    hubs,  # noqa: F401 - a fixture
    publish,
)
from tests.redis.logs import appending, commit_elsewhere, event, leader
from tests.redis.rig import (
    backup,
    hub_on,  # noqa: F401 - a fixture
    short_wait_for_dead_hubs,  # noqa: F401 - a fixture
    verdicts,
)
from tests.rig import TIMEOUT, spokes, until

pytestmark = [pytest.mark.system, pytest.mark.timeout(120)]


@pytest.mark.parametrize("empty", [True, False])
async def test_the_data_directory_reveals_the_loss_and_later_hubs_learn_of_it(hubs, hub_on, server, empty):
    hub = await hubs.start("a")
    async with at(hub) as spoke:
        assert await verdicts(spoke) == ["complete"] * 3
        restore = backup(server, empty=empty)
        await publish(spoke, range(3))
    hub.end(signal.SIGKILL)
    restore()
    for name in "ab":
        async with hub_on(name) as hub, spokes(hub.ticket, "s") as [spoke]:
            assert await verdicts(spoke) == ["unknown", "unknown", "complete"]
    async with hub_on("b") as hub:
        await until(hub.router.coordinator.change({"name": "w", "rewind": "now"}).done)
    async with hub_on("b") as hub, spokes(hub.ticket, "s") as [spoke]:
        assert await verdicts(spoke) == ["complete", "unknown", "complete"]


@pytest.mark.parametrize("empty", [True, False])
async def test_a_surviving_hub_detects_the_loss(hubs, server, empty):
    a = await hubs.start("a")
    b = await hubs.start("b", joins=a)
    async with at(a) as spoke, spoke.subscribe("jobs") as live:
        restore = backup(server, empty=empty)
        assert await verdicts(spoke) == ["complete"] * 3
        b.end(signal.SIGKILL)
        a.process.send_signal(signal.SIGSTOP)
        commit_elsewhere(server, appending(event("jobs", ANN, 1)))
        restore()
        a.process.send_signal(signal.SIGCONT)
        await until(lambda: leader(server))
        assert await verdicts(spoke) == ["unknown", "unknown", "complete"]
        assert await live.settle(TIMEOUT) == "unknown"


async def test_a_publisher_whose_last_event_redis_has_lost_is_not_complete(hubs, server):
    a = await hubs.start("a")
    b = await hubs.start("b", joins=a)
    async with at(a) as spoke, spoke.subscribe("jobs") as live:
        commit_elsewhere(server, appending(event("jobs", ANN, 1)))
        await until(lambda: live.queued)
        restore = backup(server)
        assert await verdicts(spoke) == ["complete"] * 3
        b.end(signal.SIGKILL)
        a.process.send_signal(signal.SIGSTOP)
        commit_elsewhere(server, appending(event("jobs", ANN, 2)))
        restore()
        a.process.send_signal(signal.SIGCONT)
        await until(lambda: live.verdict == "unknown")
        async with spoke.subscribe("jobs", since="start") as replay:
            for events in (live, replay):
                assert await events.settle(TIMEOUT) == "unknown"
                assert [one.status for one in events.verdicts] == ["unknown"]


async def test_a_hub_that_was_frozen_while_the_log_went_on_without_its_commits_starts_over(hubs, hub_on, server):
    a = await hubs.start("a")
    async with at(a) as spoke, spoke.subscribe("jobs") as live:
        restore = backup(server)
        await publish(spoke, range(3))
        a.process.send_signal(signal.SIGSTOP)
        restore()
        commit_elsewhere(server, appending(event("jobs", ANN, 1)))
        a.process.send_signal(signal.SIGCONT)
        await until(lambda: "has gone on without this hub" in a.errors and live.verdict == "unknown")
        await publish(spoke, ["later"])
        async with spoke.subscribe("jobs", group="w", since="start") as work:
            handled = []
            while "later" not in handled:
                handled += await handle(work, 1)
            assert (handled[0], await work.settle(TIMEOUT)) == (1, "unknown")


@pytest.mark.parametrize("back", ["whole", "older", "empty"])
async def test_a_returning_member_detects_the_loss(hub_on, server, tmp_path, back):
    async with AsyncExitStack() as stack:
        async with hub_on() as hub:
            [spoke] = await stack.enter_async_context(spokes(hub.ticket, "s"))
            work = await stack.enter_async_context(spoke.subscribe("jobs", group="w"))
            restore = backup(server, empty=back == "empty")
            async with spokes(hub.ticket, "author") as [publisher]:
                await publish(publisher, range(3))
            await handle(work, 3)
            await work.stored(TIMEOUT)
        if back != "whole":
            restore()
        (tmp_path / "a" / "redis.commit").unlink(missing_ok=True)
        async with hub_on(), stack:
            assert await work.settle(TIMEOUT) == ("complete" if back == "whole" else "unknown")
