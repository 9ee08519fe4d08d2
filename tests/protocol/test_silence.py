"""When a spoke stops waiting for a silent hub."""

from __future__ import annotations

import pytest

from broker.protocol.silence import Disconnect, LookUpHub, Reading, ReportSilence, SilencePolicy

TIMEOUT = 6.0


def silent_policy(direct_bytes: int = 0) -> SilencePolicy:
    policy = SilencePolicy(TIMEOUT)
    assert policy.poll(3, Reading(silence=3, direct_bytes=direct_bytes)) == [ReportSilence()]
    return policy


def test_each_silence_is_reported_once() -> None:
    policy = silent_policy()
    assert policy.poll(4, Reading(silence=4)) == []
    assert policy.poll(5, Reading()) == []
    assert policy.poll(9, Reading(silence=3)) == [ReportSilence()]


@pytest.mark.parametrize("timeout", [0.5, 1.0, TIMEOUT])
def test_a_hub_that_answers_is_never_left(timeout: float) -> None:
    assert SilencePolicy(timeout).poll(100, Reading(has_swarm=True, has_other_hubs=True)) == []


@pytest.mark.parametrize("state", ["silence", "unheard"])
def test_another_hub_is_preferred_after_the_timeout(state: str) -> None:
    policy, reading = silent_policy(), Reading(has_other_hubs=True)
    assert policy.poll(4, reading._replace(**{state: 4})) == []
    assert policy.poll(5, reading._replace(**{state: 5})) == [
        Disconnect("idle timeout: the hub is silent, and there are others")
    ]


def test_an_only_hub_is_waited_for_and_looked_up_every_two_seconds() -> None:
    policy, lookups = silent_policy(), []
    for second in range(4, 12):
        if effects := policy.poll(second, Reading(silence=second)):
            assert effects == [LookUpHub()]
            assert policy.on_lookup(second, Reading(silence=second), has_moved=False) is None
            lookups.append(second)
    assert lookups == [5, 7, 9, 11]


def test_a_hub_whose_data_arrives_is_only_looked_up() -> None:
    reading = Reading(unacknowledged=20, has_swarm=True, has_other_hubs=True)
    assert SilencePolicy(TIMEOUT).poll(20, reading) == [LookUpHub()]


@pytest.mark.parametrize(
    ("reading", "verdict"),
    [
        (Reading(silence=5), Disconnect("idle timeout: the hub is silent, and has another address now")),
        (Reading(unacknowledged=5), Disconnect("idle timeout: the hub receives nothing, and has another address now")),
        (Reading(), None),
    ],
)
def test_a_moved_hub_is_left_unless_it_spoke_during_the_lookup(reading: Reading, verdict: Disconnect | None) -> None:
    assert silent_policy().on_lookup(5, reading, has_moved=True) == verdict


@pytest.mark.parametrize(
    ("silence", "direct_bytes", "has_swarm", "leaves"),
    [(5, 200, True, True), (5, 100, True, False), (5, 200, False, False), (8, 200, True, False)],
    ids=["peers are heard", "own outage", "no swarm", "own outage ends"],
)
def test_a_swarm_goes_on_if_only_the_hub_is_silent(
    silence: float, direct_bytes: int, has_swarm: bool, leaves: bool
) -> None:
    effects = silent_policy(100).poll(silence, Reading(silence, direct_bytes=direct_bytes, has_swarm=has_swarm))
    left = Disconnect("idle timeout: the hub is silent, and a swarm can go on without it")
    assert effects == [left if leaves else LookUpHub()]
