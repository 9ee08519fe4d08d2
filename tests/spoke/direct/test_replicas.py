"""Shortcuts to an operation with several providers: the caller balances its calls, or else leaves them to the hub."""

from __future__ import annotations

import asyncio
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass, field, replace

import pytest

from broker import Hub, Spoke, connect
from broker.errors import AccessDenied
from broker.spoke.direct import shortcuts
from broker.spoke.direct.shortcuts import TRIGGER_CALLS
from broker.spoke.link.connections import PeerConnections
from tests.hub.cluster.rig import cluster, knows, only
from tests.rig import FAST, TIMEOUT, MetricValues, a_hub, a_peer, conn_of, serving, until
from tests.spoke.direct.rig import Shop, client_of, has_pending_shortcut_request, links, manager_of

pytestmark = pytest.mark.slow

SKU = {"sku": "a"}


@pytest.fixture(autouse=True)
def quick_turns(monkeypatch):
    monkeypatch.setattr(shortcuts, "POLL_INTERVAL", 0.02)
    monkeypatch.setattr(shortcuts, "MAX_SILENT_POLLS", 10_000)
    monkeypatch.setattr(shortcuts, "INITIAL_COOLDOWN", 0.0)
    monkeypatch.setattr("broker.protocol.calls.pace.SLOW_SECONDS", 3600.0)


@dataclass
class Service:
    """A caller and the replicas of a shop."""

    hub: Hub
    caller: Spoke
    stack: AsyncExitStack
    shops: list[Shop] = field(default_factory=list)
    spokes: list[Spoke] = field(default_factory=list)

    async def add(self, ticket=None, options=FAST):
        shop, name = Shop(), f"replica-{len(self.shops)}"
        shop.gate.set()
        replica = serving(ticket or only(self.hub), name, options=options, **shop.operations())
        self.spokes.append(await self.stack.enter_async_context(replica))
        self.shops.append(shop)
        await client_of(self.caller).round_trip()

    async def go_direct(self, replicas, operation="shop.get"):
        """Call until the caller has a shortcut to that many replicas."""
        manager = manager_of(self.caller)
        async with asyncio.timeout(TIMEOUT):
            while not (route := manager.shortcut_routes.get(operation)) or len(route.links) != replicas:
                await self.caller.call(operation, SKU)
        await until(lambda: not has_pending_shortcut_request(self.caller))

    async def spread(self, calls, operation="shop.get"):
        """Make calls one at a time. Return how many each replica ran, and how many were direct."""
        direct = self.caller.direct_counts()["asked"]
        for _ in range(calls):
            await self.caller.call(operation, {"sku": "counted"})
        return [shop.ran.pop("counted", 0) for shop in self.shops], self.caller.direct_counts()["asked"] - direct


@asynccontextmanager
async def service(replicas, hub=None, **config):
    async with AsyncExitStack() as stack:
        hub = hub or await stack.enter_async_context(a_hub(**config))
        one = Service(hub, await stack.enter_async_context(connect(only(hub), options=FAST)), stack)
        for _ in range(replicas):
            await one.add()
        await one.go_direct(replicas)
        yield one


async def test_replicas_take_turns_and_the_hub_counts_their_calls():
    async with service(3) as one:
        assert await one.spread(30) == ([10, 10, 10], 30)
        assert one.caller.direct_counts()["shortcuts"] == 3
        total = sum(len(shop.calls) for shop in one.shops)
        await until(lambda: MetricValues(one.hub)("calls_total", operation="shop.get", code="OK") == total)


async def test_the_replica_with_the_fewest_calls_in_flight_is_picked():
    async with service(2) as one:
        await one.go_direct(2, "shop.held")
        one.shops[0].gate.clear()
        held = [asyncio.create_task(one.caller.call("shop.held", SKU)) for _ in range(2)]
        await asyncio.wait(held, return_when=asyncio.FIRST_COMPLETED)
        assert await one.spread(10) == ([0, 10], 10)
        one.shops[0].gate.set()
        await asyncio.gather(*held)


async def test_an_operation_that_is_seldom_called_is_balanced_by_the_hub():
    async with service(2) as one:
        assert await one.spread(4, "shop.held") == ([2, 2], 0)


@pytest.mark.parametrize("before", [1, 2])
async def test_a_replica_that_joins_gets_calls_immediately_and_then_direct_ones(before):
    async with service(before) as one:
        await one.add()
        assert await one.spread(2 * (before + 1)) == ([2] * (before + 1), 0)
        await one.go_direct(before + 1)
        assert await one.spread(2 * (before + 1)) == ([2] * (before + 1), 2 * (before + 1))


@pytest.mark.parametrize("why", ["refuses", "websocket", "unreachable", "too many", "caller is full"])
async def test_a_replica_without_a_shortcut_gets_its_share(why, monkeypatch):
    async with service(2, http="127.0.0.1:0") as one:
        if why == "unreachable":
            monkeypatch.setattr(PeerConnections, "dial", lambda *_, **__: 0)
        elif why == "too many":
            monkeypatch.setattr("broker.hub.spokes.shortcuts.MAX_REPLICAS", 2)
        elif why == "caller is full":
            monkeypatch.setattr("broker.spoke.direct.peers.MAX_SHORTCUTS", 2)
        url = f"ws://{one.hub.http_address}/ws" if why == "websocket" else None
        await one.add(url, replace(FAST, direct=why != "refuses"))
        assert await one.spread(6 * TRIGGER_CALLS) == ([2 * TRIGGER_CALLS] * 3, 0)
        assert len(links(one.caller)) == 2
        if why != "unreachable":
            await one.spokes[2].close()
            await one.go_direct(2)


