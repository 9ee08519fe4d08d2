"""Spokes move to another hub before theirs stops, without a failed call or a lost event, and spread at a failover."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, suppress
from dataclasses import replace
from itertools import count
from pathlib import Path
from random import Random

import pytest

from broker import Spoke, SpokeOptions, Will, connect
from broker.errors import ExecutionFailed, HubAway, OperationNotFound, ValidationFailed
from broker.protocol.exchange.messages import wrap_binary
from broker.spoke import moving
from tests.hub.cluster.leaving_rig import THROUGH_HUB, a_cluster, a_load_balancer
from tests.hub.cluster.rig import dial, hold_greetings, hold_pings, send_away
from tests.redis.in_memory_rig import on_redis
from tests.rig import FAST, TIMEOUT, MetricValues, a_hub, a_peer, details, serving, take, until

NOTHING_LEFT = {"calls": 0, "queued_bytes": 0}


@pytest.mark.slow
async def test_open_calls_and_streams_finish_at_the_old_hub_and_new_ones_use_the_new(tmp_path: Path) -> None:
    started, release = asyncio.Event(), asyncio.Event()

    async def slow() -> str:
        started.set()
        await release.wait()
        return "slow"

    async def quick() -> str:
        return "quick"

    async def numbers() -> AsyncIterator[int]:
        for number in range(20):
            yield number

    async with a_cluster(tmp_path, 2) as cluster:
        old, new = cluster.hubs
        async with (
            serving(old.ticket, "service", slow=slow, quick=quick, numbers=numbers) as service,
            connect(old.ticket, options=THROUGH_HUB) as caller,
        ):
            call, stream = asyncio.create_task(caller.call("slow")), caller.stream("numbers", window=2)
            assert await anext(stream) == 0
            await started.wait()
            stopping = asyncio.create_task(cluster.stop(old))
            await until(lambda: service.hub_node_id == caller.hub_node_id == new.node_id)
            [former] = old.router.sessions.open_peers(caller.node_id)
            old.router.transport.send(former, [wrap_binary(1, b"a piece of a file that was under way")])
            assert await caller.call("quick") == "quick"
            assert [number async for number in stream] == list(range(1, 20))
            assert not stopping.done()
            release.set()
            assert (await call, await stopping) == ("slow", NOTHING_LEFT)
            assert await caller.call("quick") == "quick"


@pytest.mark.slow
@pytest.mark.parametrize("options", [THROUGH_HUB, FAST], ids=["through the hub", "with shortcuts"])
async def test_no_call_to_a_sole_provider_fails_while_two_hubs_stop_in_turn(
    tmp_path: Path, options: SpokeOptions
) -> None:
    ran: list[int] = []
    numbers, is_over = count(), False

    async def work(number: int) -> None:
        ran.append(number)
        await asyncio.sleep(0.02)

    async def keep_calling(caller: Spoke) -> None:
        while not is_over:
            await caller.call("work", {"number": next(numbers)}, timeout=TIMEOUT)

    async with a_cluster(tmp_path, 3) as cluster, AsyncExitStack() as stack:
        service = await stack.enter_async_context(serving(cluster.hubs[0].ticket, "service", work=work))
        callers = [await stack.enter_async_context(connect(hub.ticket, options=options)) for hub in cluster.hubs]
        for caller in callers:
            await wait_for_operation(caller, "work")
        async with asyncio.TaskGroup() as tasks:
            for caller in callers * 2:
                tasks.create_task(keep_calling(caller))
            for _ in range(2):
                enough = len(ran) + 150
                await until(lambda enough=enough: len(ran) >= enough)
                hub = next(one for one in cluster.hubs if one.node_id == service.hub_node_id)
                assert await cluster.stop(hub) == NOTHING_LEFT
            is_over = True
        assert sorted(ran) == list(range(next(numbers)))


async def echo(text: str) -> str:
    return text


async def test_no_call_takes_a_connection_that_a_moving_spoke_may_give_up(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with a_cluster(tmp_path, 2) as cluster:
        old, new = cluster.hubs
        async with serving(old.ticket, "service", echo=echo) as service, connect(new.ticket) as caller:
            await wait_for_operation(caller, "echo")
            held = hold_greetings(monkeypatch, new)
            for attempts in (1, 2):  # the second notice ends the first attempt
                send_away(old, service.node_id, new)
                await until(lambda attempts=attempts: len(held) == attempts)
                assert await caller.call("echo", {"text": "x"}, to="service", timeout=TIMEOUT) == "x"
            with pytest.raises(ExecutionFailed, match="moving between hubs") as raised:
                await caller.direct("service")
            assert raised.value.retryable


@pytest.mark.slow
async def test_a_spoke_waits_for_a_slow_hub_and_withdraws_only_when_that_has_its_operations(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(moving, "ATTEMPT_TIMEOUT", 1.0)
    monkeypatch.setattr(moving, "HANDOVER_DELAY", 0)
    pings = hold_pings(monkeypatch)
    async with a_cluster(tmp_path, 2) as cluster:
        old, new = cluster.hubs
        async with serving(old.ticket, "service", echo=echo) as service:
            held = hold_greetings(monkeypatch, new)
            send_away(old, service.node_id, new)
            await until(lambda: held)
            await asyncio.sleep(1.2 * moving.ATTEMPT_TIMEOUT)
            held.pop()()
            await until(lambda: pings and old.router.calls.count_providers("echo") == 2)
            assert service.hub_node_id == new.node_id
            pings.pop()()
            new.router.flush_all()
            await until(lambda: old.router.calls.count_providers("echo") == 1)


async def test_a_late_dial_between_two_hubs_fails_no_call(tmp_path: Path) -> None:
    started, release = asyncio.Event(), asyncio.Event()

    async def slow(answer: str) -> str:
        started.set()
        await release.wait()
        return answer

    async with a_cluster(tmp_path, 2) as cluster:
        smaller, larger = sorted(cluster.hubs, key=lambda hub: hub.node_id)
        smaller.undial(larger.node_id)
        await until(lambda: [one.incoming for one in smaller.router.sessions.hubs()] == [True])
        async with (
            serving(smaller.ticket, "service", slow=slow),
            connect(larger.ticket, options=THROUGH_HUB) as caller,
        ):
            await wait_for_operation(caller, "slow")
            call = asyncio.create_task(caller.call("slow", {"answer": "done"}))
            await started.wait()
            before = MetricValues(larger)("disconnects_total")
            dial(smaller, larger)
            await until(lambda: MetricValues(larger)("disconnects_total") > before)
            release.set()
            assert await call == "done"


@pytest.mark.slow
async def test_spokes_can_move_to_a_restarted_hub_as_soon_as_it_is_ready(tmp_path: Path) -> None:
    async with a_cluster(tmp_path, 2) as cluster:
        first, second = cluster.hubs
        await cluster.stop(first)
        async with connect(second.ticket) as spoke, a_hub(**on_redis(tmp_path / "0")) as restarted:
            await second.drain(TIMEOUT)
            assert spoke.hub_node_id == restarted.node_id


async def test_a_hub_stops_only_when_the_others_have_read_what_it_sent(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    held = hold_pings(monkeypatch)
    async with a_cluster(tmp_path, 2) as cluster:
        old, busy = cluster.hubs
        draining = asyncio.create_task(old.drain(TIMEOUT))
        for _ in range(2):
            await until(lambda: held or draining.done())
            assert not draining.done()
            held.pop()()
            busy.router.flush_all()
        assert await draining == NOTHING_LEFT


async def wait_for_operation(spoke: Spoke, operation: str) -> None:
    """Wait until the spoke's hub knows a provider of the operation, which must reject an empty input."""
    async with asyncio.timeout(TIMEOUT):
        while True:
            with pytest.raises((OperationNotFound, ValidationFailed)) as raised:
                await spoke.call(operation, {})
            if raised.type is ValidationFailed:
                return


