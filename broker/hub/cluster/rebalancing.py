"""The operation ``hub.rebalance``, which moves one batch of spokes from the fuller hubs to the emptier ones.

The hub that is called counts the spokes of all hubs (the query ``balance``), plans the batch, and has each hub send
``hub.leaving`` to its part of it (``shed``). The caller asks for each batch, so nothing goes on after it has stopped.
"""

from __future__ import annotations

import logging
from collections import Counter, defaultdict
from collections.abc import Callable
from concurrent.futures import Future
from dataclasses import dataclass
from functools import partial
from random import Random
from typing import Annotated, Any, Final, NamedTuple

from pydantic_core import ValidationError

from broker.errors import AccessDenied, ValidationFailed
from broker.hub.access.admission import Admission
from broker.hub.admin import ADMINS_ONLY
from broker.hub.calls.operations import HubOperations
from broker.hub.cluster_queries import Answers, ClusterQueries, Row
from broker.hub.cluster_state import Cluster
from broker.hub.component import Component
from broker.hub.session import Session
from broker.hub.sessions import Sessions
from broker.protocol.balance import Route, plan_moves
from broker.protocol.liveness import Liveness
from broker.protocol.schema import Field, validator
from broker.protocol.values import describe_validation_error
from broker.protocol.wire import LEAVING, MAX_REBALANCE_BATCH, PINNED, REBALANCE
from broker.runtime.clock import Clock
from broker.transport import Transport

__all__ = ["Rebalancer"]

log = logging.getLogger("broker.hub")

MOVE_TIMEOUT: Final = 25.0
"""Seconds after which a spoke that has not answered counts as staying. It dials for 4 s and then waits for 20 s."""


@dataclass(frozen=True)
class _Input:
    limit: Annotated[int, Field(ge=0, le=MAX_REBALANCE_BATCH)] = 0
    elapsed: Annotated[float, Field(ge=0)] = 0.0
    """Seconds since the caller began. A move that was started within them and has failed is not tried again."""


class _Move(NamedTuple):
    target: str
    route: Route
    asked_at: float


