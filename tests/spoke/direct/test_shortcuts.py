"""Shortcuts: frequent calls move to a direct connection automatically, and a program notices only that they
are faster."""

from __future__ import annotations

import asyncio
import socket
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import replace
from itertools import count

import pytest

from broker import _gossip_ext as ext
from broker import connect
from broker.errors import AccessDenied, CallError, CallTimeout, FrameError, HubAway
from broker.protocol.wire import CloseCode
from broker.runtime.tasks import in_background
from broker.spoke.direct import shortcuts
from broker.spoke.direct.shortcuts import TRIGGER_CALLS
from broker.spoke.link.connections import PeerConnections
from broker.spoke.link.link import QUICK_CLOSE_TIMEOUT
from tests.rig import FAST, TIMEOUT, MetricValues, a_hub, conn_of, not_reading, serving, until
from tests.spoke.direct.rig import (
    Shop,
    client_of,
    cut,
    has_pending_shortcut_request,
    has_shortcut_task,
    hub_has_shortcut_callers,
    link,
    links,
    manager_of,
    request_shortcut,
    set_deadline_grace,
    spoke_pair,
    wait_for_direct_path,
)
from tests.spoke.link.rig import hub_link, record_close_timeouts

SKU = {"sku": "a"}


@pytest.fixture(autouse=True)
def quick_turns(monkeypatch):
    monkeypatch.setattr(shortcuts, "POLL_INTERVAL", 0.02)
    monkeypatch.setattr(shortcuts, "MAX_SILENT_POLLS", 10_000)
    monkeypatch.setattr(shortcuts, "INITIAL_COOLDOWN", 0.0)
    monkeypatch.setattr("broker.protocol.calls.pace.SLOW_SECONDS", 3600.0)


async def often(spoke, operation="shop.get"):
    for _ in range(TRIGGER_CALLS):
        await spoke.call(operation, SKU)


async def shorten(spoke, operation="shop.get"):
    await often(spoke, operation)
    await until(lambda: operation in manager_of(spoke).shortcut_routes and not has_pending_shortcut_request(spoke))


async def stays_at_the_hub(spoke, operation="shop.get"):
    before = spoke.direct_counts()["asked"]
    await often(spoke, operation)
    await until(lambda: not has_shortcut_task(spoke))
    await spoke.call(operation, SKU)
    assert spoke.direct_counts()["asked"] == before


@asynccontextmanager
async def short(**config):
    async with spoke_pair(direct=False, **config) as all:
        await shorten(all.caller)
        yield all


@asynccontextmanager
async def held_up(spoke):
    """Delay everything that the spoke sends to the hub until the block ends."""
    to_hub, kept = hub_link(spoke), []
    real = to_hub.transport

    class Slow:
        def send(self, conn, *rest):
            return real.send(conn, *rest) if conn != to_hub.conn else not kept.append((conn, *rest))

        def __getattr__(self, name):
            return getattr(real, name)

    to_hub.transport = Slow()
    yield
    to_hub.transport = real
    for one in kept:
        real.send(*one)


async def round_trips(spoke):
    """Make enough round trips for any reordering to show."""
    for _ in range(10):
        await client_of(spoke).round_trip()


@pytest.mark.slow
async def test_frequent_calls_go_direct_and_the_hub_counts_them_all():
    async with short() as all:
        for _ in range(300):
            assert await all.caller.call("shop.get", SKU) == "A"
        with pytest.raises(CallError):
            await all.caller.call("shop.get", {})
        held = asyncio.create_task(all.caller.call("shop.held", SKU))
        await until(lambda: all.shop.entered.is_set() and MetricValues(all.hub)("calls_in_flight") == 1)
        held.cancel()
        await until(lambda: all.shop.cancelled and not MetricValues(all.hub)("calls_in_flight"))
        await all.caller.call("shop.get", SKU)
        assert (all.caller.direct_counts()["asked"], all.caller.direct_counts()["shortcuts"]) == (303, 1)
        assert all.shop.calls[0].identity == all.shop.calls[-1].identity
        await all.caller.close()
        await until(lambda: not hub_has_shortcut_callers(all.hub) and not manager_of(all.provider).peers.by_id)
        numbers = MetricValues(all.hub)
        assert numbers("calls_total", operation="shop.get", code="OK") == TRIGGER_CALLS + 301
        assert numbers("calls_total", operation="shop.get", code="VALIDATION_ERROR") == 1
        assert numbers("calls_total", operation="shop.held", code="ABORTED") == 1
        assert numbers("call_seconds_count", operation="shop.get") == TRIGGER_CALLS + 302


