"""Calls that name their provider with ``to``: they run there or fail."""

from __future__ import annotations

import pytest

from broker import Spoke, connect, keys
from broker import _gossip_ext as ext
from broker.errors import AccessDenied, CallError, ExecutionFailed, HubAway, ValidationFailed
from broker.hub.spokes import registrations
from broker.protocol.wire import HUB_CAPABILITY
from broker.spoke.direct.shortcuts import TRIGGER_CALLS
from broker.testing import in_memory
from tests.hub.calls.rig import assert_reaches, becomes, kiosk, operations, outcome
from tests.hub.cluster.rig import cluster, fake_hub, invite_ticket, keep_stopped_hubs, knows, only, request
from tests.redis.in_memory_rig import on_redis
from tests.rig import TIMEOUT, a_hub, a_peer, cut, spokes, until
from tests.spoke.direct.rig import manager_of


@pytest.mark.slow
async def test_calls_and_streams_reach_the_named_spoke_at_any_hub(tmp_path):
    async with (
        cluster(tmp_path) as (one, two),
        kiosk(only(one), "k1") as k1,
        kiosk(only(one), "k2") as k2,
        kiosk(only(two), "k3") as k3,
    ):
        await knows(one, "who", 3)
        for spoke in (k1, k2, k3):
            await assert_reaches(k1, spoke)
        assert await outcome(k1, "hub1") == await outcome(k1, "hub") == "unknown"
        assert await outcome(k1, "k3", "other") == "not_offered"
        async with spokes(only(two), "k2") as (namesake,):
            await becomes("ambiguous", k1, "k2")
            assert await outcome(k1, namesake.node_id) == "not_offered"
            assert await outcome(k1, k2.node_id) == "k2"
        await becomes("k2", k1, "k2")
        node_id = k3.node_id
        await k3.close()
        await becomes("unknown", k1, "k3")
        async with kiosk(only(one), node_id, "impostor"):
            assert await outcome(k1, node_id) == "offline"


async def test_a_joining_hub_learns_of_the_spokes_that_offer_nothing(tmp_path):
    async with (
        a_hub(**on_redis()) as one,
        spokes(only(one), "k1"),
        a_hub(**on_redis(tmp_path), join=invite_ticket(one, "realm").encode()) as two,
        kiosk(only(two), "k1") as caller,
    ):
        await becomes("ambiguous", caller, "k1")


async def test_a_recorded_name_never_falls_back_to_a_claimed_one():
    key = ext.generate_secret()
    async with (
        a_hub(admission={"admins": [ext.node_id(key)]}) as hub,
        kiosk(hub.ticket, "k1", "impostor", secret=key) as caller,
    ):
        invite = await caller.call("hub.invite", {"uses": 2})
        async with kiosk(invite["ticket"], "k1"):
            assert await caller.call("who", to="k1") == "k1"
        await becomes("offline", caller, "k1")


async def test_direct_connections_and_shortcuts_do_not_take_the_call():
    async with (
        a_hub() as hub,
        kiosk(hub.ticket, "k1"),
        spokes(hub.ticket, "explicit", "automatic") as (explicit, automatic),
    ):
        await explicit.direct("k1")
        for _ in range(TRIGGER_CALLS):
            await automatic.call("who")
        await until(lambda: "who" in manager_of(automatic).shortcut_routes)
        assert await outcome(automatic, "k2") == "unknown"
        async with kiosk(hub.ticket, "k2") as k2:
            await assert_reaches(explicit, k2)


async def test_a_caller_that_may_not_list_spokes_learns_nothing_about_them():
    access = {"default": ["app"], "scopes": {"app": {"call": ["who"], "offer": [">"]}}}
    async with a_hub(access=access) as hub, spokes(hub.ticket, "caller", "twin", "twin") as (caller, *_):
        for to in ("caller", "twin", "nobody", "0" * 64):
            with pytest.raises(CallError) as error:
                await caller.call("who", to=to)
            assert (error.value.code, error.value.details) == ("OPERATION_NOT_FOUND", {"retryable": True})
            assert error.value.message == f"no connected spoke {to!r} offers who"
        async with kiosk(hub.ticket, "k1"), kiosk(hub.ticket, "twin"):
            assert await caller.call("who", to="k1") == "k1"
            with pytest.raises(AccessDenied):
                await caller.call("watch", to="k1")
            with pytest.raises(ValidationFailed, match="'twin' is ambiguous"):
                await caller.call("who", to="twin")


