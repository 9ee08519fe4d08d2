"""Each check of the cluster storm (storm/cluster/) can fail, and its plans excuse no more than the docs do."""

import pytest

from tests.faults.storm.cluster.checker import SPREAD, check_records
from tests.faults.storm.cluster.plan import KINDS, LONG, Fault, Round, draw
from tests.faults.storm.restores import ANSWERS

READERS = ("stream", "log", "group")


def row(what, **fields):
    return {"what": what, **fields}


def reading(kind, numbers, verdict="complete", *, name="one", resumes=False, redelivered=False, is_replay=False):
    who = {"reader": name, "kind": kind}
    return [
        row("subscribe", **who, resumes=resumes),
        *(row("got", **who, event=["p", n], redelivered=redelivered) for n in numbers),
        row("verdict", **who, asked=100, verdict=verdict, why=""),
        row("settled", **who, is_replay=is_replay),
    ]


def faults(*rows, may_lose=False, may_be_unknown=False):
    """Check rows that follow three acknowledged events, of which the first two share a topic and a key."""
    ledger = [row("round", may_lose=may_lose, may_be_unknown=may_be_unknown or may_lose)]
    for n, lane in enumerate("aab"):
        ledger += [row("publishing", event=["p", n], topic=lane, key=lane), row("acknowledged", event=["p", n])]
    return set(check_records({"at": at, **one} for at, one in enumerate([*ledger, *rows])).faults)


@pytest.mark.parametrize("kind", READERS)
@pytest.mark.parametrize(
    ("numbers", "verdict", "permits", "expected"),
    [
        ([0, 2, 1], "complete", {}, []),
        ([1, 0, 2], "complete", {}, ["out of order"]),
        ([0, 1, 1, 2], "complete", {"may_be_unknown": True}, ["repeated"]),
        ([0, 1, 2], "unknown", {}, ["unknown"]),
        ([0, 1, 2], "unknown", {"may_be_unknown": True}, []),
        ([0, 1, 2], "lost(1)", {"may_be_unknown": True}, ["lost"]),
        ([0, 2], "unknown", {"may_be_unknown": True}, ["acknowledged events are missing"]),
        ([0, 2], "lost(1)", {"may_lose": True}, []),
        ([0, 2], "complete", {"may_lose": True}, ["false complete"]),
        ([0, 2], "repaired(1)", {"may_lose": True}, ["false complete"]),
    ],
)
def test_readers(kind, numbers, verdict, permits, expected):
    assert faults(*reading(kind, numbers, verdict), **permits) == {f"{kind}: {one}" for one in expected}


def test_a_verdict_need_not_cover_what_was_acknowledged_after_the_question():
    assert not faults(row("verdict", reader="one", kind="log", asked=0, verdict="complete"))


def test_who_may_get_an_event_again():
    def resumed(kind, **how):
        return faults(*reading(kind, [0, 1, 2]), *reading(kind, [2], resumes=True, **how))

    assert not resumed("stream")
    assert not resumed("group", redelivered=True)
    assert resumed("log") == {"log: repeated"}


def test_unknown_does_not_excuse_a_duplicate_in_the_log():
    assert not faults(*reading("log", [0, 1, 2, 2], "unknown"), may_be_unknown=True)
    assert faults(*reading("log", [0, 1, 2, 2], "unknown", is_replay=True), may_be_unknown=True) == {"log: repeated"}


def test_the_log_has_one_order():
    assert faults(*reading("log", [0, 1, 2]), *reading("log", [0, 2, 1], name="other")) == {"log: readers disagree"}


@pytest.mark.parametrize(("before", "expected"), [("lost(1)", set()), ("pending", {"log: false complete"})])
def test_a_resumed_reader_must_have_been_told_of_a_loss(before, expected):
    assert faults(*reading("log", [0, 2], before), *reading("log", [], resumes=True), may_lose=True) == expected


RESTORE = [*[row("answered", by="", spoke="witness", asked=7)] * ANSWERS, row("restore", backup_began=4.5, copied=4.5)]
"""A restore from copies that lack the third event."""
RETURN = [row("answered", by="", spoke="witness", asked=17), *[row("nothing")] * int(SPREAD)]