async def test_streams_and_roll_calls_stay_at_the_hub():
    async with short() as all:
        assert [n async for n in all.caller.stream("shop.count", {"n": 3})] == [0, 1, 2]
        assert await all.caller.call("shop.count", {"n": 3}) == 0
        assert [one.name for one in (await all.caller.roll_call("shop.get", SKU, timeout=TIMEOUT)).answers] == ["sells"]
        assert all.caller.direct_counts()["asked"] == 0


@pytest.mark.parametrize("why", ["caller", "callee", "older", "limit", "timeout", "seldom", "full", "twins"])
async def test_no_peer_is_dialled_where_shortcuts_are_disabled(why, monkeypatch):
    config = {"limit": {"limits": {"calls_in_flight_per_node": 9}}, "timeout": {"calls": {"max_timeout": 60}}}
    patches = {
        "older": ("broker.spoke.direct.shortcuts.Shortcuts.extend_registration", lambda *_: None),
        "seldom": ("broker.spoke.direct.shortcuts.TRIGGER_WINDOW", 0),
        "full": ("broker.spoke.direct.peers.MAX_SHORTCUTS", 0),
    }
    if why in patches:
        monkeypatch.setattr(*patches[why])
    secret, options = ext.generate_secret(), replace(FAST, direct=why != "callee")
    async with (
        a_hub(**config.get(why, {})) as hub,
        serving(hub.ticket, "sells", options=options, secret=secret, **Shop().operations()) as sells,
        connect(hub.ticket, direct=why != "caller") as asks,
    ):
        if why == "twins":
            hub.router.sessions.by_node[sells.node_id][-1] = hub.router.sessions[conn_of(hub, "sells")]
        await stays_at_the_hub(asks)
        assert (manager_of(asks).peers.by_id, asks.counts()["connects"]) == ({}, 1)
        hub.router.sessions.by_node[sells.node_id].pop(-1, None)


@pytest.mark.slow
async def test_a_spoke_that_cannot_be_reached_holds_up_no_call_and_is_left_alone(monkeypatch):
    monkeypatch.setattr(shortcuts, "INITIAL_COOLDOWN", 100.0)
    monkeypatch.setattr(shortcuts, "DIAL_TIMEOUT", 1.0)
    with socket.socket(type=socket.SOCK_DGRAM) as mute:
        mute.bind(("127.0.0.1", 0))
        dial, there, waits = PeerConnections.dial, [f"127.0.0.1:{mute.getsockname()[1]}"], []
        monkeypatch.setattr(
            PeerConnections, "dial", lambda self, host, id, *_, **more: dial(self, host, id, there, **more)
        )
        async with spoke_pair(direct=False) as all:
            for _ in range(3):
                await stays_at_the_hub(all.caller)
            assert MetricValues(all.hub)("grants_issued_total") == 1
            record_close_timeouts(all.caller, waits)
    assert waits == [QUICK_CLOSE_TIMEOUT], "nor is the end of the program held up"


@pytest.mark.slow
async def test_a_second_provider_gets_its_share_and_other_operations_stay_direct():
    async with short() as all:
        async with serving(all.hub.ticket, "too", shop__get=(other := Shop()).get):
            await until(lambda: list(manager_of(all.caller).shortcut_routes) == ["shop.held"])
            await often(all.caller)
            assert other.ran["a"] == TRIGGER_CALLS // 2
        async with asyncio.timeout(TIMEOUT):
            while not all.caller.direct_counts()["asked"]:
                await often(all.caller)


async def test_calls_start_in_order_when_their_route_changes(monkeypatch):
    reach, go = wait_for_direct_path, asyncio.Event()

    async def late(self, peer):
        await go.wait()
        return await reach(self, peer)

    monkeypatch.setattr(shortcuts.Shortcuts, "_wait_for_direct_path", late)
    async with spoke_pair(direct=False) as all:
        await often(all.caller)
        await until(all.caller.neighbours)
        async with held_up(all.caller):
            first = asyncio.create_task(all.caller.call("shop.get", {"sku": "first"}))
            go.set()
            await until(lambda: manager_of(all.caller).shortcut_routes)
            second = asyncio.create_task(all.caller.call("shop.get", {"sku": "second"}))
            await round_trips(all.provider)
        await asyncio.gather(first, second)
        assert (list(all.shop.ran), all.caller.direct_counts()["asked"]) == (["a", "first", "second"], 1)


@pytest.mark.slow
async def test_under_load_and_cuts_each_runs_once_and_in_order():
    async with spoke_pair(direct=False) as all:
        numbers, going = count(), True

        async def calls():
            while going:
                await all.caller.call("shop.get", {"sku": str(next(numbers))})

        async with asyncio.TaskGroup() as group:
            for _ in range(32):
                group.create_task(calls())
            for side in (all.caller, all.provider) * 2:
                await until(lambda: links(all.caller) and links(all.provider) and link(all.caller).call_count > 100)
                cut(side)
            going = False
        assert list(all.shop.ran.items()) == [(str(n), 1) for n in range(next(numbers))]


