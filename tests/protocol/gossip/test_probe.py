"""The measurement of whether streams would be faster than a slow swarm."""

import pytest

from broker.protocol.gossip.probe import StreamProbe


@pytest.mark.parametrize(("uplink", "faster"), [(1_250_000, False), (5_000_000, True)])
def test_streams_are_faster_only_if_the_measured_uplink_suffices_for_all(uplink, faster):
    probe = StreamProbe(range(20), gossip_rate=100_000, now=0.0)
    assert len(probe.peers) == 5
    while not probe.add_reading(round(probe.due * uplink), probe.due):
        assert probe.due <= 2
    assert (probe.uplink, probe.streams_are_faster) == (uplink, faster)
