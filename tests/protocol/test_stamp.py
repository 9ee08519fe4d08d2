"""Which stamps show that a store is an older copy."""

import pytest

from broker.protocol.log.incarnations import MAX_INCARNATIONS, Ended, Incarnations
from broker.protocol.log.stamp import STAMP_LENGTH, Stamp

STORE = Incarnations(1, 4, {}, [Ended(1, 10, 11, None), Ended(2, 20, 21, None), Ended(3, 20, 21, None)])
"""Its third incarnation has committed nothing, and the fourth has got to the offset 30 and the version 31."""


def test_a_stamp_opens_only_with_its_key():
    stamp = Stamp(2**63 - 1, 2**53, 1.8e9)
    assert len(text := stamp.seal(b"key")) == STAMP_LENGTH
    assert [Stamp.unseal(text, key) for key in (b"key", b"other")] == [stamp, None]
    for at in range(STAMP_LENGTH):
        assert Stamp.unseal(text[:at] + "AB"[text[at] == "A"] + text[at + 1 :], b"key") is None


def test_a_stamp_names_no_incarnation_that_has_committed_nothing():
    assert [STORE.maker_of(version) for version in (0, 11, 12, 21, 22)] == [1, 1, 2, 2, 4]


@pytest.mark.parametrize(
    ("incarnation", "version", "fork", "after_a_failover"),
    [
        (1, 11, None, None),
        (1, 12, 10, 10),
        (4, 31, None, None),
        (4, 32, 30, 30),
        (9, 21, 20, None),
        (9, 22, 20, 20),
    ],
)
def test_the_fork_is_where_the_store_stops_following_the_stamp(incarnation, version, fork, after_a_failover):
    forks = [STORE.find_fork(Stamp(incarnation, version, 0), 30, 31, may_vanish=one) for one in (False, True)]
    assert forks == [fork, after_a_failover]


def test_a_hub_in_a_crash_loop_does_not_take_a_forgotten_run_for_a_restore():
    store = Incarnations.begin(None, 0, 0, 0, {})
    for run in range(1, MAX_INCARNATIONS + 2):
        store = store._replace(current=run, ended=[*store.ended, Ended(run - 1, 5, 5, None)][-MAX_INCARNATIONS:])
    assert store.find_fork(Stamp(0, 5, 0), 5, 5, may_vanish=False) is None
