"""Holds the receipts of a storm's fleet to what its programs really did, using no product code.

* A key is ``received`` only if the handler or installer of one of its programs has returned for that version. So must
  that of each clone which has been connected since before the send.
* A key that has followed a topic is a member, however long it is off. Receipts that are not partial wait for each
  member. It may leave when its program has cancelled and has run for `STAYS` more seconds, and must after `LEAVES`.
* A program is ``failed`` only if it has failed for that version, or has connected since the send and so inherits the
  failure of its key. Only administrators see the error.
* When the faults pause, the receipts become what the runner expects from the programs that run (see `unmet`).
* An installer runs only for a file that was the newest within `CONFIRMED` seconds.
* After a restore from an unmarked copy (``storm/restores.py``), and until the loss is accepted, no program goes back to
  a version that the copy has. One that has started before a witness has returned may get its last value, and may
  install its file once the hub has run for `HOLDS` seconds. When a witness has returned, all receipts are partial.
* A deleted or changed file is fetched again, and not installed again.
* No process exits, or logs a traceback other than that of a planned failure.

The rows (records.py) are:

* from device.py, with ``{name, topic}``: ``following``, ``cancelled``, and ``began``, ``done`` and ``failed`` with
  ``{version}``. A ``done`` has ``since`` if no handler or installer held the receipt back after that time.
* from office.py: ``sending`` and ``sent {topic, version}``, ``accepting``, ``settled {topic,
  expected, answer}``, and ``receipts {topic, version, asked, is_admin, complete, partial, listed}``.
* from runner.py: ``fleet {is_long}``, ``down {name, fault}``, ``up {name}``, ``broken {name}``, ``jump {weeks}``,
  ``damaged {name, how}``, ``repaired`` or ``not repaired {name, how}``, ``overtaking``, ``log {process, text}``,
  and for the command ``following``, ``began``, ``done`` and ``not fetched {name, topic, error}``.
"""

from __future__ import annotations

import math
import re
from collections import Counter, defaultdict
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Any, Final

from tests.faults.storm.files.checker import ALARMING, CONFIRMED, SHOWN_CHARACTERS
from tests.faults.storm.files.fleet.plan import PLANNED_ERROR, PROGRAMS
from tests.faults.storm.log.checker import Findings
from tests.faults.storm.records import Row
from tests.faults.storm.restores import Restore

__all__ = ["LEAVES", "check_records", "unmet"]

STAYS: Final = 10.0
LEAVES: Final = 25.0
HOLDS: Final = 40.0
"""A little less than the 45 s for which a hub holds files back after its start, in case a witness returns."""
REQUIRED: Final = (
    *("complete receipts of files", "complete receipts of events", "complete receipts after a jump"),
    *("receipts while a handler ran", "receipts of a failed handler", "receipts of a failed installer"),
    *("errors hidden from a guest", "receipts of a failed clone", "failed clones that were off"),
    "receipts while one clone lacked it",
    *("mover left a topic of files", "mover left a topic of events", "visitor left a topic of files"),
    *("waits for a device that was off for weeks", "waits for the command"),
    *("files fetched weeks later", "events fetched weeks later", "overtaken downloads"),
)
"""The counts that must be above zero for a run to have tested what it is meant to."""
REQUIRED_IF_LONG: Final = (
    *("deleted files repaired", "changed files repaired", "kill hub"),
    *("waits for a broken updater", "waits for a device that was switched off after a cancel"),
    *("receipts after a witness", "boots after a witness"),
)
PLANNED_TRACEBACK: Final = re.compile(rf"Traceback \(most recent call last\):\n(?: .*\n)+RuntimeError: {PLANNED_ERROR}")


def check_records(rows: Iterable[Row]) -> Findings:
    """Return the violated guarantees, and how often each fault and check occurred."""
    return _Checker(rows).run()


def unmet(expected: dict[str, Any], answer: Row) -> list[str]:
    """Return a sentence for each way in which an administrator's receipts differ from what is expected.

    For each key that it names, ``expected`` has ``received``, ``listed`` with any status, ``absent`` from those that
    are waited for, or the names of the programs that have failed.
    """
    found = [f"the list is partial ({answer['partial']})"] if answer["partial"] else []
    for key, wanted in expected.items():
        listed = [one for one in answer["listed"] if _key(one["name"]) == key]
        if wanted == "absent":
            is_met = not any(map(_is_missing, listed))
        elif wanted == "listed":
            is_met = bool(listed)
        elif wanted == "received":
            is_met = bool(listed) and all(one["status"] == "received" for one in listed)
        else:
            status = "behind" if _is_file(answer) else "missed"
            failed = [one for one in listed if (one["status"], one["step"]) == (status, "failed")]
            is_met = any(one["name"] in wanted and PLANNED_ERROR in (one["error"] or "") for one in failed)
        if not is_met:
            text = wanted if isinstance(wanted, str) else f"failed as {' or '.join(wanted)}"
            shown = ", ".join(" ".join(filter(None, one.values())) for one in listed) or "nothing"
            found.append(f"{key} should be {text}, but the hub lists {shown}")
    return found


