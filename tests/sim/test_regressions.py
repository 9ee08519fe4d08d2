"""Regression tests for bugs that the simulator found, each with a small scenario and a description of the old bug.

Scenarios are written out, because a seed's scenario changes whenever the generator does.
"""

from __future__ import annotations

import pytest

from broker.protocol.topics.sequence import SequenceLimits, Sequences
from tests.sim.network import NetworkProfile
from tests.sim.regression_rig import STORES_NOTHING, play
from tests.sim.scenario import Action, DiskSpec, HubSpec, SpokeSpec, SubSpec


def test_an_ended_subscription_requests_no_repairs() -> None:
    """The subscription kept requesting repairs, and the hub kept answering, for half a minute."""
    ends = SubSpec(patterns=(">",), since="start", max_block=0.0)
    result = play(
        105,
        [SpokeSpec(name="s6", subs=(SubSpec(patterns=("t",), max_block=0.0), ends), retained=0, rate=0.99, speed=1)],
        [
            Action(4.519, "publish", "s6", ("t.a", 40, 0)),
            Action(4.522, "cut", "s6", (0.0, 0.0)),
            Action(5.0, "leave", "s6", (1,)),
        ],
        NetworkProfile(latency=0.002, capacity=1, burst=64),
        HubSpec(events=3, bytes=4_000, max_block=0.0),
    )
    spoke = result.spokes["s6"]
    assert spoke.record_of(spoke.subs[1]).sequences.verdicts()[0].missing, "it ended with a gap"
    assert spoke.subscriptions.repairs == 0


def test_a_publisher_does_not_wait_for_events_that_the_hub_gave_up() -> None:
    """After a long partition, the hub never acknowledged resent events that it had already given up."""
    result = play(
        204,
        [
            SpokeSpec(
                name="s1",
                subs=(SubSpec(patterns=("t", "t.*"), max_block=0.0, bound=10),),
                retained=0,
                rate=0.99,
                speed=5,
                pause=0.3,
                gossips=True,
            ),
            SpokeSpec(name="s2", unacked=10, retained=5, rate=1.01, gossips=True),
            SpokeSpec(name="s4", subs=(SubSpec(patterns=("t.>",), policy="drop_oldest", bound=10),), gossips=True),
        ],
        [
            Action(2.557, "publish", "s2", ("t.b", 15, 0)),
            Action(3.046, "publish", "s2", ("t.b", 40, 400)),
            Action(3.285, "partition", "net", (60.0, ("s1", "s2", "s4"))),
        ],
        NetworkProfile(latency=0.002, jitter=0.1, loss=0.02, capacity=1, burst=7, gossip_loss=0.3),
        HubSpec(events=3, bytes=600, carrier="gossip", gossips=True),
    )
    assert not result.spokes["s2"].publisher.unacknowledged


def test_a_new_sequence_starts_at_one_even_when_the_queue_is_full() -> None:
    """A gossip batch overtook the stream and found a full queue. The sequence started there: a false ``complete``."""
    sequences: Sequences[str] = Sequences()
    sequences.expect_starts()
    sequences.on_overflow("t", "publisher", "epoch", 11, 0.0)
    verdict = sequences.verdict("t", "publisher", "epoch")
    assert verdict is not None
    assert (verdict.start, verdict.missing) == (1, ((1, 11),))


def test_an_evicted_topic_releases_the_events_held_behind_a_gap() -> None:
    """The publisher never got an acknowledgement for those events, so `flush` never returned."""
    result = play(
        204,
        [SpokeSpec(name="s2", unacked=10, retained=5, offset=11_513.573, rate=1.01, pause=0.3, gossips=True)],
        [Action(4.918, "publish", "s2", ("u", 15, 20)), Action(5.005, "publish", "s2", ("t", 15, 400))],
        NetworkProfile(latency=0.002, jitter=0.1, loss=0.02, capacity=1, burst=7, gossip_loss=0.3),
        HubSpec(events=3, bytes=600, carrier="gossip", uplink=500.0, gossips=True, topics=1),
    )
    assert not result.spokes["s2"].publisher.unacknowledged


