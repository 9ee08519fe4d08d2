"""Consumer groups as programs use them, with a hub on loopback."""

import asyncio
import time
from collections import defaultdict

import pytest

from broker import Retry, Spoke, connect
from broker import _gossip_ext as ext
from broker.errors import AccessDenied, TopicError, ValidationFailed
from broker.hub.store import StoreError
from broker.hub.store.sqlite import SqliteStore
from broker.protocol.wire import CloseCode
from tests.groups.rig import handle, idle, publish, row, stage, working
from tests.rig import FAST, MetricValues, a_peer, cut, details, spokes, take, until


async def test_a_group_resumes_after_a_restart(tmp_path):
    async with stage(data=tmp_path) as (_, admin):
        await publish(admin, ["before"])
        async with admin.subscribe("jobs", group="w") as events:
            await publish(admin, range(5))
            async for event in events:
                assert not event.redelivered
                if event.detail == 2:
                    break
    async with stage(data=tmp_path) as (_, admin):
        await publish(admin, [5])
        rest = await handle(admin, 4, since="start")
        assert details(rest) == [2, 3, 4, 5]
        assert (rest[0].redelivered, rest[0].tries, rest[-1].redelivered) == (True, 0, False)


@pytest.mark.parametrize(("since", "expected"), [(None, []), ("last", [2]), ("start", [0, 1, 2])])
async def test_since_sets_where_a_new_group_starts(since, expected):
    async with stage() as (_, admin):
        await publish(admin, range(3))
        assert details(await handle(admin, len(expected), since=since)) == expected


async def test_a_backlog_of_several_topics_comes_as_it_was_stored():
    async with stage() as (_, admin):
        await handle(admin, 0, "orders.*", in_order=True)
        for number in range(9):
            await publish(admin, [number], f"orders.{'cba'[number % 3]}")
        assert details(await handle(admin, 9, "orders.*", in_order=True)) == list(range(9))


@pytest.mark.slow
async def test_members_share_and_keep_each_key_in_order_through_failures():
    done, busy, by = defaultdict(list), [], set()

    def worker(who):
        async def work(event):
            key = event.meta["key"]
            by.add("two at one key" if key in busy else who)
            busy.append(key)
            await asyncio.sleep(0)
            busy.remove(key)
            if event.detail % 41 == 0 and not event.tries:
                raise Retry
            done[key].append(event.detail)

        return work

    async with (
        stage() as (hub, admin),
        working(hub, worker("a"), "a", concurrency=3),
        working(hub, worker("b"), "b", concurrency=3),
    ):
        for number in range(1_400):
            await admin.publish("jobs", number, key=str(number % 7))
        await admin.flush()
        await idle(hub)
    assert done == {str(key): list(range(key, 1_400, 7)) for key in range(7)}
    assert by == {"a", "b"}


async def test_a_key_that_waits_for_a_retry_blocks_no_other():
    seen = []

    async def work(event):
        seen.append(event.detail)
        if event.detail == "a1":
            raise Retry(after=3_600)

    async with stage() as (hub, admin), working(hub, work):
        await publish(admin, ["a1", "a2"], key="a")
        await publish(admin, ["b1", "b2"], key="b")
        await until(lambda: "b2" in seen and not row(hub)["out"])
        assert seen == ["a1", "b1", "b2"]
        assert [MetricValues(hub)(f"name_{what}") for what in ("waiting", "failed", "members")] == [2, 1, 1]
        assert row(hub)["oldest"] > 0


async def test_in_order_the_second_stands_by():
    async with stage() as (_, admin):
        first, second = (admin.subscribe("jobs", group="w", in_order=True) for _ in range(2))
        async with first, second:
            await publish(admin, range(4))
            assert details(await take(first, 3)) == [0, 1, 2]
            await first.leave()
            assert details(await take(second, 2)) == [2, 3]


async def test_a_dead_letter_is_redelivered_to_its_group_only():
    tries, fixed = [], []

    async def work(event):
        tries.append((event.type, event.author, event.detail, event.tries))
        if not fixed:
            raise ValueError("no such picture")

    async with (
        stage() as (hub, admin),
        working(hub, work),
        admin.subscribe("hub.dead.w") as letters,
        admin.subscribe(">") as all,
    ):
        await publish(admin, ["poison"])
        (letter,) = await take(letters, 1)
        assert letter.detail == "poison"
        assert (
            letter.meta["dead"].items() >= {"topic": "jobs", "tries": 3, "why": "ValueError: no such picture"}.items()
        )
        fixed.append(True)
        for expected in (1, 0):
            assert (await admin.call("hub.name", {"name": "w", "retryDead": True}))["retried"] == expected
        await idle(hub)
        assert tries == [("jobs", admin.node_id, "poison", before) for before in (0, 1, 2, 0)]
        assert MetricValues(hub)("name_dead_total") == 1
        await publish(admin, ["end"], "other")
        assert details(await take(all, 2)) == ["poison", "end"]


