"""Finds the topics on which a ``since="last"`` subscription may have ended on another event than the hub's last.

That takes a loss, or a hub that was away. Events that went by gossip meanwhile, or that a hub without a store is sent
again, get their order only afterwards. The subscription has had them all by then, so it asks the hub (``topic.last``),
and takes the hub's last event a second time if that is another one than its own.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Final, NamedTuple

from broker.protocol.topics.positions import Origin

__all__ = ["LastValues"]

MAX_TOPICS: Final = 100_000
"""The most topics whose last event a subscription remembers: as many as a hub has by default."""
MAX_EARLIER: Final = 64
"""The most other publishers of a topic whose resent events a subscription waits for."""
WAITS: Final = (1.0, 2.0, 4.0, 8.0, 16.0, *[60.0] * 15)
"""Seconds between the questions, while the hub lacks events that publishers may yet resend."""
PATIENT_QUESTIONS: Final = 5
"""The number of questions after which an event that never reached the hub gives way to the hub's last one."""


class Question(NamedTuple):
    """A subscription's question whether it has ended on a topic's last value, to be sent as ``topic.last``."""

    topic: str
    had: list[Origin]
    anyway: bool


@dataclass(slots=True)
class _Doubt:
    """A topic that the hub is being asked about. ``is_unordered`` says that its last event came without a hub."""

    is_unordered: bool = False
    questions: int = 0
    due: float = 0.0
    asked_about: Origin | None = None


@dataclass(slots=True)
class LastValues:
    """Remembers the event on which each topic has ended, and schedules the questions to the hub."""

    _last: dict[str, Origin] = field(default_factory=dict)
    _earlier: dict[str, dict[tuple[str, str], int]] = field(default_factory=dict)
    """For each topic with several sequences, the newest numbers of the recent other ones."""
    _doubts: dict[str, _Doubt] = field(default_factory=dict)

    def on_delivered(self, topic: str, origin: Origin) -> None:
        """Record a topic's newest event."""
        before = self._last.get(topic)
        if before is None and len(self._last) >= MAX_TOPICS:
            self._forget(next(iter(self._last)))
        self._last[topic] = origin
        if before is not None and before[:2] != origin[:2]:
            earlier = self._earlier.setdefault(topic, {})
            earlier.pop(origin[:2], None)
            earlier[before[:2]] = before.seq
            if len(earlier) > MAX_EARLIER:
                del earlier[next(iter(earlier))]
        if topic in self._doubts:
            self._doubts[topic].is_unordered = False

    def on_unordered(self, topic: str) -> None:
        """Record that no hub has given a topic's newest event its place."""
        self._doubts[topic] = _Doubt(is_unordered=True)

    def on_loss(self, topic: str) -> None:
        """Doubt a topic on which events wait for lost ones, because nothing orders those across the loss."""
        self._doubts.setdefault(topic, _Doubt())

    def _forget(self, topic: str) -> None:
        del self._last[topic]
        self._earlier.pop(topic, None)
        self._doubts.pop(topic, None)

    def on_unknown_history(self) -> None:
        """Doubt the topics with several publishers, because the hub may get their events again in another order."""
        self._doubts = {topic: _Doubt() for topic in self._earlier} | self._doubts

    def next_due(self) -> float | None:
        return min(doubt.due for doubt in self._doubts.values()) if self._doubts else None

    def due_questions(self, now: float) -> list[Question]:
        """Return the questions to send now."""
        questions = []
        for topic, doubt in list(self._doubts.items()):
            if doubt.due > now:
                continue
            if doubt.questions == len(WAITS) or topic not in self._last:
                del self._doubts[topic]
                continue
            doubt.due = now + WAITS[doubt.questions]
            doubt.questions += 1
            last = doubt.asked_about = self._last[topic]
            had = [*(Origin(*key, seq) for key, seq in self._earlier.get(topic, {}).items()), last]
            anyway = doubt.is_unordered and doubt.questions > PATIENT_QUESTIONS
            questions.append(Question(topic, had, anyway))
        return questions

    def on_settled(self, topic: str) -> None:
        """Record the hub's answer that it has all events of a topic, and ends on the one that it was asked about."""
        if (doubt := self._doubts.get(topic)) is not None and doubt.asked_about == self._last.get(topic):
            del self._doubts[topic]

    def is_repeated(self, topic: str, origin: Origin) -> bool:
        """Return whether to deliver again the event that the hub has sent as its last. A newer one makes it stale."""
        doubt = self._doubts.get(topic)
        return doubt is not None and doubt.asked_about == self._last.get(topic) != origin
