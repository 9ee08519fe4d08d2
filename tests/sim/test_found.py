"""Faults that the simulator has found, each as the small scenario that showed it. Not here: their seeds, which show
something else as soon as scenarios are drawn in another way."""

from __future__ import annotations

from dataclasses import replace

from broker.protocol.topics.sequence import SequenceLimits, Sequences
from tests.sim.network import Weather
from tests.sim.runner import Run
from tests.sim.scenario import Action, DiskSpec, Rings, Scenario, SpokeSpec, SubSpec


def play(
    seed: int,
    spokes: list[SpokeSpec],
    actions: list[Action],
    weather: Weather,
    rings: Rings,
    *,
    gentle: bool = False,
    length: float = 6.0,
    under_way: int = 65_536,
) -> Run:
    """Plays a scenario with spokes of a released version and then with present ones. Returns the second run."""
    scenario = Scenario(
        seed=seed,
        gentle=gentle,
        weather=weather,
        rings=rings,
        spokes=tuple(spokes),
        actions=tuple(actions),
        length=length,
        under_way=under_way,
    )
    Run(replace(scenario, spokes=tuple(replace(one, released=True) for one in spokes))).run()
    made = Run(scenario)
    made.run()
    return made


def test_who_hears_a_swarm_is_told_of_an_author_that_has_nothing_to_send_again() -> None:
    """The hub told only those whom it feeds by stream."""
    block = SubSpec(patterns=("t",), bound=2)
    play(
        208,
        [
            SpokeSpec(name="s4", subs=(SubSpec(patterns=("t",), since="start", bound=2),), unacked=10, retained=0,
                      rate=0.99, speed=1, gossips=True),
            SpokeSpec(name="s6", subs=(SubSpec(patterns=(">",), patience=0.0), block), gossips=True),
            SpokeSpec(name="s12", subs=(SubSpec(patterns=("t.a", "u"), since=3, patience=0.0),), unacked=2, retained=0,
                      rate=0.99, speed=1, pause=0.0, gossips=True),
        ],
        [
            Action(0.499, "publish", "s4", ("t", 40, 20)),
            Action(0.779, "publish", "s4", ("u", 3, 20)),
            Action(1.648, "crash", "h1", (20.0, 0.1, False)),
        ],
        Weather(latency=0.05, jitter=0.01, loss=0.02, room=1, burst=1, gossip_loss=0.02, message_bytes=300),
        Rings(events=10, bytes=4_000, carrier="gossip", gossips=True),
    )  # fmt: skip


def test_a_subscription_that_has_ended_asks_for_nothing() -> None:
    """It went on asking for its holes, and the hub went on answering, for half a minute."""
    ends = SubSpec(patterns=(">",), since="start", patience=0.0)
    made = play(
        105,
        [SpokeSpec(name="s6", subs=(SubSpec(patterns=("t",), patience=0.0), ends), retained=0, rate=0.99, speed=1)],
        [
            Action(4.519, "publish", "s6", ("t.a", 40, 0)),
            Action(4.522, "cut", "s6", (0.0, 0.0)),
            Action(5.0, "leave", "s6", (1,)),
        ],
        Weather(latency=0.002, room=1, burst=64),
        Rings(events=3, bytes=4_000, patience=0.0),
    )
    spoke = made.spokes["s6"]
    assert spoke.subs[1]._sequences.verdicts()[0].missing, "it ended with a hole"
    assert spoke.subscriptions.repairs == 0