async def test_calls_return_to_the_hub_while_another_hub_has_a_replica(tmp_path):
    async with cluster(tmp_path) as (near, far), service(2, near) as one:
        await one.add(only(far))
        await knows(near, "shop.get", 3)
        await until(lambda: not manager_of(one.caller).shortcut_routes)
        for shop in one.shops:
            shop.gate.clear()
        held = asyncio.gather(*(one.caller.call("shop.held", SKU) for _ in range(3)))
        await until(lambda: all(shop.entered.is_set() for shop in one.shops))
        for shop in one.shops:
            shop.gate.set()
        await held
        await one.spokes[2].close()
        await one.go_direct(2)


async def test_a_replica_that_drains_finishes_its_calls_and_the_others_stay_direct():
    async with service(3) as one:
        await one.go_direct(3, "shop.held")
        one.shops[0].gate.clear()
        one.shops[0].entered.clear()
        held = asyncio.gather(*(one.caller.call("shop.held", SKU) for _ in range(3)))
        await one.shops[0].entered.wait()
        draining = asyncio.create_task(one.spokes[0].drain(TIMEOUT))
        await until(lambda: one.caller.direct_counts()["shortcuts"] == 2)
        assert await one.spread(10) == ([0, 5, 5], 10)
        one.shops[0].gate.set()
        assert (await held, await draining) == (["A"] * 3, 0)
        await one.spokes[0].close()
        await until(lambda: len(manager_of(one.caller).peers.by_id) == 2)


async def test_a_silent_replica_gets_no_calls_until_it_is_heard_again(monkeypatch):
    async with service(3) as one:
        with monkeypatch.context() as patch:
            silent = [(conn_of(one.hub, "replica-0"), 3.0)]
            patch.setattr(type(one.hub.router.transport), "silences", lambda _: silent)
            await until(lambda: one.caller.direct_counts()["shortcuts"] == 2)
            assert await one.spread(10) == ([0, 5, 5], 10)
        await one.go_direct(3)


async def test_calls_return_to_the_hub_while_a_replica_is_slow(monkeypatch):
    async with service(2) as one:
        await one.go_direct(2, "shop.held")
        monkeypatch.setattr(shortcuts, "INITIAL_COOLDOWN", 100.0)
        monkeypatch.setattr(shortcuts, "STABLE_SECONDS", 0.0)
        monkeypatch.setattr("broker.protocol.calls.pace.SLOW_SECONDS", 0.05)
        one.shops[0].gate.clear()
        held = asyncio.gather(*(one.caller.call("shop.held", SKU) for _ in range(2)))
        await until(lambda: list(manager_of(one.caller).shortcut_routes) == ["shop.get"])
        one.shops[0].gate.set()
        assert await held == ["A", "A"]
        assert await one.spread(2 * TRIGGER_CALLS, "shop.held") == ([TRIGGER_CALLS] * 2, 0)


@pytest.mark.parametrize("change", ["replica is banned", "replica loses its scope", "caller loses its scope"])
async def test_changes_of_access_apply_to_the_next_calls(change):
    scopes = {"all": {"call": [">"], "offer": [">"]}, "none": {"call": ["other"]}}
    async with service(3, access={"scopes": scopes, "default": ["all"]}) as one:
        admission, node_id = one.hub.router.admission, (one.caller if "caller" in change else one.spokes[0]).node_id
        if "banned" in change:
            admission.ban(node_id)
        else:
            assert admission.redeem(node_id, admission.create_invite(("none",), 60.0)[0])
        await until(lambda: not links(one.spokes[0]) and len(links(one.caller)) < 3)
        await client_of(one.caller).round_trip()
        if "caller" in change:
            with pytest.raises(AccessDenied):
                await one.caller.call("shop.get", SKU)
            await until(lambda: not any(links(spoke) for spoke in one.spokes))
        else:
            await one.go_direct(2)
            assert await one.spread(10) == ([0, 5, 5], 10)


async def test_a_caller_that_does_not_balance_needs_a_single_provider():
    async with service(1) as one, a_peer(one.hub.ticket) as older:
        request = {"operation": "shop.get", "addrs": [], "relays": []}
        older.send("hub.shortcut", {"ref": "1", **request})
        assert (await older.receive("hub.shortcut", ref="1"))["operations"] == ["shop.get", "shop.held"]
        await one.add()
        await older.receive("hub.shortcut", id=one.spokes[0].node_id, operations=[])
        older.send("hub.shortcut", {"ref": "2", **request})
        assert "exactly one provider" in (await older.receive("hub.shortcut", ref="2"))["refused"]
        older.send("hub.shortcut", {"ref": "3", **request, "balances": True, "id": one.caller.node_id})
        assert "gets no calls" in (await older.receive("hub.shortcut", ref="3"))["refused"]
