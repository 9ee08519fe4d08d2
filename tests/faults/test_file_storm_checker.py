"""The checkers of the file storm accept correct records, and find each kind of violation."""

import pytest

from tests.faults.storm.files.checker import check_records
from tests.faults.storm.files.fleet import checker as fleet_checker
from tests.faults.storm.files.fleet import plan as fleet_plan
from tests.faults.storm.files.plan import draw
from tests.faults.storm.restores import ANSWERS

STORM = {"what": "storm", "receivers": {"lima": {}, "oslo": {"installs": True}}, "uninstallable": ["bad"]}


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
COMPLETE = {"complete": True}
PURGED = {"what": "purged"}
POSTPONING = {"postponing": ["oslo"], "postponed": ["oslo"], "received": ["lima"], "is_open": False}


def check(rows):
    """Check rows that follow a round in which both receivers have got the file ``a``."""
    rows = [STORM, seen(lima=None), *send(1, "a"), installed("a"), SETTLED, *rows]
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
    "a run just after the next file": [*send(2, "b"), installed("a", "installing")],
    "complete receipts": [
        *send(2, "b"),
        installed("b"),
        answer("receipts", 2, "b", "lima", "oslo", lima="b") | COMPLETE,
    ],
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
    ("installer for a, which", [*send(2, "b"), {"what": "following"}, installed("a", "installing")]),
    ("oslo ran its installer", [*send(2, "b"), installed("a", "installing") | {"at": 99}]),
    ("complete without oslo", [*send(2, "b"), answer("receipts", 2, "b", "lima", lima="b") | COMPLETE]),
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


def test_only_a_small_download_of_a_finished_edit_counts_as_a_patch():
    downloads = {"what": "downloads", "bytes": {"lima": 10, "oslo": 90}}
    assert check([*send(2, "b", "edit"), downloads]).counts["patches"] == 1
    assert "patches" in check([*send(2, "a", "repeat"), downloads, *begin("b", "edit"), downloads]).unexercised


def test_the_seed_decides_the_plan():
    assert draw(1, 2).rounds == draw(1, 2).rounds != draw(2, 2).rounds
    assert fleet_plan.draw(1, 2).steps == fleet_plan.draw(1, 2).steps != fleet_plan.draw(2, 2).steps


# The fleet.

FILES, EVENTS = fleet_plan.topics("stable")
ERROR = f"RuntimeError: {fleet_plan.PLANNED_ERROR}"
TRACEBACK = 'Traceback (most recent call last):\n  File "device.py"\n'


def did(what, name, version=None, topic=EVENTS):
    return {"what": what, "name": name, "topic": topic, "version": version}


def sends(version, topic=EVENTS):
    return [{"what": what, "topic": topic, "version": version} for what in ("sending", "sent")]


def joins(name, topic=EVENTS):
    return [did(what, name, 1, topic) for what in ("following", "began", "done")]


def listed(name, status="received", step=None, error=None):
    return {"name": name, "status": status, "step": step, "error": error}


def receipts(*subscribers, topic=EVENTS, version=2, **more):
    row = {"what": "receipts", "topic": topic, "version": version, "listed": subscribers}
    return row | {"is_admin": True, "complete": False, "partial": None} | more


def settled(expected, *subscribers, **more):
    answer = receipts(*subscribers, **more)
    return {"what": "settled", "topic": answer["topic"], "expected": expected, "answer": answer}


def down(name):
    return {"what": "down", "name": name, "fault": "kill"}


def wait(seconds):
    return [{"what": "nothing"}] * seconds


def check_fleet(rows, *, is_long=False):
    """Check rows, a second apart, that follow the kiosk's success with version 1 and the send of version 2."""
    first = [{"what": "fleet", "is_long": is_long}, *sends(1), *sends(1, FILES), *joins("kiosk"), *sends(2)]
    return fleet_checker.check_records({"at": at, "asked": at, **row} for at, row in enumerate([*first, *rows]))