def test_history_does_not_count_as_repaired_when_a_subscribe_needs_two_replies() -> None:
    """The subscription shares a pattern with one that has a larger ``max_block``, so the spoke sends two requests."""
    result = play(
        139,
        [SpokeSpec(name="s1", subs=(SubSpec(patterns=("u",), since="start", bound=10),), speed=1, pause=0.0)],
        [
            Action(2.0, "publish", "s1", ("u", 3, 400)),
            Action(4.0, "subscribe", "s1", (SubSpec(patterns=("t.a", "u"), since="start", max_block=0.0),)),
        ],
        NetworkProfile(latency=0.05, jitter=0.1, capacity=500, burst=1),
        HubSpec(),
    )
    assert result.spokes["s1"].subs[1].verdict == "complete"


def test_a_message_that_overtakes_the_subscribe_reply_does_not_set_the_start() -> None:
    """After a hub crash, news of a returning publisher overtook the reply that reported the unknown history. Events
    that the publisher still had were treated as older than the subscription."""
    result = play(
        960,
        [
            SpokeSpec(
                name="s1",
                subs=(SubSpec(patterns=("t",), since="start", policy="disconnect", max_block=0.0),),
                retained=0,
                offset=84_776.123,
                speed=5,
                pause=0.3,
            ),
            SpokeSpec(
                name="s2",
                subs=(SubSpec(patterns=(">",), since="start", max_block=0.0, bound=10),),
                unacked=10,
                rate=1.01,
                speed=1,
                pause=0.0,
            ),
        ],
        [
            Action(0.312, "publish", "s2", ("u", 15, 0)),
            Action(0.337, "publish", "s2", ("t", 40, 0)),
            Action(2.143, "publish", "s2", ("u", 3, 0)),
            Action(2.302, "publish", "s2", ("t.a", 1, 0)),
            Action(2.762, "publish", "s2", ("t.b", 40, 20)),
            Action(3.396, "crash", "h1", (0.1, 0.0, True)),
        ],
        NetworkProfile(latency=0.05, jitter=0.1, loss=0.3, capacity=1, burst=7, message_bytes=300),
        HubSpec(events=10, bytes=600, max_block=0.0, uplink=500.0),
    )
    assert {one.start for one in result.spokes["s2"].subs[0].verdicts} == {1}


def test_events_held_behind_a_gap_at_the_hub_are_served_as_repairs() -> None:
    """A subscriber requested them for as long as the hub tried to fill its own gap, and gave up first."""
    play(
        10,
        [
            SpokeSpec(
                name="s2",
                offers=("echo", "count"),
                subs=(SubSpec(patterns=("t",)),),
                retained=5,
                offset=88_436.925,
                rate=0.99,
                speed=1,
                pause=0.0,
                gossips=True,
                ticket=("h2", "h1"),
            ),
            SpokeSpec(
                name="s3",
                subs=(SubSpec(patterns=(">",), policy="drop_oldest", max_block=0.0, bound=2),),
                unacked=10,
                retained=5,
                offset=31_493.779,
                pause=0.0,
                gossips=True,
            ),
        ],
        [
            Action(0.0, "join", "h2", ("h1",)),
            Action(0.265, "publish", "s3", ("t", 40, 0)),
            Action(0.284, "publish", "s2", ("t.a", 3, 0)),
            Action(0.708, "cut", "s3", (4.0, 0.0)),
            Action(1.260, "crash", "h1", (2.0, 12.0, False)),
        ],
        NetworkProfile(latency=0.05, jitter=0.01, capacity=50, burst=1, gossip_loss=0.3, message_bytes=300),
        HubSpec(events=10, carrier="gossip", uplink=5_000.0, gossips=True, disk=STORES_NOTHING),
    )


def test_events_that_overflowed_the_queue_set_the_start_of_a_sequence() -> None:
    """The hub forgot the publisher and restarted its sequence while the application was behind. Events that had
    overflowed and were to be sent again were treated as never due."""
    sequences: Sequences[str] = Sequences()
    sequences.expect_starts()
    for seq in (1, 2):
        sequences.on_overflow("t", "publisher", "epoch", seq, 0.0)
    sequences.on_start("t", "publisher", "epoch", 3, 2, 0.0)
    verdict = sequences.verdict("t", "publisher", "epoch")
    assert verdict is not None
    assert (verdict.start, verdict.missing) == (1, ((1, 2),))