class Rebalancer(Component):
    """The hub component that answers ``hub.rebalance``, and follows the moves of this hub's spokes.

    Args:
        not_ready: Returns why this hub should get no spokes, or None.
        has_calls: Returns whether a connection has open calls, in either direction.
        end_subscriptions: Stops serving events and files on a connection.
    """

    def __init__(
        self,
        transport: Transport,
        sessions: Sessions,
        cluster: Cluster,
        admission: Admission,
        queries: ClusterQueries,
        operations: HubOperations,
        clock: Clock,
        rng: Random,
        *,
        not_ready: Callable[[], str | None],
        has_calls: Callable[[int], bool],
        end_subscriptions: Callable[[Session], None],
    ) -> None:
        self._transport = transport
        self._sessions = sessions
        self._cluster = cluster
        self._admission = admission
        self._queries = queries
        self._clock = clock
        self._rng = rng
        self._not_ready = not_ready
        self._has_calls = has_calls
        self._end_subscriptions = end_subscriptions
        self._moves: dict[int, _Move] = {}
        """The moves under way, by connection."""
        self._failures: dict[int, dict[str, float]] = {}
        """By connection and target, when the last move that failed was started."""
        self._left: set[int] = set()
        """The connections of spokes that have moved, and only finish their calls here."""
        self._routes: dict[tuple[str, bool], Route] = defaultdict(Route)
        """By target, and by whether the spokes use WebSocket, which reaches other hubs than QUIC does."""
        self._uses_websocket: dict[int, bool] = {}
        self._moved = 0
        operations.add(REBALANCE, "Move spokes to emptier hubs (administrators)", self._answer, kind="mutation")
        queries.serve("balance", lambda request, _: (self._count(request), ()))
        queries.serve("shed", lambda request, _: ({"asked": self._shed(request)}, ()))

    # The hub that is called.

    def _answer(self, input: Any, caller: str) -> Future[Row | Future[Row]]:
        if not self._admission.policy.is_admin(caller):
            raise AccessDenied(ADMINS_ONLY.format(action="move spokes", id=REBALANCE))
        try:
            given: _Input = validator(_Input).validate_python({} if input is None else input)
        except ValidationError as error:
            raise ValidationFailed(f"{REBALANCE}: {describe_validation_error(error)}") from None
        request = {"caller": caller, "elapsed": given.elapsed}
        return self._queries.ask("balance", request, partial(self._on_counts, request, given.limit), always=True)

    def _on_counts(self, request: Row, limit: int, answers: Answers) -> Row | Future[Row]:
        rows = {hub: answer.info for hub, answer in answers.by_hub.items()}
        rows[self._queries.own_id] = self._count(request)
        movable = {hub: row.pop("movable") for hub, row in rows.items()}
        hubs = [{"node_id": hub, "name": self._queries.name_of(hub), **row} for hub, row in rows.items()]
        output = {"hubs": hubs, "unanswered": answers.unanswered, "asked": 0}
        if any(row["moving"] for row in hubs):  # two hubs may be counting the same spoke
            return output
        counts = {hub: row["spokes"] for hub, row in rows.items() if not row["not_ready"]}
        moves = plan_moves(counts, movable, limit)
        if not any(moves.values()):
            return output
        # A list of numbers for each hub fits into the smallest frame, which a table of NodeIds would not.
        table = {source: [moves[source][target] for target in sorted(moves)] for source in moves}
        request = request | {"moves": table}
        asked_here = self._shed(request)

        def add_asked(others: Answers) -> Row:
            return output | {"asked": asked_here + sum(one.info["asked"] for one in others.by_hub.values())}

        return self._queries.ask("shed", request, add_asked, always=True)

    # Every hub.

    def _count(self, request: Row) -> Row:
        """Return this hub's row of the output, with the number of spokes that can be sent to each other hub."""
        self._expire()
        since = self._clock.monotonic() - request["elapsed"]
        spokes = self._spokes(request["caller"])
        free = [one for one in spokes if not _reason_to_stay(one)]
        staying = Counter(filter(None, map(_reason_to_stay, spokes)))
        staying["failed"] = sum(max(times.values()) > since for times in self._failures.values())
        targets = [] if self._moves else self._queries.other_hubs()  # nothing is planned while spokes move
        return {
            "spokes": len(spokes),
            "moving": len(self._moves),
            "moved": self._moved,
            "staying": {reason: count for reason, count in staying.items() if count},
            "not_ready": self._not_ready(),
            "movable": {target: len(self._candidates(free, target, since)) for target in targets},
        }

    def _shed(self, request: Row) -> int:
        """Tell this hub's part of a batch to move, and return the number of those spokes."""
        counts = request["moves"].get(self._queries.own_id, ())
        if not any(counts) or self._moves or self._not_ready():  # another caller, or a drain, may have come first
            return 0
        now = self._clock.monotonic()
        free = [one for one in self._spokes(request["caller"]) if not _reason_to_stay(one)]
        self._rng.shuffle(free)  # or one site behind a firewall could make a route look closed
        free.sort(key=lambda one: self._has_calls(one.peer))  # open calls keep their connection here
        for target, count in zip(sorted(request["moves"]), counts, strict=True):
            for session in self._candidates(free, target, now - request["elapsed"])[:count]:
                route = self._routes[target, self._is_websocket(session.peer)]
                self._moves[session.peer] = _Move(target, route, now)
                self._sessions.send(session.peer, LEAVING, {"hubs": [target]})
        log.info("administrator %s sends %d spoke(s) to other hubs", request["caller"][:10], len(self._moves))
        return len(self._moves)

    def _spokes(self, caller: str) -> list[Session]:
        """Return the connections that count. The caller's do not, because each run may come through another hub."""
        return [
            one
            for one in self._sessions.values()
            if one.registered and not one.is_hub and not one.closing
            if one.node_id != caller and one.peer not in self._left
        ]

    def _candidates(self, free: list[Session], target: str, since: float) -> list[Session]:
        """Return the spokes that may reach a hub, as far as the failures after the time ``since`` show."""
        given_up = {websocket for websocket in (False, True) if self._routes[target, websocket].is_given_up(since)}
        excluded = {peer for peer, times in self._failures.items() if times.get(target, since) > since}
        excluded.update(self._moves)
        if given_up:
            free = [one for one in free if self._is_websocket(one.peer) not in given_up]
        return [one for one in free if one.peer not in excluded]

    def _is_websocket(self, peer: int) -> bool:
        if peer not in self._uses_websocket:
            stats = self._transport.stats(peer)
            self._uses_websocket[peer] = stats is not None and stats.path == "websocket"
        return self._uses_websocket[peer]

    def _expire(self) -> None:
        """Give up the moves that take too long, and forget the routes to hubs that have gone."""
        now = self._clock.monotonic()
        for peer, move in list(self._moves.items()):
            if now >= move.asked_at + MOVE_TIMEOUT:
                self.on_stayed(self._sessions[peer])
        for target, is_websocket in list(self._routes):
            if target not in self._cluster.others:
                del self._routes[target, is_websocket]

    # The outcomes of moves.

    def on_moved(self, session: Session) -> None:
        """Handle a spoke's sign that it now works at another hub."""
        move = self._moves.pop(session.peer, None)
        failures = self._failures.pop(session.peer, None)  # it may have moved after the timeout
        if move is None and failures is None:
            return
        if move is not None:
            move.route.on_moved(move.asked_at)
        self._moved += 1
        self._left.add(session.peer)
        # A stream can keep this connection open for days, and its subscriptions would count as ever further behind.
        if self._has_calls(session.peer):
            self._end_subscriptions(session)

    def on_stayed(self, session: Session) -> None:
        """Handle a spoke that has not reached the other hub."""
        if (move := self._moves.pop(session.peer, None)) is not None:
            move.route.on_failed(move.asked_at)
            earlier = self._failures.get(session.peer, {})
            current = {hub: at for hub, at in earlier.items() if hub in self._cluster.others}
            self._failures[session.peer] = current | {move.target: move.asked_at}

    def on_disconnected(self, session: Session, code: int | None, reason: str) -> None:
        self.on_stayed(session)
        self._failures.pop(session.peer, None)
        self._uses_websocket.pop(session.peer, None)
        self._left.discard(session.peer)


def _reason_to_stay(session: Session) -> str | None:
    """Return why a spoke is not asked to move, or None if it can be."""
    capabilities = session.registration.capabilities
    if PINNED in capabilities or not session.incoming:
        return "pinned"
    if LEAVING not in capabilities:
        return "unsupported"
    return None if session.liveness is Liveness.RESPONSIVE else "silent"
