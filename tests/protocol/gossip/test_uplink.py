"""The estimate of the hub's uplink from the bytes that peers acknowledge."""

import pytest

from broker.protocol.gossip.policy import MEASUREMENT_LIFETIME, MIN_UPLINK
from broker.protocol.gossip.uplink import HEADROOM_BYTES, LOSS_WINDOW, ConnectionReading, Ramp, StreamWatch, Uplink

PEERS = range(8)
DAY = 86_400


def test_a_rate_counts_once_it_has_lasted_and_outlasts_a_quiet_day():
    uplink, total = Uplink(None), 0
    for step, rate in enumerate((0, 100_000_000, 0, 5_000_000, 6_000_000, 0)):
        total += rate // 4
        uplink.observe(total, step / 4)
    assert (uplink.bandwidth(2 * DAY), uplink.source(2 * DAY)) == (5_000_000, "at_least")


def test_a_full_uplink_lowers_the_estimate_until_it_is_disproved_or_old():
    uplink = Uplink(None)
    uplink.on_carried(100_000_000)
    uplink.on_full(2_000_000, 0.0)
    assert (uplink.bandwidth(1.0), uplink.source(1.0)) == (2_000_000, "measured")
    assert not uplink.is_known(MEASUREMENT_LIFETIME)
    assert (uplink.is_outdated(1.0), uplink.is_outdated(MEASUREMENT_LIFETIME)) == (False, True)
    uplink.on_carried(2_200_000)
    assert uplink.is_known(1.0)
    uplink.on_carried(9_000_000)
    assert (uplink.bandwidth(1.0), uplink.is_known(1.0)) == (9_000_000, False)


def test_a_configured_uplink_is_never_exceeded_and_a_narrower_one_is_noticed():
    uplink = Uplink(1_000_000)
    uplink.on_carried(50_000_000)
    assert (uplink.bandwidth(0.0), uplink.source(0.0)) == (1_000_000, "configured")
    uplink.on_full(1, 0.0)
    assert uplink.bandwidth(0.0) == MIN_UPLINK


def run_ramp(hub, line, *, subscribers=100, step=0.01, starved=False, loses=True, at_once=1_000):
    """Return a ramp's result and last members, and the estimate, if the hub and each line have these rates."""
    uplink, total, now = Uplink(None), 0.0, 0.0
    ramp = Ramp(uplink, subscribers, 0.04, 0, now)
    while (result := ramp.update(round(total), now)) is None:
        total, now = total + step * min(hub, ramp.members * line, ramp.window(now) / 0.04), now + step
        reading = ConnectionReading(0, round(total) * (ramp.members * line > hub and loses), 1)
        ramp.observe(dict.fromkeys(range(min(ramp.members, at_once)), reading))
        if starved:
            ramp.on_starved()
    return result, ramp.members, uplink.bandwidth(now)


@pytest.mark.parametrize("hub", [500_000, 2_500_000, 25_000_000])
def test_a_ramp_finds_a_full_uplink_with_few_subscribers(hub):
    result, members, bandwidth = run_ramp(hub, 5_000_000)
    assert (result, bandwidth) == ("full", pytest.approx(hub, rel=0.1))
    assert members <= (25 if hub < 5_000_000 else 50)


@pytest.mark.parametrize("subscribers", [8, 10])
def test_a_ramp_tells_a_full_uplink_from_narrow_lines_in_a_small_fleet(subscribers):
    assert run_ramp(2_500_000, 5_000_000, subscribers=subscribers)[0] == "full"
    assert run_ramp(10**9, 125_000, subscribers=subscribers)[0] == "lines"


def test_a_ramp_does_not_take_narrow_lines_for_a_full_uplink():
    assert run_ramp(10**9, 125_000, subscribers=20)[:2] == ("lines", 20)


def test_a_ramp_does_not_blame_lines_that_it_has_not_used():
    assert run_ramp(10**9, 125_000, subscribers=20, at_once=2)[0] != "lines"


