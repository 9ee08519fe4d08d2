"""A small store with files, and the tests of it that run on each engine."""

import pytest

from broker.errors import FileError
from broker.hub.store import retention
from tests.rig import until
from tests.spoke.files.rig import TOPIC, a_rig, content, pieces, publish

CAPACITY = 4_000_000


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


async def test_replaced_files_go_before_any_other_topics_events(start_hub):
    async with start_hub() as rig:
        await fill(rig, size=300_000)
        for topic in ("files.a", "files.b"):
            await send_to(rig, topic, 1, 900_000)
        for seed in range(6):
            await send_to(rig, "files.app", seed, 300_000)
        assert [name for name, topic in rig.hub.router.store.topics.items() if topic.first] == ["files.app"]
        assert await is_whole(rig, "files.app")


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