FAILED = listed("kiosk", "missed", "failed", ERROR)
OFFLINE = listed("kiosk", "offline")
CANCELLED = did("cancelled", "kiosk")
TWINS = [*joins("twin-a"), *joins("twin-b"), *sends(3), did("done", "kiosk", 3), did("done", "twin-a", 3)]
TWIN_HAS_IT = receipts(listed("twin-a"), version=3, complete=True)
TWIN_FAILS = [*TWINS, did("failed", "twin-b", 3)]
OTHER_TWIN_FAILED = receipts(FAILED | {"name": "twin-a"}, version=3)
DAMAGED = {"what": "damaged", "name": "kiosk", "how": "deleted"}
VISIT = [did(what, "visitor", 1, FILES) for what in ("following", "done", "cancelled")]
WAITS_FOR_VISITOR = receipts(listed("visitor", "behind"), topic=FILES, version=1)
ANSWERED = {"what": "answered", "by": "twin-a.1", "spoke": "twin"}
RESTORED = [
    *sends(2, FILES),
    *[ANSWERED] * ANSWERS,
    down("kiosk"),
    {"what": "restore", "backup_began": 7.5, "copied": 7.5},
]
"""A restore from a copy with version 1. Its witness returns with the next `ANSWERED`."""
BOOTS = did("up", "kiosk")
OLD_VALUE, OLD_FILE = did("began", "kiosk", 1), did("began", "kiosk", 1, FILES)
FOLLOWS = did("following", "kiosk", topic=FILES)

