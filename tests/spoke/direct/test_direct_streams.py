"""Streams on a direct connection that ends: they resume through the hub with every item once and in order, or fail
promptly, and no generator runs forever."""

from __future__ import annotations

import asyncio
import sys
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Mapping
from contextlib import aclosing, asynccontextmanager
from functools import partial
from typing import Any

import pytest
from prometheus_client import CollectorRegistry

from broker import Spoke, SpokeOptions, connect
from broker.errors import ExecutionFailed, ValidationFailed
from broker.protocol.calls.result_cache import FRAME_OVERHEAD_BYTES
from tests.rig import TIMEOUT, a_hub, until
from tests.spoke.direct.rig import (
    ANSWERS,
    SpokePair,
    cached_connections,
    cut,
    drop_messages,
    link,
    links,
    manager_of,
    prevent_resuming,
    spoke_pair,
    stream_buffers,
)

MANY = 10_000


async def numbers(asks: Spoke, n: int, window: int = 256) -> AsyncGenerator[int, None]:
    async for item in asks.stream("shop.count", {"n": n}, window=window):
        yield item


async def read(
    asks: Spoke,
    n: int,
    got: list[int],
    at: Mapping[int, Callable[[], object]] | None = None,
    *,
    window: int = 256,
    patience: float = TIMEOUT,
) -> None:
    """Read a stream of numbers. ``at`` maps an item count to an action that runs when that many have arrived."""
    async with asyncio.timeout(patience), aclosing(numbers(asks, n, window)) as items:
        async for item in items:
            got.append(item)
            if at is not None and (done := at.get(len(got))) is not None:
                done()


@pytest.mark.slow
@pytest.mark.parametrize("side", ["caller", "provider"])
async def test_a_cut_stream_resumes_without_losing_or_duplicating_items(side: str) -> None:
    async with spoke_pair() as all:
        got: list[int] = []
        await read(all.caller, MANY, got, {3_000: lambda: cut(getattr(all, side))})
        assert got == list(range(MANY))
        assert (all.shop.ran["count"], all.shop.closed) == (MANY, 1), "it ran once"
        assert (all.caller.direct_counts()["again"], all.provider.direct_counts()["resumed"]) == (1, 1)
        assert manager_of(all.provider).resumer.cache.bytes == 0


@pytest.mark.slow
@pytest.mark.parametrize("window", [1, 2, 3, 64])
async def test_a_stream_resumes_for_any_cut_point_and_window(window: int) -> None:
    for at in (1, 2, 7, 99, 100):
        async with spoke_pair() as all:
            got: list[int] = []
            side = all.caller if at % 2 else all.provider
            await read(all.caller, 100, got, {at: partial(cut, side)}, window=window)
            assert got == list(range(100))
            assert (all.shop.ran["count"], all.shop.closed) == (100, 1)


@pytest.mark.parametrize("heard", [0, 1, 100, 127, 128, 200])
@pytest.mark.parametrize("n", [200, 1_000])
async def test_items_in_flight_and_the_end_arrive_through_the_hub(n: int, heard: int) -> None:
    """With 200 items the whole stream is in flight; with 1,000, one window of it."""
    async with spoke_pair() as all:
        lost = drop_messages(all.caller, *ANSWERS, after=heard)
        got: list[int] = []
        reading = asyncio.create_task(read(all.caller, n, got))
        credited = heard - heard % 128  # half of a window at a time
        await until(lambda: sum(lost.values()) == (201 if n == 200 else 256 + credited) - heard)
        cut(all.caller)
        await reading
        assert got == list(range(n))
        assert (all.shop.ran["count"], all.shop.closed) == (n, 1)


@pytest.mark.slow
async def test_the_cache_holds_at_most_the_window_and_unread_items() -> None:
    async with spoke_pair() as all:
        outcomes, most, kept, got = (
            manager_of(all.provider).resumer.cache,
            64 * (FRAME_OVERHEAD_BYTES + 80),
            [0],
            list[int](),
        )
        looks = {number: lambda: kept.append(outcomes.bytes) for number in range(0, MANY, 10)}
        await read(all.caller, MANY, got, looks, window=64)
        assert 0 < max(kept) <= most
        assert outcomes.bytes <= most, "items that were not credited when it ended, and the end"


