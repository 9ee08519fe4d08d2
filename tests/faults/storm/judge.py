"""The judge of a storm: what its processes wrote down, held against what subscribers are promised (docs/guarantees.md).

It knows the rows of records.py and nothing of the product. *Due* to a subscription is what its authors were told is
acknowledged, and all that comes before an event that it got: from the first event on, or, for one that begins "from now
on", from the first that was published after the hub had heard of it. What was published between its asking and that may
come or not; what was acknowledged before it asked may not come.
"""

from __future__ import annotations

import heapq
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from itertools import islice
from typing import Any

from tests.faults.storm.records import Row

__all__ = ["Findings", "judge"]

Key = tuple[str, str, str]
"""Topic, author, epoch."""
NEVER = float("inf")
CROSSES = 10.0
"""Seconds after which what one hub has acknowledged is old at the other: hubs stand still for less."""
SHOWN = 4
COUNTED = ("published", "delivered", "cuts", "freezes", "kills", "hub kills")


@dataclass
class Sequence:
    """What one author published on one topic."""

    newest: int = 0
    bursts: list[tuple[int, int, float]] = field(default_factory=list)
    """First and last number, and when the program began to publish them."""
    acked: list[tuple[int, float]] = field(default_factory=list)
    """The newest number that the hub had, and when the author was told so."""

    @property
    def acknowledged(self) -> int:
        return self.acked[-1][0] if self.acked else 0

    def acknowledged_by(self, at: float) -> int:
        return max((seq for seq, when in self.acked if when < at), default=0)

    def first_after(self, at: float) -> float:
        """The first number that was surely published after that."""
        return next((first for first, _, since in self.bursts if since > at), NEVER)

    def last_before(self, at: float) -> int:
        """The newest number that may have been published by then."""
        return max((last for _, last, since in self.bursts if since < at), default=0)


@dataclass
class Reading:
    """One subscription."""

    name: str
    patterns: list[str]
    policy: str
    start: str | None
    asked: float
    former: Reading | None
    """It goes on from where that one was."""
    told: float = NEVER
    got: dict[Key, set[int]] = field(default_factory=dict)
    newest: dict[Key, int] = field(default_factory=dict)
    word: str = ""
    lost: dict[Key, set[int]] = field(default_factory=dict)
    merged: int = 0
    """Numbers among the lost that did come: there were too many ranges to keep them apart."""
    place: tuple[dict[Key, int], dict[Key, set[int]]] = ({}, {})
    """What it had read and lost when it last wrote its place down."""
    passed: dict[Key, int] = field(default_factory=dict)
    """What its positions have said is behind it."""
    unsure: float = 0.0
    """Until when it may have missed something that nobody knows of any more, as it said itself at that place."""
    ended: Row | None = None

    @property
    def root(self) -> Reading:
        return self.former.root if self.former else self

    def covers(self, topic: str) -> bool:
        return any(matches(pattern.split("."), topic.split(".")) for pattern in self.patterns)

    def read_before(self, key: Key) -> set[int]:
        """By those that it goes on from."""
        if self.former is None:
            return set()
        newest = self.former.place[0].get(key, 0)
        return {seq for seq in self.former.got.get(key, ()) if seq <= newest} | self.former.read_before(key)

    def lost_before(self, key: Key) -> set[int]:
        """As those were told."""
        return self.former.place[1].get(key, set()) | self.former.lost_before(key) if self.former else set()

    def first_due(self, key: Key, one: Sequence) -> float:
        if self.root.start == "start":
            return 1
        seen = min(self.got.get(key, ()), default=NEVER)
        return min(seen, self.former.first_due(key, one) if self.former else one.first_after(self.told))


def matches(pattern: list[str], topic: list[str]) -> bool:
    """``*`` is one word, ``>`` at the end one or more."""
    if pattern[-1] == ">":
        return len(topic) >= len(pattern) and matches([*pattern[:-1], *topic[len(pattern) - 1 :]], topic)
    return len(pattern) == len(topic) and all(a in ("*", b) for a, b in zip(pattern, topic, strict=True))


@dataclass
class Findings:
    """What came of a storm."""

    faults: list[str] = field(default_factory=list)
    words: Counter[str] = field(default_factory=Counter)
    """The last ones, of subscriptions that waited until nothing more came."""
    counts: Counter[str] = field(default_factory=Counter)

    def __str__(self) -> str:
        counts = [f"{self.counts[what]:,} {what}" for what in COUNTED]
        words = [f"{count} {word}" for word, count in self.words.most_common()]
        return "\n".join([", ".join(counts), f"last words: {', '.join(words)}", *self.faults])


def judge(files: Iterable[list[Row]]) -> Findings:
    """``files``: the rows of each process, in their order."""
    one = _Judge()
    for row in heapq.merge(*files, key=lambda row: row["at"]):
        one.notes.get(row["what"], lambda _row: None)(row)
    one.end()
    return one.findings


