"""Keeps apart what several programs with one key have of a topic, so that the worst of them counts.

Usually a NodeId's reports go into its own record. While two of its connections follow a topic, each one's go into a
record of that connection, and the NodeId's record stands still. A program that has said nothing of an event has what
that record says. When one of them ends, its record is dropped: a program that no longer exists overrules nobody. The
record of the last one is added to the NodeId's.

On a topic of files only the receivers are compared, because an ordinary subscriber installs nothing.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from itertools import islice

from broker.hub.reports.members import Members, connection_status
from broker.hub.session import Session
from broker.hub.sessions import Sessions
from broker.protocol.liveness import Liveness
from broker.protocol.reports.files import FileReceipt
from broker.protocol.reports.message import SequenceKey
from broker.protocol.reports.positions import PositionTable, Reading, program_record
from broker.protocol.reports.receipts import severity

__all__ = ["Programs"]


class Programs:
    """Chooses the record of a `PositionTable` that a report goes into, and the one that a receipt comes from."""

    def __init__(self, sessions: Sessions, members: Members, positions: PositionTable) -> None:
        self._sessions = sessions
        self._members = members
        self._positions = positions
        self._records: dict[str, dict[str, set[int]]] = {}
        """By NodeId and topic, the connections that have a record of their own."""

    def _following(self, node_id: str, topic: str) -> Iterator[Session]:
        has_files = self._positions.file(node_id, topic) is not None
        sessions = self._sessions.by_node.get(node_id, {}).values()
        return (one for one in sessions if self._members.follows(one, topic, as_receiver=has_files))

    def record_for(self, session: Session, topic: str) -> str:
        """Return the record for a connection's report on a topic."""
        node_id = session.node_id
        if all(one is session for one in self._following(node_id, topic)):
            return node_id
        self._records.setdefault(node_id, {}).setdefault(topic, set()).add(session.peer)
        return program_record(node_id, session.peer)

    def on_stopped(self, session: Session, now: float, *, has_ended: bool) -> int:
        """Update the records after a connection has stopped following something. Return the number evicted."""
        node_id = session.node_id
        evicted = 0
        topics = self._records.get(node_id, {})
        for topic, peers in list(topics.items()):
            following = (one.peer for one in self._following(node_id, topic) if not (has_ended and one is session))
            remaining = list(islice(following, 2))
            if len(remaining) < 2:
                (last,) = remaining or [session.peer]
                evicted += self._positions.merge(program_record(node_id, last), node_id, topic, now)
                ended = topics.pop(topic)
            else:
                has_files = self._positions.file(node_id, topic) is not None
                goes_on = not has_ended and self._members.follows(session, topic, as_receiver=has_files)
                ended = set() if goes_on else {session.peer}
                peers -= ended
            for peer in ended:
                self._positions.discard(program_record(node_id, peer), topic)
        if not topics:
            self._records.pop(node_id, None)
        return evicted

    def file_receipts(self, only: Iterable[str] | None) -> dict[str, tuple[FileReceipt, ...]]:
        """Return the receipts to save, of all NodeIds or ``only`` these. A program's own outdates its NodeId's."""
        saved = self._positions.files(only)
        for node_id in saved.keys() & self._records.keys():
            saved[node_id] = tuple(self._to_save(node_id, one) for one in saved[node_id])
        return saved

    def _to_save(self, node_id: str, known: FileReceipt) -> FileReceipt:
        peers = self._records[node_id].get(known.topic, ())
        own = (self._positions.file(program_record(node_id, peer), known.topic) for peer in peers)
        later = [one.after(known) for one in own if one is not None and one.replaces(known)]
        return max(later, key=lambda one: (not one.is_installed, one.at), default=known)

    def worst(self, node_id: str, key: SequenceKey, first: int, last: int) -> Reading | None:
        """Return the worst reading among a NodeId's programs, or None unless several follow the topic."""
        if len(self._sessions.by_node.get(node_id, ())) < 2:
            return None
        if len(sessions := list(self._following(node_id, key[0]))) < 2:
            return None
        live = [one for one in sessions if one.liveness is not Liveness.ABSENT] or sessions
        # Of equal ones, one that has spoken counts, or else the oldest: the others may only have inherited its status.
        readings = (self._read(one, key, first, last) for one in live)
        worst = max(readings, key=lambda one: (one.has_failed, severity(one.status), one.record != node_id))
        # The NodeId was a member before, so it is late only if its own record says so.
        return worst._replace(status="missed") if worst.status == "late" and worst.record != node_id else worst

    def _read(self, session: Session, key: SequenceKey, first: int, last: int) -> Reading:
        positions = self._positions
        node_id = session.node_id
        record = program_record(node_id, session.peer)
        if positions.file(node_id, key[0]) is not None:
            state = positions.file_state(record, key[0])
            if state is None or not (state.receipt.last or state.progress):
                record = node_id
        elif (own := positions.get(record, key)) is None or (
            own.outcome(first, last) == "late" and positions.outcome(node_id, key, first, last)
        ):
            record = node_id
        outcome = positions.outcome(record, key, first, last)
        has_failed = outcome != "received" and positions.has_failed(record, key, first, last)
        return Reading(record, session.name, outcome or connection_status(session), has_failed)
