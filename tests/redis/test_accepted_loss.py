"""A loss of Redis's data, and an operator's acceptance of it, hold for every hub that shares that Redis."""

# ruff: noqa: F811 - fixtures of a rig
import pytest

from broker import connect, keys
from tests.groups.rig import verdict
from tests.redis.rig import hub_on  # noqa: F401 - a fixture
from tests.rig import TIMEOUT, spokes

pytestmark = [pytest.mark.system, pytest.mark.timeout(120)]


@pytest.mark.parametrize("confirmed_commit_file", ["kept", "removed"])
async def test_an_accepted_loss_stays_accepted_when_another_hub_takes_over(
    hub_on, server, tmp_path, confirmed_commit_file
):
    async with hub_on("a") as hub, spokes(hub.ticket, "s") as [spoke]:
        assert await verdict(spoke) == "complete"
        await spoke.publish("jobs", "lost")
        await spoke.flush()
    server.client.flushall()
    if confirmed_commit_file == "removed":
        (tmp_path / "a" / "redis.commit").unlink()
    async with hub_on("a") as hub, spokes(hub.ticket, "s") as [spoke]:
        assert await verdict(spoke) == "unknown"
    async with hub_on("b") as hub:
        secret = keys.load(keys.admin_key_path(tmp_path / "b"))
        async with connect(hub.ticket, secret=secret) as admin, admin.subscribe("jobs", group="w") as events:
            assert await events.settle(TIMEOUT) == "unknown"
            assert "--accept-loss" in events.why
            assert (await admin.call("hub.name", {"acceptLoss": True}))["accepted"]
            assert await events.settle(TIMEOUT) == "complete"
    for name in "ac":
        async with hub_on(name) as hub, spokes(hub.ticket, "s") as [spoke]:
            assert [await verdict(spoke), await verdict(spoke, f"new-at-{name}")] == ["complete", "complete"]
