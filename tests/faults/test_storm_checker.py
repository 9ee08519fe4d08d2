"""The storm's checker (storm/checker.py) accepts valid made-up records, and each of its rules rejects an
invalid one."""

from __future__ import annotations

from itertools import count
from typing import Any

import pytest

from tests.faults.storm.checker import Findings, check_records
from tests.faults.storm.records import Row, fold
from tests.faults.storm.restores import ANSWERS

TOPIC, AUTHOR, EPOCH = KEY = ("storm.a", "author", "epoch")


class RowBuilder:
    """Builds the rows of a made-up storm, one second apart."""

    def __init__(self, ring_events: int = 2) -> None:
        self.rows: list[Row] = []
        self._clock, self.by = count(1.0), "first"
        self("storm", hubs=1, keeps_history=True, evicts_topics=False, ring_events=ring_events)

    def __call__(self, what: str, **fields: Any) -> RowBuilder:
        self.rows.append({"what": what, "at": next(self._clock), "by": self.by, **fields})
        return self

    def published(self, a: int, b: int, *, acknowledged: bool = True) -> RowBuilder:
        since = next(self._clock)
        self("publishing", author=AUTHOR, topic=TOPIC, events=b - a + 1)
        self("published", author=AUTHOR, since=since, runs=[[*KEY, a, b, a]])
        return self("acknowledged", author=AUTHOR) if acknowledged else self

    def restart_publisher(self) -> RowBuilder:
        self.by = "second"
        return self

    def subscribed(self, name: str = "r", start: str | None = "start", after: str | None = None) -> RowBuilder:
        """Add a confirmed subscription with the policy ``block``."""
        self("subscribe", reader=name, patterns=["storm.*"], policy="block", start=start, after=after)
        return self("confirmed", reader=name)

    def got(self, a: int, b: int, name: str = "r", count: int | None = None) -> RowBuilder:
        return self("got", reader=name, runs=[[*KEY, a, b, a if count is None else count]])

    def reported(self, status: str, *lost: tuple[int, int], name: str = "r", why: str = "") -> RowBuilder:
        return self("status", reader=name, status=status, lost=[[*KEY, a, b] for a, b in lost], merged=0, why=why)

    def answered(self, times: int = 1) -> RowBuilder:
        for _ in range(times):
            self("answered", spoke="witness", asked=next(self._clock))
        return self

    def restored(self) -> RowBuilder:
        """Add five events, and a restore from an unmarked copy that has three. Its witness has not returned yet."""
        self.published(1, 3)
        copied = next(self._clock)
        self.published(4, 5).answered(ANSWERS)("killed", process="hub0")
        return self("restore", backup_began=copied, copied=copied)

    def ended(self, status: str, *lost: tuple[int, int], name: str = "r", missing: bool = False) -> RowBuilder:
        verdicts = [
            {"topic": TOPIC, "author": AUTHOR, "epoch": EPOCH, "missing": [[1, 1]] if missing else [], "unsure": False}
        ]
        self.reported(status, *lost, name=name)
        return self("ended", reader=name, status=status, calm=True, verdicts=verdicts, why="", error="")

    def checked(self) -> Findings:
        """Check the rows, after adding an unrelated complete subscription so that the run counts as meaningful."""
        self("subscribe", reader="other", patterns=["other"], policy="block", start="start", after=None)
        return check_records([self("ended", reader="other", status="complete", calm=True, verdicts=[]).rows])


def restarted(start: str | None = "start") -> RowBuilder:
    """Return rows in which a subscriber saves its position after three of five events, dies, and is resumed."""
    builder = RowBuilder().subscribed("r1", start).published(1, 5).got(1, 3, "r1").reported("complete", name="r1")
    return builder("positions", reader="r1", positions={}).got(4, 4, "r1").subscribed("r2", start, after="r1")


def resumed_after_restore(positions: dict[str, Any], lost: tuple[int, int]) -> RowBuilder:
    """Return rows in which a subscriber has read five events, of which a restore keeps three, and is resumed."""
    builder = RowBuilder().subscribed("r1").restored().got(1, 5, "r1")("positions", reader="r1", positions=positions)
    return builder.subscribed("r2", after="r1").ended("lost", lost, name="r2")


