"""How long a topic stays on streams after gossip has not helped it."""

from broker.protocol.gossip.failures import MAX_TOPICS, FailedMoves

DAY = 86_400


def test_the_wait_grows_with_each_failure_and_starts_again_after_a_good_day():
    failures, now = FailedMoves(), 0
    for expected in (300, 3_600, DAY, DAY):
        assert failures.add("t", 5.0, now) == expected
        now += expected
        assert (failures.rate("t", now - 1), failures.rate("t", now), failures.rate("other", now - 1)) == (
            5.0,
            None,
            None,
        )
    assert failures.add("t", 5.0, now + DAY + 1) == 300


def test_the_latest_failure_counts_for_other_topics_of_the_same_subscribers():
    failures = FailedMoves()
    failures.add("t", 5.0, 0, members=range(10))
    assert failures.rate("other", 1, [1, 2, 20]) == 5.0
    assert failures.rate("other", 1, [1, 20, 21]) is None
    assert failures.rate("other", 300, [1, 2, 20]) is None


def test_the_oldest_failure_is_forgotten_at_the_limit():
    failures = FailedMoves()
    for number in range(MAX_TOPICS + 1):
        failures.add(f"t{number}", 5.0, 0)
    assert (failures.rate("t0", 1), failures.rate("t1", 1)) == (None, 5.0)