async def test_in_a_loop_an_exception_or_retry_is_a_failed_attempt():
    async with stage() as (_, admin):
        await publish(admin, [1])
        with pytest.raises(KeyError):  # noqa: PT012
            async with admin.subscribe("jobs", group="w", since="start") as events:
                (await anext(events)).retry()
                raise KeyError(await anext(events))
        assert [event.tries for event in await handle(admin, 1)] == [2]


async def test_events_as_large_and_deep_as_can_be():
    deep = []
    for _ in range(248):
        deep = [deep]
    large = '"\U0001f600' * 650
    async with stage({"max_attempts": 1}, limits={"max_frame_bytes": 4_096}) as (hub, admin):
        async with admin.subscribe("hub.dead.w") as letters, admin.subscribe("jobs", group="w") as events:
            await publish(admin, [deep, large])
            for expected, dead_detail in ((deep, deep), (large, None)):
                (event,) = await take(events, 1)
                assert event.detail == expected
                event.retry()
                assert details(await take(letters, 1)) == [dead_detail]
        await admin.call("hub.name", {"name": "w", "retryDead": True})
        assert details(await handle(admin, 1)) == [deep]
        assert row(hub)["lost"] == 1


@pytest.mark.slow
async def test_a_backlog_larger_than_a_connection_takes():
    sizes = []

    async def work(event):
        sizes.append(len(event.detail))

    async with stage() as (hub, admin):
        await publish(admin, ["x" * 500_000] * 30)
        async with working(hub, work, concurrency=30, since="start"):
            await until(lambda: len(sizes) == 30)
    assert sizes == [500_000] * 30


async def test_removed_and_expired_events_are_reported_as_lost():
    async with stage(topics={"retention": {"jobs": {"events": 3}}}) as (hub, admin):
        await handle(admin, 0)
        await publish(admin, range(6))
        await publish(admin, ["stale"], ttl=0)
        await until(lambda: row(hub)["lost"] >= 4)
        assert details(await handle(admin, 2)) == [4, 5]
        await idle(hub)
        async with admin.subscribe("jobs", group="w") as events:
            assert (events.verdict, events.why) == ("lost(5)", "4 of jobs (size); 1 of jobs (expired)")


@pytest.mark.slow
@pytest.mark.parametrize("key", ["k", None])
async def test_a_key_continues_past_deleted_events_only_when_the_deletion_is_stored(tmp_path, monkeypatch, key):
    """A crash would otherwise bring the deleted events back, behind the later ones."""
    begun, go, write = [], asyncio.Event(), SqliteStore.write

    def fail_to_delete(self, batch):
        if "jobs" in batch.topics and batch.topics["jobs"].first:
            raise StoreError("the disk fails")
        write(self, batch)

    async def work(event):
        begun.append(event.detail)
        await go.wait()

    topics = {"retention": {"jobs": {"events": 3}}}
    async with stage(data=tmp_path, topics=topics) as (hub, admin), working(hub, work, "worker"):
        await publish(admin, range(3), key=key)
        await until(lambda: begun)
        monkeypatch.setattr(SqliteStore, "write", fail_to_delete)
        await publish(admin, range(3, 30), key=key)
        await until(lambda: row(hub)["lost"])
        go.set()
        errors = hub.router.store.errors
        await until(lambda: hub.router.store.errors > errors + 1 if key else 29 in begun)
        assert (27 in begun) == (key is None)
        monkeypatch.setattr(SqliteStore, "write", write)
        await until(lambda: begun[-3:] == [27, 28, 29])


@pytest.mark.slow
async def test_a_slow_member_keeps_only_the_events_it_has_started():
    begun, go = [], asyncio.Event()

    async def work(event):
        begun.append(event.detail)
        if event.detail == 100:
            await go.wait()

    async with stage() as (hub, admin), working(hub, work, "slow"):
        await publish(admin, range(300))
        await until(lambda: 100 in begun)
        async with working(hub, work, "quick"):
            await until(lambda: len(begun) == 300)
            cut(hub, "slow")
            await until(lambda: row(hub)["members"] == ["quick", "slow"])
            go.set()
            await idle(hub)
    assert sorted(begun) == list(range(300))