def test_an_author_does_not_wait_for_what_its_hub_has_given_up() -> None:
    """After a long split the hub had given up what the author then sent it, and never acknowledged that."""
    made = play(
        204,
        [
            SpokeSpec(name="s1", subs=(SubSpec(patterns=("t", "t.*"), patience=0.0, bound=10),), retained=0, rate=0.99,
                      speed=5, pause=0.3, gossips=True),
            SpokeSpec(name="s2", unacked=10, retained=5, rate=1.01, gossips=True),
            SpokeSpec(name="s4", subs=(SubSpec(patterns=("t.>",), policy="drop_oldest", bound=10),), gossips=True),
        ],
        [
            Action(2.557, "publish", "s2", ("t.b", 15, 0)),
            Action(3.046, "publish", "s2", ("t.b", 40, 400)),
            Action(3.285, "split", "net", (60.0, ("s1", "s2", "s4"))),
        ],
        Weather(latency=0.002, jitter=0.1, loss=0.02, room=1, burst=7, gossip_loss=0.3),
        Rings(events=3, bytes=600, carrier="gossip", gossips=True),
    )  # fmt: skip
    assert not made.spokes["s2"].publisher.unacknowledged


def test_a_new_sequence_begins_at_its_first_number_also_when_there_is_no_room() -> None:
    """A swarm's batch overtook the stream and found a full queue: the sequence began there, and called what came before
    settled. The verdict was ``complete``."""
    sequences: Sequences[str] = Sequences()
    sequences.on_overflow("t", "author", "epoch", 11, 0.0, new=True)
    verdict = sequences.verdict("t", "author", "epoch")
    assert verdict is not None
    assert (verdict.start, verdict.missing) == (1, ((1, 11),))


def test_what_one_hub_has_acknowledged_the_others_subscribers_need_not_have_had() -> None:
    """An author went to the other hub, whose subscribers began after what the first had acknowledged: a false
    complete."""
    at_two, at_one = ("h2", "h1"), ("h1", "h2")
    block = SubSpec(patterns=(">",), bound=10)
    made = play(
        53,
        [
            SpokeSpec(name="s4", subs=(SubSpec(patterns=(">",), policy="disconnect", bound=2),), unacked=10, rate=0.99,
                      speed=1, pause=0.0, gossips=True, ticket=at_two),
            SpokeSpec(name="s5", subs=(block,), unacked=10, retained=5, speed=5, pause=0.3, ticket=at_one),
        ],
        [
            Action(0.0, "join", "h2", ("h1",)),
            Action(0.130, "freeze", "h2", (9.0,)),
            Action(2.420, "publish", "s5", ("u", 1, 20)),
            Action(7.048, "crash", "h1", (20.0, 0.1, False)),
        ],
        Weather(latency=0.002, jitter=0.01, room=500, gossip_copies=0.1),
        Rings(carrier="auto", uplink=500.0, gossips=True),
    )  # fmt: skip
    assert [verdict.start for verdict in made.spokes["s4"].subs[0].verdicts] == [1]


def test_what_another_hub_has_acknowledged_subscribers_have_not_had_also_when_no_hub_is_there() -> None:
    """The same, while the topic had no swarm among hubs: the other hub had been cut off, and died."""
    made = play(
        5452,
        [
            SpokeSpec(name="s1", offers=("count",), retained=5, pause=0.3, gossips=True, ticket=("h1", "h2")),
            SpokeSpec(name="s4", subs=(SubSpec(patterns=(">",), policy="drop_oldest", patience=0.0, bound=1_000),),
                      unacked=10, retained=0, rate=0.99, pause=0.3, gossips=True, ticket=("h1", "h2")),
            SpokeSpec(name="s5", offers=("count", "relay"), subs=(SubSpec(patterns=("t.>",), patience=0.0, bound=2),),
                      unacked=2, retained=10_000, offset=2_981.73, speed=1, pause=0.0, gossips=True, ticket=("h1",)),
        ],
        [
            Action(0.0, "join", "h2", ("h1",)),
            Action(0.615, "cut", "h2", (4.0, 4.0)),
            Action(0.959, "publish", "s5", ("t.a", 1, 0)),
            Action(0.965, "cut", "s5", (0.1, 4.0)),
            Action(1.627, "crash", "h2", (20.0, 12.0, False)),
            Action(4.506, "publish", "s1", ("t.a", 1, 0)),
        ],
        Weather(latency=0.002, jitter=0.01, loss=0.02, room=5, burst=1, gossip_loss=0.3, message_bytes=300),
        Rings(events=3, patience=0.0, carrier="stream", uplink=5_000.0, gossips=True),
    )  # fmt: skip
    assert {verdict.start for verdict in made.spokes["s4"].subs[0].verdicts} == {1}


