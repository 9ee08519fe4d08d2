"""Retention respects consumer groups, `until_acked` makes publishers wait, and administrators can purge topics."""

import asyncio
import threading
import time

import pytest

from broker import Reject
from broker.cli.app import main
from broker.errors import AccessDenied, CallTimeout, TopicError, ValidationFailed
from broker.hub.store import retention
from broker.hub.store.sqlite import SqliteStore
from broker.protocol.codec import encode
from broker.protocol.wire import CloseCode
from tests.groups.rig import handle, publish, row, stage, working
from tests.hub.store.retention_rig import DAY, prompt_retention, retention_has_run, set_clock
from tests.hub.store.rig import publish_apart, read, retained, rules
from tests.rig import TIMEOUT, MetricValues, a_peer, conn_of, details, spokes, take, until

__all__ = ["prompt_retention", "set_clock"]

MIB = 1 << 20
PAD = "x" * 20_000


def padded(numbers):
    return [[number, PAD] for number in numbers]


def numbers(events):
    return [detail[0] for detail in details(events)]


async def blocked(hub, count=1):
    await until(lambda: MetricValues(hub)("store_blocked_publishers") == count)


@pytest.mark.slow
async def test_a_full_store_deletes_unread_logs_before_waiting_jobs_and_logs_those(tmp_path, caplog, monkeypatch):
    monkeypatch.setattr(retention, "REPORT_INTERVAL", 0)
    async with stage(data=tmp_path, store={"bytes": MIB}) as (hub, admin):
        await handle(admin, 0)
        await publish_apart(admin, padded(range(40)), "jobs")
        for log in range(4):
            await publish_apart(admin, padded(range(8)), f"log.{log}")
        await until(lambda: hub.router.store.size <= MIB)
        assert (retained(hub, "jobs"), row(hub)["lost"]) == (40, 0)
        await publish_apart(admin, padded(range(20)), "jobs")
        await until(lambda: "consumer groups had not acknowledged" in caplog.text and row(hub)["lost"])
        assert [retained(hub, f"log.{log}") for log in range(4)] == [1] * 4  # their last values


async def test_finished_topics_are_evicted_first_and_ruled_or_awaited_ones_last(tmp_path):
    topics = {"max_topics": 8, "retention": {"state.>": {"age": 0, "events": 1}}}
    async with stage(data=tmp_path, topics=topics) as (hub, admin):
        await handle(admin, 0, "order.*")
        for topic in ("state.a", "state.b", "log.a", "log.b"):
            await publish(admin, [0], topic)
        for order in range(4):
            await publish(admin, range(3), f"order.{order}")
        await handle(admin, 12, "order.*")
        remaining = []
        for order in range(4, 12):
            await publish(admin, [0], f"order.{order}")
            remaining.append({name for name in hub.router.topics.by_name if not name.startswith("order.")})
        assert remaining[3] == {"state.a", "state.b", "log.a", "log.b"}
        assert remaining[5] == {"state.a", "state.b"}
        assert row(hub)["lost"] == 0


async def test_an_evicted_topic_gives_back_its_share_of_the_protected_bytes(tmp_path):
    async with stage(data=tmp_path, topics={"max_topics": 2, **rules()}) as (hub, admin):
        await publish(admin, padded([0]), "jobs.large")
        await handle(admin, 1, "jobs.>")
        assert MetricValues(hub)("store_protected_bytes") > len(PAD)
        for topic in ("jobs.a", "jobs.b"):
            await publish(admin, [0], topic)
        await until(lambda: "jobs.large" not in hub.router.store.topics)
        assert 0 < MetricValues(hub)("store_protected_bytes") < len(PAD)


async def test_protected_jobs_outlive_their_age_without_a_group_and_without_the_config(tmp_path, set_clock):
    async with stage(data=tmp_path, topics=rules(age=DAY)) as (hub, admin):
        await publish_apart(admin, range(3), "jobs.a")
    set_clock(30 * DAY)
    async with stage(data=tmp_path) as (hub, admin):
        await retention_has_run(hub)
        assert details(await handle(admin, 3, "jobs.>")) == [0, 1, 2]
        await until(lambda: retained(hub, "jobs.a") == 1)  # without the config, the default age spares the last value
        assert row(hub)["lost"] == 0