async def test_a_stream_whose_request_was_lost_runs_through_the_hub() -> None:
    async with spoke_pair() as all:
        drop_messages(all.provider, "call.requested")
        got: list[int] = []
        reading = asyncio.create_task(read(all.caller, 1_000, got))
        await until(lambda: all.caller.direct_counts()["asked"] == 1)
        cut(all.caller)
        await reading
        assert got == list(range(1_000))
        assert all.shop.ran["count"] == 1_000


@pytest.mark.slow
async def test_a_slow_reader_buffers_at_most_its_window_on_either_route() -> None:
    async with spoke_pair() as all:
        got: list[int] = []
        async with asyncio.timeout(TIMEOUT), aclosing(numbers(all.caller, 200, 8)) as items:
            async for item in items:
                got.append(item)
                (stream,) = stream_buffers(all.caller)
                assert len(stream.items) <= 8
                await all.caller.call("hub.spokes")  # time for any surplus items to arrive
                assert all.shop.ran["count"] <= len(got) + 8 + 8 + 4
                if item == 50:
                    cut(all.provider)
        assert got == list(range(200))


@asynccontextmanager
async def feeding(feed: Callable[[], AsyncIterator[Any]]) -> AsyncIterator[SpokePair]:
    async with spoke_pair(direct=False) as all:
        all.provider.operation("shop.feed")(feed)
        await until(lambda: any(row.operation.id == "shop.feed" for row in all.hub.router.calls.operations()))
        await all.caller.direct("sells")
        yield all


async def reads_feed(all: SpokePair, got: list[Any], at: Mapping[int, Callable[[], object]] | None = None) -> None:
    async with asyncio.timeout(TIMEOUT):
        async for item in all.caller.stream("shop.feed"):
            got.append(item)
            if at is not None and (done := at.get(len(got))) is not None:
                done()


async def test_a_cut_stream_pauses_until_it_is_resumed() -> None:
    made = 0

    async def feed() -> AsyncIterator[int]:
        nonlocal made
        for made in range(1, 1_000):
            yield made
            if made == 2:
                await go.wait()

    go = asyncio.Event()
    async with feeding(feed) as all:
        got: list[int] = []
        reading = asyncio.create_task(reads_feed(all, got))
        await until(lambda: len(got) == 2)
        prevent_resuming(all.caller)
        cut(all.provider)
        with pytest.raises(ExecutionFailed, match="the direct connection to the spoke that answers was lost"):
            await reading
        go.set()
        for _ in range(3):
            await all.caller.call("hub.spokes")  # time for any surplus items to arrive
        assert (got, made) == ([1, 2], 3), "one is ready, and waits"


@pytest.mark.slow
@pytest.mark.parametrize("side", ["caller", "provider"])
@pytest.mark.parametrize("at", [1, 2, 30])
async def test_large_items_that_wait_for_capacity_at_the_cut_are_not_lost(at: int, side: str) -> None:
    """The items fit the window, but are more than a hub queues for one connection."""
    made = 0

    async def feed() -> AsyncIterator[str]:
        nonlocal made
        for made in range(200):
            yield f"{made}:" + "x" * 100_000

    async with feeding(feed) as all:
        waited: list[bool] = []

        def cuts() -> None:
            waited.append(made < 199)
            cut(getattr(all, side))

        got: list[str] = []
        await reads_feed(all, got, {at: cuts})
        assert [int(item.split(":")[0]) for item in got] == list(range(200))
        assert {len(item.split(":")[1]) for item in got} == {100_000}
        assert (made, all.provider.direct_counts()["resumed"], waited) == (199, 1, [True])


