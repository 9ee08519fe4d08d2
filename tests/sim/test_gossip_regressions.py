"""Regression tests for bugs that the simulator found in gossip swarms and clusters; see test_regressions.py."""

from __future__ import annotations

import pytest

from tests.sim.network import NetworkProfile
from tests.sim.regression_rig import STORES_NOTHING, play
from tests.sim.runner import run
from tests.sim.scenario import Action, HubSpec, SpokeSpec, SubSpec


def test_swarm_members_are_told_of_a_publisher_with_nothing_to_resend() -> None:
    """The hub told only the subscribers that it serves by stream."""
    block = SubSpec(patterns=("t",), bound=2)
    play(
        208,
        [
            SpokeSpec(
                name="s4",
                subs=(SubSpec(patterns=("t",), since="start", bound=2),),
                unacked=10,
                retained=0,
                rate=0.99,
                speed=1,
                gossips=True,
            ),
            SpokeSpec(name="s6", subs=(SubSpec(patterns=(">",), max_block=0.0), block), gossips=True),
            SpokeSpec(
                name="s12",
                subs=(SubSpec(patterns=("t.a", "u"), since=3, max_block=0.0),),
                unacked=2,
                retained=0,
                rate=0.99,
                speed=1,
                pause=0.0,
                gossips=True,
            ),
        ],
        [
            Action(0.499, "publish", "s4", ("t", 40, 20)),
            Action(0.779, "publish", "s4", ("u", 3, 20)),
            Action(1.648, "crash", "h1", (20.0, 0.1, False)),
        ],
        NetworkProfile(latency=0.05, jitter=0.01, loss=0.02, capacity=1, burst=1, gossip_loss=0.02, message_bytes=300),
        HubSpec(events=10, bytes=4_000, carrier="gossip", gossips=True),
    )


def test_events_acknowledged_by_another_hub_are_still_due_to_subscribers() -> None:
    """A publisher moved to the second hub, whose subscribers skipped what the first had acknowledged."""
    at_two, at_one = ("h2", "h1"), ("h1", "h2")
    block = SubSpec(patterns=(">",), bound=10)
    result = play(
        53,
        [
            SpokeSpec(
                name="s4",
                subs=(SubSpec(patterns=(">",), policy="disconnect", bound=2),),
                unacked=10,
                rate=0.99,
                speed=1,
                pause=0.0,
                gossips=True,
                ticket=at_two,
            ),
            SpokeSpec(name="s5", subs=(block,), unacked=10, retained=5, speed=5, pause=0.3, ticket=at_one),
        ],
        [
            Action(0.0, "join", "h2", ("h1",)),
            Action(0.130, "freeze", "h2", (9.0,)),
            Action(2.420, "publish", "s5", ("u", 1, 20)),
            Action(7.048, "crash", "h1", (20.0, 0.1, False)),
        ],
        NetworkProfile(latency=0.002, jitter=0.01, capacity=500, gossip_copies=0.1),
        HubSpec(carrier="auto", uplink=500.0, gossips=True, disk=STORES_NOTHING),
    )
    assert [verdict.start for verdict in result.spokes["s4"].subs[0].verdicts] == [1]


def test_events_acknowledged_by_a_dead_hub_are_still_due_to_subscribers() -> None:
    """Subscribers skipped events that another hub had acknowledged while cut off, before it died."""
    result = play(
        5452,
        [
            SpokeSpec(name="s1", offers=("count",), retained=5, pause=0.3, gossips=True, ticket=("h1", "h2")),
            SpokeSpec(
                name="s4",
                subs=(SubSpec(patterns=(">",), policy="drop_oldest", max_block=0.0, bound=1_000),),
                unacked=10,
                retained=0,
                rate=0.99,
                pause=0.3,
                gossips=True,
                ticket=("h1", "h2"),
            ),
            SpokeSpec(
                name="s5",
                offers=("count", "relay"),
                subs=(SubSpec(patterns=("t.>",), max_block=0.0, bound=2),),
                unacked=2,
                retained=10_000,
                offset=2_981.73,
                speed=1,
                pause=0.0,
                gossips=True,
                ticket=("h1",),
            ),
        ],
        [
            Action(0.0, "join", "h2", ("h1",)),
            Action(0.615, "cut", "h2", (4.0, 4.0)),
            Action(0.959, "publish", "s5", ("t.a", 1, 0)),
            Action(0.965, "cut", "s5", (0.1, 4.0)),
            Action(1.627, "crash", "h2", (20.0, 12.0, False)),
            Action(4.506, "publish", "s1", ("t.a", 1, 0)),
        ],
        NetworkProfile(latency=0.002, jitter=0.01, loss=0.02, capacity=5, burst=1, gossip_loss=0.3, message_bytes=300),
        HubSpec(events=3, max_block=0.0, carrier="stream", uplink=5_000.0, gossips=True, disk=STORES_NOTHING),
    )
    assert {verdict.start for verdict in result.spokes["s4"].subs[0].verdicts} == {1}


