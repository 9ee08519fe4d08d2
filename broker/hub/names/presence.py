"""Who is online, of the spokes that want that known, and their wills.

One rule: a NodeId is offline when the last of its connections that said ``hub.presence`` has said goodbye, or has been
gone for ``after`` seconds; then, and without a goodbye only, its will is published. After a restart that time begins
anew. Other hubs of the realm are asked first: who has moved to one of them leaves no will.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any, Final

from broker.clock import Clock
from broker.errors import TopicError
from broker.hub.access.admission import Admission
from broker.hub.names.author import Author
from broker.hub.part import Agenda, Part
from broker.hub.session import Session
from broker.hub.sessions import Sessions
from broker.hub.store.kept import Kept
from broker.protocol.codec import decode, encode
from broker.protocol.names.messages import MAX_WILL, Presence
from broker.protocol.topics.names import check_topic
from broker.protocol.wire import PRESENCE

__all__ = ["Presences"]

KIND: Final = "presence"
MAX_PRESENT: Final = 20_000
"""NodeIds that are online or waited for: as many as there can be connections."""
ASKING: Final = 1.0
"""Seconds for other hubs to say that a spoke is with them."""


@dataclass(slots=True)
class _Present:
    name: str
    after: float
    will: str | None
    connections: set[int] = field(default_factory=set)
    asked: bool = False


class Presences(Part):
    """See the module."""

    def __init__(
        self, kept: Kept, author: Author, sessions: Sessions, admission: Admission, agenda: Agenda, clock: Clock
    ) -> None:
        self._kept, self._author, self._sessions, self._admission = kept, author, sessions, admission
        self._clock = clock
        self._present = {node_id: _Present(*record) for node_id, record in kept.records(KIND).items()}
        self._away = {node_id: clock.monotonic() + one.after for node_id, one in self._present.items()}
        self.controls = {"hub.presence": self._said}
        if self._away:
            agenda.touch(self)

    def _said(self, session: Session, detail: Any) -> None:
        if session.hub:
            self._from_hub(session, detail)
        elif (said := Presence.read(detail)).online:
            self._online(session, said)
        elif self._last_of(session):
            self._offline(session.node_id, will=False)

    def _online(self, session: Session, said: Presence) -> None:
        node_id, before = session.node_id, self._present.get(session.node_id)
        if before is None and (len(self._present) >= MAX_PRESENT or self._kept.full):
            self._sessions.complain(session.peer, "LIMIT", "no room for this spoke's presence and will", None)
            return
        will = said.will if said.will is not None and self._allowed(session, said.will) else None
        connections = {session.peer, *(before.connections if before else ())}
        self._present[node_id] = _Present(session.name, said.after, will, connections)
        self._away.pop(node_id, None)
        self._kept.put(KIND, node_id, [session.name, said.after, will])
        if before is None:
            session.events += 1  # it counts against its rate, as what it publishes itself does
            self._tell(node_id, session.name, online=True)

    def _allowed(self, session: Session, will: str) -> bool:
        topic, detail, _ = decode(will.encode())
        try:
            check_topic(topic)
            if len(encode(topic, detail)) > MAX_WILL:
                raise TopicError(f"it has more than {MAX_WILL} bytes", code="LIMIT")
            if not session.grant.may("publish", topic):
                raise TopicError(session.grant.denial("publish", topic), code="ACCESS_DENIED")
        except TopicError as error:
            self._sessions.complain(session.peer, error.code, f"the will is not taken: {error}", None)
            return False
        return True

    def _from_hub(self, session: Session, detail: Any) -> None:
        match detail:
            case {"missed": str(node_id)} if node_id in self._present and node_id not in self._away:
                self._sessions.send(session.peer, "hub.presence", {"here": node_id})
            case {"here": str(node_id)} if node_id in self._away:
                self._offline(node_id, will=False)

    def gone(self, session: Session, code: int | None, reason: str) -> None:
        if self._last_of(session):
            self._away[session.node_id] = self._clock.monotonic() + self._present[session.node_id].after

    def _last_of(self, session: Session) -> bool:
        """It counts no more. Whether it was the last that did."""
        one = self._present.get(session.node_id)
        if one is None or session.peer not in one.connections:
            return False
        one.connections.remove(session.peer)
        return not one.connections

    def tick(self, now: float) -> None:
        hubs = list(self._sessions.hubs())
        for node_id in [node_id for node_id, due in self._away.items() if due <= now]:
            if not hubs or self._present[node_id].asked:
                self._offline(node_id, will=True)
                continue
            self._present[node_id].asked, self._away[node_id] = True, now + ASKING
            for hub in hubs:
                self._sessions.send(hub.peer, "hub.presence", {"missed": node_id})

    def settle(self, now: float) -> float | None:
        return min(self._away.values(), default=None)

    def _offline(self, node_id: str, *, will: bool) -> None:
        one = self._present.pop(node_id)
        self._away.pop(node_id, None)
        self._kept.put(KIND, node_id, None)
        if will and one.will is not None and node_id not in self._admission.policy.deny:
            topic, detail, _ = decode(one.will.encode())
            if self._admission.grant(node_id).may("publish", topic):
                self._publish(topic, detail, will=node_id)
        self._tell(node_id, one.name, online=False)

    def _tell(self, node_id: str, name: str, *, online: bool) -> None:
        """Presence takes no scope, so it ends no topic of users: only that of somebody who is offline."""
        if self._author.has_room(PRESENCE + node_id, self._is_offline):
            self._publish(PRESENCE + node_id, {"id": node_id, "name": name, "online": online})

    def _is_offline(self, topic: str) -> bool:
        return topic.startswith(PRESENCE) and topic.removeprefix(PRESENCE) not in self._present

    def _publish(self, topic: str, detail: Any, **meta: Any) -> None:
        at = round(self._clock.time() * 1000)
        self._author.publish(topic, lambda own: encode(topic, detail, {**own, "ts": at, **meta}))