def test_a_swarm_of_hubs_that_has_just_ended_is_there_again_when_the_other_hub_is() -> None:
    """The topic's swarm was about to end when the other hub came back, which was then never invited."""
    play(
        169,
        [SpokeSpec(name="s1", subs=(SubSpec(patterns=("t", "t.*"), patience=0.0, bound=2),), unacked=10, rate=0.99,
                   speed=5, ticket=("h1", "h2"))],
        [
            Action(1.274, "publish", "s1", ("t.a", 15, 20)),
            Action(2.064, "join", "h2", ("h1",)),
            Action(5.875, "cut", "h2", (0.0, 0.0)),
            Action(6.974, "publish", "s1", ("t.a", 1, 400)),
        ],
        Weather(latency=0.0003, jitter=0.1, loss=0.3, room=1, burst=64, message_bytes=300),
        Rings(carrier="stream", uplink=5_000.0, gossips=True),
    )  # fmt: skip


def test_what_an_author_out_of_reach_may_still_have_is_not_lost_by_its_members_word() -> None:
    """Its partition had just healed and its batch came by gossip, but not yet its connection: the hub believed the only
    member that it does not have what was missed, and lost that."""
    made = play(
        7614,
        [
            SpokeSpec(name="s2", subs=(SubSpec(patterns=("t", "t.*"), since=3, patience=0.0, bound=2),), unacked=2,
                      offset=25_361.0, rate=0.99, speed=1, pause=0.0, gossips=True),
            SpokeSpec(name="s3", subs=(SubSpec(patterns=("t.>",)),), unacked=2, speed=5, gossips=True),
        ],
        [
            Action(0.150, "publish", "s2", ("t.a", 1, 0)),
            Action(0.574, "split", "net", (25.0, ("s2",))),
            Action(1.161, "publish", "s2", ("u", 40, 20)),
            Action(1.320, "publish", "s2", ("t.a", 3, 0)),
        ],
        Weather(latency=0.05, jitter=0.01, room=5, burst=1, gossip_loss=0.02),
        Rings(carrier="gossip", uplink=500.0, gossips=True),
        gentle=True,
    )  # fmt: skip
    assert made.checker.counts["lost"] == 0


def test_what_nobody_has_is_lost_also_to_who_never_hears_a_swarm_for_long() -> None:
    """Each time it lost a swarm it went on by stream, and counted its questions anew: pending for ever."""
    made = play(
        19,
        [
            SpokeSpec(name="s2", subs=(SubSpec(patterns=(">",), patience=0.0, bound=2),), retained=0,
                      offset=31_214.0, rate=0.99, speed=1, pause=0.3, gossips=True),
            SpokeSpec(name="s3", subs=(SubSpec(patterns=(">",), since="start", policy="disconnect", patience=0.0),),
                      retained=0, rate=0.99, pause=0.0, gossips=True),
        ],
        [
            Action(0.751, "publish", "s2", ("t.b", 40, 400)),
            Action(0.881, "ban", "s2", ()),
            Action(2.069, "publish", "s3", ("u", 3, 0)),
            Action(5.976, "publish", "s3", ("t.a", 3, 20)),
        ],
        Weather(latency=0.0003, loss=0.3, room=50, burst=1, gossip_loss=0.3, gossip_copies=0.1),
        Rings(events=10, carrier="gossip", uplink=5_000.0, gossips=True),
    )  # fmt: skip
    assert made.checker.counts["lost"]