@pytest.mark.slow
@pytest.mark.parametrize("gossip", [True, False])
async def test_no_event_is_lost_or_repeated(tmp_path: Path, gossip: bool) -> None:
    options = replace(FAST, gossip=gossip)
    async with a_cluster(tmp_path, 2) as cluster:
        old, new = cluster.hubs
        async with (
            connect(old.ticket, options=options) as publisher,
            connect(old.ticket, options=options) as mover,
            connect(new.ticket, options=options) as resident,
            mover.subscribe("x") as moved,
            resident.subscribe("x") as stayed,
        ):
            await publisher.publish("x", 0)
            assert details(await take(moved, 1)) == details(await take(stayed, 1)) == [0]
            stopping, last = asyncio.create_task(cluster.stop(old)), 0
            while not stopping.done():
                await publisher.publish("x", last := last + 1)
                await asyncio.sleep(0.002)
            await publisher.flush()
            for events in (moved, stayed):
                assert details(await take(events, last)) == list(range(1, last + 1))


@pytest.mark.slow
async def test_a_stream_that_outlasts_the_drain_fails_as_retryable_and_its_handler_is_cancelled(tmp_path: Path) -> None:
    ended = asyncio.Event()

    async def endless() -> AsyncIterator[int]:
        try:
            yield 0
            await asyncio.Event().wait()
        finally:
            ended.set()

    async with a_cluster(tmp_path, 2) as cluster:
        old, new = cluster.hubs
        async with serving(old.ticket, "service", endless=endless) as service, connect(old.ticket) as caller:
            stream = caller.stream("endless")
            await anext(stream)
            await old.drain(0)
            await until(lambda: service.hub_node_id == caller.hub_node_id == new.node_id)
            assert (await cluster.stop(old, 0))["calls"] == 1
            with pytest.raises(HubAway) as raised:
                await anext(stream)
            assert raised.value.retryable
            await until(ended.is_set)
            assert await anext(caller.stream("endless")) == 0


