"""The checker of the file storm accepts correct records, and finds each kind of violation."""

import pytest

from tests.faults.storm.files.checker import check_records
from tests.faults.storm.files.plan import draw

STORM = {"what": "storm", "receivers": {"lima": {}, "oslo": {"installs": True}}, "uninstallable": ["bad"]}
DECLARED = STORM | {"receivers": {"lima": {}, "oslo": {"installs": True, "keywords": {"may_postpone": True}}}}


def begin(sha256, change="new"):
    return [{"what": "round", "changes": [change], "size": 100}, {"what": "sending", "sha256": sha256}]


def send(number, sha256, change="new"):
    return [*begin(sha256, change), {"what": "sent", "transfer": [number]}]


def seen(**paths):
    return {"what": "seen", "paths": paths}


def installed(sha256, what="installed"):
    return {"what": what, "sha256": sha256, "paths": {"oslo": sha256}}


def postpones(sha256, after=0):
    return [installed(sha256, "installing"), installed(sha256, "postponed") | {"after": after}]


def answer(what, number, sha256, *received, **paths):
    return {"what": what, "transfer": [number], "sha256": sha256, "received": received, "paths": paths}


SETTLED = answer("settled", 1, "a", "lima", "oslo", lima="a", oslo="a")
UNSENT = {"what": "unsent", "kind": "FileError", "error": "no"}
PURGED = {"what": "purged"}
POSTPONING = {"postponing": ["oslo"], "postponed": ["oslo"], "received": ["lima"], "is_open": False}


def check(rows, storm=STORM):
    """Check rows that follow a round in which both receivers have got the file ``a``."""
    rows = [storm, seen(lima=None), *send(1, "a"), installed("a"), SETTLED, *rows]
    return check_records({"at": at, "by": "one", **row} for at, row in enumerate(rows))


CORRECT = {
    "a replaced file": [*send(2, "b"), answer("receipts", 1, "a", "lima", "oslo", lima="b")],
    "a file replaced after the answer": [
        *send(2, "b"),
        answer("newest", 1, "a", "lima", lima="b"),
        answer("newest", 2, "b", "lima", lima="b"),
    ],
    "a failed install": [*send(2, "bad"), answer("settled", 2, "bad", "lima", lima="bad", oslo="bad")],
    "an abandoned send": [*begin("b"), SETTLED],
    "a killed sender that had finished": [*begin("b"), answer("newest", 2, "b", "lima", lima="b")],
    "an overtaken send": [*begin("b"), {"what": "sending", "sha256": "c", "by": "other"}, UNSENT],
    "a postponed file": [*postpones("a"), answer("newest", 1, "a", lima="a") | POSTPONING, SETTLED | POSTPONING],
    "a run whose answer may be older than the next file": [*postpones("a"), *send(2, "b"), *postpones("a")],
    "a run beside an abandoned send": [*postpones("a"), *begin("b"), *postpones("a"), *postpones("a")],
    "a repeat during the delay": [*postpones("a", after=99), *begin("a"), *postpones("a")],
    "a send after a purge": [*postpones("a"), PURGED, *send(2, "a"), *postpones("a"), *postpones("a")],
    "an old file for an installer that never postpones": [*send(2, "b"), installed("a"), installed("a", "installing")],
}
WRONG = [
    ("lima has a file that was not sent", [seen(lima="b"), *send(2, "b")]),
    ("lima no longer has a file", [seen(lima=None)]),
    ("oslo has another file while", [*send(2, "b"), installed("a") | {"paths": {"oslo": "b"}}]),
    ("lima is `received` for b without", [*send(2, "b"), answer("receipts", 2, "b", "lima"), seen(lima="b")]),
    ("lima is `received` for a without", [*send(2, "b"), *send(3, "a"), answer("receipts", 3, "a", "lima", lima="b")]),
    ("oslo is `received` for a without", [*send(2, "a"), answer("newest", 2, "a", "oslo", oslo="a")]),
    (
        "oslo is `received` for bad without",
        [*send(2, "bad"), installed("bad", "not installed"), answer("newest", 2, "bad", "oslo", oslo="bad")],
    ),
    ("but lacks it", [*send(2, "b"), seen(lima="b"), *[answer("newest", 2, "b", "lima", lima="a")] * 2]),
    ("lima lacks the newest file", [*send(2, "bad"), answer("settled", 2, "bad", lima="a", oslo="bad")]),
    ("oslo has no receipt", [SETTLED | {"received": ["lima"]}]),
    ("oslo is `received` for b without", [*send(2, "b"), *postpones("b"), answer("newest", 2, "b", "oslo")]),
    ("although it has postponed", [SETTLED | POSTPONING | {"received": ["lima", "oslo"]}]),
    ("has not run its postponed installer", [SETTLED | POSTPONING | {"is_open": True}]),
    ("not listed as `postponed`", [SETTLED | POSTPONING | {"postponed": []}]),
    ("without having postponed", [*postpones("a"), *send(2, "b"), answer("newest", 2, "b", lima="b") | POSTPONING]),
    ("which was replaced", [*postpones("a"), *send(2, "b"), *postpones("a"), *postpones("a")]),
    ("or purged", [*postpones("a"), PURGED, *postpones("a"), *postpones("a")]),
    ("replaced or purged", [*postpones("a", after=3.5), *send(2, "b"), *postpones("a")]),
    ("before its delay", [*postpones("a", after=99), *postpones("a")]),
    ("newest file is older", [*send(2, "b"), SETTLED]),
    ("a send failed", [*begin("b"), UNSENT]),
    ("hub exited", [{"what": "died", "process": "hub", "error": "status 1"}]),
    ("hub logged", [{"what": "log", "process": "hub", "text": "ready\nTraceback (most recent call last):"}]),
    ("oslo logged", [{"what": "log", "process": "oslo", "text": "the patch does not give the right file"}]),
    ("wrong piece", [{"what": "pieces", "counts": {"wrong": 1}}]),
]


@pytest.mark.parametrize("case", CORRECT)
def test_correct_records_pass(case):
    assert check(CORRECT[case]).faults == []


@pytest.mark.parametrize(("text", "rows"), WRONG, ids=[text for text, _ in WRONG])
def test_a_violation_is_found(text, rows):
    (fault,) = check(rows).faults
    assert text in fault


def test_a_declared_installer_may_not_run_for_a_replaced_file_after_a_start():
    rows = [*send(2, "b"), {"what": "following"}, *postpones("a")]
    assert check(rows).faults == []
    (fault,) = check(rows, DECLARED).faults
    assert "replaced or purged" in fault


def test_only_a_small_download_of_a_finished_edit_counts_as_a_patch():
    downloads = {"what": "downloads", "bytes": {"lima": 10, "oslo": 90}}
    assert check([*send(2, "b", "edit"), downloads]).counts["patches"] == 1
    assert "patches" in check([*send(2, "a", "repeat"), downloads, *begin("b", "edit"), downloads]).unexercised


def test_the_seed_decides_the_plan():
    assert draw(1, 2).rounds == draw(1, 2).rounds != draw(2, 2).rounds
