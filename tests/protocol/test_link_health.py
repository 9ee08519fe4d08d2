"""When a spoke stops waiting for its hub. test_stall.py has the rules for a stall."""

from __future__ import annotations

import pytest

from broker.protocol.link_health import POLL_INTERVAL, STALLED, Action, Disconnect, LinkHealth, Reading
from broker.protocol.stall import Progress

TIMEOUT = 6.0
SILENCE_BEGINS = [Action.REPORT_SILENCE, Action.SEEK_WAY]
WAY_APPEARS = [Action.STOP_SEEKING, Action.PROBE_WAY]
IDLE = Progress(rtt=0.125, is_only_path=True)


def silent(direct_bytes: int = 0, timeout: float = TIMEOUT) -> LinkHealth:
    health = LinkHealth(timeout)
    assert health.poll(3, Reading(silence=3, direct_bytes=direct_bytes)) == SILENCE_BEGINS
    return health


def unacknowledged(health: LinkHealth, *, data_arrives: bool, **more: bool) -> list[tuple[int, object]]:
    """Write at second 1, and return the effects up to second 8, while packets arrive that acknowledge nothing."""
    effects: list[tuple[int, object]] = []
    for second in range(9):
        progress = IDLE._replace(packets=second, unanswered=min(second, 1), read=second * data_arrives, path=1)
        effects += [(second, effect) for effect in health.poll(second, Reading(progress, **more))]
    return effects


def test_each_silence_is_reported_once() -> None:
    health = silent()
    assert health.poll(4, Reading(silence=4)) == []
    assert health.poll(5, Reading()) == [], "a change of the network may be noticed after the hub's packets"
    assert health.poll(5.5, Reading()) == [Action.STOP_SEEKING]
    assert health.poll(9, Reading(silence=3)) == SILENCE_BEGINS


@pytest.mark.parametrize("timeout", [0.5, 1.0, TIMEOUT])
def test_a_hub_that_answers_is_never_left(timeout: float) -> None:
    assert LinkHealth(timeout).poll(100, Reading(has_swarm=True, has_other_hubs=True)) == []


def test_another_hub_is_preferred_after_the_timeout() -> None:
    health, left = silent(), Disconnect("idle timeout: the hub is silent, and there are others")
    assert (health.poll(4, Reading(silence=4, has_other_hubs=True)), health.is_silent) == ([], False)
    assert (health.poll(5, Reading(silence=5, has_other_hubs=True)), health.is_silent) == ([left], True)
    assert unacknowledged(LinkHealth(TIMEOUT), data_arrives=False, has_other_hubs=True)[0] == (6, left)


def test_an_only_hub_is_waited_for_and_looked_up_every_two_seconds() -> None:
    health, lookups = silent(), []
    for second in range(4, 12):
        if effects := health.poll(second, Reading(silence=second)):
            assert effects == [Action.LOOK_UP_HUB]
            assert health.poll(second, Reading(silence=second, has_moved=False)) == []
            lookups.append(second)
    assert lookups == [5, 7, 9, 11]


def test_a_hub_whose_data_arrives_is_looked_up_once_at_a_time_and_left_only_if_it_has_moved() -> None:
    health = LinkHealth(TIMEOUT)
    assert unacknowledged(health, data_arrives=True, has_swarm=True, has_other_hubs=True) == [(6, Action.LOOK_UP_HUB)]
    assert health.poll(8, Reading(has_moved=True)) == [
        Disconnect("idle timeout: the hub receives nothing, and has another address now")
    ]


def test_a_moved_hub_is_left_unless_it_spoke_during_the_lookup() -> None:
    left = Disconnect("idle timeout: the hub is silent, and has another address now")
    assert silent().poll(5, Reading(silence=5, has_moved=True)) == [left]
    assert silent().poll(5, Reading(has_moved=True)) == []


