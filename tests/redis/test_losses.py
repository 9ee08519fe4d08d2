"""Redis comes back empty or older, and the only hub that had the events is dead. Whoever can detect that never reports
`complete`."""

# ruff: noqa: F811 - fixtures of other files
import shutil
import signal
from contextlib import AsyncExitStack

import pytest

from broker.hub.store.redis import COORDINATOR_KEY
from tests.hub.store.contract import ANN
from tests.redis.test_hubs import at, handle, hubs, publish  # noqa: F401 - a fixture
from tests.redis.test_replication import cluster, hub_on, write_dead_hub  # noqa: F401 - fixtures
from tests.rig import TIMEOUT, spokes, until

pytestmark = [pytest.mark.system, pytest.mark.timeout(120)]


def backup(server, *, empty=False):
    """Copy the server's data, and return a function that restarts the server from that copy."""
    with server.frozen():
        copy = shutil.copytree(server.folder, server.folder.with_name("backup"))

    def restore():
        server.kill()
        shutil.copytree(copy, server.folder, dirs_exist_ok=True)
        server.start(empty=empty)

    return restore


async def verdict(spoke, **options):
    async with spoke.subscribe("jobs", **options) as events:
        return await events.settle(TIMEOUT)


async def verdicts(spoke):
    """Return the verdicts of a consumer group, a replay and a live subscription."""
    return [await verdict(spoke, group="w"), await verdict(spoke, since="start"), await verdict(spoke)]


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
        write_dead_hub(server, b.ready["node_id"], [(ANN, 1)], topic="jobs")
        restore()
        a.process.send_signal(signal.SIGCONT)
        await until(lambda: server.client.get(COORDINATOR_KEY))
        assert await verdicts(spoke) == ["unknown", "unknown", "complete"]
        assert await live.settle(TIMEOUT) == "unknown"


async def test_a_hub_that_has_lost_nothing_sees_anothers_history_go_back(cluster, server):
    hub, _ = cluster
    async with spokes(hub.ticket, "s") as [spoke], spoke.subscribe("jobs", group="w") as work:
        for number, other in enumerate("xy", 1):  # once the hub has y's event, it has finished with x
            write_dead_hub(server, other, [(ANN, number)], topic="jobs")
            await handle(work, 1)
        assert await work.settle(TIMEOUT) == "complete"
        server.client.hincrby("broker:hub:x:head", "commit", -1)
        await until(lambda: work.verdict == "unknown")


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