def _key(name: str) -> str:
    return PROGRAMS[name]["key"] if name in PROGRAMS else name


def _is_file(row: Row) -> bool:
    return row["topic"].startswith("files.")


def _kind(row: Row) -> str:
    return "files" if _is_file(row) else "events"


def _is_missing(receipt: Row) -> bool:
    return receipt["status"] not in ("received", "late")


def _subject(row: Row) -> str:
    return f"version {row['version']} of {row['topic']}"


@dataclass
class _Membership:
    """The time in which a key has followed a topic."""

    began: float
    certain_from: float = math.inf
    """When it first got something, so that the hub has certainly known it."""
    certain_until: float = math.inf
    over: float = math.inf
    """From when the hub may no longer wait for it."""
    was_cut_short: bool = False
    """Whether a program has cancelled, and was switched off too soon to leave."""


class _Checker:
    def __init__(self, rows: Iterable[Row]) -> None:
        self._rows = sorted(rows, key=lambda row: row["at"])
        self._faults: dict[str, float] = {}
        """The time at which each violation was first seen."""
        self._counts = Counter[str]()
        self._send_began = {(row["topic"], row["version"]): row["at"] for row in self._of("sending")}
        self._jumps = [row["at"] for row in self._of("jump")]
        self._outages = self._of("down", "up", "broken")
        self._work: defaultdict[tuple[str, str], list[Row]] = defaultdict(list)
        """What the programs of each key did on each topic."""
        for row in self._of("began", "done", "failed"):
            self._work[_key(row["name"]), row["topic"]].append(row)
        self._memberships = self._find_memberships()
        commits = [(self._send_began[row["topic"], row["version"]], row["at"]) for row in self._of("sent")]
        self._restores = [Restore.of(row, self._of("answered"), commits) for row in self._of("restore")]

    def run(self) -> Findings:
        for answer in self._of("receipts"):
            self._check_members(answer)
            for receipt in answer["listed"]:
                self._check_received(answer, receipt)
                self._check_failed(answer, receipt)
                self._check_awaited(answer, receipt)
        self._check_settled()
        self._check_installs()
        for restore in self._restores:
            self._check_restore(restore)
        self._check_repairs()
        self._check_processes()
        self._count_faults()
        (fleet,) = self._of("fleet")
        required = REQUIRED + (REQUIRED_IF_LONG if fleet["is_long"] else ())
        return Findings([f"{text} (at {at:.2f})" for text, at in self._faults.items()], +self._counts, required)

    def _of(self, *kinds: str) -> list[Row]:
        return [row for row in self._rows if row["what"] in kinds]

    def _fault(self, row: Row, text: str) -> None:
        self._faults.setdefault(text, row["at"])

    def _find_memberships(self) -> dict[tuple[str, str], list[_Membership]]:
        found: defaultdict[tuple[str, str], list[_Membership]] = defaultdict(list)
        for row in self._of("following", "began", "cancelled"):
            spans = found[_key(row["name"]), row["topic"]]
            if row["what"] == "following":
                if not spans or spans[-1].over < math.inf:
                    spans.append(_Membership(row["at"]))
            elif row["what"] == "began":
                spans[-1].certain_from = min(spans[-1].certain_from, row["at"])
            elif self._outages_of(row["name"], row["at"], row["at"] + STAYS):
                spans[-1].was_cut_short = True
            else:
                spans[-1].certain_until = row["at"] + STAYS
                spans[-1].over = min(row["at"] + LEAVES, self._seen_absent(row))
        return dict(found)

    def _seen_absent(self, cancelled: Row) -> float:
        """Return when the runner first expected a program to have left, which it awaits before it plays a fault."""
        key = _key(cancelled["name"])
        later = [row for row in self._of("settled") if row["at"] > cancelled["at"]]
        times = [
            row["at"] for row in later if (row["topic"], row["expected"].get(key)) == (cancelled["topic"], "absent")
        ]
        return min(times, default=math.inf)

    def _outages_of(self, name: str, start: float, end: float) -> list[Row]:
        return [row for row in self._outages if row["name"] == name and start < row["at"] < end]

    def _last_outage(self, name: str, at: float) -> Row:
        return [{"what": "up", "at": -math.inf}, *self._outages_of(name, -math.inf, at)][-1]

    def _did(self, what: str, key: str, answer: Row) -> set[str]:
        """Return the programs of a key that had such a row for the version when the hub answered."""
        alike = (row for row in self._work[key, answer["topic"]] if row["version"] == answer["version"])
        return {row["name"] for row in alike if row["what"] == what and row.get("since", row["at"]) < answer["at"]}

    def _connected_since_send(self, key: str, answer: Row) -> set[str]:
        """Return the programs of a key that got something before the send, and have met no fault since then."""
        sent = self._send_began[answer["topic"], answer["version"]]
        began = [row for row in self._work[key, answer["topic"]] if row["what"] == "began" and row["at"] < sent]
        found = set()
        for name, at in {row["name"]: row["at"] for row in began}.items():
            outages = [self._last_outage(one, answer["at"]) for one in (name, "hub")]
            if all(one["what"] == "up" and one["at"] < at for one in outages):
                found.add(name)
        return found

    def _check_members(self, answer: Row) -> None:
        if answer["complete"]:
            self._counts[f"complete receipts of {_kind(answer)}"] += 1
            self._counts["complete receipts after a jump"] += any(at < answer["asked"] for at in self._jumps)
        if answer["partial"] and not answer["complete"]:
            return
        sent = self._send_began[answer["topic"], answer["version"]]
        for (key, topic), spans in self._memberships.items():
            span = next((one for one in spans if one.certain_from < sent and answer["at"] < one.certain_until), None)
            if topic != answer["topic"] or span is None or self._did("done", key, answer):
                continue
            if answer["complete"]:
                self._fault(answer, f"the receipts of {_subject(answer)} are complete, but {key} lacks it")
            elif not any(_key(one["name"]) == key and one["status"] != "late" for one in answer["listed"]):
                self._fault(answer, f"the receipts of {_subject(answer)} do not wait for {key}, which lacks it")
            else:
                self._count_wait(answer, key, span)

    def _count_wait(self, answer: Row, key: str, span: _Membership) -> None:
        outage = self._last_outage(key, answer["at"])
        is_overdue = answer["asked"] > outage["at"] + LEAVES
        if key == "cron":
            self._counts["waits for the command"] += 1
        elif outage["what"] == "broken" and is_overdue:
            self._counts["waits for a broken updater"] += 1
        elif outage["what"] == "down" and any(outage["at"] < at < answer["asked"] for at in self._jumps):
            self._counts["waits for a device that was off for weeks"] += 1
        elif outage["what"] == "down" and is_overdue and span.was_cut_short:
            self._counts["waits for a device that was switched off after a cancel"] += 1

    def _check_received(self, answer: Row, receipt: Row) -> None:
        key = _key(receipt["name"])
        done = self._did("done", key, answer)
        if not _is_file(answer) and self._did("began", key, answer) - done - self._did("failed", key, answer):
            self._counts["receipts while a handler ran"] += 1
        lacking = self._connected_since_send(key, answer) - done if key == "twin" and done else set()
        self._counts["receipts while one clone lacked it"] += bool(lacking)
        if receipt["status"] != "received":
            return
        self._counts["receipts"] += 1
        if not done:
            how = "failed" if self._did("failed", key, answer) else "not finished"
            self._fault(answer, f"{key} is `received` for {_subject(answer)}, but its program has {how}")
        for name in lacking:
            self._fault(answer, f"{key} is `received` for {_subject(answer)}, but its live clone {name} lacks it")

    def _check_failed(self, answer: Row, receipt: Row) -> None:
        name = receipt["name"]
        if not answer["is_admin"] and PLANNED_ERROR in (receipt["error"] or ""):
            self._fault(answer, f"a guest sees the error of {name}")
        if receipt["step"] != "failed":
            return
        failed = self._did("failed", _key(name), answer)
        sent = self._send_began[answer["topic"], answer["version"]]
        inherits = bool(failed) and any(self._outages_of(one, sent, answer["at"]) for one in (name, "hub"))
        if name not in failed and not inherits:
            self._fault(answer, f"{name} is `failed` for {_subject(answer)} without having failed")
        self._counts[f"receipts of a failed {'installer' if _is_file(answer) else 'handler'}"] += 1
        self._counts["receipts of a failed clone"] += bool(self._did("done", _key(name), answer))
        self._counts["errors hidden from a guest"] += not answer["is_admin"]

    def _check_awaited(self, answer: Row, receipt: Row) -> None:
        key = _key(receipt["name"])
        spans = self._memberships.get((key, answer["topic"]), ())
        if _is_missing(receipt) and not any(one.began < answer["at"] and answer["asked"] < one.over for one in spans):
            self._fault(answer, f"the receipts of {answer['topic']} wait for {key}, which does not follow it")

    def _check_settled(self) -> None:
        for row in self._of("settled"):
            if (answer := row["answer"]) is None:
                self._fault(row, f"the hub gave no receipts for {row['topic']}")
                continue
            answer = answer | {"at": row["at"]}
            self._counts["settled receipts"] += 1
            for text in unmet(row["expected"], answer):
                self._fault(row, f"for {_subject(answer)}, {text}")
            for key, wanted in row["expected"].items():
                if wanted == "absent" and answer["complete"]:
                    spans = self._memberships.get((key, row["topic"]), ())
                    has_left = any(one.began < row["at"] for one in spans) and not self._did("done", key, answer)
                    self._counts[f"{key} left a topic of {_kind(row)}"] += has_left
                elif wanted == "received" and self._did("failed", key, answer):
                    self._counts["failed clones that were off"] += 1

    def _check_installs(self) -> None:
        for row in self._of("began"):
            if _is_file(row) and "since" not in row:
                undone = [one for one in self._restores if one.at < row["at"]]
                sent = [one for one in self._of("sent") if not any(it.backed_up < one["at"] < it.at for it in undone)]
                later = [one["at"] for one in sent if one["topic"] == row["topic"] and one["version"] > row["version"]]
                if row["at"] > min(later, default=math.inf) + CONFIRMED:
                    self._fault(row, f"{row['name']} ran its installer for {_subject(row)}, which was replaced")

    def _check_restore(self, restore: Restore) -> None:
        accepted = min((row["at"] for row in self._of("accepting") if row["at"] > restore.at), default=math.inf)
        boots = [row for row in self._of("up") if row["name"] != "hub" and restore.at < row["at"] < accepted]
        early = {row["name"] for row in boots if restore.is_hidden(row["at"])}
        self._counts["boots after a witness"] += len(boots) - len(early)
        for row in self._of("began"):
            if restore.at < row["at"] < accepted and self._send_began[row["topic"], row["version"]] < restore.backed_up:
                is_overdue = restore.at + HOLDS < row["at"] < restore.revealed + CONFIRMED
                if row["name"] not in early or (_is_file(row) and not is_overdue):
                    self._fault(row, f"{row['name']} went back to {_subject(row)} after a restore")
        for answer in self._of("receipts"):
            if restore.revealed < answer["asked"] and answer["at"] < accepted:
                self._counts["receipts after a witness"] += 1
                if not answer["partial"]:
                    self._fault(answer, f"the receipts of {answer['topic']} are not partial after a restore")

    def _check_repairs(self) -> None:
        for row in self._of("not repaired"):
            self._fault(row, f"{row['name']} has not fetched its {row['how']} file again")
        for row in self._of("repaired"):
            self._counts[f"{row['how']} files repaired"] += 1
        for row in self._of("damaged"):
            causes = [one for one in self._of("sending", "down", "cancelled") if one["at"] > row["at"]]
            end = min((one["at"] for one in causes), default=math.inf)
            runs = [one for one in self._of("began") if one["name"] == row["name"] and _is_file(one)]
            if any(row["at"] < one["at"] < end for one in runs):
                self._fault(row, f"{row['name']} has installed its {row['how']} file again")

    def _check_processes(self) -> None:
        for row in self._of("died"):
            self._fault(row, f"{row['process']} exited: {row['error']}")
        for row in self._of("not fetched"):
            self._fault(row, f"{row['name']} got no file of {row['topic']}: {row['error']}")
        for row in self._of("log"):
            text = PLANNED_TRACEBACK.sub("", row["text"])
            if found := ALARMING.search(text):
                self._fault(row, f"{row['process']} logged: {text[found.start() :][:SHOWN_CHARACTERS]}")

    def _count_faults(self) -> None:
        self._counts.update(f"{row['fault']} {'hub' if row['name'] == 'hub' else 'device'}" for row in self._of("down"))
        self._counts["jumps"] = len(self._jumps)
        self._counts["overtaken downloads"] = len(self._of("overtaking"))
        seen = set()
        for row in self._of("done"):
            sent = self._send_began[row["topic"], row["version"]]
            if (work := (row["name"], row["topic"], row["version"])) not in seen:
                seen.add(work)
                is_late = any(sent < at < row["at"] for at in self._jumps)
                self._counts[f"{_kind(row)} fetched weeks later"] += is_late
