"""Calls, streams and scatter-gather calls between spokes at different hubs of a cluster."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from typing import Any

import pytest

from broker import Hub, keys
from broker.config import AccessConfig
from broker.errors import AccessDenied, ExecutionFailed, OperationNotFound
from broker.protocol.codec import encode
from tests.faults.hub_process import hub_process
from tests.hub.cluster.rig import cluster, cluster_invite, echo, fake_hub, keep_stopped_hubs, knows, only, request
from tests.redis.in_memory_rig import on_redis
from tests.redis.rig import server  # noqa: F401 - a fixture
from tests.rig import TIMEOUT, MetricValues, Peer, a_hub, a_peer, serving, spokes, until


def offer(link: Peer, operation: str) -> None:
    """Announce one provider, as the complete list of a `fake_hub`."""
    link.send("hub.offers", {"spoke": 7, "id": "far", "operations": {operation: "query"}})
    link.send("hub.offers", {})


async def sync(peer: Peer) -> None:
    """Wait until the hub has handled all that the peer has sent, and the peer has the replies."""
    peer.send("hub.ping", {})
    await peer.receive("hub.pong")


def count(peer: Peer, type: str) -> int:
    return sum(message["type"] == type for message in peer.received)


async def answer(peer: Peer, output: Any) -> dict[str, Any]:
    asked = await peer.receive("call.requested")
    peer.send("call.responded", {"requestId": asked["requestId"], "output": output})
    return asked


async def test_a_provider_at_another_hub_sees_the_real_caller_and_one_hub_counts_the_call(tmp_path):
    async with (
        cluster(tmp_path) as (one, two),
        a_peer(two.ticket, operations=("t.get",)) as provider,
        a_peer(one.ticket) as caller,
    ):
        await knows(one, "t.get")
        request(caller, "1", "t.get", input=7, headers={"a": "b"}, timeoutMs=9_000, identity={"id": "x"}, to=99)
        asked = await answer(provider, 8)
        assert await caller.receive("call.responded") == {"requestId": "1", "output": 8}
        assert asked["identity"]["id"] == caller.endpoint.node_id
        assert (asked["input"], asked["headers"], asked["timeoutMs"]) == (7, {"a": "b"}, 9_000)
        assert "to" not in asked
        assert [MetricValues(hub)("calls_total", operation="t.get") for hub in (one, two)] == [1, 0]
        assert [len(hub.router.calls) for hub in (one, two)] == [0, 0]


async def test_the_callers_permissions_apply_and_only_hubs_announce_providers(tmp_path):
    rules = {"access": {"default": ["app"], "scopes": {"app": {"call": ["t.open"], "offer": ["t.>"]}}}}
    async with (
        cluster(tmp_path, rules, rules) as (one, two),
        serving(only(two), "s", t__open=echo, t__closed=echo),
        spokes(only(one), "caller") as (caller,),
        a_peer(one.ticket) as spoke,
    ):
        await knows(one, "t.closed")
        assert await caller.call("t.open", {"text": "x"}) == "x"
        with pytest.raises(AccessDenied):
            await caller.call("t.closed", {"text": "x"})
        for type in ("hub.offers", "call.returned"):
            spoke.send(type, {"spoke": 1, "operations": {"t.open": "query"}, "requestId": "1"})
            await spoke.receive("hub.error", code="ACCESS_DENIED")


async def test_other_hubs_learn_that_a_provider_may_no_longer_offer_an_operation(tmp_path):
    def offering(pattern):
        return {"access": AccessConfig(default=["app"], scopes={"app": {"offer": [pattern]}})}

    async with (
        cluster(tmp_path, offering("t.>"), offering("t.>")) as (one, two),
        a_peer(only(two), operations=("t.kept", "t.withdrawn")),
    ):
        await knows(one, "t.withdrawn")
        two.reload(two.config.model_copy(update=offering("t.kept")))
        await knows(one, "t.withdrawn", providers=0)
        assert one.router.calls.count_providers("t.kept") == 1


async def test_a_local_provider_wins_unless_it_is_busier(tmp_path):
    async with (
        cluster(tmp_path) as (one, two),
        a_peer(two.ticket, operations=("t.get",)) as far,
        a_peer(one.ticket, operations=("t.get",)) as near,
        a_peer(one.ticket) as caller,
    ):
        await knows(one, "t.get", 2)
        for id in "123":
            request(caller, id, "t.get")
            await answer(near, "near")
            await caller.receive("call.responded", requestId=id)
        request(caller, "4", "t.get")
        request(caller, "5", "t.get")
        await answer(far, "far")
        await caller.receive("call.responded", requestId="5", output="far")


@pytest.mark.parametrize("end", ["timeout", "cancel", "disconnect"])
async def test_the_end_of_a_call_aborts_its_nested_calls_across_hubs(tmp_path, end):
    async with (
        cluster(tmp_path) as (one, two),
        a_peer(two.ticket, operations=("t.outer",)) as outer,
        a_peer(one.ticket, operations=("t.inner",)) as inner,
        a_peer(one.ticket) as caller,
    ):
        await knows(one, "t.outer")
        await knows(two, "t.inner")
        request(caller, "1", "t.outer", timeoutMs=2_000 if end == "timeout" else 60_000)
        request(outer, "2", "t.inner", parentRequestId=(await outer.receive("call.requested"))["requestId"])
        nested = await inner.receive("call.requested")
        if end == "timeout":
            await caller.receive("call.error", code="TIMEOUT")
        elif end == "cancel":
            caller.send("call.aborted", {"requestId": "1"})
        else:
            caller.endpoint.close_connection(caller.conn, 0, "")
        await outer.receive("call.aborted")
        await inner.receive("call.aborted", requestId=nested["requestId"])
        assert [len(hub.router.calls) for hub in (one, two)] == [0, 0]


@pytest.mark.slow
async def test_a_slow_reader_holds_back_only_its_own_stream(tmp_path):
    sent = 0

    async def numbers() -> AsyncIterator[int]:
        nonlocal sent
        for number in range(500):
            sent = number + 1
            yield number

    async def endless() -> AsyncIterator[str]:
        while True:
            yield "x" * 20_000
            await asyncio.sleep(0)

    small = {"limits": {"calls_queue_bytes": 65_536}}
    async with (
        cluster(tmp_path, small, small) as (one, two),
        serving(only(two), "s", t__numbers=numbers, t__endless=endless, t__echo=echo),
        spokes(only(one), "caller") as (caller,),
        a_peer(one.ticket, inbox_bytes=65_536) as stuck,
    ):
        await knows(one, "t.echo")
        stream = caller.stream("t.numbers", window=10)
        assert await anext(stream) == 0
        stuck.stop_reading()
        request(stuck, "1", "t.endless")
        while not MetricValues(one)("calls_total", operation="t.endless", code="EXECUTION_ERROR"):
            assert await caller.call("t.echo", {"text": "x"}) == "x"
        assert sent <= 10 + 2
        assert [item async for item in stream] == list(range(1, 500))
        await until(lambda: not len(two.router.calls))


async def test_the_limits_of_one_caller_do_not_apply_to_a_link(tmp_path):
    async with (
        cluster(tmp_path, {}, {"limits": {"calls_in_flight_per_peer": 1, "calls_in_flight_per_node": 1}}) as (one, two),
        a_peer(two.ticket, operations=("t.a",)) as first,
        a_peer(two.ticket, operations=("t.b",)) as second,
        a_peer(one.ticket) as caller,
    ):
        await knows(one, "t.b")
        for id, operation in enumerate(("t.a", "t.b", "t.b")):
            request(caller, str(id), operation)
        await first.receive("call.requested")
        await second.receive("call.requested")
        refusal = await caller.receive("call.error", requestId="2")
        assert refusal["details"] == {"retryable": True}, "the provider's limit holds"


async def test_a_request_above_the_other_hubs_frame_limit_fails_alone(tmp_path):
    async with (
        cluster(tmp_path, {}, {"limits": {"max_frame_bytes": 65_536}}) as (one, two),
        serving(only(two), "s", t__echo=echo),
        spokes(only(one), "caller") as (caller,),
    ):
        await knows(one, "t.echo")
        with pytest.raises(ExecutionFailed, match="the frame limit is 65536"):
            await caller.call("t.echo", {"text": "x" * 70_000})
        assert await caller.call("t.echo", {"text": "x"}) == "x"


@pytest.mark.slow
async def test_a_roll_call_covers_all_hubs_and_names_who_did_not_answer(tmp_path):
    async with (
        cluster(tmp_path, {}, {}, {}) as hubs,
        serving(only(hubs[0]), "s0", t__echo=echo),
        serving(only(hubs[1]), "s1", t__echo=echo),
        serving(only(hubs[2]), "s2", t__echo=echo),
        spokes(only(hubs[0]), "caller") as (caller,),
    ):
        await knows(hubs[0], "t.echo", 3)
        roll = await caller.roll_call("t.echo", {"text": "x"})
        assert (sorted(one.name for one in roll.answers), roll.missing) == (["s0", "s1", "s2"], [])

        async with a_peer(hubs[1].ticket, name="mute", operations=("t.echo",)) as mute:
            await knows(hubs[0], "t.echo", 4)
            roll = await caller.roll_call("t.echo", {"text": "x"}, timeout=0.5)
            assert "mute" in [one.name for one in roll.missing]
            await mute.receive("call.requested")
            asking = asyncio.ensure_future(caller.roll_call("t.echo", {"text": "x"}, timeout=TIMEOUT))
            await mute.receive("call.requested")
        assert [one.name for one in (await asking).missing] == ["mute"]


async def test_a_stopped_hub_fails_its_calls_and_is_missing_from_roll_calls(tmp_path):
    async with (
        cluster(tmp_path) as (one, two),
        a_peer(two.ticket, name="far", operations=("t.get",)) as provider,
        spokes(only(one), "caller") as (caller,),
    ):
        await knows(one, "t.get")
        call = asyncio.ensure_future(caller.call("t.get", timeout=60))
        asking = asyncio.ensure_future(caller.roll_call("t.get", timeout=60))
        await provider.receive("call.requested")
        await provider.receive("call.requested")
        two.router.endpoint.close()
        with pytest.raises(ExecutionFailed, match="hub1 became unreachable") as failed:
            await call
        assert failed.value.retryable
        assert [one.name for one in (await asking).missing] == ["hub1", "far"]
        assert [(hub.node_id, hub.name) for hub in (await caller.roll_call("t.get")).missing] == [(two.node_id, "hub1")]
        with pytest.raises(OperationNotFound) as missing:
            await caller.call("t.get")
        assert missing.value.retryable


async def test_a_call_that_misses_a_draining_provider_goes_to_another(tmp_path):
    async with (
        cluster(tmp_path) as (one, two),
        a_peer(two.ticket, operations=("t.get",)) as leaving,
        a_peer(one.ticket, operations=("t.get",)) as near,
        a_peer(one.ticket) as caller,
    ):
        await knows(one, "t.get", 2)
        request(caller, "busy", "t.get")
        await near.receive("call.requested")
        request(caller, "running", "t.get")
        running = await leaving.receive("call.requested")
        request(caller, "busier", "t.get")
        await near.receive("call.requested")
        # Each hub handles its spoke's message before the other hub's reaction can arrive.
        one.router.frames(
            conn_with(one, caller),
            [encode("call.requested", {"requestId": "late", "operationId": "t.get", "input": 5})],
        )
        two.router.frames(conn_with(two, leaving), [encode("hub.register", {"operations": []})])
        one.router.flush_all()
        assert (await answer(near, "near"))["input"] == 5
        await caller.receive("call.responded", requestId="late", output="near")
        leaving.send("call.responded", {"requestId": running["requestId"], "output": "done"})
        await caller.receive("call.responded", requestId="running", output="done")
        assert not count(leaving, "call.requested")


def conn_with(hub: Hub, peer: Peer) -> int:
    (conn,) = hub.router.sessions.open_peers(peer.endpoint.node_id)
    return conn


async def test_a_shortcut_ends_when_another_hub_has_a_provider_too(tmp_path):
    async with (
        cluster(tmp_path) as (one, two),
        serving(only(one), "near", t__echo=echo) as near,
        a_peer(one.ticket) as caller,
    ):
        caller.send("hub.shortcut", {"ref": "1", "operation": "t.echo", "addrs": [], "relays": []})
        assert (await caller.receive("hub.shortcut", ref="1"))["operations"] == ["t.echo"]
        async with serving(only(two), "far", t__echo=echo, t__far=echo):
            await caller.receive("hub.shortcut", id=near.node_id, operations=[])
            for operation in ("t.echo", "t.far"):
                caller.send("hub.shortcut", {"ref": "2", "operation": operation, "addrs": [], "relays": []})
                assert "exactly one provider" in (await caller.receive("hub.shortcut", ref="2"))["refused"]


@pytest.mark.parametrize(("caller_uses", "provider_uses"), [("url", "ticket"), ("ticket", "url")])
async def test_websocket_spokes_call_and_serve_across_hubs(tmp_path, caller_uses, provider_uses):
    async def numbers() -> AsyncIterator[int]:
        for number in range(600):
            yield number

    web = {"http": "127.0.0.1:0"}
    async with (
        cluster(tmp_path, web, web) as (one, two),
        serving(two.url if provider_uses == "url" else only(two), "s", t__echo=echo, t__numbers=numbers),
        spokes(one.url if caller_uses == "url" else only(one), "caller") as (caller,),
    ):
        await knows(one, "t.numbers")
        assert await caller.call("t.echo", {"text": "x"}) == "x"
        assert await caller.call("t.numbers") == 0
        assert [item async for item in caller.stream("t.numbers")] == list(range(600))
        assert [item async for item in caller.stream("t.echo", {"text": "x"})] == ["x"]
        assert [one.name for one in (await caller.roll_call("t.echo", {"text": "x"})).answers] == ["s"]


@pytest.mark.slow
async def test_a_starting_hub_holds_calls_until_it_knows_the_other_hubs_providers(tmp_path, monkeypatch):
    keep_stopped_hubs(monkeypatch)
    monkeypatch.setattr("broker.hub.calls.starting.HOLD_SECONDS", 60)
    monkeypatch.setattr("broker.hub.calls.starting.RECENT_SECONDS", 60)
    async with cluster(tmp_path):
        pass
    async with a_hub(**on_redis(tmp_path / "hub0")) as hub, a_peer(hub.ticket) as caller:
        request(caller, "aborted", "t.get", input=1)
        request(caller, "waits", "t.get", input=2, timeoutMs=600_000)
        request(caller, "unknown", "t.never")
        request(caller, "hurried", "t.get", timeoutMs=100)
        caller.send("call.aborted", {"requestId": "aborted"})
        await caller.receive("call.error", requestId="hurried", details={"retryable": True})
        async with fake_hub(hub, secret=keys.load(tmp_path / "hub1" / "hub.key")) as link:
            offer(link, "t.get")
            asked = await answer(link, "far")
            assert (asked["input"], asked["to"]) == (2, 7)
            assert asked["timeoutMs"] < 600_000
            await caller.receive("call.responded", requestId="waits", output="far")
            assert "details" not in await caller.receive("call.error", requestId="unknown", code="OPERATION_NOT_FOUND")


@pytest.mark.slow
async def test_held_calls_are_counted_when_their_caller_aborts_or_leaves(tmp_path, monkeypatch):
    keep_stopped_hubs(monkeypatch)
    monkeypatch.setattr("broker.hub.calls.starting.HOLD_SECONDS", 60)
    monkeypatch.setattr("broker.hub.calls.starting.RECENT_SECONDS", 60)
    async with cluster(tmp_path):
        pass
    async with a_hub(**on_redis(tmp_path / "hub0")) as hub:

        def aborted():
            return MetricValues(hub)("calls_total", code="ABORTED")

        async with a_peer(hub.ticket) as caller:
            request(caller, "aborted", "t.get", all=True)
            request(caller, "left", "t.get")
            caller.send("call.aborted", {"requestId": "aborted"})
            await sync(caller)
            assert aborted() == 1
        await until(lambda: aborted() == 2)


@pytest.mark.slow
async def test_a_full_link_refuses_calls_and_stays_open():
    limits = {"calls_queue_bytes": 65_536, "queued_bytes_per_node": 65_536 * 64}
    async with (
        a_hub(**on_redis(), limits=limits) as hub,
        fake_hub(hub, inbox_bytes=65_536) as link,
        a_peer(hub.ticket) as caller,
    ):
        offer(link, "t.get")
        await knows(hub, "t.get")
        link.stop_reading()
        sent = 0
        while not count(caller, "call.error"):
            request(caller, str(sent := sent + 1), "t.get", input="x" * 1_000_000, timeoutMs=600_000)
            await sync(caller)
        refusal = await caller.receive("call.error", details={"retryable": True})
        assert "full queue" in refusal["message"]
        async with a_peer(hub.ticket, operations=("t.late",)):
            link.resume()
            await link.receive("hub.offers", operations={"t.late": "query"})
        assert count(link, "call.requested") == sent - 1 > 16


@pytest.mark.parametrize(
    ("type", "detail"),
    [
        ("hub.offers", {"spoke": 1, "operations": {"t.get": "other"}}),
        ("hub.offers", []),
        ("call.requested", {"requestId": "1", "operationId": "t.get", "to": 1}),
        ("call.returned", {}),
    ],
)
async def test_a_malformed_message_closes_the_link(type, detail):
    async with a_hub(**on_redis()) as hub, fake_hub(hub) as link:
        link.send(type, detail)
        assert (await link.wait_closed())[0] == 24


async def test_a_forwarded_call_reaches_neither_the_hub_itself_nor_a_third_hub():
    async with a_hub(**on_redis()) as hub, fake_hub(hub) as link, fake_hub(hub) as third:
        offer(third, "t.get")
        await knows(hub, "t.get")
        for operation, to in (("hub.spokes", 0), ("t.get", conn_with(hub, third)), ("t.get", 7), ("t.get", [])):
            request(link, "1", operation, to=to, identity={"id": "x"})
            await link.receive("call.returned", operationId=operation)


@pytest.mark.system
async def test_a_killed_hub_fails_its_calls_after_the_idle_timeout(tmp_path, server):  # noqa: F811
    async with (
        a_hub(data=tmp_path / "near", store={"engine": server.url}, limits={"idle_timeout": 4}) as hub,
        hub_process(tmp_path / "far", store__engine=server.url, join=cluster_invite(hub)) as (process, ready),
        a_peer(ready["ticket"], operations=("t.get",)) as provider,
        a_peer(hub.ticket) as caller,
    ):
        await knows(hub, "t.get")
        request(caller, "1", "t.get", timeoutMs=600_000)
        await provider.receive("call.requested")
        process.kill()
        await caller.receive("call.error", code="EXECUTION_ERROR", details={"retryable": True})
        request(caller, "2", "t.get")
        await caller.receive("call.error", code="OPERATION_NOT_FOUND", details={"retryable": True})
