"""Retention keeps a topic's newest file. tests/redis/test_files.py runs these tests on Redis."""

import asyncio

import pytest

from broker.errors import FileError
from broker.hub.store import retention
from tests.rig import until
from tests.spoke.files_rig import TOPIC, a_rig, content, pieces, publish

pytestmark = pytest.mark.slow

CAPACITY = 4_000_000


@pytest.fixture(params=["memory", "sqlite"])
def engine(request):
    return {"engine": request.param}


@pytest.fixture
def start_hub(engine, tmp_path, monkeypatch):
    monkeypatch.setattr(retention, "CHECK_INTERVAL", 0.01)
    config = {"data": tmp_path / "data", "store": engine | {"bytes": CAPACITY}}
    return lambda **rule: a_rig(tmp_path, topics={"retention": {">": True, TOPIC: {"age": 0} | rule}}, **config)


async def fill(rig, prefix="sales", size=CAPACITY):
    """Publish to topics that each stay smaller than a file, and wait until retention has made room."""
    for number in range(size // 100_000):
        await rig.other.publish(f"{prefix}.{number % 20}", "x" * 100_000, confirm=True)
    await until(lambda: rig.hub.router.store.size <= CAPACITY)


async def is_whole(rig, topic=TOPIC):
    transfers = (await rig.other.call("hub.files", {"topic": topic}))["transfers"]
    return any(one["state"] == "finished" and one["oldest"] <= one["first"] for one in transfers)


async def test_a_full_store_takes_ordinary_and_awaited_events_before_the_file(start_hub):
    async with start_hub() as rig:
        for seed in range(3):
            await rig.send(content(seed, 1_000_000))
            await fill(rig)
            await rig.receive()
            assert rig.path.read_bytes() == content(seed, 1_000_000)
        with pytest.raises(FileError, match=r"(?s)was not sent.*has room for 2000000 bytes"):
            await rig.send(content(3, 1_600_000))
        async with rig.device.subscribe("jobs.*", group="workers") as jobs:
            await jobs.settle()
        await fill(rig, "jobs", 3_500_000)
        assert await is_whole(rig)
        assert rig.hub.router.groups.rows()["workers"]["lost"]


async def test_files_keep_half_of_a_full_store(start_hub, tmp_path):
    async with start_hub() as rig:
        for size in (600_000, 800_000, 700_000):
            (tmp_path / "file").write_bytes(content(1, size))
            await rig.sender.send_file(f"files.{size}", tmp_path / "file")
        await fill(rig)
        assert [await is_whole(rig, f"files.{size}") for size in (600_000, 700_000, 800_000)] == [True, True, False]


async def send_to(rig, topic, seed, size):
    (path := rig.path.with_name("file")).write_bytes(content(seed, size))
    await rig.sender.send_file(topic, path)
    await until(lambda: rig.hub.router.store.size <= CAPACITY)


async def test_a_sender_is_warned_if_the_newest_files_exceed_their_half(start_hub, caplog):
    def warnings():
        return [
            one.getMessage().split(":")[0] for one in caplog.records if "the newest files of all" in one.getMessage()
        ]

    async with start_hub() as rig:
        await fill(rig)
        await send_to(rig, "files.canary", 1, 800_000)
        await send_to(rig, "files.small", 2, 100_000)
        await send_to(rig, "files.small", 3, 100_000)
        assert not warnings()
        await send_to(rig, "files.stable", 4, 700_000)
        assert warnings() == ["files.stable"]
        await fill(rig, size=500_000)
        assert [await is_whole(rig, f"files.{name}") for name in ("canary", "stable")] == [False, True]
        await send_to(rig, "files.other", 5, 300_000)  # the deleted file no longer counts
        assert warnings() == ["files.stable"]


async def test_a_sender_is_warned_before_the_store_is_full(start_hub, caplog):
    async with start_hub() as rig:
        await send_to(rig, "files.canary", 1, 800_000)
        await send_to(rig, "files.stable", 2, 500_000)
        await send_to(rig, "files.stable", 3, 500_000)  # the earlier one does not count towards the half
        assert "the newest files" not in caplog.text
        await send_to(rig, "files.stable", 4, 700_000)
        assert "a full store keeps 2000000 bytes of them (store.bytes)" in caplog.text
        assert await is_whole(rig, "files.canary")


async def test_a_sender_is_warned_if_the_earlier_file_cannot_stay_until_its_own_is_whole(start_hub, caplog):
    async with start_hub() as rig:
        await send_to(rig, TOPIC, 1, 1_300_000)
        assert "the newest files" not in caplog.text
        await send_to(rig, TOPIC, 2, 1_300_000)
        assert "a full store keeps 3200000 bytes of them (store.bytes)" in caplog.text
        assert await is_whole(rig)


async def test_replaced_files_go_before_any_other_topics_events(start_hub):
    async with start_hub() as rig:
        await fill(rig, size=300_000)
        for topic in ("files.a", "files.b"):
            await send_to(rig, topic, 1, 900_000)
        for seed in range(6):
            await send_to(rig, "files.app", seed, 300_000)
        assert [name for name, topic in rig.hub.router.store.topics.items() if topic.first] == ["files.app"]
        assert await is_whole(rig, "files.app")


async def test_the_rest_of_a_cut_file_goes_before_another_file(start_hub):
    async with start_hub() as rig:
        topics = [f"files.{number}" for number in range(5)]
        for topic in topics:
            await send_to(rig, topic, 1, 570_000)
        for _ in range(6):
            await fill(rig, size=100_000)
        assert sum([await is_whole(rig, topic) for topic in topics]) == 4


@pytest.mark.parametrize("rule", [{"bytes": 400_000}, {"events": 250}])
async def test_abandoned_transfers_do_not_push_the_file_out_of_its_rule(start_hub, rule):
    async with start_hub(**rule) as rig:
        await publish(rig.sender, pieces(content(0)))
        await publish(rig.sender, pieces(content(1)))
        for seed in range(2, 6):
            await publish(rig.other, pieces(content(seed))[:90])
        await fill(rig)
        stored = rig.hub.router.store.topics[TOPIC]
        assert (stored.first, await is_whole(rig)) == (100, True)
        await publish(rig.sender, pieces(content(6)))
        await until(lambda: stored.size <= rule.get("bytes", 0) or stored.next - stored.first == rule.get("events"))
        assert await is_whole(rig)


async def test_a_file_is_deleted_at_the_age_of_its_rule(start_hub):
    async with start_hub(age=0.2) as rig:
        await publish(rig.sender, pieces(content(1, 5_000)))
        await until(lambda: not rig.hub.router.store.topics[TOPIC].size)


async def test_a_file_whose_start_is_unreadable_does_not_bring_back_the_one_before(start_hub):
    async with start_hub() as rig:
        await rig.send(content(1))
        first, *rest = pieces(content(2, 5_000))
        await rig.other.publish(TOPIC, first, ttl=0)
        await publish(rig.other, rest)
        assert (await rig.sender.receipts(TOPIC)).newest.sha256 == first["sha256"]


async def test_a_transfer_that_has_lost_its_start_does_not_replace_a_later_file(start_hub):
    async with start_hub(events=100) as rig:
        old = pieces(content(1))
        await publish(rig.other, old[:50])
        await publish(rig.sender, pieces(content(2)))
        await until(lambda: rig.hub.router.store.topics[TOPIC].first == 50)
        await publish(rig.other, old[50:])
        assert (await rig.receive()).author == rig.sender.node_id


async def test_a_search_that_another_has_overtaken_does_not_bring_back_the_file_before(start_hub, monkeypatch):
    async with start_hub() as rig:
        await publish(rig.sender, pieces(content(1, 2_000)))
        paused = []
        with monkeypatch.context() as patch:
            patch.setattr(rig.hub.router.store, "query", lambda *job: paused.append(job))
            slow = asyncio.ensure_future(rig.device.call("hub.files", {"topic": TOPIC}))
            await until(lambda: paused)
        await publish(rig.sender, pieces(content(2, 3_000)))
        assert await is_whole(rig)
        for job in paused:
            rig.hub.router.store.query(*job)
        assert [one["size"] for one in (await slow)["transfers"]] == [3_000]
