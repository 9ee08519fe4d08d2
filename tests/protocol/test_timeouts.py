"""Delivered bytes postpone a deadline, but neither a trickle nor endless traffic postpones it for ever."""

from __future__ import annotations

import pytest

from broker.protocol.timeouts import MIN_RATE, ProgressDeadline


def expiry(bytes_per_second: int, seconds: int, grace: float = 0.0) -> float:
    """Return when a deadline of 3 s for 100 s of bytes at the minimum rate ends, if they arrive for ``seconds``."""
    deadline = ProgressDeadline(0, 3, 100 * MIN_RATE)
    for now in range(1, seconds + 1):
        if now >= deadline.when:
            break
        deadline.on_delivered(now, bytes_per_second, grace)
    return deadline.when


@pytest.mark.parametrize(
    ("bytes_per_second", "seconds", "grace", "expected"),
    [
        pytest.param(0, 1_000, 5, 3, id="no progress"),
        pytest.param(MIN_RATE, 50, 0, 53, id="the minimum rate"),
        pytest.param(MIN_RATE // 2, 1_000, 0, 5, id="a trickle"),
        pytest.param(50 * MIN_RATE, 1, 0, 4, id="a burst earns no more than the timeout"),
        pytest.param(50 * MIN_RATE, 1, 5, 9, id="a long round trip"),
        pytest.param(MIN_RATE, 1_000, 0, 103, id="more bytes than the backlog"),
    ],
)
def test_when_the_deadline_ends(bytes_per_second: int, seconds: int, grace: float, expected: float) -> None:
    assert expiry(bytes_per_second, seconds, grace) == expected
