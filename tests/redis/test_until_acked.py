"""No hub on a shared Redis deletes protected work, and each learns what the groups have finished."""

# ruff: noqa: F811 - fixtures of a rig
import contextlib

import pytest

from broker import connect, keys
from broker.admin import Admin
from tests.hub.store.retention_rig import (
    prompt_retention,  # noqa: F401 - a fixture
    retention_has_run,
)
from tests.hub.store.rig import publish_apart, retained, rules
from tests.redis.rig import (
    admin_at,
    hub_on,  # noqa: F401 - fixtures
    interchangeable,  # noqa: F401 - fixtures
)
from tests.rig import TIMEOUT, details, spokes, take, until

pytestmark = [pytest.mark.system, pytest.mark.timeout(120)]


async def test_the_hub_that_takes_over_has_deleted_only_finished_jobs(hub_on, tmp_path):
    topics = rules(age=0.001, events=6)
    async with contextlib.AsyncExitStack() as first:
        a = await first.enter_async_context(hub_on("a", topics=topics))
        async with connect(a.ticket, secret=keys.load(keys.admin_key_path(tmp_path / "a"))) as admin:
            invite = await admin.call("hub.invite", {"scopes": ["realm"]})
        async with hub_on("b", join=invite["ticket"], topics=topics) as b, spokes(b.ticket, "pub") as (pub,):
            await until(lambda: a.router.sessions.hubs() and b.router.sessions.hubs())
            await publish_apart(pub, range(6), "jobs.a")
            await until(lambda: retained(a, "jobs.a") == 6)
            await retention_has_run(a)
            assert retained(b, "jobs.a") == 6
            for number in range(6, 9):
                await pub.publish("jobs.a", number)
            async with spokes(a.ticket, "worker") as (worker,), worker.subscribe("jobs.a", group="w") as events:
                await (await take(events, 3))[-1].ack()
            await pub.flush(TIMEOUT)
            await until(lambda: retained(a, "jobs.a") == retained(b, "jobs.a") == 6)
            await first.aclose()
            async with spokes(b.ticket, "next") as (worker,), worker.subscribe("jobs.a", group="w") as events:
                taken = await take(events, 6)
                await taken[-1].ack()
                assert (details(taken), await events.settle(TIMEOUT)) == (list(range(3, 9)), "complete")


@pytest.mark.parametrize("topics", [rules(), {}], ids=["until_acked", "default"])
async def test_a_purge_at_any_hub_counts_what_the_slowest_group_loses(interchangeable, topics):
    async with (
        interchangeable(topics=topics) as a,
        interchangeable(topics=topics) as b,
        admin_at(a) as near,
        admin_at(b) as far,
    ):
        for topic, app in (("jobs.a", near), ("jobs.b", far)):
            await publish_apart(near, range(10), topic)
            for count in (3, 7):
                async with near.subscribe(topic, group=f"{topic[-1]}{count}", since="start") as events:
                    await (await take(events, count))[-1].ack()
            await near.publish(topic, 10, confirm=True)
            purged = await Admin(app).purge(topic, force=True)
            assert (purged["events"], purged["unacknowledged"]) == (11, 8)


async def test_a_hub_with_other_limits_is_reported_with_their_keys(interchangeable, caplog):
    async with interchangeable(topics=rules()), interchangeable(topics={"max_topics": 5}):
        await until(lambda: "a different topics.retention and topics.max_topics." in caplog.text)
