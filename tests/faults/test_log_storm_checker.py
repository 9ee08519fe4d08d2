"""The log storm's checker accepts valid made-up records, and each of its rules rejects invalid ones."""

from __future__ import annotations

from itertools import count
from typing import Any, Self

import pytest

from tests.faults.storm.log.checker import REQUIRED, check_records
from tests.faults.storm.records import Row
from tests.faults.storm.restores import ANSWERS

ALL = ["orders.*", "jobs.*", "metrics.*"]


class Rows:
    """Builds the rows of a made-up storm, one second apart. An event is written as publisher and number: ``p2``."""

    def __init__(self, *topics: str) -> None:
        self.rows: list[Row] = []
        self._clock, self._topics, self._backup = count(1.0), dict[str, list[str]](), 0.0
        self.publish(*topics)

    def add(self, what: str, **fields: Any) -> Self:
        self.rows.append({"what": what, "at": next(self._clock), **fields})
        return self

    def publish(self, *topics: str, by: str = "p", acknowledged: bool = True) -> Self:
        self._topics.setdefault(by, []).extend(topics)
        self.add("publishing", publisher=by, events=[(topic, "key") for topic in topics])
        return self.add("acknowledged", publisher=by, count=len(self._topics[by])) if acknowledged else self

    def back_up(self) -> Self:
        self._backup = next(self._clock)
        return self

    def restore(self) -> Self:
        return self.add("restore", backup_began=self._backup)

    def restore_unmarked(self) -> Self:
        """Add a restore that has a witness, which returns with the next `answer`."""
        return self.answer(ANSWERS).add("restore", backup_began=self._backup, copied=self._backup)

    def answer(self, times: int = 1) -> Self:
        for _ in range(times):
            self.add("answered", by="reader1.1", spoke="witness", asked=next(self._clock))
        return self

    def read(self, events: str, carrier: str = "log", name: str = "r", after: str | None = None, patterns=ALL) -> Self:
        return self.add("subscribe", reader=name, carrier=carrier, patterns=patterns, after=after).got(events, name)

    def got(self, events: str, name: str = "r") -> Self:
        for event in events.split():
            self.add("got", reader=name, event=(event[0], int(event[1:])))
        return self

    def save(self, size: int = 100, lost: int = 0) -> Self:
        return self.add("positions", reader="r", bytes=size, queued=0, lost=lost, ranges=[])

    def verdict(self, verdict: str, *lost_topics: str, name: str = "r", calm: bool = True) -> Self:
        lost = int(verdict[5:-1]) if verdict.startswith("lost") else 0
        fields = {"lost": lost, "ranges": [(topic, "p", 1, 1) for topic in lost_topics], "calm": calm}
        return self.add("verdict", reader=name, asked=next(self._clock), verdict=verdict, **fields)

    def work(self, events: str, steps: str = "started finished acked", *, redelivered: bool = False) -> Self:
        self.add("joined", group="g", patterns=sorted({f"{one.split('.')[0]}.*" for one in self._topics["p"]}))
        for event in events.split():
            for step in steps.split():
                self.add(step, group="g", event=(event[0], int(event[1:])), redelivered=redelivered)
        return self

    def group_verdict(self, verdict: str, *, calm: bool = True) -> Self:
        return self.add("group verdict", group="g", asked=next(self._clock), verdict=verdict, calm=calm)


def orders() -> Rows:
    return Rows("orders.1", "orders.2")


def mixed() -> Rows:
    return Rows("metrics.1", "jobs.1", "orders.1")


def at_risk() -> Rows:
    """Return rows in which p1 and p2 are in the backup, and q1 is acknowledged after it."""
    return orders().back_up().publish("orders.3", by="q")


def unknown_after_a_resume(carrier="stream", patterns=ALL, killed="hub") -> Rows:
    rows = orders().read("p1 p2", carrier, patterns=patterns).save().add("fault", fault="kill", process=killed)
    return rows.read("", carrier, name="s", after="r", patterns=patterns).verdict("unknown", name="s")


VALID = {
    "a restarted hub cannot place saved positions": unknown_after_a_resume(),
    "a complete log": orders().read("p1 p2").save().verdict("complete"),
    "an exact count": mixed().read("p3").verdict("lost(2)"),
    "exact ranges": mixed().read("p3", "stream").verdict("lost(2)", "metrics.1", "jobs.1"),
    "live topics overtake each other": Rows().read("", "stream").publish("orders.1", "orders.2").got("p2 p1"),
    "a resume repeats unsaved events": orders().read("p1").save().got("p2").read("p2", name="s", after="r"),
    "a loss before the resume": (
        mixed().read("p3").save(lost=2).read("", name="s", after="r").verdict("complete", name="s")
    ),
    "an unacknowledged event is absent": Rows().publish("orders.1", acknowledged=False).read("").verdict("complete"),
    "an unacknowledged event is lost": Rows().publish("metrics.1", acknowledged=False).read("").verdict("lost(1)"),
    "a restore removes an event": at_risk().restore().read("p1 p2").verdict("unknown"),
    "no witness has returned": at_risk().restore_unmarked().read("p1 p2").verdict("complete").answer(),
    "a witness has returned": at_risk().restore_unmarked().answer().read("p1 p2").verdict("unknown"),
    "positions from before the witness": (
        (at_risk().restore_unmarked().read("p1 p2", "stream").save().answer())
        .read("", "stream", name="s", after="r")
        .verdict("complete", name="s")
    ),
    "a restore repeats an event": at_risk().read("p1 p2 q1").restore().got("q1").verdict("unknown"),
    "a restore repeats an event for a resumed subscription": (
        at_risk().read("p1 p2 q1", "stream").save().restore().read("q1", "stream", name="s", after="r")
    ),
    "a restore reorders resent events": (
        at_risk().publish("orders.4").read("p1 p2 q1 p3").restore().read("p1 p2 p3 q1", name="s")
    ),
    "a redelivery": orders().work("p1 p2").work("p1", redelivered=True).group_verdict("complete"),
    "a frozen member starts late": orders().work("p1 p2", redelivered=True).work("p1"),
    "a group loses a metric": mixed().work("p2 p3").group_verdict("lost(1)"),
    "a restarted hub counts a held metric": (
        mixed().work("p1", "started").add("fault", fault="kill", process="hub").work("p1", "finished acked")
    )
    .work("p2 p3")
    .group_verdict("lost(1)"),
    "a restore repeats jobs": at_risk().work("p1 p2").restore().work("p1 p2").group_verdict("unknown"),
    "a restore brings back a metric": mixed().back_up().work("p2 p3").restore().work("p1"),
}