async def test_the_slowest_group_decides_and_a_ttl_still_applies(tmp_path):
    async with stage(data=tmp_path, topics=rules(age=0.001)) as (hub, admin):
        async with admin.subscribe("jobs.a", group="slow") as events:
            await events.settle(TIMEOUT)
        await publish(admin, ["stale"], "jobs.b", ttl=0)
        await publish(admin, range(3), "jobs.a")
        await handle(admin, 3, "jobs.a")
        await retention_has_run(hub)
        assert (retained(hub, "jobs.a"), retained(hub, "jobs.b")) == (3, 0)
        await admin.call("hub.name", {"name": "slow", "forget": True})
        await until(lambda: not retained(hub, "jobs.a"))


async def test_open_dead_letters_are_protected_only_for_groups_of_protected_topics(tmp_path, set_clock):
    def reject(event):
        raise Reject("no")

    async with stage(data=tmp_path, topics=rules()) as (hub, admin):
        for group, topic in (("w", "jobs.a"), ("other", "plain")):
            await publish(admin, [0], topic)
            async with admin.subscribe(topic, group=group, since="start") as events:
                task = asyncio.create_task(events.handle(reject))
                await until(lambda group=group: retained(hub, f"hub.dead.{group}"))
                task.cancel()
                await asyncio.wait([task])
    set_clock(30 * DAY)
    async with stage(data=tmp_path, topics=rules()) as (hub, admin):
        await until(lambda: not retained(hub, "hub.dead.other"))
        await retention_has_run(hub)
        assert retained(hub, "hub.dead.w") == 1


async def test_an_open_dead_letter_stays_protected_when_a_later_one_is_retried(tmp_path, set_clock):
    async with stage(data=tmp_path, topics=rules()) as (hub, admin):
        await publish(admin, [0, 1], "jobs.a")
        async with admin.subscribe("jobs.a", group="w", since="start") as events:
            for _ in range(2):
                (await anext(events)).reject()
            await events.settle()
            await admin.call("hub.name", {"name": "w", "retryDead": True, "ids": [1]})
            await (await anext(events)).ack()
    set_clock(30 * DAY)
    async with stage(data=tmp_path, topics=rules(age=DAY)) as (hub, admin):
        await until(lambda: not retained(hub, "jobs.a"))
        await retention_has_run(hub)
        assert (await admin.call("hub.name", {"name": "w", "retryDead": True}))["retried"] == 1


@pytest.mark.slow
@pytest.mark.parametrize(
    ("config", "cause"),
    [
        ({"topics": rules(events=20)}, "20 events"),
        ({"topics": rules(bytes=300_000)}, "300000 bytes"),
        ({"topics": rules(), "store": {"bytes": MIB}}, "store.bytes"),
        ({"topics": rules(), "store": {"bytes": MIB, "waiting_bytes": MIB}}, "store.bytes"),
        ({"topics": rules() | {"max_topics": 1}}, "topics.max_topics"),
    ],
)
async def test_publishers_wait_at_a_limit_are_told_why_and_resume_in_order(tmp_path, caplog, config, cause):
    async with stage(data=tmp_path, **config) as (hub, _), spokes(hub.ticket, "pub") as (pub,):
        connection = conn_of(hub, "pub")
        for number in range(100):
            topic = "jobs.b" if number > 60 or (number % 3 and "topics" not in cause) else "jobs.a"
            await pub.publish(topic, [number, PAD], key="one")
        await until(lambda: "the hub reports STORE_FAILS" in caplog.text)
        with pytest.raises(CallTimeout, match=f"the hub makes publishers wait: .*until_acked.*{cause}.*workers"):
            await pub.flush(0.1)
        assert MetricValues(hub)("store_held_bytes") <= hub.config.store.waiting_bytes / 4
        assert 0 < retained(hub, "jobs.a") + retained(hub, "jobs.b") <= 61
        await pub.publish("other", "passes", confirm=True)
        assert await pub.call("hub.topics")

        seen = []
        async with working(hub, lambda event: seen.append(event.detail[0]), pattern="jobs.>"):
            await pub.flush(TIMEOUT)
            await until(lambda: len(seen) >= 100)
        assert (seen, row(hub)["lost"], conn_of(hub, "pub")) == (list(range(100)), 0, connection)
        await blocked(hub, 0)