def test_overflowed_events_that_are_not_sent_again_are_lost() -> None:
    """With no saved position for the sequence, such events were neither lost nor before the start, so their gap stayed
    open forever."""
    sequences: Sequences[str] = Sequences({"t": {"another": ("epoch", 1)}})
    sequences.expect_starts()
    sequences.on_start("t", "publisher", "epoch", 1, 3, 0.0, missed=True)
    sequences.on_overflow("t", "publisher", "epoch", 2, 0.0)
    sequences.on_lost("t", "publisher", "epoch", 1, 3, 1.0)
    verdict = sequences.verdict("t", "publisher", "epoch")
    assert verdict is not None
    assert (verdict.start, verdict.lost, verdict.missing) == (2, ((2, 3),), ())
    assert sequences.next_due() is None


def test_events_behind_a_gap_are_served_even_if_the_request_includes_the_gap() -> None:
    """The publisher moved to a hub that lacked its first events. A request for the whole range got no reply, and the
    subscriber gave up all of it."""
    play(
        4495,
        [
            SpokeSpec(name="s1", retained=5),
            SpokeSpec(name="s2", subs=(SubSpec(patterns=("t.>",)),), ticket=("h2", "h1")),
        ],
        [
            Action(0.0, "join", "h2", ("h1",)),
            Action(0.5, "subscribe", "s1", (SubSpec(patterns=("t.>",), since=3, policy="disconnect"),)),
            Action(0.5, "publish", "s1", ("t", 1, 20)),
            Action(0.9, "slow", "s1", (20, 0.5)),
            Action(1.3, "subscribe", "s1", (SubSpec(patterns=("u",), max_block=0.0, bound=2),)),
            Action(1.7, "publish", "s1", ("u", 1, 20)),
            Action(3.0, "publish", "s1", ("t.b", 15, 0)),
            Action(3.3, "publish", "s1", ("u", 40, 400)),
            Action(4.3, "crash", "h1", (0.1, 0.0, True)),
        ],
        NetworkProfile(latency=0.05, loss=0.02, capacity=5, burst=1, gossip_loss=0.3, message_bytes=300),
        HubSpec(gossips=True, disk=STORES_NOTHING),
    )


def test_events_that_the_hub_gave_up_are_reported_lost_on_request() -> None:
    """The hub did not reply. A subscription that tracks one sequence at a time restarted its requests whenever it saw
    that sequence again, and stayed pending forever."""
    result = play(
        4200,
        [
            SpokeSpec(name="s1", subs=(SubSpec(patterns=(">",)),), gossips=True),
            SpokeSpec(name="s2"),
            SpokeSpec(name="s4", gossips=True),
        ],
        [
            Action(1.179, "publish", "s1", ("u", 3, 0)),
            Action(1.2, "publish", "s2", ("u", 3, 0)),
            Action(4.3, "join", "h2", ("h1",)),
            Action(10.0, "restart", "h1", (2.0,)),
            Action(16.0, "publish", "s4", ("u", 1, 0)),
            Action(16.1, "subscribe", "s4", (SubSpec(patterns=("t.a", "u"), since="start", bound=2, sequences=1),)),
        ],
        NetworkProfile(capacity=1),
        HubSpec(bytes=600, carrier="gossip", gossips=True, disk=STORES_NOTHING),
    )
    assert result.spokes["s4"].subs[0].verdict.startswith("lost")


def test_events_published_before_connecting_do_not_count_as_repaired() -> None:
    """The hub announced the events a moment before they arrived, so they were counted as repaired."""
    result = play(
        4803,
        [SpokeSpec(name="s5"), SpokeSpec(name="s6", subs=(SubSpec(patterns=("t.>",)),))],
        [Action(0.1, "publish", "s5", ("t.b", 1, 0))],
        NetworkProfile(loss=0.3),
        HubSpec(),
        lossless=True,
    )
    assert result.spokes["s6"].subs[0].verdict == "complete"


