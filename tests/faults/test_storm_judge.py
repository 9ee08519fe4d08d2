"""The judge of a storm (storm/judge.py) on made-up rows: it takes what is true, and each of its rules bites."""

from __future__ import annotations

from itertools import count
from typing import Any

import pytest

from tests.faults.storm.judge import Findings, judge
from tests.faults.storm.records import Row, fold

TOPIC, AUTHOR, EPOCH = KEY = ("storm.a", "author", "epoch")


class Story:
    """Rows in the order in which they are told, one a second."""

    def __init__(self, room: int = 2) -> None:
        self.rows: list[Row] = []
        self._clock, self.by = count(1.0), "first"
        self("storm", hubs=1, forgets=False, room=room)

    def __call__(self, what: str, **fields: Any) -> Story:
        self.rows.append({"what": what, "at": next(self._clock), "by": self.by, **fields})
        return self

    def published(self, a: int, b: int, *, acknowledged: bool = True) -> Story:
        since = next(self._clock)
        self("publishing", author=AUTHOR, topic=TOPIC, events=b - a + 1)
        self("published", author=AUTHOR, since=since, runs=[[*KEY, a, b, a]])
        return self("acknowledged", author=AUTHOR) if acknowledged else self

    def reborn(self) -> Story:
        self.by = "second"
        return self

    def subscribed(self, name: str = "r", start: str | None = "start", after: str | None = None) -> Story:
        """By a program that is slow, and blocks."""
        self("subscribe", reader=name, patterns=["storm.*"], policy="block", start=start, after=after)
        return self("told", reader=name)

    def got(self, a: int, b: int, name: str = "r", count: int | None = None) -> Story:
        return self("got", reader=name, runs=[[*KEY, a, b, a if count is None else count]])

    def said(self, word: str, *lost: tuple[int, int], name: str = "r") -> Story:
        return self("word", reader=name, word=word, lost=[[*KEY, a, b] for a, b in lost], merged=0)

    def ended(self, word: str, *lost: tuple[int, int], name: str = "r", missing: bool = False) -> Story:
        verdicts = [
            {"topic": TOPIC, "author": AUTHOR, "epoch": EPOCH, "missing": [[1, 1]] if missing else [], "unsure": False}
        ]
        self.said(word, *lost, name=name)
        return self("ended", reader=name, word=word, calm=True, verdicts=verdicts, why="", error="")

    def judged(self) -> Findings:
        """Beside another author's subscription, which had nothing and is complete."""
        self("subscribe", reader="other", patterns=["other"], policy="block", start="start", after=None)
        return judge([self("ended", reader="other", word="complete", calm=True, verdicts=[]).rows])


def restarted(start: str | None = "start") -> Story:
    """It has read three of five when its program dies, and a new one goes on from there."""
    story = Story().subscribed("r1", start).published(1, 5).got(1, 3, "r1").said("complete", name="r1")
    return story("place", reader="r1", positions={}).got(4, 4, "r1").subscribed("r2", start, after="r1")


TRUE = {
    "all came": Story().published(1, 5).subscribed().got(1, 5).ended("complete"),
    "the rest is named": Story().published(1, 5).subscribed().got(3, 5).ended("lost([1,2])", (1, 2)),
    "the rest is still to come": Story().published(1, 5).subscribed().got(1, 3).ended("pending"),
    "nobody knows after a kill": Story().published(1, 5)("killed", process="hub0").subscribed().ended("unknown"),
    "what is lost hides what nobody knows": (
        Story().published(1, 5)("killed", process="hub0").published(6, 9).subscribed().got(7, 9).ended("lost", (6, 6))
    ),
    "what is lost hides what is pending": (
        Story().published(1, 5).subscribed().got(4, 5).ended("lost([1,1])", (1, 1), missing=True)
    ),
    "from now on": Story().published(1, 5).subscribed(start=None).published(6, 7).got(6, 7).ended("complete"),
    "nothing was acknowledged": Story().subscribed().published(1, 5, acknowledged=False).got(1, 2).ended("complete"),
    "between its asking and the answer": (
        Story()("subscribe", reader="r", patterns=[">"], policy="block", start=None, after=None)
        .published(1, 2)("told", reader="r")
        .ended("complete")
    ),
    "it goes on where it was": restarted().got(4, 5, "r2").ended("complete", name="r2"),
    "it goes on from now on": restarted(None)
    .got(4, 5, "r2")
    .published(6, 6)
    .got(6, 6, "r2")
    .ended("complete", name="r2"),
    "its author was killed, and acknowledges what it publishes in its next life": (
        Story()
        .published(1, 3, acknowledged=False)
        .reborn()("acknowledged", author=AUTHOR)
        .subscribed()
        .ended("complete")
    ),
    "its author was killed while it published": (
        Story()("publishing", author=AUTHOR, topic=TOPIC, events=3).subscribed().got(1, 2).ended("complete")
    ),
}

