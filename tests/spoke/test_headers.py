"""Headers reach subscribers and providers by every route, and middleware can add them to outgoing messages."""

import asyncio
import threading
from contextlib import AsyncExitStack
from enum import Enum
from types import MappingProxyType

import pytest

from broker import Spoke
from broker.errors import OperationNotFound
from broker.testing import in_memory
from tests.groups.rig import idle, stage, working
from tests.hub.cluster.rig import subscribed, two_hubs
from tests.rig import TIMEOUT, a_hub, a_peer, serving, spokes, take, until
from tests.spoke.direct import rig as direct
from tests.spoke.gossip.rig import SLOW, deaf
from tests.spoke.rig import HEADERS, TRACE, Tracing, echo, echoes, traced

AT_THE_LIMIT = {"k": "é" * 4092}


def service():
    app = Spoke("service")
    app.operation("echo")(echo)
    app.operation("echoes")(echoes)
    return app


async def assert_calls_carry(caller, headers, expected):
    assert await caller.call("echo", headers=headers) == expected
    assert [one async for one in caller.stream("echoes", headers=headers)] == [expected] * 2
    assert [one.output for one in (await caller.roll_call("echo", headers=headers, timeout=TIMEOUT)).answers] == [
        expected
    ]


@pytest.mark.parametrize("address", ["ticket", "url"], ids=["iroh", "websocket"])
async def test_events_and_calls_carry_headers(address):
    async with (
        a_hub(http="127.0.0.1:0") as hub,
        serving(getattr(hub, address), "provider", echo=echo, echoes=echoes) as provider,
        spokes(getattr(hub, address), "caller") as (caller,),
        provider.subscribe("t") as events,
    ):
        for headers in (HEADERS, AT_THE_LIMIT, {}, None):
            await assert_calls_carry(caller, headers, headers or {})
            await caller.publish("t", headers=headers, key="k")
            (event,) = await take(events, 1)
            assert (event.headers, event.key, "headers" in event.meta) == (headers or {}, "k", bool(headers))
        await caller.publish("t", headers=HEADERS, carrier="datagram")
        assert (await take(events, 1))[0].headers == HEADERS


async def test_any_mapping_of_strings_is_copied_when_it_is_given():
    class Name(str, Enum):  # noqa: UP042 - str() of a member is not its value
        TENANT = "tenant"

    async with in_memory(service()) as client:
        await assert_calls_carry(client, MappingProxyType({Name.TENANT: Name.TENANT}), {"tenant": "tenant"})
        outputs = client.stream("echoes", headers=(headers := {"a": "1"}))
        headers.clear()
        assert [one async for one in outputs] == [{"a": "1"}] * 2


async def test_invalid_headers_are_refused_before_anything_is_sent():
    async with in_memory(service()) as client:
        for headers, error, message in [
            ([("a", "b")], TypeError, "mapping of strings to strings, not list"),
            ({1: "b"}, TypeError, "name must be a string, not 1"),
            ({"a": b"secret"}, TypeError, "'a' must be a string, not bytes;"),
            ({"": "b"}, ValueError, "must not be empty"),
            ({"a": "\ud800"}, ValueError, "valid Unicode"),
            ({"kk": AT_THE_LIMIT["k"]}, ValueError, "8193 bytes .* limit is 8192; the largest is 'kk'"),
        ]:
            for method in (client.publish, client.call, client.roll_call):
                with pytest.raises(error, match=message):
                    await method("echo", headers=headers)
            with pytest.raises(error, match=message):
                client.stream("echoes", headers=headers)
        assert client.counts()["published"] == 0


async def test_headers_of_other_client_libraries_are_checked():
    async with (
        a_hub() as hub,
        a_peer(hub.ticket, operations=("own",)) as peer,
        spokes(hub.ticket, "ours") as (ours,),
        ours.subscribe("t") as events,
    ):
        for number, headers in enumerate(["text", {"a": 1}, {"kk": AT_THE_LIMIT["k"]}]):
            peer.send("call.requested", {"requestId": str(number), "operationId": "own", "headers": headers})
            assert (await peer.receive("call.error", requestId=str(number)))["code"] == "VALIDATION_ERROR"
        plain = asyncio.create_task(ours.call("own", headers={}))
        request = await peer.receive("call.requested")
        assert "headers" not in request
        peer.send("call.responded", {"requestId": request["requestId"]})
        await plain

        peer.send("t", 0, meta={"headers": ["a"]})
        peer.send("t", 1, meta={"headers": {"a": 1, "b": "2"}, "traceparent": "old"})
        peer.send("t", 2, meta={"headers": {"traceparent": "new"}, "traceparent": "old"})
        expected = [{}, {"b": "2", "traceparent": "old"}, {"traceparent": "new"}]
        assert [event.headers for event in await take(events, 3)] == expected


async def test_direct_and_resumed_calls_carry_headers():
    async with (
        a_hub() as hub,
        serving(hub.ticket, "provider", echo=echo, echoes=echoes) as provider,
        spokes(hub.ticket, "caller") as (caller,),
    ):
        await caller.direct("provider")
        await assert_calls_carry(caller, HEADERS, HEADERS)
        assert caller.direct_counts()["asked"] == 2

        dropped = direct.drop_messages(provider, "call.requested")
        outputs = caller.stream("echoes", headers=HEADERS)
        both = asyncio.gather(caller.call("echo", headers=HEADERS), anext(outputs))
        await until(lambda: dropped.total() == 2)
        direct.cut(caller)
        assert [*await both, *[one async for one in outputs]] == [HEADERS] * 3


