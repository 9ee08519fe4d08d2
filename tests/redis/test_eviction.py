"""The leader evicts and trims the topics of a shared log, and every hub accounts for what is gone."""

# ruff: noqa: F811 - fixtures of a rig
import orjson
import pytest

from broker.admin import Admin
from broker.hub.store import log_history
from broker.hub.store.redis_scripts import LEASE_KEY
from broker.hub.store.shared_log import LogChange
from tests.hub.store.contract import ANN
from tests.redis.hubs_rig import handle
from tests.redis.logs import NO_HUB, appending, commit_elsewhere, event
from tests.redis.rig import (
    admin_at,
    hub_on,  # noqa: F401 - fixtures
    interchangeable,  # noqa: F401 - fixtures
    place,
)
from tests.rig import TIMEOUT, details, spokes, take, until

pytestmark = [pytest.mark.system, pytest.mark.timeout(120)]

GROUPS = {"finished": 3, "half": 1, "idle": 0}
"""How many of the three jobs each group acknowledges."""
MAX_TOPICS = 4


@pytest.fixture
async def groups(hub_on):
    """Store the groups and their jobs."""
    async with hub_on() as hub, spokes(hub.ticket, "s") as [spoke]:
        for number in range(3):
            await spoke.publish("jobs.a", number, confirm=True)
        for name, count in GROUPS.items():
            async with spoke.subscribe("jobs.*", group=name, since="start") as work:
                await handle(work, count)
                await work.stored(TIMEOUT)


def logged_topics(server):
    return sorted(name.decode() for name in server.client.hkeys("broker:log:topics"))


def deleting(server, topic):
    row = orjson.loads(server.client.hget("broker:log:topics", topic))
    return LogChange(deletions={topic: (row[8], row[1])})


async def fill(spoke, others=MAX_TOPICS):
    for topic in range(others):
        for number in range(5):
            await spoke.publish(f"other.{topic}", number)
        await spoke.flush(TIMEOUT)


async def verdicts(hub):
    """Return each group's verdict, and the jobs that it gets before a new one."""
    found = []
    async with spokes(place(hub), "s") as [spoke]:
        await spoke.publish("jobs.a", "end", confirm=True)
        for name in GROUPS:
            async with spoke.subscribe("jobs.*", group=name) as work:
                jobs = []
                while (job := await handle(work, 1)) != ["end"]:
                    jobs += job
                found.append((str(await work.settle(TIMEOUT)), jobs))
    return found


@pytest.mark.usefixtures("groups")
async def test_events_that_a_rule_deletes_while_no_hub_leads_are_counted_as_lost_once(hub_on, server):
    server.client.set(LEASE_KEY, NO_HUB)
    async with hub_on(topics={"retention": {"jobs.*": False}}):
        assert logged_topics(server) == []
    server.client.delete(LEASE_KEY)
    for name in "ab":
        async with hub_on(name) as hub:
            assert await verdicts(hub) == [("complete", []), ("lost(2)", []), ("lost(3)", [])]


@pytest.mark.usefixtures("groups")
async def test_a_running_leader_counts_the_events_of_a_deleted_topic_that_it_never_saw(hub_on, server):
    async with hub_on() as hub, spokes(hub.ticket, "s") as [spoke], spoke.subscribe("jobs.*") as live:
        async with spoke.subscribe("jobs.*", carrier="log") as log:
            assert await live.settle(TIMEOUT) == await log.settle(TIMEOUT) == "complete"
            head = int(server.client.hget("broker:log:head", "offset"))
            change = appending(event("jobs.b", ANN, 1), deletions={"jobs.b": (head, 1)})
            commit_elsewhere(server, change, deleting(server, "jobs.a"))  # the hub's loop cannot run meanwhile
            await until(lambda: (live.verdict, log.verdict) == ("unknown", "lost(1)"))
        assert await verdicts(hub) == [("lost(1)", []), ("lost(3)", []), ("lost(4)", [])]


@pytest.mark.usefixtures("groups")
async def test_the_leader_evicts_what_another_hub_has_added_and_spares_waiting_jobs(interchangeable, server):
    config = {"topics": {"max_topics": MAX_TOPICS}}
    async with interchangeable(**config) as first, interchangeable(**config) as second:
        async with spokes(place(second), "s") as [spoke]:
            await fill(spoke, 12)
            tables = [hub.router.topics.by_name for hub in (first, second)]
            await until(lambda: [len(one) for one in (*tables, logged_topics(server))] == [MAX_TOPICS] * 3)
            async with spoke.subscribe("other.*", since="start") as replay:
                assert await replay.settle(TIMEOUT) == "unknown"
            async with spoke.subscribe("other.*", since="start", carrier="log") as log:
                await take(log, 15)
                assert await log.settle(TIMEOUT) == "lost(45)"
        assert await verdicts(second) == [("complete", []), ("complete", [1, 2]), ("complete", [0, 1, 2])]


@pytest.mark.usefixtures("groups")
async def test_more_deletions_than_the_log_remembers_never_give_complete(hub_on, server, monkeypatch):
    monkeypatch.setattr(log_history, "MAX_TOMBSTONES", 4)
    commit_elsewhere(server, appending(*(event(f"other.{number}", ANN, 1) for number in range(12))))
    commit_elsewhere(server, *(deleting(server, topic) for topic in logged_topics(server)))
    async with hub_on() as hub:
        assert all(verdict == "unknown" or verdict.startswith("lost") for verdict, _ in await verdicts(hub))


async def test_the_leader_may_evict_any_number_of_topics(hub_on, server, monkeypatch):
    monkeypatch.setattr(log_history, "MAX_TOMBSTONES", 4)
    async with hub_on(topics={"max_topics": MAX_TOPICS}) as hub, spokes(hub.ticket, "s") as [spoke]:
        for name in GROUPS:
            async with spoke.subscribe("jobs.*", group=name) as work:
                await work.settle(TIMEOUT)
        assert await verdicts(hub) == [("complete", [])] * 3
        await fill(spoke, 12)
        await until(lambda: len(logged_topics(server)) == MAX_TOPICS)
    async with hub_on() as hub:
        assert await verdicts(hub) == [("complete", [])] * 3


async def test_retention_and_a_purge_at_any_hub_apply_to_all(interchangeable):
    config = {"topics": {"retention": {"jobs.*": {"events": 2}}}}
    async with interchangeable(**config) as first, interchangeable(**config) as second, admin_at(second) as admin:
        for number in range(5):
            await admin.publish("jobs.a", number, confirm=True)
        await until(lambda: second.router.store.topics["jobs.a"].first == 3)
        async with admin.subscribe("jobs.*", since="start") as replay:
            assert (details(await take(replay, 2)), await replay.settle(TIMEOUT)) == ([3, 4], "lost([1, 3])")
        await Admin(admin).purge("jobs.a")
        async with spokes(place(first), "s") as [spoke], spoke.subscribe("jobs.*", since="start") as replay:
            assert await replay.settle(TIMEOUT) == "lost([1, 5])"
        assert first.router.store.size == second.router.store.size == 0