@pytest.mark.parametrize(
    ("silence", "direct_bytes", "has_swarm", "leaves"),
    [(5, 200, True, True), (5, 100, True, False), (5, 200, False, False), (8, 200, True, False)],
    ids=["peers are heard", "own outage", "no swarm", "own outage ends"],
)
def test_a_swarm_goes_on_if_only_the_hub_is_silent(
    silence: float, direct_bytes: int, has_swarm: bool, leaves: bool
) -> None:
    effects = silent(100).poll(silence, Reading(silence=silence, direct_bytes=direct_bytes, has_swarm=has_swarm))
    left = Disconnect("idle timeout: the hub is silent, and a swarm can go on without it")
    assert effects == [left if leaves else Action.LOOK_UP_HUB]


@pytest.mark.parametrize(
    ("outage", "reading", "is_way"),
    [
        (4, Reading(IDLE, network_is_back=True), False),
        (11, Reading(IDLE, network_is_back=True), True),
        (4, Reading(IDLE, network_is_back=True, network_is_new=True), True),
        (4, Reading(IDLE, silence=5, answers_elsewhere=True), True),
        (4, Reading(IDLE, answers_elsewhere=True), False),
    ],
    ids=["short outage", "long outage", "another network", "hub elsewhere", "hub here too"],
)
def test_only_a_way_that_the_connection_may_miss_is_probed(outage: float, reading: Reading, is_way: bool) -> None:
    health = silent(timeout=60)
    assert health.poll(outage, Reading(silence=outage)) == []
    assert health.poll(outage + 1, reading) == (WAY_APPEARS if is_way else [])


@pytest.mark.parametrize(
    ("reading", "resumes"),
    [
        (Reading(IDLE, is_probe_answered=True), True),
        (Reading(IDLE._replace(read=8_192, acknowledged=8_192)), True),
        (Reading(IDLE._replace(read=16_383)), False),
        (Reading(), True),
    ],
    ids=["answer", "backlog", "a few bytes", "not being read"],
)
def test_a_connection_that_does_not_take_a_new_way_is_replaced(reading: Reading, resumes: bool) -> None:
    health = silent()
    assert health.poll(4, Reading(IDLE, network_is_new=True)) == WAY_APPEARS
    assert (health.poll(7.9, Reading(IDLE)), health.next_poll(7.9)) == ([], 8)
    left = Disconnect("idle timeout: the network is back, and the connection does not resume", afresh=True)
    assert health.poll(8, reading) == ([] if resumes else [left])
    assert health.next_poll(8) == 8 + POLL_INTERVAL


def test_a_spoke_that_is_dialled_gives_up_only_a_stalled_connection() -> None:
    health, effects = LinkHealth(5.0, can_dial=False), []
    for poll in range(13):
        progress = Progress(awaits_acknowledgement=True, packets=poll, packet_acks=poll)
        effects += [(poll / 2, one) for one in health.poll(poll / 2, Reading(progress, silence=poll))]
    assert effects == [(3, Action.PROBE_STALL), (6, STALLED)], "stalls are checked once a second"


def test_a_link_rests_once_its_last_write_is_old_unless_it_is_awaited() -> None:
    def first_rest(**more: bool) -> int | None:
        health = LinkHealth(TIMEOUT)
        for second in range(30):
            progress = IDLE._replace(packets=second, packet_acks=second, unanswered=min(second, 1))
            health.poll(second, Reading(progress, **more))
            if second and health.next_poll(second) is None:
                return second
        return None

    assert first_rest() == 11
    assert first_rest(is_awaited=True) is None


def test_acknowledgements_during_a_rest_do_not_vouch_for_the_write_that_ends_it() -> None:
    health = LinkHealth(TIMEOUT)
    health.poll(0, Reading(IDLE._replace(path=1)))
    assert health.next_poll(0) is None
    health.wake(101, packets=100, acks=20)
    for second in range(101, 107):
        assert not health.is_silent
        health.poll(second, Reading(IDLE._replace(packets=second, packet_acks=20, unanswered=1, path=1)))
    assert health.is_silent
