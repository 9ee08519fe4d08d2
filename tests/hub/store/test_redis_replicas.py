"""How many Redis replicas a commit waits for, and how long the hub keeps it for a failover."""

import math
from types import SimpleNamespace

from broker.hub.store.redis_replicas import FAILOVER_TIME, FORGET_TIME, Commit, Replicas, ReplicationStatus, Tail


def status(*replicas, offset=100, id=b"first", former=b"0"):
    return ReplicationStatus(id, former, offset, list(replicas))


def sentinels(endorsed_at=math.inf, unlisted=0, priorities=()):
    return SimpleNamespace(endorsed_at=endorsed_at, unlisted=unlisted, priorities=list(priorities))


def tail_of(*numbers):
    """Return a tail whose commits each end at ten times their number in the replication stream."""
    tail = Tail(10_000)
    for number in numbers:
        tail.add(Commit(number, ("PING",)), after := status(0, 0, offset=10 * number))
        tail.release(after, 2)
    return tail


def missing(tail, stored):
    return [commit.version for commit in tail.consecutive_after(stored)]


def test_a_commit_is_kept_until_every_expected_replica_has_it():
    tail = tail_of(1, 2, 4)
    tail.release(status(40), 2)
    assert len(tail) == 3
    tail.release(status(40, 10), 2)
    assert (missing(tail, 4), missing(tail, 3), missing(tail, 1), missing(tail, 0)) == ([], [4], [2], [])


def test_offsets_of_a_former_primary_release_nothing():
    tail = tail_of(1, 2)
    tail.release(status(90, id=b"second"), 1)
    assert len(tail) == 2
    tail.release(status(100, id=b"second"), 1)
    assert len(tail) == 0


def test_a_disconnected_replica_counts_for_a_while():
    replicas = Replicas(None)
    replicas.observe(status(1, 1), 0)
    replicas.observe(status(1), 1)
    assert (replicas.expected, replicas.may_be_failing_over(1)) == (2, True)
    replicas.observe(status(1), later := 1 + FAILOVER_TIME)
    assert (replicas.expected, replicas.may_be_failing_over(later)) == (2, False)
    replicas.observe(status(1), 1 + FORGET_TIME)
    assert replicas.expected == 1


def test_a_promoted_replica_is_not_waited_for():
    for before, required in ((1,), 0), ((1, 1), 1):
        replicas = Replicas(None)
        replicas.observe(status(*before), 0)
        replicas.on_waited(1, 0)
        replicas.observe(status(id=b"second", former=b"first"), 1)
        assert replicas.required(1) == required


def test_all_replicas_are_needed_for_as_long_as_the_sentinels_do_not_back_the_primary():
    replicas = Replicas(None, sentinels(0))
    replicas.observe(status(1, 1), 0)
    assert replicas.required(0) == 1
    for now in 0.1, FAILOVER_TIME + 1, 2 * FORGET_TIME:
        replicas.observe(status(), now)
        replicas.on_waited(0, now)
        assert replicas.required(now) == 2
    assert Replicas(None, sentinels(0)).required(now) == 1  # a hub that starts beside a primary that is cut off


def test_only_all_sentinels_can_rule_out_that_the_last_replica_was_promoted():
    for asked, confirmed, required in (sentinels(), 1, 0), (sentinels(unlisted=1), 1, 1), (None, 1, 1), (None, 0, 0):
        replicas = Replicas(None, asked)
        replicas.observe(status(1, 1), 0)
        replicas.on_waited(confirmed, 0)
        replicas.observe(status(1), 1)
        assert replicas.required(1) == 1
        for now in 2, 2 * FORGET_TIME:
            replicas.observe(status(), now)
            replicas.on_waited(0, now)
        assert replicas.required(now) == required


def test_unequal_priorities_need_all_replicas_unless_the_config_says_otherwise():
    for configured, priorities, required in (None, (10, 10), 1), (None, (10, 100), 2), (1, (10, 100), 1):
        replicas = Replicas(configured, sentinels(priorities=priorities))
        replicas.observe(status(1, 1), 0)
        assert replicas.required(0) == required


def test_a_primary_with_min_replicas_to_write_never_confirms_alone():
    replicas = Replicas(None)
    replicas.observe(ReplicationStatus.parse(b"connected_slaves:0\r\nmin_slaves_good_slaves:0\r\n"), 0)
    assert replicas.required(2 * FORGET_TIME) == 1


def test_a_commit_that_the_log_went_on_without_is_never_written_again():
    (tail := tail_of(1, 2, 3)).discard_after(2)
    assert missing(tail, 0) == [1, 2]