@pytest.mark.parametrize("side", ["caller", "provider"])
async def test_neither_call_nor_answer_overtakes_a_subscription(side):
    async with short() as all:
        one, other = (all.caller, all.provider) if side == "caller" else (all.provider, all.caller)

        async def job():
            await all.caller.call("shop.get", SKU)
            await other.publish("job", 1)

        async with held_up(one):
            entering = asyncio.create_task(one.subscribe("job").__aenter__())
            task = asyncio.create_task(job())
            await round_trips(other)
            assert not task.done()
        assert (await asyncio.wait_for(anext(await entering), TIMEOUT)).detail == 1
        assert all.caller.direct_counts()["asked"] == 1


async def test_a_deadline_does_not_wait_for_a_spoke_that_is_stuck():
    async with short() as all:
        set_deadline_grace(all.caller, 3600)
        with not_reading(all.provider), pytest.raises(CallTimeout):
            await asyncio.wait_for(all.caller.call("shop.get", SKU, timeout=0.05), TIMEOUT)
        await until(lambda: MetricValues(all.hub)("calls_total", operation="shop.get", code="TIMEOUT") == 1)


@pytest.mark.parametrize("received", [7, None], ids=["silent", "by relay"])
async def test_calls_return_to_the_hub_when_the_direct_path_is_lost(received, monkeypatch):
    async with short() as all:
        monkeypatch.setattr(shortcuts, "MAX_SILENT_POLLS", 3)
        monkeypatch.setattr(link(all.provider), "on_frames", lambda _frames: None)
        monkeypatch.setattr(shortcuts.Shortcuts, "_bytes_received", lambda *_: received)
        assert await all.caller.call("shop.get", {"sku": "b"}, timeout=TIMEOUT) == "B"
        assert (all.caller.direct_counts()["again"], all.shop.ran["b"]) == (1, 1)


@pytest.mark.parametrize("which", ["parent", "child"])
async def test_calls_of_a_handler_end_with_it(which):
    async with spoke_pair(direct=False) as all, connect(all.hub.ticket) as first:
        children = []

        @all.caller.operation("front")
        async def front(sku: str) -> None:
            if sku == "deep":
                children.append(asyncio.create_task(all.caller.call("shop.held", SKU)))
                await asyncio.Event().wait()

        await client_of(all.caller).round_trip()
        await (shorten(first, "front") if which == "parent" else shorten(all.caller))
        call = asyncio.create_task(first.call("front", {"sku": "deep"}))
        await all.shop.entered.wait()
        call.cancel()
        await until(lambda: all.shop.cancelled and children[0].done())
        assert children[0].exception().code == "ABORTED"


@pytest.mark.parametrize("first", ["hub", "shortcut"])
async def test_a_handler_ends_when_its_caller_has_died(first):
    async with short() as all:
        call = asyncio.create_task(all.caller.call("shop.held", SKU))
        await all.shop.entered.wait()
        with not_reading(all.caller):
            if first == "shortcut":
                cut(all.provider)
            all.hub.router.close(conn_of(all.hub, "asks"), CloseCode.INTERNAL, "dead")
            if first == "hub":
                await until(lambda: link(all.provider).peer.left_hub)
                cut(all.provider)
            await until(lambda: all.shop.cancelled)
        with pytest.raises(CallError):
            await call


async def test_without_a_hub_running_calls_finish_and_new_ones_fail():
    async with short() as all:
        call = asyncio.create_task(all.caller.call("shop.held", SKU))
        await all.shop.entered.wait()
        hub_link(all.caller).disconnect("a test")
        with pytest.raises(HubAway):
            await all.caller.call("shop.get", SKU)
        all.shop.gate.set()
        assert await call == "A"


async def test_a_spoke_that_drains_finishes_and_gets_no_more():
    async with short() as all:
        call = asyncio.create_task(all.caller.call("shop.held", SKU))
        await all.shop.entered.wait()
        draining = asyncio.create_task(all.provider.drain(TIMEOUT))
        await until(lambda: not link(all.caller).peer.shortcut_allowed)
        with pytest.raises(CallError, match="no connected spoke offers"):
            await all.caller.call("shop.get", SKU)
        all.shop.gate.set()
        assert (await call, await draining) == ("A", 0)


async def test_a_spoke_runs_no_more_calls_than_a_hub_would_give_it(monkeypatch):
    monkeypatch.setattr("broker.spoke.direct.connection.MAX_RUNNING", 1)
    async with short() as all, connect(all.hub.ticket) as other:
        await shorten(other)
        call = asyncio.create_task(all.caller.call("shop.held", SKU))
        await all.shop.entered.wait()
        with pytest.raises(CallError, match="busy") as busy:
            await other.call("shop.held", SKU)
        all.shop.gate.set()
        assert (await call, busy.value.retryable) == ("A", True)


