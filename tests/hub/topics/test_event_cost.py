"""The number of Python function calls that an event costs the hub does not depend on the subscribers.

The endpoint has no network (tests/fuzz/endpoint.py). `make budget` limits the number itself.
"""

from __future__ import annotations

from broker.config import HubConfig
from broker.protocol.codec import encode
from tests.clock import ManualClock
from tests.counting import functions_in
from tests.fuzz.endpoint import FakeEndpoint
from tests.fuzz.hub import router_on

BATCH = 16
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


async def test_the_work_in_python_does_not_depend_on_the_number_of_subscribers() -> None:
    functions = {subscribers: await calls_per_batch(subscribers) for subscribers in (1, 10, 100)}
    assert len(set(functions.values())) == 1, functions
