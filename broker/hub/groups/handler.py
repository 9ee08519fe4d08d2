"""Checks access to consumer groups: a spoke may join one if it may consume from it and subscribe to its patterns;
administrators change it."""

from __future__ import annotations

import logging
from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Any

from broker.errors import AccessDenied, TopicError
from broker.hub.access.admission import Admission
from broker.hub.admin import ADMINS_ONLY
from broker.hub.calls.listings import Listings, rows_from_dict
from broker.hub.calls.operations import HubOperations
from broker.hub.component import AccessChange, Component
from broker.hub.groups.coordinator_proxy import CoordinatorProxy
from broker.hub.session import Session
from broker.hub.sessions import Sessions
from broker.protocol.access.policy import Action
from broker.protocol.groups.messages import REJOIN, GroupJoin, GroupStatus, MemberReport, check_group_name
from broker.protocol.liveness import Liveness
from broker.protocol.topics.patterns import check_pattern
from broker.transport import TOPICS, Transport

__all__ = ["GroupHandler"]

log = logging.getLogger("broker.hub")

MAX_REMEMBERED_RIGHTS = 1_000
"""The most names and patterns of consumer groups that are remembered for one connection. With that many, any change of
its permissions makes it join again."""


@dataclass(slots=True, eq=False)
class _LocalConnection:
    """Sends consumer group messages to a spoke that is connected to this hub. It implements `MemberConnection`."""

    session: Session
    transport: Transport
    rights: set[tuple[Action, str]] = field(default_factory=set)
    """The rights by which the connection has joined its groups."""

    def may_have_lost_access(self) -> bool:
        may = self.session.permissions.may
        return len(self.rights) >= MAX_REMEMBERED_RIGHTS or not all(may(action, name) for action, name in self.rights)

    @property
    def node_id(self) -> str:
        return self.session.node_id

    @property
    def label(self) -> str:
        return self.session.name

    @property
    def is_silent(self) -> bool:
        return self.session.liveness is not Liveness.RESPONSIVE

    def send(self, frames: list[bytes]) -> bool:
        return self.transport.send(self.session.peer, frames, TOPICS)


class GroupHandler(Component):
    """Handles spokes' messages about consumer groups, and offers the operations ``hub.name`` and ``hub.names``."""

    def __init__(
        self,
        groups: CoordinatorProxy,
        transport: Transport,
        sessions: Sessions,
        admission: Admission,
        operations: HubOperations,
        listings: Listings,
    ) -> None:
        self._groups = groups
        self._transport = transport
        self._sessions = sessions
        self._admission = admission
        self._connections: dict[int, _LocalConnection] = {}
        self.controls = {"topic.join": self._on_join, "topic.handled": self._on_report}
        listings.add(
            "names", "List the consumer groups and their backlogs", lambda after: rows_from_dict(groups.rows())(after)
        )
        description = "Rewind or delete a consumer group, redeliver its dead letters, or accept a loss (administrators)"
        operations.add("hub.name", description, self._change, kind="mutation")

    def on_disconnected(self, session: Session, code: int | None, reason: str) -> None:
        if (connection := self._connections.pop(session.peer, None)) is not None:
            self._groups.on_member_disconnected(connection)

    def awaited(self) -> Iterable[int]:
        return self._connections

    def on_liveness_changed(self, session: Session, before: Liveness) -> None:
        """Treat the members of an absent spoke as disconnected, and make them join again when it is heard."""
        if (connection := self._connections.get(session.peer)) is None:
            return
        if session.liveness is Liveness.ABSENT:
            self._groups.on_member_disconnected(connection)
        elif before is Liveness.ABSENT:
            self._sessions.queue(session.peer, GroupStatus("", code=REJOIN).frame())
        else:
            self._groups.on_silence_changed(connection)

    def on_access_changed(self, change: AccessChange) -> None:
        """Make the consumer group members on these connections join again if they have lost a group or a topic, so
        that their permissions are checked."""
        for session in change.sessions:
            if (connection := self._connections.get(session.peer)) is not None and connection.may_have_lost_access():
                connection.rights.clear()
                self._groups.on_member_disconnected(connection)
                connection.send([GroupStatus("", code=REJOIN).frame()])

    def _connection(self, session: Session) -> _LocalConnection:
        return self._connections.setdefault(session.peer, _LocalConnection(session, self._transport))

    def _on_join(self, session: Session, detail: Any) -> None:
        join = GroupJoin.read(detail)
        rights: list[tuple[Action, str]] = [("subscribe", pattern) for pattern in join.topics]
        rights.append(("consume", join.name))
        try:
            check_group_name(join.name)
            for pattern in join.topics:
                check_pattern(pattern)
            for action, name in rights:
                if denial := session.permissions.check(action, name):
                    self._sessions.record_denial(session, action, name)
                    raise AccessDenied(denial)
        except (TopicError, AccessDenied) as error:
            self._sessions.queue(session.peer, GroupStatus(join.member, code=error.code, why=str(error)).frame())
        else:
            connection = self._connection(session)
            if len(connection.rights) < MAX_REMEMBERED_RIGHTS:
                connection.rights.update(rights)
            self._groups.join(connection, join)

    def _on_report(self, session: Session, detail: Any) -> None:
        self._groups.on_report(self._connection(session), MemberReport.read(detail))

    def _change(self, input: Any, caller: str) -> Any:
        if not self._admission.policy.is_admin(caller):
            raise AccessDenied(ADMINS_ONLY.format(action="change or delete a consumer group", id="hub.name"))
        answer = self._groups.change(input)
        log.info("administrator %s called hub.name with input %s", caller[:10], input)
        return answer
