"""Retention keeps a topic's newest file. tests/redis/test_files.py runs these tests on Redis."""

# ruff: noqa: F811 - fixtures of a rig
import asyncio

import pytest

from tests.hub.store.newest_file_rig import (
    fill,
    is_whole,
    send_to,
    start_hub,  # noqa: F401 - a fixture
    test_a_full_store_takes_ordinary_and_awaited_events_before_the_file,  # noqa: F401 - it also runs on Redis
    test_a_sender_is_warned_if_the_newest_files_exceed_their_half,  # noqa: F401 - it also runs on Redis
    test_abandoned_transfers_do_not_push_the_file_out_of_its_rule,  # noqa: F401 - it also runs on Redis
    test_replaced_files_go_before_any_other_topics_events,  # noqa: F401 - it also runs on Redis
)
from tests.rig import until
from tests.spoke.files.rig import TOPIC, content, pieces, publish

pytestmark = pytest.mark.slow


@pytest.fixture(params=["memory", "sqlite"])
def engine(request):
    return {"engine": request.param}


async def test_files_keep_half_of_a_full_store(start_hub, tmp_path):
    async with start_hub() as rig:
        for size in (600_000, 800_000, 700_000):
            (tmp_path / "file").write_bytes(content(1, size))
            await rig.sender.send_file(f"files.{size}", tmp_path / "file")
        await fill(rig)
        assert [await is_whole(rig, f"files.{size}") for size in (600_000, 700_000, 800_000)] == [True, True, False]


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


async def test_the_rest_of_a_cut_file_goes_before_another_file(start_hub):
    async with start_hub() as rig:
        topics = [f"files.{number}" for number in range(5)]
        for topic in topics:
            await send_to(rig, topic, 1, 570_000)
        for _ in range(6):
            await fill(rig, size=100_000)
        assert sum([await is_whole(rig, topic) for topic in topics]) == 4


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