FALSE = {
    "3 was unread when its positions said 4": (
        Story()
        .published(1, 5)
        .subscribed()
        .got(1, 2)("place", reader="r", positions={TOPIC: {AUTHOR: [EPOCH, 4]}})
        .got(3, 5)
        .ended("complete")
    ),
    "has not had: storm.a of author/epoc [4,5]": Story().published(1, 5).subscribed().got(1, 3).ended("complete"),
    "ends repaired(1), and has not had: ": Story().published(1, 5).subscribed().got(1, 4).ended("repaired(1)"),
    "has not had: storm.a of author/epoc [2,2]": (
        Story().published(1, 3, acknowledged=False).subscribed().got(1, 1).got(3, 3).ended("complete")
    ),
    "has not had: storm.a of author/epoc [6,7]": (
        Story().published(1, 5).subscribed(start=None).published(6, 7).ended("complete")
    ),
    "has not had: storm.a of author/epoc [3,3]": (
        Story().published(1, 5).subscribed().got(4, 5).ended("lost([1,2])", (1, 2))
    ),
    "has not had: storm.a of author/epoc [4,4]": restarted().got(5, 5, "r2").ended("complete", name="r2"),
    "has not had: storm.a of author/epoc [6,9]": (
        Story().published(1, 5)("killed", process="hub0").published(6, 9).subscribed().ended("lost([1,5])", (1, 5))
    ),
    "calls lost what came: storm.a of author/epoc [2,3]": (
        Story().published(1, 5).subscribed().got(1, 5).ended("lost([2,3])", (2, 3))
    ),
    "calls lost what had come before it went on: storm.a of author/epoc [1,3]": restarted()
    .got(4, 5, "r2")
    .ended("lost([1,3])", (1, 3), name="r2"),
    "speaks of what was not published: storm.a of author/epoc [6,6]": (
        Story().published(1, 5).subscribed().got(1, 5).ended("lost([6,6])", (6, 6))
    ),
    "calls lost what a hub still has: storm.a of author/epoc [1,2]": (
        Story(room=5).published(1, 5).subscribed().got(3, 5).ended("lost([1,2])", (1, 2))
    ),
    "storm.a of author/epoc 3 came twice": Story().published(1, 5).subscribed().got(1, 3).got(3, 5).ended("complete"),
    "storm.a of author/epoc 1 came after 5": Story().published(1, 5).subscribed().got(3, 5).got(1, 2).ended("complete"),
    "storm.a of author/epoc 1 is what its author published as 2": (
        Story().published(1, 5).subscribed().got(1, 5, count=2).ended("complete")
    ),
    "begins from now on, and got what is from before: storm.a of author/epoc [5,5]": (
        Story().published(1, 5).subscribed(start=None).got(5, 5).ended("complete")
    ),
    "begins from now on, and calls lost what is from before: storm.a of author/epoc [1,5]": (
        Story().published(1, 5).subscribed(start=None).ended("lost([1,5])", (1, 5))
    ),
    "said lost([1,2]) and takes it back: complete": (
        Story().published(1, 5).subscribed().got(3, 5).said("lost([1,2])", (1, 2)).ended("complete")
    ),
    "author: was never told that its events are acknowledged: CallTimeout": (
        Story()("unheard", author=AUTHOR, error="CallTimeout")
    ),
    "author: was given number 7 on storm.a after 5": Story().published(1, 5).published(7, 7),
    "hub0: ended by itself: status 1": Story()("died", process="hub0", error="status 1"),
}


@pytest.mark.parametrize("story", TRUE.values(), ids=TRUE)
def test_it_is_content_with_what_is_true(story: Story) -> None:
    assert story.judged().faults == []


@pytest.mark.parametrize(("fault", "story"), FALSE.items(), ids=FALSE)
def test_it_finds_what_is_false(fault: str, story: Story) -> None:
    assert fault in "\n".join(story.judged().faults)


def test_a_storm_that_knows_nothing_proves_nothing() -> None:
    rows = Story().published(1, 5).subscribed().ended("unknown").rows
    assert judge([rows]).faults == ["nobody: ended complete or repaired: this storm says nothing"]


def test_rows_of_several_processes_are_heard_in_the_order_of_time() -> None:
    rows = Story().published(1, 5).subscribed().got(1, 5).ended("complete").rows
    assert judge([rows[1::2], rows[::2]]).faults == []


def test_runs() -> None:
    events = [(*KEY, seq, seq) for seq in (1, 2, 3, 5)] + [("b", AUTHOR, EPOCH, 6, 6), ("b", AUTHOR, EPOCH, 7, 9)]
    assert fold(events) == [
        [*KEY, 1, 3, 1],
        [*KEY, 5, 5, 5],
        ["b", AUTHOR, EPOCH, 6, 6, 6],
        ["b", AUTHOR, EPOCH, 7, 7, 9],
    ]