def test_who_goes_on_after_a_pause_is_not_taken_to_have_heard_its_swarm() -> None:
    """Its question was answered with a new mark, while an event that the hub had put into the swarm was lost there."""
    play(
        69,
        [
            SpokeSpec(name="s2", subs=(SubSpec(patterns=("u",), since="start", patience=0.0, bound=2),), rate=1.01,
                      pause=0.3),
            SpokeSpec(name="s3", subs=(SubSpec(patterns=("t.a", "u"), since=3, patience=0.0),
                      SubSpec(patterns=("t",), since=3)), unacked=10, speed=1, gossips=True),
        ],
        [
            Action(0.593, "publish", "s2", ("t.a", 1, 0)),
            Action(1.420, "subscribe", "s3", (SubSpec(patterns=(">",), since="start", patience=0.0, bound=10),)),
            Action(1.783, "publish", "s3", ("t.a", 15, 0)),
            Action(1.792, "split", "net", (0.3, ("s3",))),
            Action(1.893, "publish", "s2", ("t.a", 15, 0)),
        ],
        Weather(latency=0.0003, jitter=0.01, room=5, burst=7, message_bytes=300),
        Rings(carrier="gossip", uplink=5_000.0, gossips=True),
        gentle=True,
    )  # fmt: skip


def test_a_topic_that_makes_room_gives_what_waited_behind_a_hole() -> None:
    """Its author had sent it and was never acknowledged: `flush` never returned."""
    made = play(
        204,
        [SpokeSpec(name="s2", unacked=10, retained=5, offset=11_513.573, rate=1.01, pause=0.3, gossips=True)],
        [Action(4.918, "publish", "s2", ("u", 15, 20)), Action(5.005, "publish", "s2", ("t", 15, 400))],
        Weather(latency=0.002, jitter=0.1, loss=0.02, room=1, burst=7, gossip_loss=0.3),
        Rings(events=3, bytes=600, carrier="gossip", uplink=500.0, gossips=True, topics=1),
    )
    assert not made.spokes["s2"].publisher.unacknowledged


def test_what_comes_to_a_subscription_that_two_answers_place_is_no_repair() -> None:
    """It shares one of its patterns with a subscription of more patience, so the hub is asked twice."""
    made = play(
        139,
        [SpokeSpec(name="s1", subs=(SubSpec(patterns=("u",), since="start", bound=10),), speed=1, pause=0.0)],
        [
            Action(2.0, "publish", "s1", ("u", 3, 400)),
            Action(4.0, "subscribe", "s1", (SubSpec(patterns=("t.a", "u"), since="start", patience=0.0),)),
        ],
        Weather(latency=0.05, jitter=0.1, room=500, burst=1),
        Rings(),
    )
    assert made.spokes["s1"].subs[1].verdict == "complete"


def test_what_is_said_ahead_of_an_answer_is_no_beginning_yet() -> None:
    """After its hub was killed an author's return overtook the answer that told of the gap: events that it still had
    were taken to be from before."""
    made = play(
        960,
        [
            SpokeSpec(name="s1", subs=(SubSpec(patterns=("t",), since="start", policy="disconnect", patience=0.0),),
                      retained=0, offset=84_776.123, speed=5, pause=0.3),
            SpokeSpec(name="s2", subs=(SubSpec(patterns=(">",), since="start", patience=0.0, bound=10),), unacked=10,
                      rate=1.01, speed=1, pause=0.0),
        ],
        [
            Action(0.312, "publish", "s2", ("u", 15, 0)),
            Action(0.337, "publish", "s2", ("t", 40, 0)),
            Action(2.143, "publish", "s2", ("u", 3, 0)),
            Action(2.302, "publish", "s2", ("t.a", 1, 0)),
            Action(2.762, "publish", "s2", ("t.b", 40, 20)),
            Action(3.396, "crash", "h1", (0.1, 0.0, True)),
        ],
        Weather(latency=0.05, jitter=0.1, loss=0.3, room=1, burst=7, message_bytes=300),
        Rings(events=10, bytes=600, patience=0.0, uplink=500.0),
    )  # fmt: skip
    assert {one.start for one in made.spokes["s2"].subs[0].verdicts} == {1}