def test_an_evicted_topic_also_acknowledges_its_idle_sequences() -> None:
    """One batch had more publishers than the topic's table of current sequences holds, and one waited forever."""
    result = play(
        5173,
        [SpokeSpec(name="s1", subs=(SubSpec(patterns=("t", "t.*")),)), SpokeSpec(name="s3")],
        [
            Action(0.1, "freeze", "h1", (9.0,)),
            Action(3.5, "publish", "s3", ("t.a", 3, 0)),
            Action(3.8, "publish", "s3", ("u", 40, 0)),
            Action(5.9, "publish", "s1", ("t.a", 1, 0)),
        ],
        NetworkProfile(jitter=0.1),
        HubSpec(topics=1, sequence_limits=(1, 2, 2)),
    )
    assert not result.spokes["s1"].publisher.unacknowledged


def test_resubscribing_without_a_watermark_is_not_an_unknown_history() -> None:
    """The hub mistook the missing watermark for one of another incarnation, and the verdict stayed unknown."""
    result = play(
        5575,
        [
            SpokeSpec(name="s1", subs=(SubSpec(patterns=("t",)),), unacked=10),
            SpokeSpec(name="s2", subs=(SubSpec(patterns=("t.>",)),), gossips=True),
        ],
        [
            Action(1.8, "publish", "s1", ("t.a", 15, 0)),
            Action(14.9, "freeze", "h1", (9.0,)),
            Action(16.4, "publish", "s2", ("t", 40, 0)),
            Action(16.5, "subscribe", "s2", (SubSpec(patterns=("t.>",), since=3, bound=2),)),
            Action(17.2, "publish", "s2", ("u", 40, 20)),
        ],
        NetworkProfile(loss=0.3, capacity=1),
        HubSpec(carrier="gossip", gossips=True),
        max_in_transit=2,
    )
    assert not result.spokes["s2"].subs[1].why


def test_a_paused_subscriber_is_not_told_that_an_unread_sequence_starts_later() -> None:
    """A publisher reconnected during the pause, and unread events counted as received: a false ``complete``."""
    result = play(
        5885,
        [
            SpokeSpec(name="s1", subs=(SubSpec(patterns=("t.a", "u")),), unacked=2, gossips=True),
            SpokeSpec(name="s2", subs=(SubSpec(patterns=("t.a", "u"), bound=2),), speed=5, pause=0.3),
            SpokeSpec(name="s3", gossips=True),
        ],
        [
            Action(0.4, "subscribe", "s3", (SubSpec(patterns=(">",), bound=2),)),
            Action(7.0, "publish", "s3", ("u", 40, 0)),
            Action(8.4, "publish", "s2", ("t.a", 40, 400)),
            Action(9.0, "freeze", "h1", (9.0,)),
            Action(12.4, "cut", "s1", (0.1, 0.0)),
            Action(14.9, "partition", "net", (5.0, ("s1", "s2", "s3"))),
            Action(20.5, "publish", "s1", ("t.a", 40, 400)),
        ],
        NetworkProfile(latency=0.05),
        HubSpec(carrier="gossip", gossips=True),
        length=40.0,
    )
    assert {verdict.start for verdict in result.spokes["s2"].subs[0].verdicts} == {1}


def test_the_restart_of_a_sequence_does_not_overtake_its_queued_events() -> None:
    """Two topics kept evicting each other, and queued events counted as before the start: a false ``complete``."""
    result = play(
        6600,
        [SpokeSpec(name="s1", unacked=2), SpokeSpec(name="s4", subs=(SubSpec(patterns=(">",)),))],
        [
            Action(0.73, "publish", "s1", ("u", 40, 0)),
            Action(0.8, "publish", "s1", ("t.b", 15, 0)),
            Action(0.8, "partition", "net", (0.3, ("s2", "s3", "s4"))),
        ],
        NetworkProfile(jitter=0.01, capacity=50),
        HubSpec(topics=1),
    )
    assert {verdict.start for verdict in result.spokes["s4"].subs[0].verdicts} == {1}


def test_a_gap_expires_even_in_a_sequence_that_is_parked_repeatedly() -> None:
    """The repair attempts started over whenever the sequence was seen again."""
    sequences: Sequences[str] = Sequences(limits=SequenceLimits(trackers=1))
    sequences.expect_starts()
    for now in range(0, 60, 5):
        for topic in ("other", "t"):
            sequences.on_start(topic, "publisher", "epoch", 1, 3 * (topic == "t"), now)
        for moment in (now + 1.0, now + 2.0, now + 4.0):
            sequences.expire(moment)
            sequences.due_repairs(moment)
    verdict = sequences.verdict("t", "publisher", "epoch")
    assert verdict is not None
    assert verdict.lost == ((1, 3),) or sequences.parked_summary.lost == 3


