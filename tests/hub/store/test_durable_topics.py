"""Durable topics as programs see them: across restarts, beyond the ring, and when retention deletes events."""

import shutil
import threading

import pytest

from broker.cli.app import main
from broker.hub.store import retention
from broker.hub.store.sqlite import SqliteStore
from broker.protocol.codec import encode
from broker.protocol.topics import sequence_table
from broker.protocol.wire import CloseCode
from tests.hub.store.rig import publish_all, read, store_set_aside
from tests.rig import TIMEOUT, MetricValues, a_hub, a_peer, details, not_reading, spokes, take, until

SMALL = {"ring_events": 16}


@pytest.fixture(autouse=True)
def prompt_retention(monkeypatch):
    monkeypatch.setattr(retention, "CHECK_INTERVAL", 0.01)


async def repair(hub, sequence, first, last):
    """Request a range of a sequence, and return the replies in order: an event's detail, or (from, to, why)
    for a loss."""
    async with a_peer(hub.ticket) as peer:
        peer.send("topic.repair", {**sequence, "from": first, "to": last})

        def came():
            return [one for one in peer.received if one["type"] in ("topic.lost", sequence["topic"])]

        await until(
            lambda: any((one["meta"]["seq"] if "meta" in one else one["detail"]["to"]) == last for one in came())
        )
        return [
            one["detail"] if "meta" in one else tuple(map(one["detail"].get, ("from", "to", "why"))) for one in came()
        ]


@pytest.mark.slow
@pytest.mark.parametrize("carrier", ["stream", "gossip"])
async def test_events_survive_hub_and_publishers_in_arrival_order(tmp_path, carrier):
    config = {"data": tmp_path, "topics": {**SMALL, "carrier": carrier}}
    async with a_hub(**config) as hub:
        first = await publish_all(hub, "t", range(3_000), **({"carrier": carrier} if carrier == "gossip" else {}))
        await publish_all(hub, "t", range(3_000, 3_100))
    async with a_hub(**config) as hub:
        await publish_all(hub, "t", [3_100])
        got, verdict = await read(hub, "*")
        assert got == list(range(3_101))
        assert verdict == "complete" or (carrier == "gossip" and verdict.startswith("repaired"))
        assert (await read(hub, "t", 2_999))[0] == [2_998, 2_999]
        assert await read(hub, "t", None) == ([], "complete")
        assert await repair(hub, first, 2, 2_900) == list(range(1, 2_900))


@pytest.mark.parametrize("with_watermark", [True, False])
async def test_a_subscriber_resumes_from_saved_positions_without_duplicates(tmp_path, with_watermark):
    positions = {}
    async with a_hub(data=tmp_path, topics=SMALL) as hub, spokes(hub.ticket, "steady") as (steady,):
        for number in range(200):
            await steady.publish("t", number)
            if number % 10 == 9:
                await steady.flush(TIMEOUT)
            if number == 99:
                await read(hub, "t", positions=positions)
        await publish_all(hub, "t", [200])
    if not with_watermark:
        del positions[""]
    async with a_hub(data=tmp_path, topics=SMALL) as hub:
        got, verdict = await read(hub, "t", positions)
        assert got == list(range(100, 201))
        assert verdict.startswith(("complete", "repaired"))
        assert MetricValues(hub)("events_delivered_total") == 101


@pytest.mark.slow
async def test_a_subscriber_that_the_ring_overtakes_loses_nothing(tmp_path):
    async with (
        a_hub(data=tmp_path, topics=SMALL) as hub,
        spokes(hub.ticket, "slow") as (slow,),
        slow.subscribe("t", max_block=0) as events,
    ):
        await events.settle(TIMEOUT)
        with not_reading(slow):
            await publish_all(hub, "t", ([number, "x" * 20_000] for number in range(1_500)))
            assert MetricValues(hub)("slow_consumers") == 1
        assert [number for number, _ in details(await take(events, 1_500))] == list(range(1_500))
        assert await events.settle(TIMEOUT) == "complete"


