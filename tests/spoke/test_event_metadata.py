"""An event's topic, key, id and timestamp, whatever its publisher has put into the metadata."""

import time

import pytest

from broker import Event
from tests.rig import TIMEOUT, a_hub, a_peer, spokes, take


@pytest.mark.parametrize("options", [{}, {"group": "w"}])
async def test_topic_key_id_and_timestamp(options):
    async with a_hub() as hub, spokes(hub.ticket, "spoke") as (spoke,), spoke.subscribe("jobs.*", **options) as events:
        before = time.time()
        await spoke.publish("jobs.a", 1, key="ada", id="job-1")
        await spoke.publish("jobs.b", 2)
        full, bare = await take(events, 2)
        assert (full.topic, full.key, full.id) == (full.type, "ada", "job-1")
        assert (bare.topic, bare.key, bare.id) == ("jobs.b", None, None)
        assert before - 0.001 <= full.timestamp <= time.time()


@pytest.mark.parametrize("value", [None, True, [1], {"a": 1}])
async def test_metadata_of_a_foreign_publisher_may_have_any_type(value):
    async with (
        a_hub() as hub,
        spokes(hub.ticket, "sub") as (spoke,),
        spoke.subscribe("t") as events,
        a_peer(hub.ticket) as peer,
    ):
        await events.settle(TIMEOUT)
        sequence = {"author": peer.endpoint.node_id, "epoch": "0" * 16, "seq": 1}
        peer.send("t", 1, meta={**sequence, "key": value, "id": value, "ts": value})
        (event,) = await take(events, 1)
        assert (event.meta["ts"], event.key, event.id, event.timestamp) == (value, None, None, None)


@pytest.mark.parametrize("meta", [None, {}, {"key": 1, "id": 1, "ts": "1"}])
def test_missing_or_mistyped_metadata_is_none(meta):
    event = Event("t", None, meta)
    assert (event.key, event.id, event.timestamp) == (None, None, None)
