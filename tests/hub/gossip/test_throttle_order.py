"""The ingress throttle never lets a publisher's events on stored topics overtake each other."""

import pytest

from broker.hub.gossip.throttle import MAX_ORDER_WAIT
from tests.hub.gossip.fleet import PUBLISHER, Fleet, node
from tests.hub.gossip.rig import event

BURST = 600


def throttled(retention=("a", "b")):
    """Return a hub that holds the rest of a burst on "a", after which the publisher has sent on "b" and "a" in turn."""
    fleet = Fleet(topics={"retention": {topic: {} for topic in retention}})
    fleet.stand_by()
    fleet.burst(BURST)
    for seq in (1, 2):
        fleet.send(PUBLISHER, [event(node(PUBLISHER), seq, topic="b")])
        fleet.publish()
    assert len(fleet.router.topics.by_name["a"].ring) < BURST
    return fleet


def arrived(fleet):
    """Return the topic of each event that has entered a ring, in order of arrival."""
    rings = {topic: state.ring for topic, state in fleet.router.topics.by_name.items()}
    numbered = [(number, topic) for topic, ring in rings.items() for number in ring.arrivals(0, ring.next_index)]
    return "".join(topic for _, topic in sorted(numbered))


@pytest.mark.parametrize("until", ["the swarm takes the burst", "the deadline", "the publisher leaves"])
def test_later_events_wait_behind_a_throttled_burst(until):
    fleet = throttled()
    assert "b" not in arrived(fleet)
    if until == "the swarm takes the burst":
        fleet.run_until(lambda: fleet.confirm() or not fleet.router.throttle.bytes, MAX_ORDER_WAIT / 2)
    elif until == "the deadline":
        fleet.clock.now += MAX_ORDER_WAIT
        fleet.run(0.1)
    else:
        fleet.router.closed(PUBLISHER, 0, "closed by the spoke", True)
    assert arrived(fleet).startswith("a" * (1 + BURST) + "bab")
    fleet.run_until(lambda: fleet.confirm() or not fleet.router.throttle.waiting)
    assert arrived(fleet) == "a" * (1 + BURST) + "baba"
    assert fleet.router.throttle.bytes == 0


def test_a_topic_that_is_not_stored_does_not_wait():
    assert arrived(throttled(retention=["a"])).count("b") == 2
