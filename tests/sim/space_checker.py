"""Checks what a full store deletes: history goes before the topics' last values and newest files.

It knows only the rows that the disk gains and loses, and recognises a file by its pieces.

A last value may be deleted only while all last values exceed a tenth of the store, and a newest file only while all
newest files exceed half of it. Either may also go if they do not fit beside the backlog of ``until_acked``, which is
never deleted. In the end the store must be within its limit.

A store frees only whole rows, so a last value counts with the events that were committed in its row.
"""

from collections import deque
from dataclasses import dataclass, field
from math import inf

from broker.protocol.codec import decode
from tests.sim.world import Failure

__all__ = ["SpaceChecker"]

LAST_VALUES_SHARE = 0.1
FILES_SHARE = 0.5
COMMIT_DELAY = 3.0
"""Seconds by which the commit of a deletion can follow the state that justified it, if a commit fails meanwhile."""


@dataclass
class Topic:
    """What the disk retains of one topic, by topic index."""

    first: int = 0
    sizes: deque[int] = field(default_factory=deque)
    newest_row_bytes: int = 0
    has_pieces: bool = False
    begun: int | None = None
    """The first piece of the latest transfer."""
    file: int | None = None
    """The first piece of the newest file, while that is whole."""

    @property
    def kept_bytes(self):
        """The size of the last value, or of the newest file and of the pieces that follow it."""
        if not self.has_pieces:
            return self.newest_row_bytes if self.sizes else 0
        start = self.begun if self.file is None else self.file
        return 0 if start is None else sum(list(self.sizes)[start - self.first :])

    def append(self, frame):
        index = self.first + len(self.sizes)
        self.sizes.append(len(frame))
        if isinstance(piece := decode(frame).detail, dict):
            self.has_pieces = True
            if piece["offset"] == 0:
                self.begun = index
            if piece["offset"] + piece["step"] >= piece["size"] and self.begun is not None:
                self.file = self.begun

    def cut(self, first):
        """Delete the events before an index. Return the "last value" or the "newest file" if that is among them."""
        for _ in range(first - self.first):
            self.sizes.popleft()
        self.first = first
        if self.begun is not None and self.begun < first:
            self.begun = None
        if self.file is not None and self.file < first:
            self.file = None
            return "newest file"
        return None if self.sizes or self.has_pieces else "last value"


class SpaceChecker:
    """Raises `Failure` on a violation. ``protected`` is the topic with ``until_acked``, which no group finishes."""

    def __init__(self, world, count, capacity, protected):
        self._world = world
        self._count = count
        self._capacity = capacity
        self._protected = protected
        self.topics = {}
        self._excused_until = {"last value": -inf, "newest file": -inf}
        self._excused = set()
        """Those of the two that are beyond their share now."""

    def on_commit(self, runs, firsts):
        """Take a commit's new rows, and the index from which it retains each topic that it has changed."""
        for run in runs:
            topic = self.topics.setdefault(run.topic, Topic())
            topic.newest_row_bytes = run.size
            for frame in run.frames:
                topic.append(frame)
        self._weigh()
        for name, first in firsts.items():
            if (topic := self.topics.get(name)) is not None and first > topic.first:
                self._count("deleted for space", first - topic.first)
                self._check_deletion(name, topic.cut(first))
        self._weigh()

    def _check_deletion(self, name, what):
        if name == self._protected:
            raise Failure(f"until_acked: unacknowledged events of {name} are deleted")
        if what is None:
            return
        if self._world.now > self._excused_until[what]:
            last_values, files, protected = self._totals()
            history = self.size - last_values - files - protected
            others = f"other last values have {last_values} bytes, newest files {files} and history {history}"
            raise Failure(f"{what}: that of {name} is deleted, while {others}, of {self._capacity}")
        self._count(f"{what}s deleted beyond their share")

    def _weigh(self):
        last_values, files, protected = self._totals()
        is_forced = last_values + files + protected > self._capacity
        before = self._excused
        self._excused = set()
        if is_forced or last_values > self._capacity * LAST_VALUES_SHARE:
            self._excused.add("last value")
        if is_forced or files > self._capacity * FILES_SHARE:
            self._excused.add("newest file")
        for what in before | self._excused:
            self._excused_until[what] = self._world.now + COMMIT_DELAY

    def _totals(self):
        """Return the bytes of the last values, of the newest files, and of the backlog of ``until_acked``."""
        others = [topic for name, topic in self.topics.items() if name != self._protected]
        return (
            sum(topic.kept_bytes for topic in others if not topic.has_pieces),
            sum(topic.kept_bytes for topic in others if topic.has_pieces),
            sum(self.topics.get(self._protected, Topic()).sizes),
        )

    @property
    def size(self):
        return sum(sum(topic.sizes) for topic in self.topics.values())

    @property
    def is_over_limit(self):
        return self.size > self._capacity