@pytest.mark.parametrize(
    ("keep", "gone", "why"), [({"events": 3}, 7, "size"), ({"bytes": 2_500}, 8, "size"), ({"age": 0.01}, 10, "age")]
)
async def test_events_deleted_by_a_rule_are_reported_as_lost_with_the_reason(tmp_path, keep, gone, why):
    values = [str(number) * 1_000 for number in range(10)]
    async with a_hub(data=tmp_path, topics={"retention": {"t": keep}}) as hub:
        sequence = await publish_all(hub, "t", values, apart="bytes" in keep)
        await until(lambda: hub.router.store.topics["t"].first == gone)
        assert await read(hub, "t") == (values[gone:], f"lost([1, {gone}])")
    async with a_hub(data=tmp_path) as hub:
        assert await repair(hub, sequence, 2, 10) == [(2, gone, why), *values[gone:]]


@pytest.mark.parametrize("short_of", ["store.bytes", "disk"])
async def test_without_space_the_oldest_events_of_the_largest_topic_are_deleted(tmp_path, monkeypatch, short_of):
    limit = 1 << 20
    if short_of == "disk":
        monkeypatch.setattr(retention, "MIN_RETAINED_BYTES", limit)
    async with a_hub(data=tmp_path, store={"free_bytes": 1 << 50} if short_of == "disk" else {"bytes": limit}) as hub:
        await publish_all(hub, "small", ["oldest of all"])
        await publish_all(hub, "large", ["x" * 200_000] * 8)
        await until(lambda: MetricValues(hub)("store_bytes") <= limit)
        assert (await read(hub, "large"))[1] == "lost([1, 3])"
        assert await read(hub, "small") == (["oldest of all"], "complete")
        assert MetricValues(hub)("store_removed_total", why="room") == 3


async def test_the_smallest_topic_is_evicted_and_that_survives_a_restart(tmp_path):
    async with a_hub(data=tmp_path) as hub:
        await publish_all(hub, "much", range(5))
        await publish_all(hub, "little", [0])
        limit = len(hub.router.topics.by_name)
    async with a_hub(data=tmp_path, topics={"max_topics": limit}) as hub, a_peer(hub.ticket) as peer:
        for number in range(limit - 1):
            for _ in range(2):
                peer.send(f"new{number}", 0)
            await peer.receive("topic.ack", topic=f"new{number}", seq=2)
    async with a_hub(data=tmp_path) as hub:
        assert await read(hub, "much") == (list(range(5)), "complete")
        assert await read(hub, "little") == ([], "unknown")


async def test_events_of_forgotten_publishers_are_delivered_and_not_stored_twice(tmp_path, monkeypatch):
    for bound in ("MAX_CURRENT_SEQUENCES", "MAX_IDLE_SEQUENCES", "EVICTION_BATCH"):
        monkeypatch.setattr(sequence_table, bound, 2)
    async with a_hub(data=tmp_path, topics=SMALL) as hub, a_peer(hub.ticket) as peer:
        for number in range(40):
            peer.send("t", number, meta={"author": peer.endpoint.node_id, "epoch": f"{number:016}", "seq": 1})
            await peer.receive("topic.ack")
        peer.send("topic.head", {"topic": "t", "epoch": "0" * 16, "seq": 1, "acked": 1})
        assert (await peer.receive("topic.ack", epoch="0" * 16))["seq"] == 1
    async with a_hub(data=tmp_path, topics=SMALL) as hub:
        assert await read(hub, "t") == (list(range(40)), "complete")
    store = SqliteStore(tmp_path / "topics.db")
    assert sum(topic == "t" for topic, *_ in store.load().sequences) <= 6
    store.close()