class _Judge:
    def __init__(self) -> None:
        self.findings = Findings()
        self.notes = {
            "storm": self._storm,
            "killed": self._killed,
            "died": self._died,
            "gust": self._gust,
            "publishing": self._publishing,
            "published": self._published,
            "acknowledged": self._acknowledged,
            "unheard": self._unheard,
            "subscribe": self._subscribe,
            "told": self._told,
            "got": self._got,
            "word": self._word,
            "place": self._place,
            "ended": self._ended,
        }
        """What is done with a row."""
        self._sequences: defaultdict[Key, Sequence] = defaultdict(Sequence)
        self._epochs: Counter[tuple[str, str]] = Counter()
        """By topic and author."""
        self._by_author: defaultdict[tuple[str, str], list[Sequence]] = defaultdict(list)
        """Of one life of a program, which is told of its own events alone."""
        self._unnamed: Counter[tuple[str, str]] = Counter()
        """By topic and author, events that a killed program may have published and did not write down."""
        self._readings: dict[str, Reading] = {}
        self._last_kill = 0.0
        self._forgets = self._two = False
        self._room = 0
        """Events that a hub keeps of each topic."""
        self._topics: Counter[str] = Counter()
        """By topic."""

    def _fault(self, who: str, what: str) -> None:
        self.findings.faults.append(f"{who}: {what}")

    # What the rows say.

    def _storm(self, row: Row) -> None:
        self._forgets, self._two, self._room = row["forgets"], row["hubs"] > 1, row["room"]

    def _killed(self, row: Row) -> None:
        self._last_kill = row["at"]
        self.findings.counts["hub kills"] += 1

    def _gust(self, row: Row) -> None:
        self.findings.counts[f"{row['gust']}s"] += 1

    def _died(self, row: Row) -> None:
        self._fault(row["process"], f"ended by itself: {row['error']}")

    def _publishing(self, row: Row) -> None:
        self._unnamed[row["topic"], row["author"]] += row["events"]

    def _published(self, row: Row) -> None:
        for topic, author, epoch, first, last, _count in row["runs"]:
            one = self._sequences[topic, author, epoch]
            if not one.newest:
                self._by_author[row["by"], author].append(one)
                self._epochs[topic, author] += 1
            if first != one.newest + 1:
                self._fault(author[:8], f"was given number {first} on {topic} after {one.newest}")
            one.newest = last
            one.bursts.append((first, last, row["since"]))
            self._unnamed[topic, author] -= last - first + 1
            self._topics[topic] += last - first + 1
            self.findings.counts["published"] += last - first + 1

    def _acknowledged(self, row: Row) -> None:
        for one in self._by_author[row["by"], row["author"]]:
            if one.newest > one.acknowledged:
                one.acked.append((one.newest, row["at"]))

    def _unheard(self, row: Row) -> None:
        self._fault(row["author"][:8], f"was never told that its events are acknowledged: {row['error']}")

    def _subscribe(self, row: Row) -> None:
        name, former = row["reader"], self._readings[row["after"]] if row["after"] else None
        self._readings[name] = Reading(name, row["patterns"], row["policy"], row["start"], row["at"], former)

    def _told(self, row: Row) -> None:
        self._readings[row["reader"]].told = row["at"]

    def _got(self, row: Row) -> None:
        reading = self._readings[row["reader"]]
        for topic, author, epoch, first, last, count in row["runs"]:
            key = topic, author, epoch
            had, newest = reading.got.setdefault(key, set()), reading.newest.get(key, 0)
            if first <= newest:
                self._fault(reading.name, f"{_at(key)} {first} came {'twice' if first in had else f'after {newest}'}")
            if first <= (passed := reading.passed.pop(key, 0)):
                self._fault(reading.name, f"{_at(key)} {first} was unread when its positions said {passed}")
            if count != first:
                self._fault(reading.name, f"{_at(key)} {first} is what its author published as {count}")
            had.update(range(first, last + 1))
            reading.newest[key] = max(last, newest)
            self.findings.counts["delivered"] += last - first + 1

    def _word(self, row: Row) -> None:
        reading = self._readings[row["reader"]]
        if reading.word.startswith("lost") and not row["word"].startswith("lost"):
            self._fault(reading.name, f"said {reading.word:.60} and takes it back: {row['word']}")
        reading.word, reading.lost, reading.merged = row["word"], _numbers(row["lost"]), row["merged"]

    def _place(self, row: Row) -> None:
        reading = self._readings[row["reader"]]
        reading.place = dict(reading.newest), reading.lost
        for topic, authors in row["positions"].items():
            for author, (epoch, seq) in authors.items():
                key = topic, author.partition("/")[0], epoch
                reading.passed[key] = max(seq, reading.passed.get(key, 0))
        if reading.word == "unknown":
            reading.unsure = row["at"] if self._forgets else self._last_kill

    def _ended(self, row: Row) -> None:
        self._readings[row["reader"]].ended = row

    # What is promised.

    def end(self) -> None:
        for reading in self._readings.values():
            found: defaultdict[str, dict[Key, set[int]]] = defaultdict(dict)
            for key in [*reading.got, *(key for key in reading.lost if key not in reading.got)]:
                for what, numbers in self._false(reading, key, self._sequences[key]):
                    if numbers:
                        found[what][key] = numbers
            for what, where in found.items():
                self._fault(reading.name, f"{what}: {_places(where)}")
            if reading.ended is not None and reading.ended["calm"]:
                self._last_word(reading, reading.ended)
        if not self.findings.words["complete"] + self.findings.words["repaired"]:
            self._fault("nobody", "ended complete or repaired: this storm says nothing")

    def _false(self, reading: Reading, key: Key, one: Sequence) -> Iterator[tuple[str, set[int]]]:
        """What it got and lost of one sequence was there, was due, and was not both. Yields what is not so."""
        got, lost, root = reading.got.get(key, set()), reading.lost.get(key, set()), reading.root
        newest = one.newest + self._unnamed[key[:2]] if reading.covers(key[0]) else 0
        yield "speaks of what was not published", {seq for seq in got | lost if seq > newest}
        yield "calls lost what came", both if len(both := got & lost) > reading.merged else set()
        if self._epochs[key[:2]] == 1:  # positions leave out former lives that a mark covers
            yield "calls lost what had come before it went on", lost & reading.read_before(key)
        if reading.policy == "block" and self._topics[key[0]] <= self._room and not (self._last_kill or self._forgets):
            yield "calls lost what a hub still has", {seq for seq in lost if seq <= one.acknowledged}
        if root.start is None:
            # What a killed hub had may come to its next process after this one, from those who have it.
            had = one.acknowledged_by(self._last_kill)
            before = set(range(had + 1, one.acknowledged_by(root.asked - CROSSES * self._two) + 1))
            yield "begins from now on, and got what is from before", got & before
            yield "begins from now on, and calls lost what is from before", lost & before

    def _last_word(self, reading: Reading, ended: Row) -> None:
        """It says what became of everything that was due."""
        word = ended["word"]
        kind = word.partition("(")[0]
        self.findings.words[kind] += 1
        if kind in ("pending", "unknown"):
            return
        # `lost` is said before all other words: some of the rest may be pending, or unknown after a hub was killed.
        open = {
            (one["topic"], one["author"], one["epoch"]) for one in ended["verdicts"] if one["missing"] or one["unsure"]
        }
        hidden = NEVER if self._forgets else self._last_kill
        unnamed: dict[Key, set[int]] = {}
        for key, one in self._sequences.items():
            if reading.covers(key[0]) and (missing := self._missing(reading, key, one)) and kind == "lost":
                missing = set() if key in open else {seq for seq in missing if seq > one.last_before(hidden)}
            elif not reading.covers(key[0]):
                continue
            if missing:
                unnamed[key] = missing
        if unnamed:
            self._fault(reading.name, f"ends {word:.40}, and has not had: {_places(unnamed)}")

    def _missing(self, reading: Reading, key: Key, one: Sequence) -> set[int]:
        """What was due, did not come, and is not named."""
        got, first = reading.got.get(key, set()), reading.first_due(key, one)
        last = max(one.acknowledged, max(got, default=0))
        if first > last:
            return set()
        former, unsure = reading.former, 0
        while former is not None:
            unsure, former = max(unsure, one.last_before(former.unsure)), former.former
        due = set(range(max(int(first), unsure + 1), last + 1))
        return due - got - reading.lost.get(key, set()) - reading.read_before(key) - reading.lost_before(key)


def _numbers(ranges: list[list[Any]]) -> dict[Key, set[int]]:
    found: dict[Key, set[int]] = {}
    for topic, author, epoch, a, b in ranges:
        found.setdefault((topic, author, epoch), set()).update(range(a, b + 1))
    return found


def _at(key: Key) -> str:
    return f"{key[0]} of {key[1][:8]}/{key[2][:4]}"


def _places(where: dict[Key, set[int]]) -> str:
    more = f", and of {len(where) - SHOWN} more sequences" if len(where) > SHOWN else ""
    return ", ".join(f"{_at(key)} {_ranges(numbers)}" for key, numbers in islice(where.items(), SHOWN)) + more


def _ranges(numbers: set[int]) -> str:
    """As ``[1,3] [7,7]``."""
    found: list[list[int]] = []
    for one in sorted(numbers):
        if found and found[-1][1] == one - 1:
            found[-1][1] = one
        else:
            found.append([one, one])
    more = f" and {len(found) - SHOWN} more" if len(found) > SHOWN else ""
    return " ".join(f"[{a},{b}]" for a, b in found[:SHOWN]) + more
