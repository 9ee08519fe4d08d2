"""A hub deletes events while it does not coordinate the consumer groups."""

# ruff: noqa: F811 - fixtures of other files
from contextlib import asynccontextmanager

import pytest

from broker.hub.replication import coordination
from broker.hub.store import log_history
from broker.hub.store.redis import LEASE_KEY
from tests.redis.test_hubs import handle
from tests.redis.test_replication import hub_on  # noqa: F401 - a fixture
from tests.rig import TIMEOUT, spokes, until

pytestmark = [pytest.mark.system, pytest.mark.timeout(120)]

GROUPS = {"finished": 3, "half": 1, "idle": 0}
"""How many of the three jobs each group acknowledges."""
MAX_TOPICS = 4
NO_HUB = " nobody"
"""A lease token without a NodeId. It keeps a hub from coordinating, and is not taken for another cluster's."""


@pytest.fixture
async def dormant(hub_on, server):
    """Store the groups and their jobs. Return a function that runs the same hub again without the lease."""
    async with hub_on() as hub, spokes(hub.ticket, "s") as [spoke]:
        for number in range(3):
            await spoke.publish("jobs.a", number, confirm=True)
        for name, count in GROUPS.items():
            async with spoke.subscribe("jobs.*", group=name, since="start") as work:
                await handle(work, count)
                await work.stored(TIMEOUT)

    @asynccontextmanager
    async def run(**topics):
        server.client.set(LEASE_KEY, NO_HUB)
        async with hub_on(topics={"max_topics": MAX_TOPICS} | topics) as hub, spokes(hub.ticket, "s") as [spoke]:
            yield spoke
        server.client.delete(LEASE_KEY)

    return run


async def evict(spoke, others=MAX_TOPICS):
    """Fill the hub with topics. Those with the fewest events are evicted."""
    for topic in range(others):
        for number in range(5):
            await spoke.publish(f"other.{topic}", number)
        await spoke.flush(TIMEOUT)


async def verdicts(hub):
    """Return each group's verdict, and the jobs that it gets before a new one."""
    found = []
    async with spokes(hub.ticket, "s") as [spoke]:
        await spoke.publish("jobs.a", "end", confirm=True)
        for name in GROUPS:
            async with spoke.subscribe("jobs.*", group=name) as work:
                jobs = []
                while (job := await handle(work, 1)) != ["end"]:
                    jobs += job
                found.append((str(await work.settle(TIMEOUT)), jobs))
    return found


@pytest.mark.parametrize(("cause", "successor"), [("eviction", "a"), ("eviction", "b"), ("rule", "a")])
async def test_unfinished_events_are_counted_as_lost_once(dormant, hub_on, cause, successor):
    async with dormant(**({"retention": {"jobs.*": False}} if cause == "rule" else {})) as spoke:
        await evict(spoke, MAX_TOPICS if cause == "eviction" else 0)
    for _ in range(2):
        async with hub_on(successor) as hub:
            assert await verdicts(hub) == [("complete", []), ("lost(2)", []), ("lost(3)", [])]


@pytest.mark.parametrize("successor", "ab")
async def test_topics_that_the_groups_never_saw_count_and_a_topic_may_restart(dormant, hub_on, successor):
    async with dormant() as spoke:
        await spoke.publish("jobs.b", "unseen", confirm=True)
        await evict(spoke)
        await spoke.publish("jobs.a", "new", confirm=True)
    async with hub_on(successor) as hub:
        assert await verdicts(hub) == [("lost(1)", ["new"]), ("lost(3)", ["new"]), ("lost(4)", ["new"])]


async def test_a_coordinator_evicts_before_it_notices_that_its_lease_is_gone(dormant, hub_on, server):
    async with hub_on(topics={"max_topics": 1}) as hub, spokes(hub.ticket, "s") as [spoke]:
        server.client.set(LEASE_KEY, NO_HUB)
        await evict(spoke, 1)
    server.client.delete(LEASE_KEY)
    async with hub_on("b") as hub:
        assert await verdicts(hub) == [("complete", []), ("lost(2)", []), ("lost(3)", [])]


async def test_more_evictions_than_the_hub_remembers_never_give_complete(dormant, hub_on, monkeypatch):
    monkeypatch.setattr(log_history, "MAX_TOMBSTONES", 4)
    async with dormant() as spoke:
        await evict(spoke, 12)
    async with hub_on() as hub:
        assert all(verdict == "unknown" or verdict.startswith("lost") for verdict, _ in await verdicts(hub))