def test_what_waits_behind_a_hole_of_the_hub_is_given_to_who_asks() -> None:
    """A subscriber asked for it for as long as its hub asked for the hole, and gave it up first."""
    play(
        10,
        [
            SpokeSpec(name="s2", offers=("echo", "count"), subs=(SubSpec(patterns=("t",)),), retained=5,
                      offset=88_436.925, rate=0.99, speed=1, pause=0.0, gossips=True, ticket=("h2", "h1")),
            SpokeSpec(name="s3", subs=(SubSpec(patterns=(">",), policy="drop_oldest", patience=0.0, bound=2),),
                      unacked=10, retained=5, offset=31_493.779, pause=0.0, gossips=True),
        ],
        [
            Action(0.0, "join", "h2", ("h1",)),
            Action(0.265, "publish", "s3", ("t", 40, 0)),
            Action(0.284, "publish", "s2", ("t.a", 3, 0)),
            Action(0.708, "cut", "s3", (4.0, 0.0)),
            Action(1.260, "crash", "h1", (2.0, 12.0, False)),
        ],
        Weather(latency=0.05, jitter=0.01, room=50, burst=1, gossip_loss=0.3, message_bytes=300),
        Rings(events=10, carrier="gossip", uplink=5_000.0, gossips=True),
    )  # fmt: skip


def test_a_member_that_is_back_before_the_author_does_not_say_where_its_sequence_begins() -> None:
    """Hub and author were apart, and the author still has what the member never heard."""
    play(
        478,
        [
            SpokeSpec(name="s2", subs=(SubSpec(patterns=("t", "t.*"), bound=10),), rate=0.99, speed=1, pause=0.3,
                      gossips=True),
            SpokeSpec(name="s3", subs=(SubSpec(patterns=(">",), since=3, bound=10),), unacked=2, offset=43_991.946,
                      gossips=True),
            SpokeSpec(name="s4", subs=(SubSpec(patterns=("t", "t.*"), since=3, bound=2),), unacked=2, rate=0.99,
                      pause=0.0, gossips=True),
        ],
        [
            Action(1.062, "subscribe", "s4", (SubSpec(patterns=("t.a", "u"), bound=10),)),
            Action(5.272, "cut", "s4", (4.0, 0.0)),
            Action(5.657, "publish", "s2", ("u", 3, 400)),
            Action(11.383, "split", "net", (25.0, ("s1", "s2", "s3"))),
            Action(12.397, "publish", "s2", ("u", 40, 0)),
            Action(17.845, "cut", "s2", (0.0, 4.0)),
            Action(18.486, "publish", "s3", ("u", 15, 0)),
        ],
        Weather(latency=0.002, loss=0.02, room=500, gossip_loss=0.3, message_bytes=300),
        Rings(carrier="gossip", uplink=5_000.0, gossips=True),
        gentle=True,
    )  # fmt: skip


def test_what_found_no_room_says_where_a_sequence_begins() -> None:
    """The hub had forgotten its author, which began again there, while the program had yet to read: what had come, and
    was to come again, was taken for what was never due."""
    sequences: Sequences[str] = Sequences()
    sequences.expect_starts()
    for seq in (1, 2):
        sequences.on_overflow("t", "author", "epoch", seq, 0.0)
    sequences.on_start("t", "author", "epoch", 3, 2, 0.0)
    verdict = sequences.verdict("t", "author", "epoch")
    assert verdict is not None
    assert (verdict.start, verdict.missing) == (1, ((1, 2),))


def test_what_found_no_room_and_does_not_come_again_is_lost() -> None:
    """Nobody knew how far its program had read it in a former life: it was neither lost nor before the beginning, and
    its hole was due for ever."""
    sequences: Sequences[str] = Sequences({"t": {"another": ("epoch", 1)}})
    sequences.expect_starts()
    sequences.on_start("t", "author", "epoch", 1, 3, 0.0, missed=True)
    sequences.on_overflow("t", "author", "epoch", 2, 0.0)
    sequences.on_lost("t", "author", "epoch", 1, 3, 1.0)
    verdict = sequences.verdict("t", "author", "epoch")
    assert verdict is not None
    assert (verdict.start, verdict.lost, verdict.missing) == (2, ((2, 3),), ())
    assert sequences.next_due() is None


