"""On Redis, a ban at one hub lists what the NodeId published through another."""

# ruff: noqa: F811 - fixtures of a rig
import pytest

from broker.hub import leftovers
from tests.hub.access.leftovers_rig import EXPECTED, ban, kinds, last_value, leave_some, publish
from tests.hub.access.rig import admin_of, identity
from tests.redis.rig import admin_at, hub_on, interchangeable  # noqa: F401 - fixtures
from tests.rig import until

pytestmark = [pytest.mark.system, pytest.mark.timeout(120)]

BAD, BAD_ID = identity()


async def test_a_ban_covers_the_log_and_what_only_another_hub_buffers(interchangeable, tmp_path):
    config = {"topics": {"retention": {"live.>": False}}}
    async with interchangeable(**config) as one, interchangeable(**config) as two, admin_at(one) as admin:
        await until(lambda: one.router.sessions.hubs() and two.router.sessions.hubs())
        await leave_some(two, BAD, tmp_path)
        await publish(two, BAD, "live.value")
        found = await ban(admin, BAD_ID)
        assert (kinds(found), found["incomplete"]) == (EXPECTED | {"live.value": "value"}, [])
        assert [row["topic"] for row in found["topics"] if row["stored"]] == sorted(EXPECTED)
        for topic in EXPECTED:
            await admin.call("hub.purge", {"topic": topic})
        assert await last_value(two, "t.value") == []
        assert kinds(await ban(admin, BAD_ID)) == {"live.value": "value"}


async def test_a_hub_lists_what_was_published_before_it_started(interchangeable, tmp_path):
    async with interchangeable() as first:
        await leave_some(first, BAD, tmp_path)
    async with interchangeable() as second, admin_at(second) as admin:
        assert kinds(await ban(admin, BAD_ID)) == EXPECTED


async def test_a_ban_is_answered_while_redis_hangs(server, hub_on, monkeypatch):
    monkeypatch.setattr(leftovers, "COMMIT_TIMEOUT", 0.2)
    monkeypatch.setattr(leftovers, "SEARCH_TIMEOUT", 1.0)
    async with hub_on() as hub, admin_of(hub) as admin:
        await publish(hub, BAD, "value")
        with server.frozen():
            found = await ban(admin, BAD_ID)
        assert kinds(found) == {"value": "value"}
        assert {"store", "timeout"}.intersection(found["incomplete"])