def test_a_swarm_of_hubs_is_restored_when_the_other_hub_returns() -> None:
    """The other hub returned just as the topic's swarm was ending, and was never invited."""
    play(
        169,
        [
            SpokeSpec(
                name="s1",
                subs=(SubSpec(patterns=("t", "t.*"), max_block=0.0, bound=2),),
                unacked=10,
                rate=0.99,
                speed=5,
                ticket=("h1", "h2"),
            )
        ],
        [
            Action(1.274, "publish", "s1", ("t.a", 15, 20)),
            Action(2.064, "join", "h2", ("h1",)),
            Action(5.875, "cut", "h2", (0.0, 0.0)),
            Action(6.974, "publish", "s1", ("t.a", 1, 400)),
        ],
        NetworkProfile(latency=0.0003, jitter=0.1, loss=0.3, capacity=1, burst=64, message_bytes=300),
        HubSpec(carrier="stream", uplink=5_000.0, gossips=True, disk=STORES_NOTHING),
    )


def test_a_members_denial_does_not_lose_events_of_an_unreachable_publisher() -> None:
    """After a partition, the publisher's gossip arrived before it reconnected. The hub trusted the only member's reply
    that it lacked the missing events, and declared them lost."""
    result = play(
        7614,
        [
            SpokeSpec(
                name="s2",
                subs=(SubSpec(patterns=("t", "t.*"), since=3, max_block=0.0, bound=2),),
                unacked=2,
                offset=25_361.0,
                rate=0.99,
                speed=1,
                pause=0.0,
                gossips=True,
            ),
            SpokeSpec(name="s3", subs=(SubSpec(patterns=("t.>",)),), unacked=2, speed=5, gossips=True),
        ],
        [
            Action(0.150, "publish", "s2", ("t.a", 1, 0)),
            Action(0.574, "partition", "net", (25.0, ("s2",))),
            Action(1.161, "publish", "s2", ("u", 40, 20)),
            Action(1.320, "publish", "s2", ("t.a", 3, 0)),
        ],
        NetworkProfile(latency=0.05, jitter=0.01, capacity=5, burst=1, gossip_loss=0.02),
        HubSpec(carrier="gossip", uplink=500.0, gossips=True),
        lossless=True,
    )
    assert result.checker.counts["lost"] == 0


def test_unrecoverable_events_are_lost_even_if_the_subscriber_keeps_losing_its_swarm() -> None:
    """Each fallback to the stream reset the count of repair attempts, so the verdict stayed pending forever."""
    result = play(
        19,
        [
            SpokeSpec(
                name="s2",
                subs=(SubSpec(patterns=(">",), max_block=0.0, bound=2),),
                retained=0,
                offset=31_214.0,
                rate=0.99,
                speed=1,
                pause=0.3,
                gossips=True,
            ),
            SpokeSpec(
                name="s3",
                subs=(SubSpec(patterns=(">",), since="start", policy="disconnect", max_block=0.0),),
                retained=0,
                rate=0.99,
                pause=0.0,
                gossips=True,
            ),
        ],
        [
            Action(0.751, "publish", "s2", ("t.b", 40, 400)),
            Action(0.881, "ban", "s2", ()),
            Action(2.069, "publish", "s3", ("u", 3, 0)),
            Action(5.976, "publish", "s3", ("t.a", 3, 20)),
        ],
        NetworkProfile(latency=0.0003, loss=0.3, capacity=50, burst=1, gossip_loss=0.3, gossip_copies=0.1),
        HubSpec(events=10, carrier="gossip", uplink=5_000.0, gossips=True),
    )
    assert result.checker.counts["lost"]