@pytest.mark.slow
async def test_several_streams_of_large_items_go_on_at_once() -> None:
    async def feed() -> AsyncIterator[str]:
        for number in range(100):
            yield f"{number}:" + "x" * 200_000

    async with feeding(feed) as all:
        got: list[list[str]] = [[], [], [], []]
        await asyncio.gather(
            reads_feed(all, got[0], {20: lambda: cut(all.caller)}), *(reads_feed(all, other) for other in got[1:])
        )
        assert [[int(item.split(":")[0]) for item in one] for one in got] == [list(range(100))] * 4
        assert 0 < all.provider.direct_counts()["resumed"] <= 4


async def test_an_error_after_the_cut_follows_the_earlier_items() -> None:
    async def feed() -> AsyncIterator[int]:
        for number in range(100):
            yield number
            if number == 10:
                await go.wait()
        raise ValidationFailed("no more", details={"after": 99})

    go = asyncio.Event()
    async with feeding(feed) as all:
        got: list[int] = []
        reading = asyncio.create_task(reads_feed(all, got))
        await until(lambda: len(got) == 11)
        cut(all.caller)
        await until(lambda: all.provider.direct_counts()["resumed"] == 1)
        go.set()
        with pytest.raises(ValidationFailed, match="no more") as error:
            await reading
        assert (got, error.value.details) == (list(range(100)), {"after": 99})


async def test_without_the_provider_or_a_hub_the_reader_gets_a_retryable_error() -> None:
    async with spoke_pair() as all:
        got: list[int] = []
        reading = asyncio.create_task(read(all.caller, 10**9, got))
        await until(lambda: len(got) > 300)
        await all.provider.close()
        with pytest.raises(ExecutionFailed) as error:
            await reading
        assert error.value.retryable
        assert got == list(range(len(got)))
        assert all.shop.closed == 1
    async with spoke_pair() as all:
        got = []
        reading = asyncio.create_task(read(all.caller, 10**9, got))
        await until(lambda: len(got) > 300)
        all.hub.router.endpoint.close()
        await until(lambda: not all.caller.connected)
        cut(all.caller)
        with pytest.raises(ExecutionFailed, match="no hub through which to resume") as error:
            await reading
        assert error.value.retryable
        assert got == list(range(len(got)))


@pytest.mark.slow
async def test_a_spoke_that_is_killed_in_mid_stream_ends_it_with_a_clear_error_in_time() -> None:
    options = SpokeOptions(backoff_first=0.01, backoff_most=0.05, idle_timeout=1.0)
    async with a_hub() as hub, connect(hub.ticket, name="asks", options=options, timeout=TIMEOUT) as asks:
        process = await asyncio.create_subprocess_exec(sys.executable, "-m", "tests.spoke.topics.counts", hub.ticket)
        try:
            await until(lambda: any(row.operation.id == "shop.count" for row in hub.router.calls.operations()))
            await asks.direct("counts")
            got: list[int] = []
            with pytest.raises(ExecutionFailed) as error:
                await read(asks, 10**9, got, {1_000: process.kill})
            assert error.value.retryable
            assert got == list(range(len(got)))
            assert asks.direct_counts()["again"] in (0, 1), "0: the hub saw it first, and there was nobody to ask"
        finally:
            if process.returncode is None:
                process.kill()
            await process.wait()