RESTORED = "the hub lacks part of its history: it was restarted or restored"
VALID = {
    "a restore without a witness": RowBuilder().restored().subscribed().got(1, 3).ended("complete"),
    "a revealed restore": RowBuilder().restored().answered().subscribed().reported("unknown", why=RESTORED),
    "resumes from positions saved before a witness returned": (
        RowBuilder()
        .restored()
        .subscribed("r1")
        .got(1, 3, "r1")("positions", reader="r1", positions={})
        .answered()
        .subscribed("r2", after="r1")
        .ended("complete", name="r2")
    ),
    "positions do not show what was read of a lost history": resumed_after_restore({}, (4, 5)),
    "all came": RowBuilder().published(1, 5).subscribed().got(1, 5).ended("complete"),
    "the rest is reported lost": RowBuilder().published(1, 5).subscribed().got(3, 5).ended("lost([1,2])", (1, 2)),
    "the rest is still to come": RowBuilder().published(1, 5).subscribed().got(1, 3).ended("pending"),
    "unknown after a hub kill": RowBuilder().published(1, 5)("killed", process="hub0").subscribed().ended("unknown"),
    "lost takes precedence over unknown": (
        RowBuilder()
        .published(1, 5)("killed", process="hub0")
        .published(6, 9)
        .subscribed()
        .got(7, 9)
        .ended("lost", (6, 6))
    ),
    "lost takes precedence over pending": (
        RowBuilder().published(1, 5).subscribed().got(4, 5).ended("lost([1,1])", (1, 1), missing=True)
    ),
    "new events only": RowBuilder().published(1, 5).subscribed(start=None).published(6, 7).got(6, 7).ended("complete"),
    "nothing was acknowledged": RowBuilder()
    .subscribed()
    .published(1, 5, acknowledged=False)
    .got(1, 2)
    .ended("complete"),
    "published before the subscription is confirmed": (
        RowBuilder()("subscribe", reader="r", patterns=[">"], policy="block", start=None, after=None)
        .published(1, 2)("confirmed", reader="r")
        .ended("complete")
    ),
    "resumes from saved positions": restarted().got(4, 5, "r2").ended("complete", name="r2"),
    "resumes a subscription to new events": restarted(None)
    .got(4, 5, "r2")
    .published(6, 6)
    .got(6, 6, "r2")
    .ended("complete", name="r2"),
    "an acknowledgement covers only the current process": (
        RowBuilder()
        .published(1, 3, acknowledged=False)
        .restart_publisher()("acknowledged", author=AUTHOR)
        .subscribed()
        .ended("complete")
    ),
    "the publisher was killed while publishing": (
        RowBuilder()("publishing", author=AUTHOR, topic=TOPIC, events=3).subscribed().got(1, 2).ended("complete")
    ),
}