@pytest.mark.parametrize("on_disk", [True, False])
async def test_last_values_and_times_to_live(tmp_path, on_disk):
    async def look(hub):
        got, verdict = await read(hub, "state.*", "last")
        assert (sorted(got), verdict) == (["a3", "b2"], "complete")
        assert await read(hub, "state.c") == (["c1", None], "complete")
        assert await repair(hub, cleared, 1, 1) == [None]

    async with a_hub(data=tmp_path if on_disk else None) as hub:
        await publish_all(hub, "state.a", ["a1"])
        await publish_all(hub, "state.a", ["a2", "a3"])
        await publish_all(hub, "state.b", ["b1", "b2"], ttl=3_600)
        await publish_all(hub, "state.c", ["c1"])
        cleared = await publish_all(hub, "state.c", [None], ttl=0)
        await look(hub)
    if on_disk:
        async with a_hub(data=tmp_path) as hub:
            await look(hub)


async def test_key_and_ttl_are_checked_and_travel_in_the_meta(caplog):
    async with a_hub(topics={"retention": {"t": False}}) as hub, spokes(hub.ticket, "pub") as (pub,):
        for wrong in ({"key": ""}, {"key": 7}, {"ttl": -1}, {"ttl": float("nan")}, {"ttl": True}):
            with pytest.raises(ValueError, match=next(iter(wrong))):
                await pub.publish("t", 0, **wrong)
        await pub.publish("t", 1, key="ü", ttl=1.5)
        async with pub.subscribe("t", since="last") as events:
            (event,) = await take(events, 1)
        assert (event.seq, event.meta["key"], event.meta["ttl"]) == (1, "ü", 1.5)
        await until(lambda: "NOT_KEPT" in caplog.text)


@pytest.mark.slow
async def test_after_a_restart_only_topics_that_were_always_stored_are_complete(tmp_path):
    async with a_hub(data=tmp_path, topics={"retention": {">": False, "kept.>": {}}}) as hub:
        for topic in ("kept.a", "kept.b", "other"):
            await publish_all(hub, topic, [topic])
    for keep in ({"kept.b": False}, {}):
        async with a_hub(data=tmp_path, topics={"retention": keep}) as hub:
            assert await read(hub, "kept.a") == (["kept.a"], "complete")
            assert await read(hub, "kept.b") == await read(hub, "other") == ([], "unknown")


async def test_a_run_without_the_store_leaves_unknown_history(tmp_path):
    async with a_hub(data=tmp_path) as hub:
        await publish_all(hub, "t", [1])
    with store_set_aside(tmp_path):
        async with a_hub(data=tmp_path, store={"engine": "memory"}) as hub:
            await publish_all(hub, "t", [2])
        assert not list(tmp_path.glob("topics.db*"))
    async with a_hub(data=tmp_path) as hub:
        assert await read(hub, "t") == ([1], "unknown")


@pytest.mark.slow
async def test_a_hub_that_starts_from_a_backup_does_not_say_complete(tmp_path, capsys):
    data, backup, positions = tmp_path / "data", tmp_path / "backup.db", {}
    async with a_hub(data=data) as hub:
        await publish_all(hub, "t", [1])
        await read(hub, "t", positions=positions)
        assert main(["store", str(data), "--check", "--copy", str(backup)]) == 0
        assert main(["store", str(data), "--copy", str(backup)]) == main(["store", str(tmp_path)]) == 2
        await publish_all(hub, "t", [2])
    assert main(["store", str(data), "--json"]) == main(["store", str(data)]) == 0
    assert '{"topic":"t","events":2,' in capsys.readouterr().out
    shutil.copy(backup, data / "topics.db")
    async with a_hub(data=data) as hub:
        assert await read(hub, "t") == ([1], "unknown")
        assert await read(hub, "t", positions) == ([], "unknown")