async def test_the_drain_does_not_wait_for_spokes_that_cannot_move(tmp_path: Path) -> None:
    async with a_cluster(tmp_path, 2, http="127.0.0.1:0") as cluster:
        old, _ = cluster.hubs
        async with connect(old.url) as by_url, a_peer(old.ticket) as foreign, asyncio.timeout(TIMEOUT):
            assert await old.drain(10 * TIMEOUT) == NOTHING_LEFT
            assert by_url.connected
            assert by_url.hub_node_id == old.node_id
            assert "hub.leaving" not in [message["type"] for message in foreign.received]


async def test_hubs_that_stop_together_do_not_pass_spokes_back_and_forth(tmp_path: Path) -> None:
    async with a_cluster(tmp_path, 2) as cluster:
        one, two = cluster.hubs
        async with connect(one.ticket) as first, connect(two.ticket) as second, asyncio.timeout(TIMEOUT):
            await asyncio.gather(one.drain(10 * TIMEOUT), two.drain(10 * TIMEOUT))
            assert first.connected
            assert second.connected


async def test_the_old_hub_publishes_no_will_for_a_spoke_that_moved_and_then_closed(tmp_path: Path) -> None:
    async with a_cluster(tmp_path, 2) as cluster:
        old, new = cluster.hubs
        async with a_peer(old.ticket) as watcher:
            watcher.send("__subscribe", {"topics": ["wills", "hub.presence.*"]})
            async with connect(old.ticket, will=Will("wills", after=0)) as spoke:
                presence = f"hub.presence.{spoke.node_id}"
                await watcher.receive(presence, online=True)
                await old.drain(0)
                await until(lambda: spoke.hub_node_id == new.node_id)
            await watcher.receive(presence, online=False)
            assert "wills" not in [message["type"] for message in watcher.received]


@pytest.mark.slow
async def test_a_spoke_that_moves_stays_online_and_keeps_its_will(tmp_path: Path) -> None:
    async with a_cluster(tmp_path, 2) as cluster:
        old, new = cluster.hubs
        async with connect(new.ticket) as watcher, watcher.subscribe("wills", "hub.presence.*") as events:
            with suppress(ZeroDivisionError):  # a block that ends with an error says no goodbye
                async with connect(old.ticket, will=Will("wills", "gone", after=0)) as spoke:
                    assert (await take(events, 1))[0].detail["online"]
                    await cluster.stop(old)
                    assert spoke.hub_node_id == new.node_id
                    raise ZeroDivisionError
            assert "wills" in {event.topic for event in await take(events, 2)}


async def test_a_spoke_behind_a_load_balancer_dials_until_it_gets_another_hub(
    tmp_path: Path, unused_tcp_port: int
) -> None:
    web = {"origins": [f"http://127.0.0.1:{unused_tcp_port}"]}
    async with a_cluster(tmp_path, 2, http="127.0.0.1:0", web=web) as cluster:
        old, new = cluster.hubs
        async with (
            a_load_balancer(unused_tcp_port, iter([old, old, new])),
            connect(f"ws://127.0.0.1:{unused_tcp_port}/ws") as spoke,
        ):
            assert await old.drain(TIMEOUT) == NOTHING_LEFT
            assert spoke.hub_node_id == new.node_id
            await spoke.publish("x", 1)
            await spoke.flush()


@pytest.mark.slow
async def test_spokes_fail_over_to_different_hubs(tmp_path: Path) -> None:
    async with a_cluster(tmp_path, 3) as cluster, AsyncExitStack() as stack:
        first = cluster.hubs[0]
        spokes = [Spoke(chance=Random(seed)) for seed in range(16)]
        for spoke in spokes:
            stack.push_async_callback(spoke.close)
            spoke.start(first.ticket)
            await spoke.wait_connected(TIMEOUT)
            await spoke.call("hub.topics")  # the list of hubs precedes the answer
        assert {spoke.hub_node_id for spoke in spokes} == {first.node_id}
        await cluster.exits[first].aclose()
        await until(lambda: all(spoke.connected and spoke.hub_node_id != first.node_id for spoke in spokes))
        assert len({spoke.hub_node_id for spoke in spokes}) == 2