async def test_gossip_batches_and_repairs_carry_headers():
    def headers_of(number):
        return {**HEADERS, "n": str(number)} if number % 3 else {}

    async def publish(numbers):
        for number in numbers:
            await publisher.publish("t", carrier="gossip", headers=headers_of(number))

    async with AsyncExitStack() as stack:
        async with a_hub(topics={"carrier": "gossip"}) as hub:
            publisher, reader = await stack.enter_async_context(spokes(hub.ticket, "publisher", "reader", options=SLOW))
            events = await stack.enter_async_context(reader.subscribe("t", carrier="gossip"))
            await publisher.publish("t", carrier="gossip", headers=AT_THE_LIMIT)  # too large for a gossip message
            await publisher.flush()
            assert (await take(events, 1))[0].headers == AT_THE_LIMIT
        await until(lambda: not publisher.connected and not reader.connected)  # only gossip is left
        await publish(range(30))
        received = await take(events, 30)
        repaired = events.verdicts[0].repaired
        with deaf(reader):
            await publish(range(30, 60))
            await until(lambda: events.verdicts[0].known == 61)
        received += await take(events, 30)
        assert [event.headers for event in received] == [headers_of(number) for number in range(60)]
        assert events.verdicts[0].repaired == repaired + 30
        await publisher.close(0)


async def test_another_hub_of_the_cluster_delivers_headers(tmp_path):
    async with (
        two_hubs(tmp_path) as (one, two),
        spokes(one.ticket, "publisher") as (publisher,),
        spokes(two.ticket, "reader") as (reader,),
        reader.subscribe("t") as events,
    ):
        await subscribed(two, 1)
        await publisher.publish("t", headers=HEADERS)
        assert (await take(events, 1))[0].headers == HEADERS


async def test_headers_survive_a_restart_retries_and_dead_letters(tmp_path):
    seen = []

    async def work(event):
        seen.append((event.group, event.tries, event.headers))
        if len(seen) <= 3:
            event.retry(0)

    config = {"data": tmp_path, "topics": {"retention": {"jobs": True}}}
    async with stage(**config) as (_, admin):
        await admin.publish("jobs", headers=HEADERS)
        await admin.flush()
    async with (
        stage(**config) as (hub, admin),
        admin.subscribe("jobs", "hub.dead.w", since="start") as events,
        working(hub, work, since="start"),
    ):
        assert [(event.group, event.headers) for event in await take(events, 2)] == [(None, HEADERS)] * 2
        await idle(hub)
        async with asyncio.timeout(TIMEOUT):  # the letter is delivered before it is stored
            while not (await admin.call("hub.name", {"name": "w", "retryDead": True}))["retried"]:
                pass
        await until(lambda: len(seen) == 4)
    assert seen == [("w", tries, HEADERS) for tries in (0, 1, 2, 0)]


async def test_a_dead_letter_without_its_payload_has_its_headers():
    async def work(event):
        event.retry(0)

    async with stage() as (hub, admin), working(hub, work), admin.subscribe("hub.dead.w") as letters:
        await admin.publish("jobs", "x" * (2**20 - 300), headers=HEADERS)
        (letter,) = await take(letters, 1)
        assert (letter.meta["dead"]["cut"], letter.detail, letter.headers) == (True, None, HEADERS)


async def test_outgoing_hooks_surround_each_message_once_in_order():
    log = []
    async with (
        a_hub() as hub,
        serving(hub.ticket, "provider", echo=echo, echoes=echoes) as provider,
        traced(hub.ticket, Tracing("outer", log), Tracing("inner", log)) as caller,
        provider.subscribe("t") as events,
    ):

        async def send_all():
            TRACE.set("mine")
            await assert_calls_carry(caller, given, expected)
            await caller.publish("t", headers=given)
            assert [TRACE.get() async for _ in caller.stream("echoes")] == ["mine"] * 2

        given, expected = {"a": "1"}, {"a": "1", "outer": "mine", "inner": "inner"}
        await asyncio.create_task(send_all())
        await asyncio.to_thread(asyncio.run, send_all())
        assert [event.headers for event in await take(events, 2)] == [expected] * 2
        messages = ("call", "echo"), ("stream", "echoes"), ("roll_call", "echo"), ("publish", "t"), ("stream", "echoes")
        assert log == [(name, *message) for message in messages for name in ("outer", "inner")] * 2
        assert given == {"a": "1"}

        with pytest.raises(OperationNotFound):
            await caller.call("nobody")
        assert log[-1] is OperationNotFound
        token = TRACE.set("x" * 9000)
        with pytest.raises(ValueError, match="the largest is 'outer'"):
            await caller.publish("t")
        TRACE.reset(token)


async def test_an_event_queued_while_the_loop_is_blocked_has_the_headers_of_its_thread(monkeypatch):
    monkeypatch.setattr("broker.spoke.topics.deferred.DEFER_AFTER", 0.0)

    async def publish():
        TRACE.set("thread")
        published.append(await spoke.publish("t", headers=(headers := {"a": "1"})))
        headers.clear()

    published = []
    async with a_hub() as hub, traced(hub.ticket, Tracing()) as spoke, spoke.subscribe("t") as events:
        (thread := threading.Thread(target=asyncio.run, args=[publish()])).start()
        thread.join()
        assert published == [("", 0)]
        assert (await take(events, 1))[0].headers == {"a": "1", "trace": "thread"}


async def test_an_id_that_is_no_string_and_a_negative_timeout_get_one_warning_each(caplog):
    async with in_memory() as client, client.subscribe("t") as events:
        await client.publish("t", id="5", timeout=0)
        assert not caplog.messages
        for _ in range(2):
            await client.publish("t", id=5, timeout=-1)
        assert [event.meta["id"] for event in await take(events, 3)] == ["5", 5, 5]
    assert [message.split()[0] for message in caplog.messages] == ["publish(id=5):", "timeout=-1"]
