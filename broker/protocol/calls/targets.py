"""Finds the one spoke that a call names as its ``target``, at any hub of the cluster.

Rules:

1. A NodeId matches only that NodeId, and a recorded name only the NodeId that holds it, whoever claims either.
2. Any other name matches the spokes that claim it in ``hub.register``. If they have several NodeIds it is ambiguous,
   whatever they offer and even if one is silent.
3. Of a NodeId's connections that offer the operation, the newest responsive one gets the call. An absent one gets
   none, so that the caller knows that the call has not run.
4. Only a caller that may list the spokes learns why none was found.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from broker.protocol.address import NODE_ID
from broker.protocol.calls.answering import CallRefused
from broker.protocol.calls.caller import check_target
from broker.protocol.calls.records import CallPeer, Peer
from broker.protocol.liveness import Liveness
from broker.protocol.registration import MAX_OPERATION_ID

__all__ = ["Targets"]


class Targets:
    """The connections of the cluster's spokes, by NodeId and by claimed name.

    ``holder_of`` returns the NodeId that holds a recorded name, or None. ``may_list`` returns whether a caller may list
    the spokes. ``on_absent`` is told the operation of each call that fails because its target is not connected.
    """

    def __init__(
        self,
        holder_of: Callable[[str], str | None] = lambda name: None,
        may_list: Callable[[Peer], bool] = lambda caller: True,
        on_absent: Callable[[str], None] = lambda operation: None,
    ) -> None:
        self._holder_of = holder_of
        self._may_list = may_list
        self._on_absent = on_absent
        self._by_key: dict[str, tuple[CallPeer, ...]] = {}

    def add(self, spoke: CallPeer) -> None:
        """Enter a connection under its NodeId and its name. Remove it before either changes."""
        for key in _keys(spoke):
            self._by_key[key] = (*self._by_key.get(key, ()), spoke)

    def remove(self, spoke: CallPeer) -> None:
        for key in _keys(spoke):
            if spoke in (known := self._by_key.get(key, ())):
                at = known.index(spoke)
                self._by_key[key] = known[:at] + known[at + 1 :]
                if len(known) == 1:
                    del self._by_key[key]

    def connections_of(self, node_id: str) -> tuple[CallPeer, ...]:
        return self._by_key.get(node_id, ())

    def find_again(self, node_id: str, operation: str) -> CallPeer | None:
        """Return the connection that gets a returned call, whose target may have moved to another hub."""
        present = [one for one in self.connections_of(node_id) if one.liveness is not Liveness.ABSENT]
        offering = [one for one in present if operation in one.operations]
        return min(reversed(offering), key=lambda one: one.liveness, default=None)

    def find(self, caller: Peer, request: dict[str, Any], *, knows_all_hubs: bool) -> CallPeer:
        """Return the connection that gets a ``call.requested`` with a ``target``, or raise CallRefused."""
        operation = request["operationId"]
        target = _parse_target(request)
        holder = target.lower() if NODE_ID.fullmatch(target) else self._holder_of(target)
        node_ids = {holder} if holder else {one.node_id for one in self._by_key.get(target, ())}
        present = [one for id in node_ids for one in self._by_key.get(id, ()) if one.liveness is not Liveness.ABSENT]
        offering = [one for one in present if operation in one.operations]
        operation = operation[:MAX_OPERATION_ID]
        if not present and len(node_ids) < 2:
            self._on_absent(operation)
        if not offering and not self._may_list(caller):
            message = f"no connected spoke {target!r} offers {operation}"
            raise CallRefused("OPERATION_NOT_FOUND", message, {"retryable": True})
        if len(node_ids) > 1:
            message = f"{target!r} is ambiguous: several spokes claim this name; call one by its NodeId"
            raise CallRefused("VALIDATION_ERROR", message, {"reason": "ambiguous"})
        if offering:
            return min(reversed(offering), key=lambda one: one.liveness)
        if present:
            reason = "not_offered"
            problem = f"is connected, but does not offer {operation}"
        elif node_ids:
            reason = "offline"
            problem = "is offline"
        else:
            reason = "unknown"
            problem = "is unknown: no connected spoke claims this name, and it is not recorded"
        if not present and not knows_all_hubs:
            problem += "; it may be at a hub of the cluster that this hub cannot call"
        # A spoke that offers nothing may be starting or draining.
        details = {"reason": reason, "retryable": not any(one.operations for one in present)}
        raise CallRefused("OPERATION_NOT_FOUND", f"{target!r} {problem}", details)


def _keys(spoke: CallPeer) -> tuple[str, ...]:
    return (spoke.node_id, spoke.name) if spoke.name and not NODE_ID.fullmatch(spoke.name) else (spoke.node_id,)


def _parse_target(request: dict[str, Any]) -> str:
    if request.get("all") or "again" in request:
        raise CallRefused("VALIDATION_ERROR", "target cannot be combined with all or again")
    try:
        return check_target(request["operationId"], request["target"])
    except (TypeError, ValueError) as error:
        raise CallRefused("VALIDATION_ERROR", str(error)) from None
