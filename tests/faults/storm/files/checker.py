"""Checks the records of a file storm against docs/uses/files.md, using no product code.

* From its first file on, a path always has a whole file that was sent. It keeps that file while the installer runs.
* A receiver is ``received`` only if its path has had the file since the send began, and any installer has succeeded
  since then. While that file is the newest, the path still has it.
* A receiver is ``postponed`` only if its installer has postponed that file since the send began.
* Once all receivers have had a file, receipts are complete only if each of them is ``received``.
* An installer runs only for a file that was still the newest when the hub could first have been asked: after the
  receiver's start, the last run, that run's delay if it was for the same send, and at most `CONFIRMED` seconds ago.
* When the faults pause, all receivers get the newest file and their receipts, except that one whose installer has just
  postponed is ``postponed``, and only while the window is closed. No acknowledged file is newer.
* A send fails only if another overtakes it. No process exits, logs a traceback, or meets damaged data.

In the rows (records.py), ``paths`` has the hash at each receiver's path, read after any answer of the hub in that row.
``transfer`` is the author, epoch and sequence number of a send's first event.

* sender.py writes ``sending {sha256}``, ``sent {transfer}``, ``unsent {kind, error}`` and
  ``receipts {transfer, sha256, received, complete, paths}``.
* observer.py writes ``seen {paths}``, ``purged``, and ``newest`` and ``settled`` with the fields of
  ``receipts`` and ``{postponed, postponing, is_open}``. The hub says who is ``postponed``, the disks who is postponing.
* receiver.py writes ``following``, ``seen``, ``pieces {counts}``, and ``installing``, ``installed``,
  ``not installed`` and ``postponed {after}`` with ``{sha256, paths}``.
* runner.py writes ``storm {receivers, uninstallable}``, ``round {changes, size}``, ``interrupted {fault, process}``,
  ``downloads {bytes}`` and ``log {process, text}``.
"""

from __future__ import annotations

import math
import re
from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass
from itertools import pairwise

from tests.faults.storm.log.checker import Findings
from tests.faults.storm.records import Row

__all__ = ["check_records", "lagging"]

REQUIRED = (
    *("send new", "send edit", "send repeat", "send rollback"),
    *("kill hub in a transfer", "kill sender in a transfer", "kill receiver in a transfer"),
    *("cut in a transfer", "freeze in a transfer"),
    *("pieces received", "pieces sent", "patches", "installed", "not installed"),
    *("receipts", "receipts of the newest file", "settled rounds"),
    *("postponed", "postponed receipts", "postponed files run again", "postponed files replaced"),
)
"""The counts that must be above zero for a run to have tested what it is meant to."""
ALARMING = re.compile("Traceback|panicked at|does not match its hash|does not give the right file")
"""Finds crashes in a log, and damage that a receiver repairs. No fault of a storm damages data."""
SHOWN_CHARACTERS = 2_000
CONFIRMED = 6.0
"""Seconds between the hub's confirmation of a file and its installer's run: the product's 5, and one for the start."""


@dataclass
class _Send:
    sha256: str
    began: float
    round: int
    outcome: Row | None = None
    """The row ``sent`` or ``unsent``, unless the sender was killed."""

    @property
    def transfer(self) -> list[object] | None:
        """The transfer, if it was acknowledged."""
        return self.outcome.get("transfer") if self.outcome else None


def check_records(rows: Iterable[Row]) -> Findings:
    """Return the violated guarantees, and how often each fault and check occurred."""
    return _Checker(rows).run()


def lagging(storm: Row, newest: Row) -> list[str]:
    """Return a sentence for each receiver that lacks the newest file, or a receipt that it should give."""
    found = []
    for name, receiver in storm["receivers"].items():
        fails = receiver.get("installs") and newest["sha256"] in storm["uninstallable"]
        if newest["paths"].get(name) != newest["sha256"]:
            found.append(f"{name} lacks the newest file")
        elif name in newest.get("postponing", ()):
            if name in newest["received"]:
                found.append(f"{name} is `received` although it has postponed")
            elif newest["is_open"]:
                found.append(f"{name} has not run its postponed installer again")
            elif name not in newest["postponed"]:
                found.append(f"{name} is not listed as `postponed`")
        elif name not in newest["received"] and not fails:
            found.append(f"{name} has no receipt for the newest file")
    return found


