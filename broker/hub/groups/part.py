"""The door to names: who may subscribe to a name's patterns may be a member; administrators change it.

Not here: what a name does (names.py).
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

from broker.errors import AccessDenied, TopicError
from broker.hub.admin import WHO_MAY
from broker.hub.access.admission import Admission
from broker.hub.calls.listings import Listings, keyed
from broker.hub.calls.operations import HubOperations
from broker.hub.part import Part
from broker.hub.session import Session
from broker.hub.sessions import Sessions
from broker.hub.replication.dealers import Dealers
from broker.protocol.groups.messages import REJOIN, Join, Report, Standing, check_name
from broker.protocol.topics.patterns import check_pattern
from broker.transport import TOPICS, Transport

__all__ = ["ONE_HUB", "NameMessages"]

log = logging.getLogger("broker.hub")

ONE_HUB = "names and several hubs go together only with a Redis store: each hub would deal every event"


@dataclass(slots=True, eq=False)
class _Connection:
    """A `names.Peer`."""

    session: Session
    transport: Transport

    @property
    def node_id(self) -> str:
        return self.session.node_id

    @property
    def label(self) -> str:
        return self.session.name

    def send(self, frames: list[bytes]) -> bool:
        return self.transport.send(self.session.peer, frames, TOPICS)


class NameMessages(Part):
    """``rivals``: whether there are other hubs that would deal the same events."""

    def __init__(
        self,
        names: Dealers,
        transport: Transport,
        sessions: Sessions,
        admission: Admission,
        operations: HubOperations,
        listings: Listings,
        *,
        rivals: Callable[[], bool],
    ) -> None:
        self._names, self._transport, self._sessions = names, transport, sessions
        self._admission, self._rivals = admission, rivals
        self._connections: dict[int, _Connection] = {}
        self.controls = {"topic.join": self._join, "topic.handled": self._handled}
        listings.add("names", "subscriptions with a name, and what waits", lambda after: keyed(names.rows())(after))
        what = "rewinds or deletes a consumer group, redelivers its dead letters, or accepts a loss (administrators)"
        operations.add("hub.name", what, self._change, kind="mutation")

    def gone(self, session: Session, code: int | None, reason: str) -> None:
        if (connection := self._connections.pop(session.peer, None)) is not None:
            self._names.left(connection)

    def access_changed(self, sessions: Sequence[Session]) -> None:
        """Their members pass the door again."""
        for session in sessions:
            if (connection := self._connections.get(session.peer)) is not None:
                self._names.left(connection)
                connection.send([Standing("", code=REJOIN).frame()])

    def _connection(self, session: Session) -> _Connection:
        return self._connections.setdefault(session.peer, _Connection(session, self._transport))

    def _join(self, session: Session, detail: Any) -> None:
        join = Join.read(detail)
        try:
            check_name(join.name)
            for pattern in join.topics:
                check_pattern(pattern)
                if not session.grant.may("subscribe", pattern):
                    self._sessions.deny(session, "subscribe", pattern)
                    raise AccessDenied(session.grant.denial("subscribe", pattern))
            if self._rivals():
                raise TopicError(ONE_HUB, code="NOT_KEPT")
        except (TopicError, AccessDenied) as error:
            self._sessions.queue(session.peer, Standing(join.member, code=error.code, why=str(error)).frame())
        else:
            self._names.join(self._connection(session), join)

    def _handled(self, session: Session, detail: Any) -> None:
        self._names.handled(self._connection(session), Report.read(detail))

    def _change(self, input: Any, caller: str) -> Any:
        if not self._admission.policy.administers(caller):
            raise AccessDenied(WHO_MAY.format("hub.name"))
        answer = self._names.change(input)
        log.info("hub.name by %s: %s", caller[:10], input)
        return answer