def test_what_waits_behind_a_hole_is_given_also_to_who_asks_for_the_hole_too() -> None:
    """Its author had moved to another hub, which lacked the beginning. A subscriber asked for all of it, was answered
    nothing and gave all of it up."""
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
            Action(1.3, "subscribe", "s1", (SubSpec(patterns=("u",), patience=0.0, bound=2),)),
            Action(1.7, "publish", "s1", ("u", 1, 20)),
            Action(3.0, "publish", "s1", ("t.b", 15, 0)),
            Action(3.3, "publish", "s1", ("u", 40, 400)),
            Action(4.3, "crash", "h1", (0.1, 0.0, True)),
        ],
        Weather(latency=0.05, loss=0.02, room=5, burst=1, gossip_loss=0.3, message_bytes=300),
        Rings(gossips=True),
    )


def test_many_in_a_swarm_that_loses_much_come_to_rest() -> None:
    """Somebody had always just lost it, and asked the hub where it is: that was taken for a livelock."""
    made = play(
        3426,
        [SpokeSpec(name=f"s{n}", subs=(SubSpec(patterns=("t",)),), gossips=True) for n in range(1, 61)],
        [Action(1.0, "publish", "s1", ("t", 3, 0))],
        Weather(latency=0.05, room=50, burst=7, gossip_loss=0.7),
        Rings(carrier="gossip", gossips=True),
    )
    assert made.world.now < 100.0


def test_what_a_hub_has_given_up_is_lost_at_once_to_who_asks() -> None:
    """It did not answer. A subscription that knows one sequence at a time began to ask anew each time that it heard of
    that one again, and was pending for ever."""
    made = play(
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
        Weather(room=1),
        Rings(bytes=600, carrier="gossip", gossips=True),
    )
    assert made.spokes["s4"].subs[0].verdict.startswith("lost")


def test_what_an_author_brings_when_it_is_connected_at_last_was_not_missed() -> None:
    """It had published before, so the hub named its events a moment before they came: they were called repaired."""
    made = play(
        4803,
        [SpokeSpec(name="s5"), SpokeSpec(name="s6", subs=(SubSpec(patterns=("t.>",)),))],
        [Action(0.1, "publish", "s5", ("t.b", 1, 0))],
        Weather(loss=0.3),
        Rings(),
        gentle=True,
    )
    assert made.spokes["s6"].subs[0].verdict == "complete"


def test_a_topic_that_makes_room_acknowledges_also_who_was_put_away() -> None:
    """More authors than a topic has at hand had published in one batch, and its author waited for ever."""
    made = play(
        5173,
        [SpokeSpec(name="s1", subs=(SubSpec(patterns=("t", "t.*")),)), SpokeSpec(name="s3")],
        [
            Action(0.1, "freeze", "h1", (9.0,)),
            Action(3.5, "publish", "s3", ("t.a", 3, 0)),
            Action(3.8, "publish", "s3", ("u", 40, 0)),
            Action(5.9, "publish", "s1", ("t.a", 1, 0)),
        ],
        Weather(jitter=0.1),
        Rings(topics=1, authors=(1, 2, 2)),
    )
    assert not made.spokes["s1"].publisher.unacknowledged


def test_who_asks_again_before_all_is_answered_comes_from_no_other_hub() -> None:
    """It had no mark yet, which the hub took for the mark of another life: unknown for good."""
    made = play(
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
        Weather(loss=0.3, room=1),
        Rings(carrier="gossip", gossips=True),
        under_way=2,
    )
    assert not made.spokes["s2"].subs[1].why


def test_who_has_yet_to_read_a_sequence_is_not_told_that_it_begins_later() -> None:
    """Its author had come back, and the program had paused: what it had not read was taken for what it had. A false
    complete."""
    made = play(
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
            Action(14.9, "split", "net", (5.0, ("s1", "s2", "s3"))),
            Action(20.5, "publish", "s1", ("t.a", 40, 400)),
        ],
        Weather(latency=0.05),
        Rings(carrier="gossip", gossips=True),
        length=40.0,
    )
    assert {verdict.start for verdict in made.spokes["s2"].subs[0].verdicts} == {1}