class _Checker:
    def __init__(self, rows: Iterable[Row]) -> None:
        self._rows = sorted(rows, key=lambda row: row["at"])
        (self._storm,) = self._of("storm")
        self._sends = self._find_sends()
        self._purges = self._find_purges()
        self._faults: dict[str, float] = {}
        """The time at which each violation was first seen."""
        self._counts = Counter[str]()

    def run(self) -> Findings:
        self._check_paths()
        self._check_installs()
        self._check_installer_runs()
        self._check_postponed_receipts()
        self._check_receipts()
        self._check_complete_receipts()
        self._check_newest_receipts()
        self._check_settled()
        self._check_sends()
        self._check_processes()
        self._count_plan()
        self._count_patches()
        return Findings([f"{text} (at {at:.2f})" for text, at in self._faults.items()], self._counts, REQUIRED)

    def _of(self, *kinds: str) -> list[Row]:
        return [row for row in self._rows if row["what"] in kinds]

    def _fault(self, row: Row, text: str) -> None:
        self._faults.setdefault(text, row["at"])

    def _find_sends(self) -> list[_Send]:
        sends = []
        latest: dict[str, _Send] = {}
        rounds = 0
        for row in self._of("round", "sending", "sent", "unsent"):
            if row["what"] == "round":
                rounds += 1
            elif row["what"] == "sending":
                latest[row["by"]] = _Send(row["sha256"], row["at"], rounds)
                sends.append(latest[row["by"]])
            else:
                latest[row["by"]].outcome = row
        return sends

    def _find_purges(self) -> list[Row]:
        """Return the rows ``purged``, each with the number of the round that it follows."""
        rounds = self._of("round")
        return [row | {"round": sum(one["at"] < row["at"] for one in rounds)} for row in self._of("purged")]

    def _sends_of(self, receipts: Row) -> list[_Send]:
        """Return the send that receipts are for or, if its sender never learned the transfer, those it can be."""
        alike = [one for one in self._sends if one.sha256 == receipts["sha256"] and one.began < receipts["at"]]
        known = [one for one in alike if one.transfer == receipts["transfer"]]
        return known or [one for one in alike if one.transfer is None]

    def _check_paths(self) -> None:
        sent = set[str]()
        filled = set[tuple[str, str]]()  # by witness, because a frozen one records late what it saw
        for row in self._rows:
            if row["what"] == "sending":
                sent.add(row["sha256"])
            for name, sha256 in row.get("paths", {}).items():
                if sha256 in sent:
                    filled.add((row["by"], name))
                elif sha256 is not None:
                    self._fault(row, f"{name} has a file that was not sent")
                elif (row["by"], name) in filled:
                    self._fault(row, f"{name} no longer has a file")

    def _check_installs(self) -> None:
        for row in self._of("installing", "installed", "not installed", "postponed"):
            self._counts[row["what"]] += 1
            ((name, sha256),) = row["paths"].items()
            if sha256 != row["sha256"]:
                self._fault(row, f"{name} has another file while it installs {row['sha256']:.8}")

    def _superseded_at(self, send: _Send) -> float:
        """Return a time from which the hub certainly had a later file than this one, or had purged it."""
        later = [one.outcome["at"] for one in self._sends if one.transfer and one.round > send.round]
        purges = [row["at"] for row in self._purges if row["round"] >= send.round]
        return min(later + purges, default=math.inf)

    def _check_installer_runs(self) -> None:
        last: dict[str, Row] = {}  # by incarnation, its start or the end of its last run
        possible: dict[str, list[_Send]] = {}  # the sends for which that run can have been
        for row in self._of("following", "installing", "installed", "not installed", "postponed"):
            process = row["by"]
            if row["what"] != "installing":
                last[process] = row
                continue
            (name,) = row["paths"]
            before = last[process]
            alike = [one for one in self._sends if one.sha256 == row["sha256"] and one.began < row["at"]]
            sends = [one for one in alike if self._superseded_at(one) > max(before["at"], row["at"] - CONFIRMED)]
            if before["what"] == "postponed":
                is_same_file = before["sha256"] == row["sha256"]
                self._counts["postponed files run again" if is_same_file else "postponed files replaced"] += 1
                if len(sends) == 1 and sends == possible[process]:
                    due = before["at"] + before["after"]
                    if row["at"] < due:
                        self._fault(row, f"{name} ran {row['sha256']:.8} again before its delay was over")
                    sends = [one for one in sends if self._superseded_at(one) > due]
            if not sends:
                self._fault(row, f"{name} ran its installer for {row['sha256']:.8}, which was replaced or purged")
            possible[process] = sends

    def _check_postponed_receipts(self) -> None:
        postponed_at: dict[tuple[str, str], float] = {}
        for row in self._of("postponed", "newest"):
            if row["what"] == "postponed":
                postponed_at |= dict.fromkeys(row["paths"].items(), row["at"])
                continue
            began = min((one.began for one in self._sends_of(row)), default=math.inf)
            for name in row.get("postponed", ()):
                self._counts["postponed receipts"] += 1
                if postponed_at.get((name, row["sha256"]), -math.inf) < began:
                    self._fault(row, f"{name} is `postponed` for {row['sha256']:.8} without having postponed it")

    def _check_receipts(self) -> None:
        confirmed: dict[tuple[str, str], float] = {}  # when a receiver last had or installed a file
        for row in self._rows:
            for name, sha256 in row.get("paths", {}).items():
                if row["what"] == "installed" or not self._storm["receivers"][name].get("installs"):
                    confirmed[name, sha256] = row["at"]
            if row["what"] in ("receipts", "newest"):
                began = min((one.began for one in self._sends_of(row)), default=math.inf)
                for name in row["received"]:
                    self._counts["receipts"] += 1
                    if confirmed.get((name, row["sha256"]), -math.inf) < began:
                        self._fault(row, f"{name} is `received` for {row['sha256']:.8} without having installed it")

    def _check_complete_receipts(self) -> None:
        all_known = min((row["at"] for row in self._of("settled")), default=math.inf)
        for row in self._of("receipts", "newest"):
            if row.get("complete") and all(one.began > all_known for one in self._sends_of(row)):
                self._counts["complete receipts"] += 1
                for name in self._storm["receivers"].keys() - row["received"]:
                    self._fault(row, f"the receipts for {row['sha256']:.8} are complete without {name}")

    def _check_newest_receipts(self) -> None:
        """Check the paths that were read between two answers which name the same newest file."""
        for row, following in pairwise(self._of("newest")):
            if row["transfer"] == following["transfer"]:
                for name in row["received"]:
                    self._counts["receipts of the newest file"] += 1
                    if row["paths"].get(name) != row["sha256"]:
                        self._fault(row, f"{name} is `received` for the newest file {row['sha256']:.8}, but lacks it")

    def _check_settled(self) -> None:
        for row in self._of("settled"):
            self._counts["settled rounds"] += 1
            last_round = max((one.round for one in self._sends if one.transfer and one.began < row["at"]), default=0)
            if not any(one.round >= last_round for one in self._sends_of(row)):
                self._fault(row, f"the hub's newest file is older than that of round {last_round}")
            for text in lagging(self._storm, row):
                self._fault(row, f"{text} after round {last_round}")

    def _check_sends(self) -> None:
        for send in self._sends:
            if send.outcome and not send.transfer:
                has_rival = any(one.round == send.round and one.sha256 != send.sha256 for one in self._sends)
                if has_rival and send.outcome["kind"] == "FileError":
                    self._counts["overtaken sends"] += 1
                else:
                    self._fault(send.outcome, f"a send failed: {send.outcome['error']}")

    def _check_processes(self) -> None:
        for row in self._of("died"):
            self._fault(row, f"{row['process']} exited: {row['error']}")
        for row in self._of("log"):
            text = row["text"]
            if found := ALARMING.search(text):
                self._fault(row, f"{row['process']} logged: {text[found.start() :][:SHOWN_CHARACTERS]}")
        for process, row in {row["by"]: row for row in self._of("pieces")}.items():
            self._counts.update({f"pieces {kind}": count for kind, count in row["counts"].items()})
            if row["counts"].get("wrong"):
                self._fault(row, f"{process} got a wrong piece")

    def _count_plan(self) -> None:
        self._counts.update(f"send {change}" for row in self._of("round") for change in row["changes"])
        self._counts["purges"] = len(self._purges)
        self._counts["faults"] = len(self._of("fault"))
        for row in self._of("interrupted"):
            role = "receiver" if row["process"] in self._storm["receivers"] else row["process"].rstrip("0123456789")
            fault = f"kill {role}" if row["fault"] == "kill" else row["fault"]
            self._counts[f"{fault} in a transfer"] += 1

    def _count_patches(self) -> None:
        """Count the receivers that got an edited file for less than half of its size, which needs a patch."""
        rows = self._of("round", "sent", "downloads")
        for started, sent, ended in zip(rows, rows[1:], rows[2:], strict=False):
            if started.get("changes") == ["edit"] and sent["what"] == "sent" and ended["what"] == "downloads":
                self._counts["patches"] += sum(size < started["size"] / 2 for size in ended["bytes"].values())
