"""The hub's relay failover, with real relays that stop, restart or go silent."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import replace
from typing import Any

import aiohttp
import pytest

from broker import Hub, Spoke
from broker.config.values import relay_url
from broker.errors import CallError
from tests.relay_server.rig import RelayRig, pausable_proxy, relay_only_ticket, watch_of
from tests.rig import POLL_INTERVAL, MetricValues, serving, spokes, until

pytestmark = [pytest.mark.slow, pytest.mark.timeout(240)]

FAILOVER_TIMEOUT = 60.0
"""Seconds, allowing for a busy machine. test_reachability.py checks the promised 10 s in virtual time."""
CALL_TIMEOUT = 30.0
SHORT_OUTAGES = {"idle_timeout": 6.0}
"""The limits of a hub whose spokes must notice a dead relay soon."""


def states(hub: Hub) -> dict[str, Any]:
    return {row["url"]: row for row in watch_of(hub).readiness_details()["relays"]}


def home(hub: Hub) -> str | None:
    return next((url for url, row in states(hub).items() if row["home"]), None)


async def wait_reachable(hub: Hub) -> None:
    await until(lambda: any(row["reachable"] for row in states(hub).values()))


async def call_until_answered(caller: Spoke) -> None:
    """Retry a call until it succeeds, since the provider may still be moving to another relay."""
    async with asyncio.timeout(FAILOVER_TIMEOUT):
        while True:
            try:
                assert await caller.call("echo", {"text": "on"}, timeout=5) == "on"
                return
            except CallError:
                await asyncio.sleep(POLL_INTERVAL)


async def get_readyz(hub: Hub) -> tuple[int, dict[str, Any]]:
    async with aiohttp.ClientSession() as session, session.get(f"http://{hub.http_address}/readyz") as response:
        return response.status, await response.json()


async def test_a_relay_only_hub_is_not_ready_while_its_relay_is_down(rig: RelayRig) -> None:
    async with AsyncExitStack() as stack:
        relay = await stack.enter_async_context(rig.relay())
        address = relay.relay.address()
        hub = await stack.enter_async_context(rig.hub(relay.url, http="127.0.0.1:0", limits=SHORT_OUTAGES))
        far = await stack.enter_async_context(
            serving(relay_only_ticket(hub), "far", options=rig.relay_only_options, echo=lambda text: text)
        )
        await wait_reachable(hub)
        assert (await get_readyz(hub))[0] == 200
        await asyncio.to_thread(relay.relay.close)
        await until(lambda: watch_of(hub).not_ready_reason() is not None, FAILOVER_TIMEOUT)
        status, body = await get_readyz(hub)
        assert status == 503
        assert body["reason"].startswith(f"not reachable through its relays: {relay.url}: ")
        assert body["relays"][0]["reachable"] is False
        assert MetricValues(hub)("relay_reachable", relay=relay.url) == 0
        await until(lambda: not far.connected)
        await stack.enter_async_context(rig.relay(bind=address))
        await wait_reachable(hub)
        await far.wait_connected(CALL_TIMEOUT)
        async with spokes(relay_only_ticket(hub), "asks", options=rig.relay_only_options) as (caller,):
            assert await caller.call("echo", {"text": "back"}, timeout=CALL_TIMEOUT) == "back"
        assert (await get_readyz(hub))[0] == 200


@asynccontextmanager
async def two_relays(rig: RelayRig) -> AsyncIterator[tuple[Any, Any, Hub]]:
    """Yield the proxy of the hub's home relay, the proxy of its other relay, and the hub."""
    async with (
        rig.relay() as first,
        rig.relay() as second,
        pausable_proxy(first) as one,
        pausable_proxy(second) as other,
        rig.hub(one.url, other.url) as hub,
    ):
        await wait_reachable(hub)
        yield (one, other, hub) if home(hub) == one.url else (other, one, hub)


async def test_the_hub_fails_over_from_a_silent_relay(rig: RelayRig) -> None:
    async with two_relays(rig) as (at_home, other, hub):
        at_home.pause()
        await until(lambda: home(hub) == other.url and states(hub)[other.url]["reachable"], FAILOVER_TIMEOUT)
        assert states(hub)[at_home.url]["reachable"] is False
        assert MetricValues(hub)("relay_moves_total") == 1


async def test_a_hub_whose_spokes_are_direct_is_reached_through_the_other_relay(rig: RelayRig) -> None:
    """The spokes' fallback paths fill iroh's queue for the dead relay, which must not block the other."""
    names = [f"direct{number}" for number in range(40)]
    async with (
        rig.relay() as first,
        rig.relay() as second,
        rig.hub(first.url, second.url, http="127.0.0.1:0") as hub,
        spokes(relay_only_ticket(hub), *names, options=rig.options) as near,
    ):
        await wait_reachable(hub)
        await until(lambda: all((stats := spoke.stats()) and stats.path == "direct" for spoke in near))
        dies, lives = (first, second) if home(hub) == relay_url(first.url) else (second, first)
        await asyncio.to_thread(dies.relay.close)
        await until(lambda: home(hub) == relay_url(lives.url), FAILOVER_TIMEOUT)
        async with spokes(relay_only_ticket(hub), "comes", options=rig.relay_only_options) as (comes,):
            assert await comes.call("hub.topics", timeout=CALL_TIMEOUT) == []
        await until(lambda: states(hub)[relay_url(lives.url)]["reachable"])
        status, body = await get_readyz(hub)
        assert (status, {row["url"]: row["reachable"] for row in body["relays"]}) == (
            200,
            {relay_url(dies.url): False, relay_url(lives.url): True},
        )
        for spoke in near:
            assert await spoke.call("hub.topics", timeout=CALL_TIMEOUT) == []
        assert {spoke.counts()["connects"] for spoke in near} == {1}


