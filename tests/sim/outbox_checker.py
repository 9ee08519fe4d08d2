"""Checks that the hub's store gets the events of each outbox and each publisher once and in order, across topics.

It knows what the applications added and published, what the hub refused or made wait, and what the disk gained. It
never asks a spoke. An event is identified by its number among all ``add`` and ``publish`` calls of the run.

An event may pass an earlier one of its outbox or publisher only if that is on another topic, which the hub has refused
or made wait. This excuse ends once the device has caught up with the topic. A slow or silent line is never an excuse.

An event with the ordering key of a waiting one must not pass it. So it waits too, and its topic with it, even if the
outbox never sends it to the hub meanwhile. A refused topic holds up no key.
"""

from collections import deque
from itertools import takewhile
from typing import NamedTuple

from tests.sim.world import Failure

__all__ = ["OutboxChecker", "Source"]


class Source(NamedTuple):
    """What keeps an order: an "outbox" over all processes of its host, or the "publisher" of one ``process``."""

    kind: str
    host: str
    process: str = ""

    def __str__(self):
        return f"the {self.kind} of {self.process or self.host}"


class OutboxChecker:
    """Raises `Failure` on a violation."""

    def __init__(self, count):
        self._count = count
        self._sources = []
        self._keys = []
        """The source and the ordering key of each event."""
        self._unstored = {}
        """By source and topic, the events that the disk has yet to get, oldest first."""
        self._newest_stored = {}
        self._waiting = set()
        self._refused = set()
        """The pairs of a host and a topic that others may pass."""
        self._waiting_keys = {}
        """By host, the oldest event that has waited with each key, until none of the host's topics waits."""

    def on_added(self, source, topic, key=None):
        """Record an ``add`` or ``publish`` call, and return the event's number."""
        number = len(self._sources)
        self._sources.append(source)
        self._keys.append(key)
        self._unstored.setdefault(source, {}).setdefault(topic, deque()).append(number)
        return number

    def on_made_wait(self, host, topic):
        self._count("events made to wait")
        self._waiting.add((host, topic))

    def on_refused(self, host, topic):
        self._count("refusals")
        self._refused.add((host, topic))

    def on_idle(self, host, process, unsettled):
        """End the excuses of the topics that have caught up, because a process has read all that the hub has said.

        The hub has yet to say more on the topics ``unsettled``.
        """
        sources = Source("outbox", host), Source("publisher", host, process)
        behind = {topic for one in sources for topic, numbers in self._unstored.get(one, {}).items() if numbers}
        for excused in (self._waiting, self._refused):
            excused -= {(host, topic) for _, topic in excused if topic not in behind | unsettled}
        if not self._has_waiting(host):
            self._waiting_keys.pop(host, None)

    def _has_waiting(self, host):
        return any(one == host for one, _ in self._waiting)

    def _follow_keys(self, source):
        """Count a topic as waiting if one of its events has the key of an earlier one that waits."""
        keys = self._waiting_keys.setdefault(source.host, {})
        unstored = self._unstored[source].items()
        keyed = ((number, topic) for topic, numbers in unstored for number in numbers if self._keys[number] is not None)
        for number, topic in sorted(keyed):
            key = self._keys[number]
            if keys.get(key, number) < number:
                self._waiting.add((source.host, topic))
            if (source.host, topic) in self._waiting:
                keys[key] = min(number, keys.get(key, number))

    def on_stored(self, topic, number):
        source = self._sources[number]
        unstored = self._unstored[source]
        if number not in unstored[topic]:
            raise Failure(f"twice: event {number} of {source} is stored again on {topic}")
        if self._has_waiting(source.host):
            self._follow_keys(source)
        passed = [(other, one) for other, numbers in unstored.items() for one in takewhile(number.__gt__, numbers)]
        for other, earlier in passed:
            if fault := self._find_fault(topic, number, other, earlier):
                pair = f"event {number} ({topic}) of {source} is stored before {earlier} ({other})"
                raise Failure(f"{source.kind} order: {pair}, {fault}")
        unstored[topic].popleft()
        self._count("passed a topic that was held back", bool(passed))
        self._count(f"{source.kind} order held across topics", self._newest_stored.get(source, topic) != topic)
        self._newest_stored[source] = topic

    def _find_fault(self, topic, number, other, earlier):
        """Return why an event may not pass an earlier one on the topic ``other``, or None if it may."""
        host = self._sources[number].host
        if other == topic:
            return "on the same topic"
        if (host, other) in self._refused:
            return None
        if (host, other) not in self._waiting:
            return "which the hub has neither refused nor made wait"
        if self._keys[number] is not None and self._keys[number] == self._keys[earlier]:
            return "which waits with the same key"
        return None

    def check_stored(self, survivors):
        """Check that the disk has got all events of the outboxes, and of the publisher processes ``survivors``."""
        for source, topics in self._unstored.items():
            for topic, numbers in topics.items():
                if numbers and (source.kind == "outbox" or source.process in survivors):
                    raise Failure(f"lost: event {numbers[0]} ({topic}) of {source} was never stored")