INVALID = [
    ("died", orders().add("died", process="hub", error="")),
    ("nobody published", orders().read("p3")),
    ("delivered twice", orders().read("p1 p1")),
    ("delivered twice", orders().read("p1").save().read("p1", name="s", after="r")),
    ("delivered twice", at_risk().read("p1 p2").restore().got("p2")),
    ("delivered twice", at_risk().read("p1 p2", "stream").save().restore().read("p2", "stream", name="s", after="r")),
    ("not subscribed to", Rows("other.1").read("p1")),
    ("out of publish order", orders().read("p2 p1")),
    ("out of publish order", orders().read("p2 p1", "stream")),
    ("out of publish order", orders().back_up().restore().read("p2 p1")),
    ("out of order in a topic", Rows().read("", "stream").publish("orders.1", "orders.1").got("p2 p1")),
    ("disagree on the order", at_risk().read("p1 p2 q1").read("q1 p1 p2", name="s")),
    ("disagree on the order", at_risk().read("p1 p2 q1").read("q1 p1 p2", "stream", name="s")),
    ("positions of 1000 bytes", orders().read("p1").save(1_000)),
    ("false complete", orders().read("p1").verdict("complete", calm=False)),
    ("false complete", mixed().read("p2 p3").verdict("complete")),
    ("false complete", at_risk().restore().read("p1 p2").verdict("complete")),
    ("false complete", at_risk().restore_unmarked().answer().read("p1 p2").verdict("complete")),
    ("false complete", at_risk().restore_unmarked().read("p1").verdict("complete", calm=False)),
    ("restore was revealed", at_risk().read("p1 p2 q1").restore_unmarked().answer().verdict("complete")),
    ("restore was revealed", at_risk().work("p1 p2 q1").restore_unmarked().answer().group_verdict("complete")),
    (
        "false complete",
        orders().read("").save().got("p1").read("p2", name="s", after="r").verdict("complete", name="s"),
    ),
    ("false complete", orders().work("p1").work("p2", "started").group_verdict("complete", calm=False)),
    ("false complete", at_risk().restore().work("p1 p2").group_verdict("complete")),
    ("false complete", orders().read("p1", "stream").verdict("repaired(1)", calm=False)),
    ("unknown after", mixed().read("p3", "stream").verdict("unknown")),
    ("unknown after", unknown_after_a_resume(carrier="log")),
    ("unknown after", unknown_after_a_resume(patterns=["orders.*"])),
    ("unknown after", unknown_after_a_resume(killed="reader1")),
    ("pending after", orders().read("p1 p2").verdict("pending")),
    ("unknown after", orders().read("p1 p2").verdict("unknown")),
    ("retention keeps", orders().read("p1").verdict("lost(1)")),
    ("retention keeps", at_risk().restore().read("p1").verdict("unknown")),
    ("retention keeps", at_risk().restore().publish("orders.4").read("p1 p2").verdict("unknown")),
    ("retention keeps", at_risk().restore().read("p1 p2 q1").work("p1 p2").group_verdict("unknown")),
    ("retention keeps", mixed().work("p1 p3").group_verdict("lost(1)")),
    ("wrong loss count", mixed().read("p3").verdict("lost(1)")),
    ("wrong loss count", mixed().read("p3").verdict("lost(3)")),
    ("wrong loss count", mixed().work("p2 p3").group_verdict("lost(2)")),
    ("not reported as lost", mixed().read("p3", "stream").verdict("lost(1)", "jobs.1")),
    ("wrongly reported as lost", mixed().read("p2 p3", "stream").verdict("lost(2)", "metrics.1", "jobs.1")),
    ("in spite of until_acked", Rows("jobs.1").work("p1").group_verdict("lost(1)", calm=False)),
    ("out of key order", orders().work("p2 p1")),
    ("out of key order", orders().back_up().work("p2").restore().work("p1")),
    ("previous event had finished", orders().work("p1", "started").work("p2")),
    ("without redelivered", orders().work("p1 p1")),
]


@pytest.mark.parametrize("name", VALID)
def test_valid_records_pass(name: str) -> None:
    assert check_records(VALID[name].rows).faults == []


@pytest.mark.parametrize(("fault", "rows"), INVALID)
def test_invalid_records_fail(fault: str, rows: Rows) -> None:
    faults = check_records(rows.rows).faults
    assert any(fault in one for one in faults), faults


def test_a_run_in_which_nothing_happened_proves_nothing() -> None:
    assert check_records(orders().rows).unexercised == list(REQUIRED)