async def test_spokes_stay_reachable_when_one_of_two_relays_goes_silent(rig: RelayRig) -> None:
    async with (
        two_relays(rig) as (at_home, other, hub),
        serving(relay_only_ticket(hub), "far", options=rig.relay_only_options, echo=lambda text: text),
    ):
        at_home.pause()
        await until(lambda: states(hub)[other.url]["reachable"], FAILOVER_TIMEOUT)
        async with spokes(relay_only_ticket(hub), "asks", options=rig.relay_only_options) as (caller,):
            await call_until_answered(caller)


async def test_calls_continue_when_one_of_two_relays_stays_down(rig: RelayRig) -> None:
    async with rig.relay() as gone, rig.relay() as stays, rig.hub(gone.url, stays.url) as hub:
        await wait_reachable(hub)
        ended = gone if home(hub) == gone.url else stays
        lasting = stays if ended is gone else gone
        async with serving(relay_only_ticket(hub), "far", options=rig.relay_only_options, echo=lambda text: text):
            await asyncio.to_thread(ended.relay.close)
            await until(lambda: states(hub)[lasting.url]["reachable"], FAILOVER_TIMEOUT)
            async with spokes(relay_only_ticket(hub), "asks", options=rig.relay_only_options) as (caller,):
                await call_until_answered(caller)
            assert home(hub) == lasting.url


async def test_spokes_on_a_dead_relay_fail_over_immediately(rig: RelayRig) -> None:
    """The idle timeout is long here, so the failover cannot depend on it."""
    patient = replace(rig.relay_only_options, idle_timeout=FAILOVER_TIMEOUT)
    async with (
        rig.relay() as first,
        rig.relay() as second,
        rig.hub(first.url, second.url, limits={"idle_timeout": FAILOVER_TIMEOUT}) as hub,
    ):
        await wait_reachable(hub)
        dies = first if home(hub) == relay_url(first.url) else second
        async with (
            serving(relay_only_ticket(hub), "far", options=patient, echo=lambda text: text) as far,
            spokes(relay_only_ticket(hub), "asks", options=patient) as (caller,),
        ):
            await asyncio.to_thread(dies.relay.close)
            await until(lambda: far.counts()["connects"] > 1 and caller.counts()["connects"] > 1, CALL_TIMEOUT)
            assert await caller.call("echo", {"text": "on"}, timeout=CALL_TIMEOUT) == "on"
            assert MetricValues(hub)("relay_cut_connections_total") == 2


async def test_a_silent_only_relay_is_detected_and_used_again_when_it_recovers(rig: RelayRig) -> None:
    async with rig.relay() as relay, pausable_proxy(relay) as only, rig.hub(only.url) as hub:
        await wait_reachable(hub)
        only.pause()
        await until(lambda: watch_of(hub).not_ready_reason() is not None, FAILOVER_TIMEOUT)
        only.resume()
        await wait_reachable(hub)
        async with spokes(relay_only_ticket(hub), "far", options=rig.relay_only_options) as (far,):
            assert await far.call("hub.topics", timeout=CALL_TIMEOUT) == []


async def test_an_untrusted_relay_certificate_is_reported_in_the_log_and_by_readyz(
    rig: RelayRig, caplog: pytest.LogCaptureFixture
) -> None:
    async with rig.relay() as relay, rig.hub(relay.url, relay_ca=None, http="127.0.0.1:0") as hub:
        await until(
            lambda: watch_of(hub).not_ready_reason() not in (None, "its relays have not been reached yet"),
            FAILOVER_TIMEOUT,
        )
        status, body = await get_readyz(hub)
        assert status == 503
        assert "its certificate is not signed by a trusted authority" in body["reason"]
        assert "not reachable through the relay" in caplog.text


async def test_a_hub_that_the_relay_does_not_admit_says_so(rig: RelayRig) -> None:
    async with rig.relay(open=False) as relay, rig.hub(relay.url) as hub:
        await until(lambda: "not on the relay's list" in (watch_of(hub).not_ready_reason() or ""))
        relay.relay.admit(open=False, allow=[hub.node_id])
        await wait_reachable(hub)
        assert watch_of(hub).not_ready_reason() is None
        assert MetricValues(hub)("relay_probes_total", outcome="ok") > 0


async def test_a_spoke_whose_relay_comes_back_is_back_soon(rig: RelayRig) -> None:
    async with rig.relay() as relay, pausable_proxy(relay) as only, rig.hub(only.url, limits=SHORT_OUTAGES) as hub:
        await wait_reachable(hub)
        async with spokes(relay_only_ticket(hub), "far", options=rig.relay_only_options) as (far,):
            only.pause()
            await until(lambda: not far.connected)
            only.resume()
            await far.wait_connected(CALL_TIMEOUT)
