"""Verdicts stay true under packet loss and partitions while a topic uses gossip. Each process has its own host."""

from __future__ import annotations

import time
from pathlib import Path

import pytest

from tests.faults.gossip_rig import ProcessLauncher, a_network, metric, published, until

pytestmark = [pytest.mark.system, pytest.mark.timeout(300)]

READY = 60.0
LOSSY = 120.0
PARTITION = 60.0
HEALED = 10.0
"""Seconds after the end of a partition within which every verdict must be final."""


def test_every_event_arrives_with_thirty_percent_packet_loss(tmp_path: Path) -> None:
    count, subscribers = 600, ("s1", "s2", "s3")
    with a_network("l", "hub", "author", *subscribers) as network, ProcessLauncher(tmp_path, network) as place:
        _, ready = place.hub("hub")
        subs = [place.sub(host, ready["ticket"], count) for host in subscribers]
        until(lambda: metric(ready, "broker_swarm_members") >= len(subs), READY)
        network.add_loss(network.hosts, 30)
        publisher = place.pub("author", ready["ticket"], count, "--rate", 100, "--connect-timeout", 60)
        publishers = dict([published(publisher, count, LOSSY)])
        for sub in subs:
            assert sub.verdict(publishers, LOSSY) == [0], "all of it is still in the hub's history"
        network.heal()
        assert metric(ready, "broker_swarm_events_total") >= count / 2, "mostly by gossip"


@pytest.mark.extended
def test_verdicts_are_final_ten_seconds_after_a_partition_of_a_minute(tmp_path: Path) -> None:
    """A publisher keeps publishing on each side. Only one side has the hub."""
    near, far, count = ("hub", "s1", "a1"), ("s2", "s3", "a2"), 1_000
    with a_network("p", *near, *far) as network, ProcessLauncher(tmp_path, network) as place:
        _, ready = place.hub("hub")
        subs = [place.sub(host, ready["ticket"], 2 * count) for host in ("s1", "s2", "s3")]
        until(lambda: metric(ready, "broker_swarm_members") >= len(subs), READY)
        pubs = [place.pub(host, ready["ticket"], count, "--rate", 20) for host in ("a1", "a2")]
        until(lambda: all(sub.program.lines() > 40 for sub in subs), READY)
        network.cut(near, far)
        cut, received = time.monotonic(), [sub.program.lines() for sub in subs]
        until(lambda: time.monotonic() - cut > PARTITION, PARTITION + 5)
        assert all(sub.program.running for sub in subs)
        assert all(sub.program.lines() > before + 100 for sub, before in zip(subs, received, strict=True)), (
            "each half has a publisher"
        )
        network.heal()
        healed = time.monotonic()
        publishers = dict(published(pub, count, READY) for pub in pubs)
        for sub in subs:
            sub.verdict(publishers, READY)
        assert time.monotonic() - healed < HEALED
        assert metric(ready, "broker_swarm_events_total") >= count / 2, "mostly by gossip"


@pytest.mark.extended
def test_a_subscriber_cut_off_for_longer_than_the_ring_lasts_reports_its_loss(tmp_path: Path) -> None:
    """The other subscriber loses nothing."""
    count, kept = 6_000, 500
    with a_network("c", "hub", "author", "s1", "s2") as network, ProcessLauncher(tmp_path, network) as place:
        _, ready = place.hub("hub", BROKER_TOPICS_RING_EVENTS=str(kept), BROKER_STORE_ENGINE="memory")
        alone, other = (place.sub(host, ready["ticket"], count) for host in ("s1", "s2"))
        until(lambda: metric(ready, "broker_swarm_members") >= 2, READY)
        publisher = place.pub("author", ready["ticket"], count, "--rate", 500)
        until(lambda: alone.program.lines() > 100, READY)
        network.cut(["s1"], ["hub", "author", "s2"])
        publishers = dict([published(publisher, count, READY)])
        assert other.verdict(publishers, READY) == [0]
        network.heal()
        healed = time.monotonic()
        (lost,) = alone.verdict(publishers, READY)
        assert time.monotonic() - healed < HEALED
        assert 0 < lost < count - kept, "what it had and what the history holds is not lost"
