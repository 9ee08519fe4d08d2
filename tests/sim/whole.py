"""The judge of a subscription's one word, `Subscription.verdict`, and of where it begins.

Its record is what each hub took, in order, and how much of that each mark stands for. Who was told a mark and says
``complete`` has had all that was due to it up to there. A hub that was restarted in order goes on with its marks, and
so does the record; one that was killed without a disk has a new life, of which the subscription says that it does not
know. Not here: single sequences (checker.py).
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, NamedTuple

from broker.protocol.topics.positions import WATERMARKS_KEY
from tests.sim.world import Failure, World

if TYPE_CHECKING:
    from tests.sim.checker import Key, Reading

__all__ = ["Answer", "Life", "Whole"]


class Span(NamedTuple):
    """How much of a life's log had been sent at a moment: at least, and at most."""

    least: int
    most: int


class Answer(NamedTuple):
    """A hub's to a subscribe."""

    life: str
    sent: Span
    at: float
    known: int
    """From which place of the log on the process that answered knows what came."""


class Life:
    """What one hub took, and its marks."""

    def __init__(self) -> None:
        self.log: list[tuple[Key, int]] = []
        self.place: dict[tuple[Key, int], int] = {}
        self.marks: dict[int, Span] = {}
        self.again: set[tuple[Key, int]] = set()
        """What was new to it twice: it had forgotten it."""
        self.void: set[int] = set()
        """Places of the log that a kill took before they were stored, and so before they were acknowledged."""
        self._sent = 0
        self.known = 0
        """From where on the present process knows it."""

    def took(self, key: Key, seq: int) -> None:
        if (key, seq) in self.place:
            self.again.add((key, seq))
        if (key, seq) not in self.place or self.place[key, seq] in self.void:
            self.place[key, seq] = len(self.log)
            self.log.append((key, seq))

    def restored(self, stored: set[tuple[Key, int]], is_kept: Callable[[str], object]) -> None:
        self.void |= {at for at, event in enumerate(self.log) if is_kept(event[0][0]) and event not in stored}

    def marked(self, number: int, *, waiting: bool) -> Span:
        """``waiting``: some of what came has yet to be sent."""
        if not waiting:
            self._sent = len(self.log)
        found = self.marks[number] = Span(self._sent, len(self.log))
        return found


class Whole:
    """All hubs' lives, and what follows from them for each subscription."""

    def __init__(
        self, world: World, published_at: dict[tuple[Key, int], float], taken: dict[Key, dict[int, float]]
    ) -> None:
        self.world, self._published_at, self._taken = world, published_at, taken
        self.lives: dict[str, Life] = {}
        self.of_hub: dict[str, Life] = {}
        """By the hub's process."""

    def begins(self, hub: str, life: str) -> None:
        found = self.of_hub[hub] = self.lives.setdefault(life, Life())
        found.known = len(found.log)

    def answer(self, life: str, number: int) -> Answer:
        found = self.lives[life]
        return Answer(life, found.marks[number], self.world.now, found.known)

    # -- what is due

    def due(self, one: Reading, life: Life, at: int) -> bool:
        """Whether entry ``at`` of a hub's log is due to a subscription that began at this hub."""
        key, seq = life.log[at]
        if not one.covers(key[0]) or one.answer is None or at in life.void:
            return False
        if one.before is not None:
            clean = bool(one.before.sub.why) and at < self._marked(one, life)
            return not clean and not one.before.settled(key, seq) and self.due(one.before, life, at)
        if one.since == "start":
            return True
        if isinstance(one.since, int):
            return seq >= one.since or (at >= one.answer.sent.most and self._began_later(one.answer, key))
        # Some hub may have had it before, and was killed.
        return at >= one.answer.sent.most and self._taken[key][seq] >= one.answer.at

    def _marked(self, one: Reading, life: Life) -> int:
        """Up to where of a hub's log it goes on from. Of what was before, who did not know all begins with a clean
        word."""
        marks = one.since.get(WATERMARKS_KEY, {}) if isinstance(one.since, Mapping) else {}
        return max(
            (life.marks[number].least for name, number in marks.values() if self.lives.get(name) is life), default=0
        )

    def _began_later(self, answer: Answer, key: Key) -> bool:
        """A number as ``since`` is for sequences that exist already."""
        return self._published_at[key, 1] > answer.at

    def is_history(self, one: Reading, key: Key, seq: int) -> bool:
        """Whether its hub had sent this before it answered a subscription from now on."""
        if one.since is not None or one.began is None or one.sub.why:
            return False
        life = self.lives[one.began.life]
        place = -1 if (key, seq) in life.again else life.place.get((key, seq), -1)
        return one.began.known <= place < one.began.sent.least

    # -- the word

    def look(self, one: Reading, *, end: bool = False) -> None:
        """Whether what it says of all is true. ``end``: nothing is under way any more."""
        if one.answer is None or not one.sub.placed:
            return
        life = self.lives[one.answer.life]
        known = max((number for name, number in one.sub.marks.values() if name == one.answer.life), default=0)
        sent = len(life.log) if end else life.marks[known].least if known else 0
        if sent <= one.judged or not (word := one.sub.verdict).startswith(("complete", "repaired")):
            return
        for at in range(one.judged, sent):
            key, seq = life.log[at]
            if seq not in one.arrived.get(key, ()) and self.due(one, life, at):
                raise Failure(f"{one.name}: all is called {word}, and {key[0]} {seq} of s{int(key[1], 16)} never came")
        one.judged = sent