@pytest.mark.slow
async def test_a_full_disk_blocks_publishers_instead_of_deleting_jobs(tmp_path, caplog, monkeypatch):
    monkeypatch.setattr(retention, "MIN_RETAINED_BYTES", 100_000)
    async with stage(data=tmp_path, topics=rules(), store={"free_bytes": 1 << 52}) as (hub, admin):
        await retention_has_run(hub)
        for value in padded(range(10)):
            await admin.publish("jobs.a", value)
        await until(lambda: "the hub reports STORE_FAILS" in caplog.text)
        with pytest.raises(CallTimeout, match=r"store\.free_bytes"):
            await admin.flush(0.1)
        async with admin.subscribe("jobs.>", group="w") as events:
            assert numbers(await take(events, 10)) == list(range(10))


async def test_publishers_ahead_of_the_disk_wait_and_stay_connected(tmp_path):
    async with stage(data=tmp_path, store={"waiting_bytes": MIB}) as (hub, admin):
        store, go, connection = hub.router.store, threading.Event(), conn_of(hub, "admin")
        is_held = threading.Event()
        store.query(lambda _store: (is_held.set(), go.wait(TIMEOUT)), bool)
        await until(is_held.is_set)
        for value in padded(range(60)):
            await admin.publish("t", value)
        await until(lambda: store.waiting_bytes > MIB)  # the hub notices that only between two batches of its input
        for value in padded(range(60, 150)):
            await admin.publish("t", value)
        await until(lambda: MetricValues(hub)("store_turned_away_total"))
        waiting = store.waiting_bytes
        go.set()
        await admin.flush(TIMEOUT)
        got, verdict = await read(hub, "t")
        assert ([one[0] for one in got], verdict, conn_of(hub, "admin")) == (list(range(150)), "complete", connection)
        assert waiting < 1.5 * MIB


async def test_a_client_without_rewind_is_disconnected_only_when_it_can_go_on(tmp_path):
    async with (
        stage(data=tmp_path, topics=rules(events=1), store={"waiting_bytes": MIB}) as (hub, admin),
        a_peer(hub.ticket) as peer,
    ):
        for seq in range(1, 4):
            meta = {"author": peer.endpoint.node_id, "epoch": "0" * 16, "seq": seq}
            peer.send_frames(encode("jobs.a", "x" * 300_000, meta))
        peer.send("jobs.a", "without a sequence number")
        await until(lambda: sum(one["type"] == "hub.error" for one in peer.received) == 2)
        assert {one["detail"]["code"] for one in peer.received if one["type"] == "hub.error"} == {"LIMIT"}
        await until(lambda: retained(hub, "jobs.a") == 1)  # the refusals do not wait for the commit
        await handle(admin, 1, "jobs.>")
        assert (await peer.wait_closed())[0] == CloseCode.LIMIT
        assert hub.router.store.topics["jobs.a"].next == 1


async def test_a_blocked_publisher_that_reconnects_or_leaves_causes_no_gap(tmp_path):
    async with stage(data=tmp_path, topics=rules(events=2)) as (hub, admin), spokes(hub.ticket, "pub") as (pub,):
        for number in range(6):
            await pub.publish("jobs.a", number)
        await blocked(hub)
        hub.router.close(first := conn_of(hub, "pub"), CloseCode.LIMIT, "test")
        await until(lambda: first not in hub.router.sessions and hub.router.sessions.by_node.get(pub.node_id))
        await blocked(hub)
        assert await read(hub, "jobs.a") == ([0, 1], "complete")
        async with admin.subscribe("jobs.a", group="w") as events:
            assert details(await take(events, 6)) == list(range(6))


async def test_protected_topics_do_not_use_gossip(tmp_path):
    async with stage(data=tmp_path, topics=rules() | {"carrier": "gossip"}) as (hub, admin):
        await publish(admin, [0], "jobs.a")
        with pytest.raises(TopicError, match="until_acked"):
            await admin.publish("jobs.a", 1, carrier="gossip")
        assert "jobs.a" not in hub.router.swarms.by_topic