@pytest.mark.slow
async def test_draining_finishes_started_events_and_closing_releases_them():
    begun, go = [], asyncio.Event()

    async def work(event):
        begun.append(event.detail)
        await (go if event.detail == 0 else asyncio.Event()).wait()

    async with stage() as (hub, admin):
        async with working(hub, work, concurrency=2) as app:
            await publish(admin, range(3))
            await until(lambda: len(begun) == 2)
            asyncio.get_running_loop().call_later(0.01, go.set)
            assert await app.drain(0.3) == 1
        assert begun == [0, 1]
        assert [(one.detail, one.redelivered, one.tries) for one in await handle(admin, 2)] == [
            (1, True, 0),
            (2, False, 0),
        ]


async def test_a_member_that_is_cancelled_while_leaving_has_left():
    async def work(event):
        try:
            handling.cancel()
            await asyncio.Event().wait()
        finally:
            handling.cancel()

    async with stage() as (hub, admin), admin.subscribe("jobs", group="w") as events:
        handling = asyncio.create_task(events.handle(work))
        await publish(admin, [1])
        await until(lambda: not row(hub)["members"])
        assert (row(hub)["waiting"], row(hub)["failed"]) == (1, 0)


async def test_a_listener_may_close_its_spoke():
    closed = asyncio.Event()

    async def work(event):
        await event.ack()
        await app.close()
        closed.set()

    async with stage() as (hub, admin), working(hub, work) as app:
        await publish(admin, [1])
        await until(closed.is_set)
        await idle(hub)


async def test_rewind_and_forget(tmp_path):
    async with stage(data=tmp_path) as (hub, admin):
        await publish(admin, [0])
        between = time.time()
        await publish(admin, [1])
        await handle(admin, 2, since="start")
        for to, expected in (("start", [0, 1]), (between, [1]), ("now", [])):
            assert (await admin.call("hub.name", {"name": "w", "rewind": to}))["waiting"] == len(expected)
            assert [(one.detail, one.redelivered) for one in await handle(admin, len(expected))] == [
                (n, True) for n in expected
            ]
        async with admin.subscribe("jobs", group="w"):
            for input, why in [({"forget": True}, "stop them"), ({"rewind": True}, "one of"), ({}, "one of")]:
                with pytest.raises(ValidationFailed, match=why):
                    await admin.call("hub.name", {"name": "w", **input})
        await admin.call("hub.name", {"name": "w", "forget": True})
    async with stage(data=tmp_path) as (hub, admin):
        assert await admin.call("hub.names") == []
        [(store, _)] = hub.router.store.records("name").values()
        async with a_peer(hub.ticket) as sleeper:
            sleeper.send("topic.join", {"member": "m", "name": "w", "topics": ["jobs"], "store": store})
            await sleeper.receive("topic.standing", code="NAME_FORGOTTEN")


async def test_a_hub_that_has_lost_its_store_makes_the_verdict_unknown(tmp_path):
    config = {"data": tmp_path, "store": {"engine": "memory"}}
    app = Spoke(options=FAST)
    try:
        async with stage(**config) as (hub, admin):
            app.start(hub.ticket)
            events = await app.subscribe("jobs", group="w").__aenter__()
            assert events.verdict == "complete"
            await publish(admin, ["old"])
            await take(events, 1)
        async with stage(**config) as (hub, admin):
            await publish(admin, ["new"])
            (event,) = await take(events, 1)  # acknowledges the old event, which had the same index
            await event.ack()
            assert (event.detail, await events.settle()) == ("new", "unknown")
    finally:
        await app.close()


async def test_an_invalid_group_is_refused_immediately():
    async with stage({"max_groups": 1}, topics={"retention": {"ticks": False}}) as (_, admin):
        await handle(admin, 0)
        for pattern, options, code in [
            ("other", {"group": "w"}, "NAME_TAKEN"),
            ("jobs", {"group": "w", "in_order": True}, "NAME_TAKEN"),
            ("ticks", {"group": "v"}, "NOT_KEPT"),
            ("jobs", {"group": "v"}, "LIMIT"),
            ("jobs", {"group": "a.b"}, "BAD_NAME"),
        ]:
            with pytest.raises(TopicError) as refused:
                await admin.subscribe(pattern, **options).__aenter__()
            assert refused.value.code == code
        for options in [
            {"since": 3},
            {"concurrency": 0},
            {"concurrency": 2, "in_order": True},
            {"group": None, "concurrency": 2},
        ]:
            for declare in (admin.subscribe, admin.on):
                with pytest.raises(ValueError, match=r"since|concurrency"):
                    declare("jobs", **{"group": "w", **options})


