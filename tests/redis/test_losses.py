"""Redis comes back empty or older, and the only hub that had the events is dead: who can know never says `complete`."""

# ruff: noqa: F811 - fixtures of other files
import shutil
import signal
from contextlib import AsyncExitStack

import pytest

from broker.hub.store.redis import COORDINATOR_KEY
from tests.hub.store.contract import ANN
from tests.redis.test_hubs import at, handle, hubs, publish  # noqa: F401 - a fixture
from tests.redis.test_replication import hub_on, leave, realm  # noqa: F401 - fixtures
from tests.rig import PATIENCE, spokes, until

pytestmark = [pytest.mark.system, pytest.mark.timeout(120)]


def backup(server, *, empty=False):
    """Returns what starts it again as it is now."""
    with server.frozen():
        copy = shutil.copytree(server.folder, server.folder.with_name("backup"))

    def restore():
        server.kill()
        shutil.copytree(copy, server.folder, dirs_exist_ok=True)
        server.start(empty=empty)

    return restore


async def word(spoke, **how):
    async with spoke.subscribe("jobs", **how) as events:
        return await events.settle(PATIENCE)


async def words(spoke):
    """Of the name, of the history, and of what comes from now on."""
    return [await word(spoke, name="w"), await word(spoke, since="start"), await word(spoke)]


@pytest.mark.parametrize("empty", [True, False])
async def test_the_data_directory_knows_and_later_hubs_hear_of_it(hubs, hub_on, server, empty):
    hub = await hubs.start("a")
    async with at(hub) as spoke:
        assert await words(spoke) == ["complete"] * 3
        restore = backup(server, empty=empty)
        await publish(spoke, range(3))
    hub.end(signal.SIGKILL)
    restore()
    for name in "ab":
        async with hub_on(name) as hub, spokes(hub.ticket, "s") as [spoke]:
            assert await words(spoke) == ["unknown", "unknown", "complete"]
    async with hub_on("b") as hub:
        await until(hub.router.coordinator.change({"name": "w", "rewind": "now"}).done)
    async with hub_on("b") as hub, spokes(hub.ticket, "s") as [spoke]:
        assert await words(spoke) == ["complete", "unknown", "complete"]


@pytest.mark.parametrize("empty", [True, False])
async def test_a_hub_that_survives_knows(hubs, server, empty):
    a = await hubs.start("a")
    b = await hubs.start("b", joins=a)
    async with at(a) as spoke, spoke.subscribe("jobs") as live:
        restore = backup(server, empty=empty)
        assert await words(spoke) == ["complete"] * 3
        b.end(signal.SIGKILL)
        a.process.send_signal(signal.SIGSTOP)
        leave(server, b.ready["node_id"], [(ANN, 1)], topic="jobs")
        restore()
        a.process.send_signal(signal.SIGCONT)
        await until(lambda: server.client.get(COORDINATOR_KEY))
        assert await words(spoke) == ["unknown", "unknown", "complete"]
        assert await live.settle(PATIENCE) == "unknown"


async def test_a_hub_that_has_lost_nothing_sees_anothers_history_go_back(realm, server):
    hub, _ = realm
    async with spokes(hub.ticket, "s") as [spoke], spoke.subscribe("jobs", name="w") as work:
        for number, other in enumerate("xy", 1):  # when it has y's, it is done with x
            leave(server, other, [(ANN, number)], topic="jobs")
            await handle(work, 1)
        assert await work.settle(PATIENCE) == "complete"
        server.client.hincrby("broker:hub:x:head", "commit", -1)
        await until(lambda: work.verdict == "unknown")


@pytest.mark.parametrize("back", ["whole", "older", "empty"])
async def test_a_returning_member_knows(hub_on, server, tmp_path, back):
    async with AsyncExitStack() as stack:
        async with hub_on() as hub:
            [spoke] = await stack.enter_async_context(spokes(hub.ticket, "s"))
            work = await stack.enter_async_context(spoke.subscribe("jobs", name="w"))
            restore = backup(server, empty=back == "empty")
            async with spokes(hub.ticket, "author") as [author]:
                await publish(author, range(3))
            await handle(work, 3)
            await work.stored(PATIENCE)
        if back != "whole":
            restore()
        (tmp_path / "a" / "redis.commit").unlink(missing_ok=True)
        async with hub_on(), stack:
            assert await work.settle(PATIENCE) == ("complete" if back == "whole" else "unknown")
