"""The simulator excuses a restore from an unmarked copy exactly until a witness has returned (witnesses.py)."""

import pytest

from tests.sim.witnesses import HEARS_AFTER, WITNESSES_AFTER, Witnesses


def connect(witnesses, checks, *spokes, connection=1):
    for _ in range(checks):
        witnesses.on_check({spoke: (spoke, connection) for spoke in spokes}, spokes)


def restore(witnesses, *, checks=WITNESSES_AFTER, involved=("old",), reconnects=False, is_marked=False):
    """Restore a copy after the spoke "old" was connected for some checks, and start the hub "hub". ``involved``
    are the spokes of the commit that the copy lacks, if there is one."""
    witnesses.on_copied()
    connect(witnesses, WITNESSES_AFTER, "old")
    if involved is not None:
        witnesses.on_commit(involved)
    connect(witnesses, checks, "old")
    connect(witnesses, checks * reconnects, "old", connection=2)
    witnesses.on_restored(is_marked=is_marked)
    witnesses.on_hub_started("hub")


@pytest.fixture
def witnesses():
    return Witnesses(lambda _what: None)


@pytest.mark.parametrize("how", [{}, {"involved": (), "reconnects": True}], ids=str)
def test_a_witness_knows_first_and_then_every_spoke(witnesses, how):
    restore(witnesses, **how)
    connect(witnesses, 99, "new")
    connect(witnesses, 1, "new", "old")
    assert (witnesses.known_to("old", "hub"), witnesses.known_to("new", "hub")) == (1, 0)
    connect(witnesses, 2 * HEARS_AFTER, "new", "old")
    assert witnesses.known_to("new", "hub") == 1
    witnesses.on_hub_started("next hub")
    assert witnesses.known_to("newer", "next hub") == 1


@pytest.mark.parametrize(
    "how", [{"involved": None, "reconnects": True}, {"involved": ()}, {"checks": WITNESSES_AFTER - 1}], ids=str
)
def test_a_spoke_that_may_have_seen_no_lost_commit_is_no_witness(witnesses, how):
    restore(witnesses, **how)
    connect(witnesses, 99, "old")
    assert witnesses.known_to("old", "hub") == witnesses.revealed == 0


def test_a_marked_restore_is_known_at_once_and_a_later_copy_has_the_mark(witnesses):
    restore(witnesses, involved=None, is_marked=True)
    assert witnesses.known_to("new", "hub") == 1
    restore(witnesses, involved=None)
    connect(witnesses, 99, "new")
    assert witnesses.known_to("new", "hub") == 1
