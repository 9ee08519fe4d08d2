"""The storms take a spoke for a witness of a restore only by what it has recorded (storm/restores.py)."""

import math

import pytest

from tests.faults.storm.restores import ANSWERS, Restore

ROW = {"at": 100, "backup_began": 10, "copied": 11}
COMMITS = [(9, 12), (20, 21)]
"""Only the second is certainly not in the copy."""


def answers(first, count=1, by="reader.1", spoke="a"):
    return [{"by": by, "spoke": spoke, "asked": at, "at": at + 0.5} for at in range(first, first + count)]


@pytest.mark.parametrize(
    ("rows", "revealed"),
    [
        pytest.param([*answers(22, ANSWERS), *answers(110, 2)], 110.5, id="a witness"),
        pytest.param([*answers(22, ANSWERS), *answers(105, spoke="b"), *answers(110)], 110.5, id="another comes first"),
        pytest.param(answers(22, ANSWERS), math.inf, id="it does not return"),
        pytest.param([*answers(22, ANSWERS), *answers(110, by="reader.2")], math.inf, id="it has restarted"),
        pytest.param([*answers(13, ANSWERS + 1), *answers(110)], math.inf, id="it left too soon"),
        pytest.param(answers(101, 2 * ANSWERS), math.inf, id="it came after the restore"),
    ],
)
def test_an_unmarked_restore_is_revealed_when_a_witness_returns(rows, revealed):
    assert Restore.of(ROW, rows, COMMITS) == Restore(10, 100, revealed)


def test_a_copy_that_may_lack_nothing_has_no_witness():
    assert Restore.of(ROW, answers(22, 99), COMMITS[:1]).revealed == math.inf


def test_only_an_unmarked_restore_is_hidden_and_only_until_it_is_revealed():
    restore = Restore(10, 100, 110)
    assert [restore.is_hidden(at) for at in (99, 101, 111)] == [False, True, False]
    assert restore.is_hidden(99, 111)
    assert not Restore.of({"at": 100, "backup_began": 10}, [], COMMITS).is_hidden(99, 111)
    assert not Restore.of(None, [], COMMITS).is_hidden(99, 111)
