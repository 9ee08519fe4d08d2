"""The number of Python function calls that an event costs the hub, which must not grow or depend on the subscribers.

These tests use an endpoint without a network (tests/fuzz/endpoint.py). `make bench ARGS=cost` measures time.
"""

from __future__ import annotations

import pytest

from broker.config import HubConfig
from broker.protocol.codec import encode
from tests.clock import ManualClock
from tests.counting import functions_in
from tests.fuzz.endpoint import FakeEndpoint
from tests.fuzz.hub import router_on

BATCH = 16
MAX_CALLS_PER_EVENT = 9.5
"""Functions an event, in batches of BATCH with their acknowledgement. Measured: 9.0, of which 6 run for each event."""
PUBLISHER = 1


def events(first: int) -> list[bytes]:
    meta = {"author": f"{PUBLISHER:064x}", "epoch": "0" * 16}
    return [encode("a", {"n": seq}, {**meta, "seq": seq}) for seq in range(first, first + BATCH)]


async def calls_per_batch(subscribers: int) -> int:
    endpoint, config = FakeEndpoint(), HubConfig(open=True, http="")
    clock = ManualClock()
    router = router_on(endpoint, config, clock)

    def batch(conn: int, frames: list[bytes]) -> None:
        router.frames(conn, frames)
        router.batch_done(1)

    try:
        for conn in range(PUBLISHER, PUBLISHER + 1 + subscribers):
            endpoint.opened(conn, f"{conn:064x}")
            router.opened(conn, f"{conn:064x}", True, 0)
            if conn != PUBLISHER:
                batch(conn, [encode("__subscribe", {"topics": ["a"]})])
        batch(PUBLISHER, events(1))  # opens the topic
        clock.advance(0.01)
        frames, before = events(1 + BATCH), len(endpoint.sent)
        count = functions_in(lambda: (batch(PUBLISHER, frames), clock.advance(0.01)))  # type: ignore[func-returns-value]
        assert len(endpoint.sent) - before == BATCH * subscribers + 1, "all deliveries, and the acknowledgement"
        return count
    finally:
        router.stop()


@pytest.fixture
async def functions() -> dict[int, int]:
    return {subscribers: await calls_per_batch(subscribers) for subscribers in (1, 10, 100)}


async def test_the_work_in_python_does_not_depend_on_the_number_of_subscribers(functions: dict[int, int]) -> None:
    assert len(set(functions.values())) == 1, functions


async def test_function_calls_per_event_stay_within_the_limit(functions: dict[int, int]) -> None:
    assert functions[10] / BATCH <= MAX_CALLS_PER_EVENT