async def test_scopes_control_who_may_join_and_change_a_group():
    access = {"scopes": {"some": {"subscribe": ["mine"], "call": [">"], "consume": ["*"]}}, "default": ["some"]}
    async with stage(access=access) as (hub, admin), spokes(hub.ticket, "guest") as (guest,):
        await handle(admin, 0)
        with pytest.raises(AccessDenied):
            await handle(guest, 0)
        with pytest.raises(TopicError, match="other patterns"):
            await handle(guest, 0, "mine")
        with pytest.raises(AccessDenied, match="administrators"):
            await guest.call("hub.name", {"name": "w", "forget": True})
        async with guest.subscribe("mine", group="own"):
            assert [one["name"] for one in await guest.call("hub.names")] == ["own", "w"]


async def test_a_member_whose_scopes_are_revoked_ends():
    access = {"scopes": {"some": {"subscribe": ["jobs"], "consume": ["w"]}, "none": {}}, "default": ["some"]}
    secret = ext.generate_secret()
    async with (
        stage(access=access) as (hub, admin),
        connect(hub.ticket, secret=secret) as guest,
        guest.subscribe("jobs", group="w") as events,
        connect((await admin.call("hub.invite", {"scopes": ["none"]}))["ticket"], secret=secret),
    ):
        await publish(admin, ["secret"])
        with pytest.raises(AccessDenied):
            await take(events, 1)


async def test_reports_about_undispatched_events_change_nothing():
    async with stage() as (hub, admin), a_peer(hub.ticket) as peer:
        await publish(admin, range(2))
        peer.send("topic.join", {"member": "m", "name": "w", "topics": ["jobs"], "since": "start"})
        peer.send("topic.handled", {"member": "m", "ref": 1, "only": True})
        _, generation, _ = (await peer.receive("topic.work"))["events"][0][0]
        done = [["jobs", generation, 1], ["jobs", generation + 1, 0], ["other", generation, 0]]
        peer.send("topic.handled", {"member": "m", "ref": 2, "done": done})
        await peer.receive("topic.standing", ref=2, waiting=2)
        peer.send("topic.handled", {"member": "m", "ref": 3, "done": [["jobs", generation, -1]]})
        assert (await peer.wait_closed())[0] == CloseCode.BAD_MESSAGE


async def test_open_events_and_members_are_bounded(monkeypatch):
    monkeypatch.setattr("broker.protocol.groups.dispatcher.MAX_OPEN_EVENTS", 4)
    monkeypatch.setattr("broker.hub.groups.manager.MAX_MEMBERS", 1)

    async def work(event):
        raise Retry(after=3_600)

    async with stage() as (hub, admin), working(hub, work):
        for number in range(10):
            await publish(admin, [number])
        await until(lambda: row(hub)["failed"] >= 4)
        with pytest.raises(TopicError, match="members"):
            await handle(admin, 0)
        assert (row(hub)["failed"], row(hub)["waiting"]) == (4, 10)


async def test_an_evicted_topic_is_lost_and_may_start_again():
    async with stage(topics={"max_topics": 1}) as (hub, admin):
        await handle(admin, 0)
        await admin.publish("jobs", "gone before it is stored")
        await publish(admin, [0], "other")
        await publish(admin, ["new"])
        assert (details(await handle(admin, 1)), row(hub)["lost"]) == (["new"], 1)


async def test_a_damaged_run_is_lost_and_no_other(tmp_path):
    async with stage(data=tmp_path) as (_, admin):
        await handle(admin, 0)
        for word in ("before", "flipped", "after"):
            await publish(admin, [word])
    file = tmp_path / "topics.db"
    file.write_bytes(file.read_bytes().replace(b"flipped", b"glipped"))
    async with stage(data=tmp_path) as (hub, admin):
        assert details(await handle(admin, 2)) == ["before", "after"]
        assert row(hub)["losses"] == [{"topic": "jobs", "why": "damaged", "events": 1}]