def test_resuming_after_a_pause_does_not_skip_events_lost_in_the_swarm() -> None:
    """The reply carried a new watermark, which covered an event that the hub had gossiped and the swarm had lost."""
    play(
        69,
        [
            SpokeSpec(
                name="s2", subs=(SubSpec(patterns=("u",), since="start", max_block=0.0, bound=2),), rate=1.01, pause=0.3
            ),
            SpokeSpec(
                name="s3",
                subs=(SubSpec(patterns=("t.a", "u"), since=3, max_block=0.0), SubSpec(patterns=("t",), since=3)),
                unacked=10,
                speed=1,
                gossips=True,
            ),
        ],
        [
            Action(0.593, "publish", "s2", ("t.a", 1, 0)),
            Action(1.420, "subscribe", "s3", (SubSpec(patterns=(">",), since="start", max_block=0.0, bound=10),)),
            Action(1.783, "publish", "s3", ("t.a", 15, 0)),
            Action(1.792, "partition", "net", (0.3, ("s3",))),
            Action(1.893, "publish", "s2", ("t.a", 15, 0)),
        ],
        NetworkProfile(latency=0.0003, jitter=0.01, capacity=5, burst=7, message_bytes=300),
        HubSpec(carrier="gossip", uplink=5_000.0, gossips=True),
        lossless=True,
    )


def test_a_member_that_reconnects_before_the_publisher_does_not_set_the_start() -> None:
    """Hub and publisher were partitioned, and the publisher still has events that the member never received."""
    play(
        478,
        [
            SpokeSpec(
                name="s2", subs=(SubSpec(patterns=("t", "t.*"), bound=10),), rate=0.99, speed=1, pause=0.3, gossips=True
            ),
            SpokeSpec(
                name="s3",
                subs=(SubSpec(patterns=(">",), since=3, bound=10),),
                unacked=2,
                offset=43_991.946,
                gossips=True,
            ),
            SpokeSpec(
                name="s4",
                subs=(SubSpec(patterns=("t", "t.*"), since=3, bound=2),),
                unacked=2,
                rate=0.99,
                pause=0.0,
                gossips=True,
            ),
        ],
        [
            Action(1.062, "subscribe", "s4", (SubSpec(patterns=("t.a", "u"), bound=10),)),
            Action(5.272, "cut", "s4", (4.0, 0.0)),
            Action(5.657, "publish", "s2", ("u", 3, 400)),
            Action(11.383, "partition", "net", (25.0, ("s1", "s2", "s3"))),
            Action(12.397, "publish", "s2", ("u", 40, 0)),
            Action(17.845, "cut", "s2", (0.0, 4.0)),
            Action(18.486, "publish", "s3", ("u", 15, 0)),
        ],
        NetworkProfile(latency=0.002, loss=0.02, capacity=500, gossip_loss=0.3, message_bytes=300),
        HubSpec(carrier="gossip", uplink=5_000.0, gossips=True),
        lossless=True,
    )


@pytest.mark.slow
def test_a_large_lossy_swarm_settles() -> None:
    """Some member was always asking the hub for its position, which the simulator mistook for a livelock."""
    result = play(
        3426,
        [SpokeSpec(name=f"s{n}", subs=(SubSpec(patterns=("t",)),), gossips=True) for n in range(1, 61)],
        [Action(1.0, "publish", "s1", ("t", 3, 0))],
        NetworkProfile(latency=0.05, capacity=50, burst=7, gossip_loss=0.7),
        HubSpec(carrier="gossip", gossips=True),
    )
    assert result.world.now < 100.0


def test_a_new_subscription_is_not_owed_the_earlier_events_of_a_banned_publisher() -> None:
    run(1_068_961)