@pytest.mark.slow
async def test_a_shortcut_is_renewed_while_used_and_ends_when_idle(monkeypatch):
    monkeypatch.setattr("broker.hub.spokes.introductions.GRANT_SECONDS", 1.5)
    monkeypatch.setattr("broker.spoke.direct.peers.EXPIRY_MARGIN_MS", 10)
    async with short() as all:
        call = asyncio.create_task(all.caller.call("shop.held", SKU))
        await until(lambda: all.hub.router.metrics.grants_issued >= 4)
        all.shop.gate.set()
        assert await call == "A"
        await until(lambda: not manager_of(all.caller).peers.by_id and not manager_of(all.provider).peers.by_id)


async def test_the_hub_accepts_reports_only_for_granted_operations():
    async with short() as all:
        for spoke, operation in ((all.caller, "other"), (all.provider, "shop.held"), (all.caller, "shop.held")):
            hub_link(spoke).control("hub.called", {"open": 0, "operation": operation, "code": "TIMEOUT", "us": [1]})
            await client_of(spoke).round_trip()
        assert MetricValues(all.hub)("calls_total", code="TIMEOUT") == 1
        session = all.hub.router.sessions[conn_of(all.hub, "asks")]
        for bad in (None, {"open": -1}, {"open": 0, "us": [-1]}, {"open": 0, "us": [1] * 2_000}, {"ref": "1"}):
            for control in all.hub.router.shortcuts.controls.values():
                with pytest.raises(FrameError):
                    control(session, bad)


async def test_the_hub_limits_the_shortcuts_of_one_caller(monkeypatch):
    monkeypatch.setattr("broker.hub.spokes.shortcuts.MAX_CALLEES", 1)
    async with short() as all, serving(all.hub.ticket, "too", other=Shop().get):
        await shorten(all.caller, "other")
        assert list(manager_of(all.caller).shortcut_routes) == ["other"]


@pytest.mark.parametrize("scope", ["less", "other"])
async def test_changed_scopes_apply_to_the_next_calls(scope):
    scopes = {"more": {"call": [">"], "offer": [">"]}, "less": {"call": ["shop.held"]}, "other": {"call": [">"]}}
    async with short(access={"scopes": scopes, "default": ["more"]}) as all:
        invite, _ = all.hub.router.admission.create_invite((scope,), 60.0)
        assert all.hub.router.admission.redeem(all.caller.node_id, invite)
        await client_of(all.caller).round_trip()
        if scope == "less":
            await until(lambda: not links(all.provider))
            with pytest.raises(AccessDenied):
                await all.caller.call("shop.get", SKU)
            return
        async with asyncio.timeout(TIMEOUT):
            while not all.caller.direct_counts()["asked"]:
                await often(all.caller)
        assert {tuple(call.identity["scopes"]) for call in all.shop.calls[TRIGGER_CALLS:]} == {("other",)}


async def test_a_grant_can_be_revoked_after_a_refused_renewal():
    async with short() as all:
        manager_of(all.provider).peers.stopping = True
        with pytest.raises(CallError, match="about to stop"):
            await request_shortcut(all.caller, "shop.get")
        all.hub.router.kick(all.caller.node_id, "a test")
        await until(lambda: all.provider.direct_counts().get("cut"))


@pytest.mark.parametrize("noticed_by", ["report", "health check"])
async def test_a_call_sent_before_the_close_is_reported_is_resumed(noticed_by, monkeypatch):
    async with short() as all, AsyncExitStack() as stack:
        patch = stack.enter_context(monkeypatch.context())
        with not_reading(all.caller):
            # The health check does not depend on reading, and would end the link before the call is made.
            patch.setattr(shortcuts.Shortcuts, "_bytes_received", lambda *_: 0)
            cut(all.provider)
            await until(lambda: not all.caller.endpoint.send(link(all.caller).conn, [b'{"type":"hub.ping"}']))
            call = asyncio.create_task(all.caller.call("shop.get", SKU))
            await asyncio.sleep(0)
            if noticed_by == "health check":
                patch.undo()
                await until(lambda: not links(all.caller))
        assert (await call, all.caller.direct_counts()["again"]) == ("A", 1)


async def test_held_calls_are_limited_by_the_backlog(monkeypatch):
    monkeypatch.setattr("broker.spoke.direct.connection.MAX_HELD_CALL_BYTES", 1_000)
    async with short() as all, held_up(all.caller), in_background(all.caller.subscribe("t").__aenter__()):
        await asyncio.sleep(0)  # the task sends its request
        with pytest.raises(CallError, match="queue to its spoke is full") as full:
            await all.caller.call("shop.get", {"sku": "a" * 1_000})
        assert full.value.retryable