def test_that_a_sequence_begins_anew_does_not_overtake_what_was_sent_of_it() -> None:
    """Two topics took turns in a hub with room for one, and what a subscriber had yet to receive was taken for what was
    before the beginning. A false complete."""
    made = play(
        6600,
        [SpokeSpec(name="s1", unacked=2), SpokeSpec(name="s4", subs=(SubSpec(patterns=(">",)),))],
        [
            Action(0.73, "publish", "s1", ("u", 40, 0)),
            Action(0.8, "publish", "s1", ("t.b", 15, 0)),
            Action(0.8, "split", "net", (0.3, ("s2", "s3", "s4"))),
        ],
        Weather(jitter=0.01, room=50),
        Rings(topics=1),
    )
    assert {verdict.start for verdict in made.spokes["s4"].subs[0].verdicts} == {1}


def test_a_hole_is_given_up_also_in_a_sequence_that_is_put_away_again_and_again() -> None:
    """It was asked for anew each time that the sequence was heard of, without an end."""
    sequences: Sequences[str] = Sequences(limits=SequenceLimits(trackers=1))
    sequences.expect_starts()
    for now in range(0, 60, 5):
        for topic in ("other", "t"):
            sequences.on_start(topic, "author", "epoch", 1, 3 * (topic == "t"), now)
        for moment in (now + 1.0, now + 2.0, now + 4.0):
            sequences.expire(moment)
            sequences.due_repairs(moment)
    verdict = sequences.verdict("t", "author", "epoch")
    assert verdict is not None
    assert verdict.lost == ((1, 3),) or sequences.parked_summary.lost == 3


def test_what_was_lost_to_a_program_once_is_not_due_to_it_again() -> None:
    """It went on from its positions; the judge had forgotten, with a subscription of few sequences, what that was
    told."""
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
        Weather(),
        Rings(bytes=4000),
        length=20.0,
        under_way=2,
    )


def test_who_subscribes_anew_from_its_positions_begins_with_a_clean_word() -> None:
    """Also when it was told before that nobody knows what it missed, which the judge held against it."""
    play(
        7299,
        [SpokeSpec(name="s2"), SpokeSpec(name="s4", retained=5)],
        [
            Action(13.7, "publish", "s4", ("t.b", 15, 0)),
            Action(21.6, "restart", "h1", (0.1,)),
            Action(27.5, "subscribe", "s2", (SubSpec(patterns=(">",), since=3, bound=10),)),
            Action(35.4, "crash", "s2", (20.0, 0.0, True)),
        ],
        Weather(),
        Rings(),
        length=40.0,
    )


def test_a_crash_that_undoes_an_eviction_gives_a_new_subscriber_no_history() -> None:
    """The subscriber began while the evicted topic's deletion waited for the disk, and was not told where it ended."""
    made = play(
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
        Weather(),
        Rings(topics=1, events=3, disk=DiskSpec(seconds=1.0, fails=0.0, keep=())),
        length=25.0,
    )
    assert made.spokes["s1"].subs[0].summary.received == 15


def test_events_that_a_returning_publisher_is_not_asked_for_are_not_promised() -> None:
    """The hub had forgotten the publisher and acknowledged all its events, and then called them pending for an hour."""
    publishers = [f"s{number}" for number in range(1, 6)]
    made = play(
        1,
        [*(SpokeSpec(name=name) for name in publishers), SpokeSpec(name="s7")],
        [
            *(Action(0.2 * at, "publish", name, ("t.a", 3, 0)) for at, name in enumerate(publishers, 1)),
            Action(2.0, "subscribe", "s7", (SubSpec(patterns=("t.a",), since=3),)),
            Action(3.0, "crash", "h1", (0.1, 0.1, False)),
        ],
        Weather(),
        Rings(events=3, authors=(2, 1, 2), disk=DiskSpec(seconds=0.01, fails=0.0, keep=())),
        length=12.0,
    )
    assert made.spokes["s7"].subs[0].verdict != "pending"