async def test_a_call_is_not_sent_after_a_reconnect_to_a_plain_hub(monkeypatch):
    async with a_hub() as hub, kiosk(hub.ticket, "k1"), spokes(hub.ticket, "caller") as (caller,):
        unread = caller.stream("watch", to="k1")
        without = tuple(one for one in registrations.CAPABILITIES if one != HUB_CAPABILITY)
        monkeypatch.setattr(registrations, "CAPABILITIES", without)
        cut(hub, "caller")
        with pytest.raises(HubAway):
            await caller.call("who", to="k1")
        await caller.wait_connected(TIMEOUT)
        for attempt in (anext(unread), caller.call("who", to="k1")):
            with pytest.raises(ExecutionFailed, match=r"not sent to 'k1'.*base protocol") as error:
                await attempt
            assert not error.value.retryable


@pytest.mark.slow
async def test_a_starting_hub_waits_for_the_other_hubs_before_it_trusts_a_name(tmp_path, monkeypatch):
    keep_stopped_hubs(monkeypatch)
    monkeypatch.setattr("broker.hub.calls.starting.HOLD_SECONDS", 60)
    monkeypatch.setattr("broker.hub.calls.starting.RECENT_SECONDS", 60)
    async with cluster(tmp_path):
        pass
    async with a_hub(**on_redis(tmp_path / "hub0")) as hub, kiosk(hub.ticket, "k1"), a_peer(hub.ticket) as caller:
        request(caller, "waits", "who", target="k1")
        request(caller, "hurried", "who", target="k1", timeoutMs=1_000)
        await caller.receive("call.responded", requestId="hurried", output="k1")
        async with fake_hub(hub, secret=keys.load(tmp_path / "hub1" / "hub.key")) as link:
            link.send("hub.offers", {"spoke": 7, "id": "far", "name": "k1"})
            link.send("hub.offers", {})
            await caller.receive("call.error", requestId="waits", details={"reason": "ambiguous"})


async def test_websocket_spokes_call_and_are_called_through_middleware():
    async def passing(message, call_next):
        return await call_next(message)

    async with a_hub(http="127.0.0.1:0") as hub:
        url = f"ws://{hub.http_address}/ws"
        async with kiosk(url, "k1") as k1, kiosk(hub.ticket, "k2") as k2, connect(url, middleware=[passing]) as caller:
            await assert_reaches(caller, k1)
            await assert_reaches(caller, k2)


def test_blocking_calls_in_memory_leave_an_input_named_to_alone():
    services = [Spoke("k1"), Spoke("k2")]
    for app in services:
        app.offer("mail", lambda input, call, name=app.name: [name, input["to"]])
        app.operation("watch")(operations(app.name)["watch"])
    with in_memory(*services) as client:
        for _ in range(2):
            assert client.call("mail", {"to": "k1"}, to="k2") == ["k2", "k1"]
        for _ in range(2):
            assert list(client.stream("watch", to="k2")) == ["k2"]


@pytest.mark.parametrize(
    ("operation", "to", "error"),
    [("who", "", ValueError), ("who", "x" * 129, ValueError), ("who", 0, TypeError), ("hub.spokes", "k1", ValueError)],
)
async def test_a_bad_target_is_refused_without_a_hub(operation, to, error):
    spoke = Spoke()
    with pytest.raises(error, match=r"the spoke to call|caller's hub"):
        await spoke.call(operation, to=to)
    for method in (spoke.stream, spoke.sync.call, spoke.sync.stream):
        with pytest.raises(error, match=r"the spoke to call|caller's hub"):
            method(operation, to=to)