async def test_a_stream_that_is_not_resumed_is_closed_after_a_while_and_counted(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("broker.protocol.calls.result_cache.RETENTION_SECONDS", 0.05)
    monkeypatch.setattr("broker.spoke.direct.resuming.RETENTION_SECONDS", 0.05)
    async with spoke_pair() as all:
        prevent_resuming(all.caller)
        got: list[int] = []
        with pytest.raises(ExecutionFailed):
            await read(all.caller, MANY, got, {300: lambda: cut(all.caller)})
        await until(lambda: all.shop.closed == 1)
        assert all.shop.ran["count"] < MANY
        assert all.provider.direct_counts()["forgotten"] == 1
        all.provider.export_metrics(registry := CollectorRegistry())
        assert registry.get_sample_value("broker_spoke_direct_forgotten_total") == 1
        assert manager_of(all.provider).resumer.cache.bytes == 0
        assert manager_of(all.provider).running == 0


@pytest.mark.slow
async def test_a_resumed_stream_outlives_the_cache_retention(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("broker.protocol.calls.result_cache.RETENTION_SECONDS", 0.05)
    monkeypatch.setattr("broker.spoke.direct.resuming.RETENTION_SECONDS", 0.05)
    async with spoke_pair() as all:
        got: list[int] = []
        async with asyncio.timeout(TIMEOUT), aclosing(numbers(all.caller, 1_000)) as items:
            async for item in items:
                got.append(item)
                if item == 300:
                    lives = cached_connections(all.provider)
                    before = {*lives.values()}
                    cut(all.caller)
                    await until(lambda: all.provider.direct_counts()["resumed"] == 1)
                    await until(lambda: not before.intersection(lives.values()))  # noqa: B023  # not the next one's
        assert got == list(range(1_000))
        assert all.provider.direct_counts()["forgotten"] == 0


@pytest.mark.parametrize("stops", ["before", "after"])
async def test_a_reader_that_stops_closes_the_generator_before_and_after_the_cut(stops: str) -> None:
    async with spoke_pair() as all:
        first = link(all.caller)
        async with asyncio.timeout(TIMEOUT), aclosing(numbers(all.caller, 10**9)) as items:
            async for item in items:
                if item == 100 and stops == "after":
                    cut(all.caller)
                    await until(lambda: all.provider.direct_counts()["resumed"] == 1)
                if item == 600:  # more than a window later
                    break
        await until(lambda: all.shop.closed == 1)
        if stops == "before":
            produced = all.shop.ran["count"]
            cut(all.provider)
            await until(lambda: first.ended)  # a poll could miss the moment without any connection
            await all.caller.direct("sells")
            assert (all.shop.ran["count"], all.caller.direct_counts()["again"]) == (produced, 0), "it stays aborted"
        assert manager_of(all.provider).running == 0
        assert manager_of(all.provider).resumer.cache.bytes == 0


async def test_a_stream_that_overflows_the_cache_fails_without_duplicates(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("broker.protocol.calls.result_cache.MAX_BYTES", 1_000)
    async with spoke_pair() as all:
        got: list[int] = []
        reading = asyncio.create_task(read(all.caller, MANY, got))
        await until(lambda: len(got) > 300)
        lost = drop_messages(all.caller, *ANSWERS)
        await until(lambda: lost["call.responded"] > 100)
        cut(all.caller)
        with pytest.raises(ExecutionFailed, match="may have run, but its result is no longer available") as error:
            await reading
        assert error.value.retryable
        assert got == list(range(len(got)))


@pytest.mark.slow
async def test_many_streams_over_connections_that_are_cut_again_and_again(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("broker.spoke.direct.peers.INITIAL_BACKOFF", 0.02)
    async with spoke_pair() as all:
        done = 0

        async def reads() -> None:
            nonlocal done
            for _ in range(6):
                got: list[int] = []
                await read(all.caller, 400, got, window=16, patience=3 * TIMEOUT)
                assert got == list(range(400))
                done += 1

        async def cuts() -> None:
            for number in range(40):
                await until(lambda: links(all.caller) and links(all.caller)[0].in_flight)
                for one in links((all.caller, all.provider)[number % 2]):
                    one.close(2, "cut by a test")
                await until(lambda: all.caller.neighbours())

        cutter = asyncio.create_task(cuts())
        await asyncio.gather(*(reads() for _ in range(8)))
        cutter.cancel()
        await asyncio.gather(cutter, return_exceptions=True)
        assert (done, all.shop.ran["count"], all.shop.closed) == (48, 48 * 400, 48)
        assert all.caller.direct_counts()["again"] > 0
        assert manager_of(all.provider).resumer.cache.bytes == 0