INVALID = {
    "ends complete, and never received: storm.a of author/epoc [4,5]": (
        RowBuilder().restored().answered().subscribed().got(1, 3).ended("complete")
    ),
    "ends complete, and never received: storm.a of author/epoc [3,3]": (
        RowBuilder().restored().subscribed().got(1, 2).ended("complete")
    ),
    "false alarm": RowBuilder()("killed", process="hub0").subscribed().reported("unknown", why=RESTORED),
    "3 was unread when its positions said 4": (
        RowBuilder()
        .published(1, 5)
        .subscribed()
        .got(1, 2)("positions", reader="r", positions={TOPIC: {AUTHOR: [EPOCH, 4]}})
        .got(3, 5)
        .ended("complete")
    ),
    "never received: storm.a of author/epoc [4,5]": RowBuilder()
    .published(1, 5)
    .subscribed()
    .got(1, 3)
    .ended("complete"),
    "ends repaired(1), and never received: ": RowBuilder().published(1, 5).subscribed().got(1, 4).ended("repaired(1)"),
    "never received: storm.a of author/epoc [2,2]": (
        RowBuilder().published(1, 3, acknowledged=False).subscribed().got(1, 1).got(3, 3).ended("complete")
    ),
    "never received: storm.a of author/epoc [6,7]": (
        RowBuilder().published(1, 5).subscribed(start=None).published(6, 7).ended("complete")
    ),
    "never received: storm.a of author/epoc [3,3]": (
        RowBuilder().published(1, 5).subscribed().got(4, 5).ended("lost([1,2])", (1, 2))
    ),
    "never received: storm.a of author/epoc [4,4]": restarted().got(5, 5, "r2").ended("complete", name="r2"),
    "never received: storm.a of author/epoc [6,9]": (
        RowBuilder().published(1, 5)("killed", process="hub0").published(6, 9).subscribed().ended("lost([1,5])", (1, 5))
    ),
    "reports delivered events as lost: storm.a of author/epoc [2,3]": (
        RowBuilder().published(1, 5).subscribed().got(1, 5).ended("lost([2,3])", (2, 3))
    ),
    "reports events read before resuming as lost: storm.a of author/epoc [1,3]": restarted()
    .got(4, 5, "r2")
    .ended("lost([1,3])", (1, 3), name="r2"),
    "before resuming as lost: storm.a of author/epoc [3,3]": resumed_after_restore({}, (3, 5)),
    "before resuming as lost: storm.a of author/epoc [4,4]": (
        resumed_after_restore({TOPIC: {AUTHOR: [EPOCH, 4]}}, (4, 5))
    ),
    "reports unpublished events: storm.a of author/epoc [6,6]": (
        RowBuilder().published(1, 5).subscribed().got(1, 5).ended("lost([6,6])", (6, 6))
    ),
    "reports buffered events as lost: storm.a of author/epoc [1,2]": (
        RowBuilder(ring_events=5).published(1, 5).subscribed().got(3, 5).ended("lost([1,2])", (1, 2))
    ),
    "storm.a of author/epoc 3 came twice": RowBuilder()
    .published(1, 5)
    .subscribed()
    .got(1, 3)
    .got(3, 5)
    .ended("complete"),
    "storm.a of author/epoc 1 came after 5": RowBuilder()
    .published(1, 5)
    .subscribed()
    .got(3, 5)
    .got(1, 2)
    .ended("complete"),
    "storm.a of author/epoc 1 was published as 2": (
        RowBuilder().published(1, 5).subscribed().got(1, 5, count=2).ended("complete")
    ),
    "received events older than the subscription: storm.a of author/epoc [5,5]": (
        RowBuilder().published(1, 5).subscribed(start=None).got(5, 5).ended("complete")
    ),
    "reports events older than the subscription as lost: storm.a of author/epoc [1,5]": (
        RowBuilder().published(1, 5).subscribed(start=None).ended("lost([1,5])", (1, 5))
    ),
    "said lost([1,2]) and then retracted it: complete": (
        RowBuilder().published(1, 5).subscribed().got(3, 5).reported("lost([1,2])", (1, 2)).ended("complete")
    ),
    "author: never got its acknowledgement: CallTimeout": (
        RowBuilder()("unacknowledged", author=AUTHOR, error="CallTimeout")
    ),
    "author: was given number 7 on storm.a after 5": RowBuilder().published(1, 5).published(7, 7),
    "hub0: exited unexpectedly: status 1": RowBuilder()("died", process="hub0", error="status 1"),
}


@pytest.mark.parametrize("builder", VALID.values(), ids=VALID)
def test_valid_records_are_accepted(builder: RowBuilder) -> None:
    assert builder.checked().faults == []


@pytest.mark.parametrize(("fault", "builder"), INVALID.items(), ids=INVALID)
def test_invalid_records_are_rejected(fault: str, builder: RowBuilder) -> None:
    assert fault in "\n".join(builder.checked().faults)


def test_a_storm_with_only_unknown_verdicts_fails() -> None:
    rows = RowBuilder().published(1, 5).subscribed().ended("unknown").rows
    assert check_records([rows]).faults == ["nobody: ended complete or repaired, so the run proves nothing"]


def test_rows_of_several_processes_are_merged_by_time() -> None:
    rows = RowBuilder().published(1, 5).subscribed().got(1, 5).ended("complete").rows
    assert check_records([rows[1::2], rows[::2]]).faults == []


def test_fold_combines_consecutive_events() -> None:
    events = [(*KEY, seq, seq) for seq in (1, 2, 3, 5)] + [("b", AUTHOR, EPOCH, 6, 6), ("b", AUTHOR, EPOCH, 7, 9)]
    assert fold(events) == [
        [*KEY, 1, 3, 1],
        [*KEY, 5, 5, 5],
        ["b", AUTHOR, EPOCH, 6, 6, 6],
        ["b", AUTHOR, EPOCH, 7, 7, 9],
    ]
