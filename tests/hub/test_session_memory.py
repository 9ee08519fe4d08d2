"""The Python memory that an idle session costs the hub. `make bench ARGS=many-iroh` measures the extension's share."""

from __future__ import annotations

import gc
import tracemalloc
from contextlib import AsyncExitStack

import pytest

from tests.hub.gossip.rig import a_gossip_peer
from tests.rig import a_hub, a_peer

pytestmark = pytest.mark.slow

FIRST, MORE = 10, 40
LOOPBACK = "127.0.0.1:0"
"""The hub keeps each address of a spoke, so with a wildcard the result would depend on the machine's interfaces."""
MAX_BYTES = 3_000
"""Maximum bytes per session. Measured: 2,470 to 2,820 (CPython 3.11), because a dict that Python reuses stays charged
to its first user. One more deque per session would add 624."""


def held_by_the_hub() -> int:
    gc.collect()
    ours = [tracemalloc.Filter(True, f"*/broker/{package}/*", all_frames=True) for package in ("hub", "protocol")]
    traces = tracemalloc.take_snapshot().filter_traces(ours).traces
    return sum(trace.size for trace in traces)


async def test_a_session_that_does_nothing_costs_a_bounded_number_of_bytes(monkeypatch: pytest.MonkeyPatch) -> None:
    # The console's periodic reading of the metrics holds 70 kB, which a slow run would charge to the sessions.
    monkeypatch.setattr("broker.hub.console.watch.READING_INTERVAL", 3_600.0)
    async with a_hub() as hub, AsyncExitStack() as stack:
        tracemalloc.start(8)  # 8 frames, because a dataclass allocates in generated code outside the hub's files
        stack.callback(tracemalloc.stop)
        for number in range(FIRST):  # exclude one-time allocations
            await stack.enter_async_context(a_gossip_peer(hub, f"first {number}", bind=LOOPBACK))
        before = held_by_the_hub()
        for number in range(MORE):
            await stack.enter_async_context(a_gossip_peer(hub, f"spoke {number}", bind=LOOPBACK))
        async with a_peer(hub.ticket):  # by now the hub has processed the others' messages
            each = (held_by_the_hub() - before) / MORE
        assert each < MAX_BYTES, f"{each:.0f} bytes"