async def test_a_purge_is_reported_as_a_loss_and_survives_a_restart(tmp_path, monkeypatch):
    monkeypatch.setattr("broker.hub.store.purge.MAX_RUNS_PER_STEP", 2)
    async with stage(data=tmp_path) as (hub, admin):
        await handle(admin, 0, "t.a")
        await publish_apart(admin, range(5), "t.a")
        await publish(admin, range(2), "t.b")
        await publish(admin, range(2), "u")
        middle, size = time.time(), hub.router.store.size
        await publish(admin, ["later"], "t.a")
        answer = await admin.call("hub.purge", {"topic": "t.*", "before": middle})
        assert 0 < answer.pop("bytes") < size
        assert answer == {"topics": 2, "events": 7, "unacknowledged": 5}
        assert MetricValues(hub)("store_removed_total", why="purged") == 7
    async with stage(data=tmp_path) as (hub, admin):
        assert await read(hub, "t.a") == (["later"], "lost([1, 5])")
        assert await read(hub, "u") == ([0, 1], "complete")
        assert row(hub)["losses"] == [{"topic": "t.a", "why": "purged", "events": 5}]


async def test_a_purge_needs_an_administrator_valid_input_and_force_for_protected_work(tmp_path):
    async with stage(data=tmp_path, topics=rules(events=2)) as (hub, admin), spokes(hub.ticket, "pub") as (pub,):
        await publish(admin, [0], "plain")
        for number in range(3):
            await pub.publish("jobs.a", number)
        await blocked(hub)
        with pytest.raises(AccessDenied):
            await pub.call("hub.purge", {"topic": "plain"})
        for bad in ({}, {"topic": "a..b"}, {"topic": ">", "befor": 1}, {"topic": ">", "before": time.time() * 1000}):
            with pytest.raises(ValidationFailed):
                await admin.call("hub.purge", bad)
        with pytest.raises(ValidationFailed, match=r"nothing was purged.*jobs\.a"):
            await admin.call("hub.purge", {"topic": ">"})
        assert retained(hub, "plain") == 1
        answer = await admin.call("hub.purge", {"topic": ">", "force": True})
        assert (answer["events"], answer["unacknowledged"]) == (3, 2)
        await pub.flush(TIMEOUT)


async def test_only_the_presence_of_offline_spokes_expires(tmp_path, monkeypatch):
    monkeypatch.setattr("broker.hub.groups.presence.OFFLINE_AGE", 0.001)
    async with stage(data=tmp_path) as (hub, _), a_peer(hub.ticket) as stays, a_peer(hub.ticket) as leaves:
        for peer in (stays, leaves):
            peer.send("hub.presence", {"online": True})
            await until(lambda peer=peer: retained(hub, f"hub.presence.{peer.endpoint.node_id}"))
        leaves.send("hub.presence", {"online": False})
        await until(lambda: not retained(hub, f"hub.presence.{leaves.endpoint.node_id}"))
        got, _ = await read(hub, "hub.presence.*", since="last")
        assert [(one["id"], one["online"]) for one in got] == [(stays.endpoint.node_id, True)]


async def test_the_first_events_of_many_topics_cause_no_reads(tmp_path, monkeypatch):
    async with stage(data=tmp_path) as (hub, admin):
        oldest, asked = SqliteStore.oldest, []
        monkeypatch.setattr(SqliteStore, "oldest", lambda *args: asked.append(args[1]) or oldest(*args))
        monkeypatch.setattr(SqliteStore, "rows_at", lambda _, indexes, __: asked.extend(indexes) or {})
        for topic in range(50):
            await admin.publish(f"t.{topic}", 0)
        await admin.flush(TIMEOUT)
        await retention_has_run(hub)
        assert set(asked) == {"probe"}


def test_check_shows_the_defaults_that_a_rule_leaves_in_force(tmp_path, capsys):
    (path := tmp_path / "hub.toml").write_text('[topics.retention]\n">" = {age = 0}\n"state.>" = {events = 1}\n')
    assert not main(["check", str(path)])
    rule = '"state.>": {age = 604800 except for the last value and newest files, bytes = 1073741824, events = 1}'
    assert rule in capsys.readouterr().err
