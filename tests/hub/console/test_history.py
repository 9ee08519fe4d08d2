"""The operation hub.events, which pages back through a topic's events."""

import pytest

from broker.errors import AccessDenied, ValidationFailed
from broker.hub.console.history import MAX_PENDING_READS
from broker.protocol.codec import MAX_NESTING, encode
from tests.hub.console.rig import details, pages
from tests.rig import a_hub, a_peer, spokes


@pytest.mark.parametrize("stored", [True, False])
async def test_pages_hold_every_event_once_newest_first(tmp_path, stored):
    async with a_hub(data=tmp_path if stored else None) as hub, spokes(hub.ticket, "a", "b") as (a, b):
        assert await pages(a) == [{"rows": [], "next": None, "stored": False}]
        for number in range(70):
            await a.publish("t", number)
        await a.flush()
        for number in range(70, 120):
            last = await b.publish("t", number)
        await b.flush()
        found = await pages(a)
        assert details(found) == list(reversed(range(120)))
        assert [(len(page["rows"]), page["stored"]) for page in found] == [(50, stored), (50, stored), (20, stored)]
        newest = found[0]["rows"][0]
        assert (newest["author"], newest["epoch"], newest["seq"]) == (b.node_id, last.epoch, 50)
        assert (newest["at"] is not None) == stored


async def test_an_event_that_is_not_committed_yet_is_included(tmp_path):
    async with a_hub(data=tmp_path) as hub, a_peer(hub.ticket) as peer:
        peer.send("t", "new")
        peer.send("call.requested", {"requestId": "r", "operationId": "hub.events", "input": {"topic": "t"}})
        assert details([(await peer.receive("call.responded"))["output"]]) == ["new"]


@pytest.mark.parametrize("stored", [True, False])
async def test_a_page_fits_into_a_frame(tmp_path, stored):
    deep = []
    for _ in range(MAX_NESTING - 3):
        deep = [deep]
    config = {"data": tmp_path if stored else None, "limits": {"max_frame_bytes": 16_384}}
    async with a_hub(**config) as hub, spokes(hub.ticket, "a") as (a,):
        for detail in ("a" * 7_000, "b" * 7_000, "c" * 7_000, "d" * 16_100, deep, "last"):
            await a.publish("t", detail)
        await a.flush()
        assert details(await pages(a)) == ["last", None, None, "c" * 7_000, "b" * 7_000, "a" * 7_000]


async def test_calls_that_wait_for_the_store_are_limited(tmp_path):
    async with a_hub(data=tmp_path) as hub, a_peer(hub.ticket) as peer:
        call = {"operationId": "hub.events", "input": {"topic": "t"}}
        calls = [encode("call.requested", {"requestId": str(n), **call}) for n in range(MAX_PENDING_READS + 1)]
        peer.send_frames(encode("t", 1), *calls)
        assert (await peer.receive("call.error"))["details"]["retryable"]
        await peer.receive("call.responded", requestId="0")
        peer.send("call.requested", {"requestId": "later", **call})
        await peer.receive("call.responded", requestId="later")


async def test_large_stored_events_come_a_few_at_a_time(tmp_path):
    async with a_hub(data=tmp_path) as hub, spokes(hub.ticket, "a") as (a,):
        for letter in "abc":
            await a.publish("t", letter * 400_000)
        await a.flush()
        assert [[one[0] for one in details([page])] for page in await pages(a)] == [["c"], ["b"], ["a"]]


async def test_expired_events_are_left_out(tmp_path):
    async with a_hub(data=tmp_path) as hub, spokes(hub.ticket, "a") as (a,):
        for detail, ttl in [("old", None), ("brief", 0.001), ("new", None)]:
            await a.publish("t", detail, ttl=ttl, confirm=True)
        for _ in range(1_000):
            if (found := details(await pages(a))) == ["new", "old"]:
                break
        assert found == ["new", "old"]


async def test_the_caller_must_be_allowed_to_subscribe():
    access = {"default": ["some"], "scopes": {"some": {"call": ["hub.*"], "subscribe": ["open.>"]}}}
    async with a_hub(access=access) as hub, spokes(hub.ticket, "a") as (a,):
        assert details(await pages(a, "open.door")) == []
        for topic in ("secret", "hub.dead.mail"):
            with pytest.raises(AccessDenied, match="subscribe"):
                await pages(a, topic)
        for wrong in (None, {}, {"topic": "open.*"}, {"topic": "a b"}, {"topic": "open.door", "before": "1"}):
            with pytest.raises(ValidationFailed):
                await a.call("hub.events", wrong)