@pytest.mark.parametrize("hub", [10**9, 2_500_000])
def test_a_ramp_does_not_take_a_window_that_holds_one_large_event_for_a_full_uplink(hub):
    line, event = 1_500_000, 340_000
    uplink, total, now = Uplink(None), 0.0, 0.0
    ramp = Ramp(uplink, 24, 0.06, 0, now)
    while ramp.update(round(total), now) is None:
        served = min(max(int(2 * ramp.window(now) / event), 1), ramp.members)
        total += 0.01 * min(hub, served * line)
        now += 0.01
        reading = ConnectionReading(0, round(total) * (served * line > hub), 1)
        ramp.observe(dict.fromkeys(range(served), reading))
    assert uplink.bandwidth(now) == pytest.approx(min(hub, 24 * line), rel=0.1)


def test_a_ramp_does_not_take_its_own_window_for_a_full_uplink():
    """Most subscribers are further away than the nearest, whose round trip sets the stages."""
    uplink, total, now = Uplink(None), 0.0, 0.0
    ramp = Ramp(uplink, 120, 0.05, 0, now)
    while (result := ramp.update(round(total), now)) is None:
        total += 0.01 * min(ramp.members * 1_250_000, ramp.window(now) / 0.13)
        now += 0.01
        ramp.observe(dict.fromkeys(range(ramp.members), ConnectionReading(0, 0, 1)))
    assert result == "lines"


def test_without_loss_or_a_queue_a_ramp_takes_more_stages():
    with_loss, without = run_ramp(2_500_000, 5_000_000), run_ramp(2_500_000, 5_000_000, loses=False)
    assert with_loss[0] == without[0] == "full"
    assert without[1] > with_loss[1]


@pytest.mark.parametrize("how", [{"starved": True}, {"step": 0.09}], ids=["few events", "a busy hub"])
def test_a_ramp_that_is_held_back_by_something_else_has_no_result(how):
    assert run_ramp(500_000, 5_000_000, **how)[0] == "unknown"


def saturated_at(*, rate=100_000, given=200_000, losing=8, looks=10, round_trip=0.0):
    """Return the rate at which streams are found saturated, with ten readings a second."""
    watch = StreamWatch()
    for n in range(looks):
        unacknowledged = round((given - rate) * n / 10 + rate * round_trip)
        readings = {p: ConnectionReading(rate * n // 10, n * (p < losing), unacknowledged, round_trip) for p in PEERS}
        if (found := watch.update(readings, n / 10)) is not None:
            return found
    return None


@pytest.mark.parametrize(
    ("how", "rate"),
    [
        pytest.param({"losing": 4}, pytest.approx(100_000), id="behind, and half of them lose"),
        pytest.param({"losing": 3}, None, id="a few bad paths"),
        pytest.param({"losing": 0}, None, id="busy subscribers"),
        pytest.param({"given": 100_000, "round_trip": 0.1}, None, id="loss on a long line that keeps up"),
        pytest.param({"looks": 4}, None, id="for a moment"),
    ],
)
def test_when_streams_count_as_saturated(how, rate):
    assert saturated_at(**how) == rate


def test_old_packet_loss_is_ignored():
    watch = StreamWatch()
    for now, lost in ((0, 0), (0.1, 0), (LOSS_WINDOW + 1, 5), (LOSS_WINDOW + 2, 5)):
        assert watch.update(dict.fromkeys(PEERS, ConnectionReading(0, lost, HEADROOM_BYTES)), now) is None


def test_capacity_doubles_with_the_median_connection_and_resets_after_idling():
    watch, sent, room = StreamWatch(), 0, 0
    for turn in range(6):
        sent += room
        watch.update({peer: ConnectionReading(share * sent, 0, 0) for peer, share in enumerate((0, 1, 9))}, 0.0)
        room = watch.capacity
        assert room == HEADROOM_BYTES * 2**turn
    watch.update({1: ConnectionReading(sent, 0, 0)}, 10.0)
    assert watch.capacity == HEADROOM_BYTES
    watch.on_given(HEADROOM_BYTES)
    assert watch.capacity == 0