async def test_a_flipped_bit_loses_its_run_and_no_more(tmp_path, capsys):
    async with a_hub(data=tmp_path) as hub:
        sequence = await publish_all(hub, "t", ["before", "victim", "after"], apart=True)
    file = tmp_path / "topics.db"
    file.write_bytes(file.read_bytes().replace(b"victim", b"vIctim"))
    assert main(["store", str(tmp_path), "--check"]) == 1
    assert "t: events 2 to 2" in capsys.readouterr().out
    async with a_hub(data=tmp_path) as hub:
        assert await read(hub, "t") == (["before", "after"], "lost([2, 2])")
        assert await repair(hub, sequence, 1, 3) == ["before", (2, 2, "damaged"), "after"]
        assert MetricValues(hub)("store_damaged_total") == 2


async def test_the_write_backlog_of_a_hanging_store_is_bounded(tmp_path):
    async with a_hub(data=tmp_path, store={"waiting_bytes": 1 << 20}) as hub, a_peer(hub.ticket) as peer:
        store, go = hub.router.store, threading.Event()
        store.query(lambda _store: go.wait(TIMEOUT), bool)
        for _ in range(2):
            peer.send("t", "x" * 600_000)
        await until(lambda: store.full)
        peer.send("t", "one too many")
        assert (await peer.wait_closed())[0] == CloseCode.LIMIT
        go.set()
        await until(lambda: not store.waiting_bytes)
        assert store.topics["t"].stored == 2


async def test_an_evicted_topic_counts_as_waiting_until_its_deletion_is_committed(tmp_path):
    config = {"store": {"waiting_bytes": 1 << 20}, "topics": {"max_topics": 1}}
    async with a_hub(data=tmp_path, **config) as hub, a_peer(hub.ticket) as peer:
        store, go = hub.router.store, threading.Event()
        store.query(lambda _store: go.wait(TIMEOUT), bool)
        for topic in "ab":
            peer.send(topic, "x" * 600_000)
            await until(lambda topic=topic: topic in store.topics)
        full = store.full
        go.set()
        assert full
        await until(lambda: not store.waiting_bytes)


@pytest.mark.slow
async def test_settle_waits_for_the_events_after_a_loss(tmp_path):
    async with a_hub(data=tmp_path, topics={**SMALL, "retention": {"t": {"events": 99}}}) as hub:
        await publish_all(hub, "t", ["x" * 100_000] * 100)
        await until(lambda: hub.router.store.topics["t"].first)
        async with spokes(hub.ticket, "late") as (late,), late.subscribe("t", since="start") as events:
            assert (await events.settle(TIMEOUT), events.queued) == ("lost([1, 1])", 99)
            assert [row["stored"] for row in await late.call("hub.topics") if row["topic"] == "t"] == [99]


async def test_the_early_events_of_a_former_member_of_a_cluster_are_appended(tmp_path):
    async with a_hub(data=tmp_path) as hub:
        sequence = await publish_all(hub, "t", [1])
        topic, author, epoch = sequence["topic"], sequence["author"], sequence["epoch"]
        for seq in 3, 4:  # as 0.7.0 stored them
            frame = encode(topic, seq, {"author": author, "epoch": epoch, "seq": seq}).decode()
            record = [topic, author, epoch, seq, frame, hub.router.store.now()]
            hub.router.store.put("early", f"{topic} {author} {epoch} {seq}", record)
    for _ in range(2):
        async with a_hub(data=tmp_path) as hub:
            assert await repair(hub, sequence, 1, 4) == [1, (2, 2, None), 3, 4]
            assert hub.router.store.topics["t"].stored == 3


async def test_sync_is_answered_behind_a_repair_that_the_store_serves(tmp_path):
    async with a_hub(data=tmp_path, topics=SMALL) as hub:
        sequence = await publish_all(hub, "t", range(3_000))
        async with a_peer(hub.ticket) as peer:
            peer.send_frames(encode("topic.repair", {**sequence, "from": 1, "to": 3_000}), encode("topic.sync", {}))
            await until(lambda: any(one["type"] == "topic.sync" for one in peer.received))
            came = [one["detail"] for one in peer.received if one["type"] in ("t", "topic.sync")]
            assert came == [*range(3_000), {}]