CORRECT_FLEETS = {
    "an old value before the witness": [*RESTORED, BOOTS, ANSWERED, OLD_VALUE],
    "an old file when no witness has come": [*RESTORED, BOOTS, FOLLOWS, *wait(45), OLD_FILE],
    "an accepted restore": [*RESTORED, ANSWERED, BOOTS, FOLLOWS, {"what": "accepting"}, OLD_VALUE, OLD_FILE],
    "a value that is sent again": [*RESTORED, ANSWERED, BOOTS, did("began", "kiosk", 2)],
    "receipts around a witness": [*RESTORED, receipts(OFFLINE), ANSWERED, receipts(partial="restored")],
    "a handler that has returned": [did("done", "kiosk", 2), receipts(listed("kiosk"), complete=True)],
    "a loop that reads later": [receipts(listed("kiosk")), did("done", "kiosk", 2) | {"since": 0}],
    "a failed handler": [did("failed", "kiosk", 2), receipts(FAILED), settled({"kiosk": ["kiosk"]}, FAILED)],
    "a device that is off": [down("kiosk"), *wait(99), receipts(OFFLINE), settled({"kiosk": "listed"}, OFFLINE)],
    "a partial list": [receipts(partial="restarted")],
    "a device that joined after the send": [*joins("mover"), receipts(OFFLINE, listed("mover", "late"))],
    "a device that is leaving": [CANCELLED, *wait(10), receipts(), *wait(10), receipts(OFFLINE)],
    "a device that has come back": [CANCELLED, *wait(30), did("following", "kiosk"), receipts(OFFLINE)],
    "a visitor for a while": [*VISIT, WAITS_FOR_VISITOR],
    "a clone that is off": [*TWINS, down("twin-b"), TWIN_HAS_IT],
    "a clone that has just connected": [*TWINS, down("twin-b"), did("up", "twin-b"), TWIN_HAS_IT],
    "an inherited failure": [*TWIN_FAILS, down("twin-a"), did("up", "twin-a"), OTHER_TWIN_FAILED],
    "clones after the hub's restart": [*TWINS, down("hub"), did("up", "hub"), TWIN_HAS_IT],
    "an installer just after the next file": [*sends(2, FILES), *joins("kiosk", FILES)],
    "a planned traceback": [{"what": "log", "process": "kiosk", "text": TRACEBACK + ERROR}],
}
WRONG_FLEETS = [
    ("kiosk went back to version 1 of config", [*RESTORED, ANSWERED, BOOTS, OLD_VALUE]),
    ("went back to version 1 of config.stable", [*RESTORED, OLD_VALUE]),
    ("kiosk went back to version 1 of files", [*RESTORED, BOOTS, FOLLOWS, OLD_FILE]),
    ("went back to version 1 of files.stable", [*RESTORED, BOOTS, FOLLOWS, ANSWERED, *wait(45), OLD_FILE]),
    ("not partial after a restore", [*RESTORED, ANSWERED, receipts(OFFLINE)]),
    ("its program has not finished", [did("began", "kiosk", 2), receipts(listed("kiosk")), did("done", "kiosk", 2)]),
    ("its program has failed", [did("failed", "kiosk", 2), receipts(listed("kiosk"))]),
    ("its live clone twin-b lacks it", [*TWINS, TWIN_HAS_IT]),
    ("complete, but kiosk lacks it", [down("kiosk"), *wait(99), receipts(complete=True)]),
    ("are complete, but kiosk", [CANCELLED, down("kiosk"), *wait(99), receipts(complete=True)]),
    ("do not wait for kiosk", [receipts(listed("kiosk", "late"))]),
    ("not wait for kiosk, which lacks it", [CANCELLED, *wait(5), receipts()]),
    ("wait for kiosk, which does not follow it", [CANCELLED, *wait(25), receipts(OFFLINE)]),
    ("kiosk, which does not follow", [CANCELLED, *wait(10), settled({"kiosk": "absent"}), receipts(OFFLINE)]),
    ("wait for visitor", [*VISIT, *wait(25), WAITS_FOR_VISITOR]),
    ("wait for office", [receipts(OFFLINE, listed("office", "behind"))]),
    ("without having failed", [receipts(FAILED)]),
    ("twin-a is `failed`", [*TWIN_FAILS, OTHER_TWIN_FAILED]),
    ("a guest sees the error", [did("failed", "kiosk", 2), receipts(FAILED, is_admin=False)]),
    ("should be received", [settled({"kiosk": "received"}, OFFLINE)]),
    ("should be listed", [settled({"kiosk": "listed"})]),
    ("should be absent", [settled({"kiosk": "absent"}, OFFLINE)]),
    ("should be failed as twin-b", [settled({"twin": ["twin-b"]}, FAILED | {"name": "twin-a"})]),
    ("lists kiosk behind failed", [settled({"kiosk": ["kiosk"]}, FAILED | {"status": "behind"})]),
    ("should be failed as kiosk", [settled({"kiosk": ["kiosk"]}, FAILED | {"error": None})]),
    ("the list is partial", [settled({}, partial="restarted")]),
    ("gave no receipts", [settled({}) | {"answer": None}]),
    ("which was replaced", [*sends(2, FILES), *wait(6), *joins("kiosk", FILES)]),
    ("has not fetched its deleted file", [DAMAGED, DAMAGED | {"what": "not repaired"}]),
    ("has installed its deleted file again", [DAMAGED, *joins("kiosk", FILES)]),
    ("cron got no file", [did("not fetched", "cron") | {"error": "status 1"}]),
    ("kiosk exited", [{"what": "died", "process": "kiosk", "error": "status 1"}]),
    ("kiosk logged", [{"what": "log", "process": "kiosk", "text": f"{TRACEBACK}KeyError\n{TRACEBACK}{ERROR}"}]),
]


@pytest.mark.parametrize("case", CORRECT_FLEETS)
def test_a_correct_fleet_passes(case):
    assert check_fleet(CORRECT_FLEETS[case]).faults == []


@pytest.mark.parametrize(("text", "rows"), WRONG_FLEETS, ids=[text for text, _ in WRONG_FLEETS])
def test_a_violation_in_a_fleet_is_found(text, rows):
    (fault,) = check_fleet(rows).faults
    assert text in fault


def test_a_fleet_in_which_nothing_happens_has_exercised_nothing():
    required = [*fleet_checker.REQUIRED, *fleet_checker.REQUIRED_IF_LONG]
    assert check_fleet([receipts(OFFLINE)], is_long=True).unexercised == required