def test_events_reported_lost_are_not_due_again_after_resuming() -> None:
    """The checker forgot which losses had been reported to a subscription that tracks few sequences."""
    play(
        5913,
        [SpokeSpec(name="s2", subs=(SubSpec(patterns=(">",)),))],
        [
            Action(1.4, "publish", "s2", ("t.b", 1, 0)),
            Action(5.1, "subscribe", "s2", (SubSpec(patterns=("t", "t.*"), bound=2, sequences=1),)),
            Action(7.6, "crash", "h1", (0.1, 0.1, False)),
            Action(8.7, "slow", "s2", (1, 0.01)),
            Action(12.7, "publish", "s2", ("t.a", 15, 400)),
            Action(18.2, "crash", "s2", (0.1, 0.1, True)),
        ],
        NetworkProfile(),
        HubSpec(bytes=4000),
        length=20.0,
        max_in_transit=2,
    )


def test_resuming_from_saved_positions_starts_with_a_clean_verdict() -> None:
    """The checker wrongly objected when the previous subscription had reported an unknown history."""
    play(
        7299,
        [SpokeSpec(name="s2"), SpokeSpec(name="s4", retained=5)],
        [
            Action(13.7, "publish", "s4", ("t.b", 15, 0)),
            Action(21.6, "restart", "h1", (0.1,)),
            Action(27.5, "subscribe", "s2", (SubSpec(patterns=(">",), since=3, bound=10),)),
            Action(35.4, "crash", "s2", (20.0, 0.0, True)),
        ],
        NetworkProfile(),
        HubSpec(),
        length=40.0,
    )


def test_a_crash_that_undoes_an_eviction_gives_a_new_subscriber_no_history() -> None:
    """The subscriber began while the evicted topic's deletion waited for the disk, and was not told where it ended."""
    result = play(
        0,
        [SpokeSpec(name="s1"), SpokeSpec(name="s2", retained=0), SpokeSpec(name="s3")],
        [
            Action(0.5, "publish", "s2", ("t.a", 3, 0)),
            Action(6.0, "publish", "s3", ("u", 3, 0)),
            Action(6.1, "subscribe", "s1", (SubSpec(patterns=("t.>",)),)),
            Action(6.15, "freeze", "s3", (30.0,)),
            Action(6.2, "crash", "h1", (0.1, 0.1, False)),
            Action(6.3, "freeze", "s1", (14.0,)),
            Action(6.4, "publish", "s2", ("t.a", 15, 0)),
        ],
        NetworkProfile(),
        HubSpec(topics=1, events=3, disk=DiskSpec(seconds=1.0, fails=0.0, retention=())),
        length=25.0,
    )
    assert result.spokes["s1"].subs[0].summary.received == 15


def test_events_that_a_returning_publisher_is_not_asked_for_are_not_promised() -> None:
    """The hub had forgotten the publisher and acknowledged all its events, and then called them pending for an hour."""
    publishers = [f"s{number}" for number in range(1, 6)]
    result = play(
        1,
        [*(SpokeSpec(name=name) for name in publishers), SpokeSpec(name="s7")],
        [
            *(Action(0.2 * at, "publish", name, ("t.a", 3, 0)) for at, name in enumerate(publishers, 1)),
            Action(2.0, "subscribe", "s7", (SubSpec(patterns=("t.a",), since=3),)),
            Action(3.0, "crash", "h1", (0.1, 0.1, False)),
        ],
        NetworkProfile(),
        HubSpec(events=3, sequence_limits=(2, 1, 2), disk=DiskSpec(seconds=0.01, fails=0.0, retention=())),
        length=12.0,
    )
    assert result.spokes["s7"].subs[0].verdict != "pending"