async def test_the_coordinator_may_evict_any_number_of_topics(hub_on, monkeypatch):
    monkeypatch.setattr(log_history, "MAX_TOMBSTONES", 4)
    async with hub_on(topics={"max_topics": MAX_TOPICS}) as hub, spokes(hub.ticket, "s") as [spoke]:
        for name in GROUPS:
            async with spoke.subscribe("jobs.*", group=name) as work:
                await work.settle(TIMEOUT)
        assert await verdicts(hub) == [("complete", [])] * 3
        await evict(spoke, 12)
    async with hub_on() as hub:
        assert await verdicts(hub) == [("complete", [])] * 3


@pytest.fixture
async def elsewhere(hub_on, server, monkeypatch):
    """Store an idle group at hub a. Return a function that runs hub b without the lease, as while a is dead."""
    with monkeypatch.context() as patch:
        patch.setattr(coordination, "POLL_INTERVAL", 3600)  # a stops before its next poll
        async with hub_on() as hub, spokes(hub.ticket, "s") as [spoke]:
            for group, pattern in (("idle", "jobs.*"), ("bystander", "mail.*")):
                async with spoke.subscribe(pattern, group=group) as work:
                    await work.settle(TIMEOUT)

    @asynccontextmanager
    async def run(**topics):
        server.client.set(LEASE_KEY, NO_HUB)
        async with hub_on("b", topics={"max_topics": MAX_TOPICS} | topics) as hub, spokes(hub.ticket, "s") as [spoke]:
            yield spoke
        server.client.delete(LEASE_KEY)

    return run


async def status_after_draining(hub):
    """Return the verdicts of the groups of `elsewhere`, once they have handled all that the hub has."""
    found = []
    async with spokes(hub.ticket, "s") as [spoke]:
        for group, topic in (("idle", "jobs"), ("bystander", "mail")):
            await spoke.publish(f"{topic}.end", "end", confirm=True)
            async with spoke.subscribe(f"{topic}.*", group=group) as work:
                while await handle(work, 1) != ["end"]:
                    pass
                found.append(str(await work.settle(TIMEOUT)))
    return found


@pytest.mark.parametrize("successor", "abc")
@pytest.mark.parametrize("removal", ["eviction", "trim"])
async def test_events_that_no_coordinator_ever_had_are_never_complete(elsewhere, hub_on, server, removal, successor):
    async with elsewhere(retention={"jobs.*": {"events": 1}} if removal == "trim" else {}) as spoke:
        for number in range(3):
            await spoke.publish("jobs.a", number, confirm=True)
        if removal == "eviction":
            await evict(spoke)
        else:
            await until(lambda: [server.client.xlen(key) for key in server.client.keys("*:runs:jobs.a")] == [1])
    expected = "lost(2)" if (removal, successor) == ("trim", "b") else "unknown"  # only b can count them
    for name in (successor, "a"):
        async with hub_on(name) as hub:
            assert await status_after_draining(hub) == [expected, "complete"]


async def test_a_subscriber_is_told_of_a_topic_that_another_hub_evicted_first(elsewhere, hub_on):
    async with elsewhere() as spoke:
        await spoke.publish("jobs.a", 0, confirm=True)
        await evict(spoke)
    async with hub_on("c") as hub, spokes(hub.ticket, "s") as [spoke]:
        for carrier in ("auto", "log"):
            async with spoke.subscribe("jobs.*", since="start", carrier=carrier) as events:
                assert await events.settle(TIMEOUT) == "unknown"


@pytest.mark.parametrize("successor", "abc")
async def test_another_hub_may_evict_what_the_coordinator_has_copied(elsewhere, hub_on, successor):
    async with elsewhere() as spoke:
        await spoke.publish("jobs.a", 0, confirm=True)
    async with hub_on() as hub:
        assert await status_after_draining(hub) == ["complete", "complete"]
    async with elsewhere():  # b copies the last events of a
        pass
    async with hub_on():  # a checks the log of b
        pass
    async with elsewhere() as spoke:
        await evict(spoke, MAX_TOPICS - 1)
    async with hub_on(successor) as hub:
        assert await status_after_draining(hub) == ["complete", "complete"]
