"""The estimate of the hub's uplink from readings of its connections."""

from __future__ import annotations

import pytest

from broker.protocol.gossip.uplink import HEADROOM_BYTES, LOSS_WINDOW, ConnectionReading, UplinkEstimator

PEERS = range(8)


def is_full(*, rate=100_000, given=200_000, losing=8, queued=0, looks=10):
    """Return whether the uplink is found saturated, at these bytes a second per subscriber and ten updates a second."""
    line = UplinkEstimator()
    return any(
        line.update(
            {peer: ConnectionReading(rate * n // 10, n * (peer < losing), queued) for peer in PEERS},
            given // 10,
            n / 10,
        )
        for n in range(looks)
    )


@pytest.mark.parametrize(
    ("how", "full"),
    [
        pytest.param({"losing": 4}, True, id="behind, and half of them lose"),
        pytest.param({"losing": 3}, False, id="a few bad paths"),
        pytest.param({"losing": 0}, False, id="busy subscribers"),
        pytest.param({"given": 100_000}, False, id="loss on a line that keeps up"),
        pytest.param({"looks": 4}, False, id="for a moment"),
        pytest.param({"rate": 3_000_000, "given": 6_000_000}, False, id="quicker than a swarm"),
        pytest.param({"given": 40_000, "queued": 100_000}, True, id="one of several topics that fill it"),
        pytest.param({"given": 1_000, "queued": 100_000}, False, id="a trickle beside them"),
    ],
)
def test_when_the_uplink_counts_as_saturated(how, full):
    assert is_full(**how) is full


def test_old_packet_loss_is_ignored():
    line = UplinkEstimator()
    for now, lost in ((0, 0), (0.1, 0), (LOSS_WINDOW + 1, 5), (LOSS_WINDOW + 2, 5)):
        assert not line.update(dict.fromkeys(PEERS, ConnectionReading(0, lost, 0)), HEADROOM_BYTES, now)


def test_capacity_doubles_with_the_median_connection_and_resets_after_idling():
    line, sent, room = UplinkEstimator(), 0, 0
    for turn in range(6):
        sent += room
        line.update(
            {1: ConnectionReading(0, 0, 0), 2: ConnectionReading(sent, 0, 0), 3: ConnectionReading(9 * sent, 0, 0)},
            room,
            0.0,
        )
        room = line.capacity
        assert room == HEADROOM_BYTES * 2**turn
    line.update({2: ConnectionReading(sent, 0, 0)}, 0, 10.0)
    assert line.capacity == HEADROOM_BYTES
    line.update({2: ConnectionReading(sent, 0, 0)}, HEADROOM_BYTES, 10.0)
    assert line.capacity == 0