def test_a_subscription_may_end_with_a_gap_in_a_parked_sequence() -> None:
    """The checker blamed the hub's store for a gap that the subscription no longer asked for."""
    slow = SubSpec(patterns=(">",), since="start", policy="disconnect", bound=2, sequences=1)
    result = play(
        1,
        [SpokeSpec(name="s1"), SpokeSpec(name="s2", speed=1, pause=0.3)],
        [
            Action(1.0, "publish", "s1", ("t.a", 2, 0)),
            Action(1.5, "publish", "s1", ("t.b", 5, 0)),
            Action(2.0, "subscribe", "s2", (slow,)),
        ],
        NetworkProfile(),
        HubSpec(disk=DiskSpec(seconds=0.01, fails=0.0, retention=())),
    )
    assert "more publishers than it can remember" in result.spokes["s2"].subs[0].why


@pytest.mark.parametrize(
    ("then", "events"),
    [(Action(3.0, "depart", "s1", ()), 15), (Action(4.1, "publish", "s1", ("t.a", 1, 0)), 16)],
    ids=["departed", "continued"],
)
def test_a_gap_in_a_forgotten_sequence_is_repaired_from_the_store(then: Action, events: int) -> None:
    """A hub that restarted during a replay forgot a sequence that it had listed, whose stored events were lost."""
    publishers = [f"s{number}" for number in range(1, 6)]
    result = play(
        1,
        [*(SpokeSpec(name=name) for name in publishers), SpokeSpec(name="s7")],
        [
            *(Action(0.2 * at, "publish", name, ("t.a", 3, 0)) for at, name in enumerate(publishers, 1)),
            then,
            Action(4.0, "subscribe", "s7", (SubSpec(patterns=("t.a",), since="start"),)),
            Action(4.05, "crash", "h1", (0.1, 0.1, False)),
        ],
        NetworkProfile(),
        HubSpec(events=10, sequence_limits=(2, 2, 1), disk=DiskSpec(seconds=0.2, fails=0.0, retention=())),
    )
    assert result.spokes["s7"].subs[0].summary.received == events


def test_announced_events_stay_pending_if_their_publisher_is_down_when_the_scenario_ends() -> None:
    """The simulator allowed for the hub's 15 minutes of waiting only if the publisher had already restarted."""
    result = play(
        1,
        [SpokeSpec(name="s1"), SpokeSpec(name="s2", subs=(SubSpec(patterns=("t",), since="start"),))],
        [Action(0.001, "publish", "s1", ("t", 3, 0)), Action(0.55, "crash", "s1", (20.0, 0.0, False))],
        NetworkProfile(latency=0.1),
        HubSpec(),
    )
    assert 900.0 < result.world.now < 960.0


@pytest.mark.parametrize("carrier", ["auto", "gossip"])
def test_a_gossiping_publisher_gives_a_restarted_hub_the_events_that_a_subscriber_lacks(carrier: str) -> None:
    """Nobody sent or requested the acknowledged events. They were lost or, once the swarm had ended, pending."""
    slow = SubSpec(patterns=(">",), since=3, max_block=0.0, bound=2)
    result = play(
        800_775,
        [
            SpokeSpec(name="s2", subs=(slow,), unacked=10, retained=5, speed=5, pause=0.3, gossips=True),
            SpokeSpec(name="s3", subs=(SubSpec(patterns=(">",), since=3, policy="drop_oldest", bound=10),), retained=5),
            SpokeSpec(name="s4", unacked=10, retained=5, gossips=True),
            SpokeSpec(name="s5", gossips=True),
        ],
        [
            *(Action(5.0, "publish", one, ("t.b", count, 0)) for one, count in (("s2", 1), ("s3", 3), ("s4", 3))),
            Action(5.0, "publish", "s5", ("t.b", 1, 0)),
            Action(5.09, "reload", "h1", (carrier, 5_000.0)),
            Action(5.3, "crash", "h1", (0.1, 0.1, False)),
        ],
        NetworkProfile(latency=0.05, jitter=0.1, capacity=500, burst=7),
        HubSpec(events=3, bytes=4_000, max_block=2.0, carrier="gossip", uplink=5_000.0, gossips=True),
        max_in_transit=2,
    )
    spoke = result.spokes["s2"]
    summary = spoke.record_of(spoke.subs[0]).sequences.summary()
    assert (summary.received, summary.lost) == (8, 0)
