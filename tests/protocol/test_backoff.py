"""The shared backoff function doubles up to a maximum and draws exactly one random number."""

from __future__ import annotations

from random import Random

from broker.protocol.backoff import backoff_delay


def test_the_bound_doubles_up_to_the_maximum() -> None:
    assert [backoff_delay(max, attempt, 0.5, 3.0) for attempt in (0, 1, 2, 3, 10**6)] == [0.5, 1.0, 2.0, 3.0, 3.0]


def test_the_floor_is_a_share_of_the_bound() -> None:
    assert backoff_delay(min, 2, 0.5, 3.0) == 0.0
    assert backoff_delay(min, 2, 0.5, 3.0, floor=0.5) == 1.0


def test_each_delay_is_one_uniform_draw() -> None:
    rng, same = Random(7), Random(7)
    delays = [backoff_delay(rng.uniform, attempt, 1.0, 30.0) for attempt in range(3)]
    assert delays == [same.uniform(0, bound) for bound in (1.0, 2.0, 4.0)]
