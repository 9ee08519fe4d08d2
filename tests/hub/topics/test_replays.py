"""The hub's record of replays stays bounded, however many subscribers replay however many sequences."""

from broker.hub.topics.lagging import MAX_REMEMBERED, Replays
from broker.protocol.topics.cursor import RingSequence

SEQUENCES = [RingSequence(f"publisher{number}", "epoch", 1) for number in range(MAX_REMEMBERED // 10 - 1)]


def remembered(replays):
    return [peer for peer in range(30) if replays.newest(peer, "t")]


def test_the_oldest_replays_are_forgotten_at_the_limit():
    replays = Replays()
    for peer in range(30):
        replays.add(peer, "t", SEQUENCES)
    assert remembered(replays) == list(range(20, 30))


def test_a_repeated_replay_and_a_closed_connection_take_no_capacity():
    replays = Replays()
    replays.add(0, "t", SEQUENCES)
    for peer in range(2, 14):
        replays.add(1, "t", SEQUENCES)
        replays.add(peer, "t", SEQUENCES)
        replays.remove(peer)
    assert remembered(replays) == [0, 1]