@pytest.mark.parametrize("kind", READERS)
def test_a_restore_excuses_the_events_since_the_copy_until_a_witness_has_returned(kind):
    assert not faults(*RESTORE, *reading(kind, [0, 1]), may_lose=True)
    assert not faults(*RESTORE, *RETURN, *reading(kind, [0, 1], "unknown"), may_lose=True)
    assert faults(*RESTORE, *reading(kind, [0]), may_lose=True) == {f"{kind}: false complete"}
    assert faults(*RESTORE, *RETURN, *reading(kind, [0, 1]), may_lose=True) == {f"{kind}: false complete"}


def test_positions_from_before_the_witness_do_not_reach_back():
    got = [one for one in reading("stream", [0, 1]) if one["what"] != "verdict"]
    saved = row("verdict", reader="one", kind="stream", asked=0, verdict="complete", saved={})
    resumed = reading("stream", [], resumes=True)
    assert not faults(*RESTORE, *got, saved, RETURN[0], *resumed, may_lose=True)
    assert faults(*RESTORE, *got, *RETURN, *RETURN, saved, *resumed, may_lose=True) == {"stream: false complete"}


def test_no_receipts_are_complete_after_a_witness():
    complete = [row("devices return"), row("receipts", topic="fleet", asked=100, complete=True)]
    assert not faults(*RESTORE, *complete)
    assert faults(*RESTORE, *RETURN, *complete) == {"receipts: complete after a restore"}


def test_receipts_are_complete_only_when_the_devices_are_back():
    complete = row("receipts", topic="fleet", asked=100, complete=True)
    assert faults(complete) == {"receipts: false complete"}
    assert not faults({**complete, "complete": False}, row("devices return"), complete)


def test_every_job_of_a_full_queue_is_done():
    queued, emptied = row("job queued", job=1), row("queue emptied", verdict="complete")
    assert faults(queued, emptied) == {"jobs were not done"}
    assert not faults(queued, row("job done", job=1), emptied)


@pytest.mark.parametrize(("stored", "distinct", "fails"), [(3, 3, False), (4, 3, True), (2, 2, True), (3, 2, True)])
def test_a_crowded_topic_has_each_event_once(stored, distinct, fails):
    assert bool(faults(row("crowd", published=3, stored=stored, distinct=distinct))) == fails


def test_a_permitted_loss_excuses_no_standstill_or_crash():
    rows = row("stuck", waiting="a verdict"), row("died", process="hub0", error="status 1")
    assert faults(*rows, may_lose=True) == {"work does not resume", "a server died"}


def test_seeds_repeat_and_reach_every_fault_on_every_setup():
    assert draw(7, 1).rounds == draw(7).rounds[1:2]
    drawn = {(fault.kind, one.setup) for seed in range(500) for one in draw(seed).rounds for fault in one.faults}
    assert drawn == {(name, setup) for name, kind in KINDS.items() for setup in kind.setups}


@pytest.mark.parametrize(
    ("setup", "first", "second", "expected"),
    [
        ("lone", "restart primary", "step hub clock", []),
        ("lone", "lose disk", "step hub clock", ["may_lose", "may_be_unknown"]),
        ("sentinel", "cut hub from redis", "kill replica", ["must_progress"]),
        ("sentinel", "cut primary machine", "kill hub", ["may_be_unknown"]),
        ("sentinel", "cut both replicas", "kill primary", []),
        ("sentinel", "cut both replicas", "kill primary machine", ["may_lose", "may_be_unknown"]),
        ("all-replicas", "planned failover", "kill hub", ["may_be_unknown"]),
        ("one-address", "planned failover", "kill hub", ["may_lose", "may_be_unknown", "must_progress"]),
    ],
)
def test_what_a_round_permits_and_requires(setup, first, second, expected):
    one = Round(setup, (Fault(first), Fault(second)), gap=LONG)
    assert [name for name in ("may_lose", "may_be_unknown", "must_progress") if getattr(one, name)] == expected
