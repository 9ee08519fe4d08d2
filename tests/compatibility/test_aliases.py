"""Released spellings of the Python API work like the standard ones, against a real hub and without warnings."""

import asyncio
import time

import pytest

import broker.spoke
from broker import Event, Spoke
from broker.border import explain
from tests.rig import FAST, TIMEOUT, a_hub, a_peer, spokes, take, until

pytestmark = pytest.mark.filterwarnings("error::DeprecationWarning")

GROUP_SPELLINGS = [
    {"group": "w", "concurrency": 2},
    {"name": "w", "at_once": 2},
    {"group": "w", "at_once": 2},
    {"name": "w", "concurrency": 2},
    {"group": "w", "name": "w", "concurrency": 2, "at_once": 2},
]


@pytest.mark.parametrize("declared_by", ["subscribe", "on"])
@pytest.mark.parametrize("options", GROUP_SPELLINGS, ids="-".join)
async def test_group_and_concurrency(options, declared_by):
    app, started = Spoke(options=FAST), []

    async def hold(event):
        started.append(event.detail)
        await asyncio.Event().wait()

    async def consume():
        async with app.subscribe("jobs", since="start", **options) as events:
            await events.handle(hold)

    async with a_hub() as hub, spokes(hub.ticket, "client") as (client,), asyncio.TaskGroup() as tasks:
        for number in range(3):
            await client.publish("jobs", number)
        await client.flush()
        app.start(hub.ticket)
        try:
            if declared_by == "on":
                app.on("jobs", since="start", **options)(hold)
            else:
                tasks.create_task(consume())
            await until(lambda: len(started) >= 2)
            (row,) = await client.call("hub.names")
            assert (row["name"], row["out"], row["waiting"], started) == ("w", 2, 1, [0, 1])
        finally:
            await app.close()


@pytest.mark.parametrize("options", [{"max_block": 7}, {"patience": 7}, {"max_block": 7, "patience": 7.0}])
async def test_max_block_reaches_the_hub(options):
    async with a_hub() as hub, spokes(hub.ticket, "sub") as (spoke,), spoke.subscribe("t", **options) as events:
        await events.settle(TIMEOUT)
        assert [one.max_block for one in hub.router.subscriptions.match("t").values()] == [7]


@pytest.mark.parametrize(
    ("method", "options"),
    [
        ("subscribe", {"group": "a", "name": "b"}),
        ("subscribe", {"concurrency": 1, "at_once": 2}),
        ("subscribe", {"max_block": 0, "patience": 2}),
        ("on", {"group": "a", "name": "b"}),
        ("on", {"concurrency": 2, "at_once": 1}),
    ],
)
def test_two_spellings_with_different_values_are_an_error(method, options):
    new, old = options
    with pytest.raises(ValueError, match=f"{new}=.* conflicts with its alias {old}="):
        getattr(Spoke(), method)("jobs", **options)


def test_both_class_names_are_one_class():
    assert broker.spoke.NamedSubscription is broker.spoke.GroupSubscription
    assert isinstance(Spoke().subscribe("jobs", group="w"), broker.spoke.NamedSubscription)


@pytest.mark.parametrize(("ack", "redelivered"), [("ack", "redelivered"), ("done", "again")])
async def test_ack_and_redelivered(ack, redelivered):
    async with (
        a_hub() as hub,
        spokes(hub.ticket, "worker") as (spoke,),
        spoke.subscribe("jobs", group="w") as events,
        spoke.subscribe("jobs") as plain,
    ):
        await spoke.publish("jobs", 1)
        (first,), (copy,) = await take(events, 1), await take(plain, 1)
        first.retry(0)
        (second,) = await take(events, 1)
        assert [getattr(event, redelivered) for event in (first, second, copy)] == [False, True, False]
        await getattr(copy, ack)()
        assert await events.settle(0.05) == "pending"
        await getattr(second, ack)(timeout=TIMEOUT)
        assert events.verdict == "complete"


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


def test_border_explains_a_copy_of_a_dials_message():
    assert explain("10.0.0.1:4433: invalid peer certificate").startswith("10.0.0.1:4433 is another NodeId")
    assert explain("nobody answered") == "nobody answered"
