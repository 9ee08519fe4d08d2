"""Notices a store that was put back from an older copy, by the stamps of returning spokes (protocol/log/stamp.py).

A *witness* is a spoke with a stamp that the store has not reached. One witness is enough, so not every spoke needs
every stamp. Each gets one when it connects. After that, a few get a new one in each *round*: first those that took part
in the latest commits, whose lines are in use anyway, and once a minute any others.

What the hub does about a restore is in losses.py.
"""

from __future__ import annotations

import hmac
from collections.abc import Collection, Iterator, Sequence
from itertools import chain, islice
from typing import Final

from broker.hub.component import Component, Scheduler
from broker.hub.history.losses import Losses
from broker.hub.session import Session
from broker.hub.sessions import Sessions
from broker.hub.store import StoredRun
from broker.hub.store.topic_store import StoreListener, TopicStore
from broker.protocol.log.stamp import Stamp, StampMessage
from broker.protocol.topics.patterns import SubscriptionTable
from broker.runtime.clock import Clock

__all__ = ["Witnesses"]

SPOKES_PER_ROUND: Final = 32
"""The most spokes that get a new stamp at a time. Sending one to all would add a packet to every small broadcast."""
ROUND_INTERVAL: Final = 1.0
"""The fewest seconds between two rounds."""
BYSTANDER_INTERVAL: Final = 60.0
"""The fewest seconds between two rounds that include spokes without a part in the commits. It costs an idle device at
most 0.3 MB a day."""


class Witnesses(Component, StoreListener):
    """The hub component that gives out stamps, and checks those that come back. The store must be persistent.

    Args:
        secret: Something that only the hub knows, or all hubs of its cluster, and that outlives a restore.
        readers: The tables of the connections that are sent a topic's events or files.
    """

    def __init__(
        self,
        sessions: Sessions,
        store: TopicStore,
        losses: Losses,
        scheduler: Scheduler,
        clock: Clock,
        *,
        secret: bytes,
        readers: Sequence[SubscriptionTable],
    ) -> None:
        self._sessions = sessions
        self._store = store
        self._losses = losses
        self._scheduler = scheduler
        self._readers = readers
        self._key = hmac.digest(secret, b"stamps", "sha256")
        self._changed: dict[str, str] = {}
        """Some of the topics that have changed since the last round, each with one of its publishers."""
        self._round_at = clock.monotonic()
        self._bystanders_at = self._round_at + BYSTANDER_INTERVAL
        self._bystanders_have = losses.stamp()
        self._rounds = 0
        self._is_purging = False
        self._suspects: dict[int, list[Stamp]] = {}
        """By connection, the stamps that wait for the store. A new stamp would replace the spoke's evidence."""
        self._is_checking = False
        store.add_listener(self)

    # Checking stamps.

    def on_registered(self, session: Session) -> None:
        if (texts := session.registration.stamps) is None or session.peer in self._suspects:
            return
        stamps = filter(None, (Stamp.unseal(text, self._key) for text in texts))
        if lacking := [one for one in stamps if self._losses.find_fork(one) is not None]:
            self._suspects[session.peer] = lacking
            self._check()
        elif (text := self._losses.stamp().seal(self._key)) not in texts:
            self._sessions.queue(session.peer, StampMessage(text).frame())

    def _check(self) -> None:
        """Judge the waiting stamps. On a shared log they may be from a hub that had seen more of it than this one."""
        if self._is_checking or not self._suspects:
            return
        self._is_checking = True
        suspects = dict(self._suspects)

        def judge() -> None:
            for stamp in chain.from_iterable(suspects.values()):
                self._losses.on_stamp(stamp)
            self._store.when_stored(release)  # until then, a crash would undo the record of the restore

        def release() -> None:
            self._is_checking = False
            self._give([peer for peer in suspects if self._suspects.pop(peer, None)])
            self._scheduler.schedule_flush(self)
            self._check()

        self._store.when_current(judge)

    def on_disconnected(self, session: Session, code: int | None, reason: str) -> None:
        self._suspects.pop(session.peer, None)

    # Giving out stamps.

    def on_log_advanced(self, runs: list[StoredRun]) -> None:
        if not self._changed:
            self._scheduler.schedule_flush(self)
        if len(self._changed) < SPOKES_PER_ROUND:
            for run in runs[:SPOKES_PER_ROUND]:
                self._changed[run.topic] = run.publisher

    def on_events_removed(self, topic: str) -> None:
        """Have a purge raise the version, because a restore would bring back what it has withdrawn."""
        stored = self._store.topics.get(topic)
        if self._is_purging or stored is None or stored.removal_reason != "purged":
            return

        def committed() -> None:
            self._is_purging = False
            self._changed[topic] = ""
            self._scheduler.schedule_flush(self)

        self._is_purging = True
        self._losses.confirm(committed)

    def flush(self, now: float) -> float | None:
        if self._changed and now >= self._round_at:  # at once, so that a stamp shares the packet of an acknowledgement
            self._round_at = now + ROUND_INTERVAL
            self._give(self._choose(self._participants()))
            self._changed.clear()
        if self._changed:
            return self._round_at
        if (stamp := self._losses.stamp()) != self._bystanders_have and now >= self._bystanders_at:
            self._bystanders_at = now + BYSTANDER_INTERVAL
            self._bystanders_have = stamp
            self._give(self._choose(self._in_turn(self._sessions)))
        return None if stamp == self._bystanders_have else self._bystanders_at

    def _participants(self) -> Iterator[int]:
        """Yield the connections that have read or published the changed topics. Readers come first, as they stay."""
        for topic in self._changed:
            for table in self._readers:
                yield from self._in_turn(table.match(topic))
        for publisher in self._changed.values():
            yield from self._sessions.by_node.get(publisher, ())

    def _in_turn(self, peers: Collection[int]) -> Iterator[int]:
        """Return some connections, and others in the next round, so that more of the fleet has a recent stamp."""
        start = self._rounds * SPOKES_PER_ROUND % (len(peers) or 1)
        return islice(chain(islice(peers, start, None), islice(peers, start)), SPOKES_PER_ROUND)

    def _choose(self, peers: Iterator[int]) -> Collection[int]:
        self._rounds += 1
        return list(dict.fromkeys(peers))[:SPOKES_PER_ROUND]  # a spoke may read several of the topics

    def _give(self, peers: Collection[int]) -> None:
        frame = StampMessage(self._losses.stamp().seal(self._key)).frame()
        for session in filter(None, map(self._sessions.get, peers)):
            if session.registration.stamps is not None and session.peer not in self._suspects:
                self._sessions.queue(session.peer, frame)
