"""Helpers for tests of the hub's call table: four peers, a table that they send messages to, and expected effects.

The fixture ``talk``, in which Ann calls and Bob provides, is in conftest.py.
"""

from __future__ import annotations

from typing import Any

from broker.protocol.calls.remote import OffersMessage
from broker.protocol.calls.table import CallEnded, CallLimits, CallTable, Effect, SendToPeer
from broker.protocol.registration import Kind, Operation, Registration

ANN, BOB, CARL, DORA = 1, 2, 3, 4
NAMES = {ANN: "ann", BOB: "bob", CARL: "carl", DORA: "dora"}
NOW_MS = 1_700_000_000_000.0
KINDS: dict[str, Kind] = {"get": "query", "put": "mutation", "watch": "subscription", "hub.ls": "query"}
LINK, SECOND_LINK = 10, 11


def offering(*ids: str) -> Registration:
    return Registration(operations=tuple(Operation(id, KINDS.get(id, "query")) for id in ids))


class TableRig:
    """A call table with a virtual clock. Each method delivers one peer's message and returns the hub's effects."""

    def __init__(self, **limits: Any):
        self.table = CallTable(CallLimits(**limits), leg_prefix="leg-")
        self.now = 1_000.0

    def join(self, peer: int, *ids: str) -> None:
        self.table.register(peer, f"id-{NAMES.get(peer, 'hub')}", NAMES.get(peer), offering(*ids))

    def request(self, peer: int, request_id: str, operation: str, **more: Any) -> list[Effect]:
        detail = {"requestId": request_id, "operationId": operation, **more}
        return self.table.on_requested(peer, {"id": f"id-{NAMES.get(peer)}"}, detail, self.now, NOW_MS)

    def leg(self, peer: int, request_id: str, operation: str, **more: Any) -> str:
        """Send a request, and return the id of the single leg that the hub creates for it."""
        (effect,) = self.request(peer, request_id, operation, **more)
        assert isinstance(effect, SendToPeer)
        assert effect.type == "call.requested"
        return str(effect.detail["requestId"])

    def send(self, peer: int, verb: str, request_id: str, **more: Any) -> list[Effect]:
        handle = getattr(self.table, f"on_{verb}")
        effects: list[Effect] = handle(peer, {"requestId": request_id, **more}, self.now)
        return effects

    def empty(self) -> bool:

        return (len(self.table), self.table.legs, any_peer_has_calls(self.table)) == (0, 0, False)


def responded(peer: int, request_id: str, output: Any = None, **more: Any) -> SendToPeer:
    return SendToPeer(peer, "call.responded", {"requestId": request_id, "output": output, **more})


def completed(peer: int, request_id: str, **more: Any) -> SendToPeer:
    return SendToPeer(peer, "call.completed", {"requestId": request_id, **more})


def aborted(peer: int, leg: str, reason: str) -> SendToPeer:
    return SendToPeer(peer, "call.aborted", {"requestId": leg, "reason": reason})


def error(peer: int, request_id: str, code: str, message: str, **more: Any) -> SendToPeer:
    return SendToPeer(peer, "call.error", {"requestId": request_id, "code": code, "message": message, **more})


def ended(operation: str, code: str, caller: int, answerer: int | None, seconds: float = 0.0) -> CallEnded:
    return CallEnded(operation, KINDS[operation], code, seconds, caller, answerer)


def responder_json(peer: int) -> dict[str, Any]:
    return {"id": f"id-{NAMES[peer]}", "name": NAMES[peer]}


def code_of(effects: list[Effect]) -> tuple[Any, Any]:
    send = effects[0]
    assert isinstance(send, SendToPeer)
    return send.detail.get("code"), send.detail.get("details")


def queued_deadlines(table: CallTable) -> int:
    """Return the size of the table's deadline queue, including stale entries of ended calls."""
    return len(table._deadlines)


def remembered_aborts(table: CallTable) -> int:
    return len(table._aborted)


def any_peer_has_calls(table: CallTable) -> bool:
    """Return whether any peer still has a call or a leg recorded."""
    return any(peer.calls or peer.legs for peer in table._peers.values())


def with_link(rig: TableRig, link: int = LINK, *, is_preferred: bool = True, **offers) -> TableRig:
    rig.join(ANN)
    rig.table.register(link, "id-other", None, Registration())
    rig.table.add_link(link, "other", is_preferred=is_preferred)
    fields = {"spoke": 7, "id": "id-far", "operations": {"get": "query", "watch": "subscription"}} | offers
    rig.table.on_offers(link, OffersMessage(**fields), rig.now)
    rig.table.on_offers(link, OffersMessage(), rig.now)
    return rig


def messages(effects) -> list[tuple[int, str]]:
    return [(effect.peer, effect.type) for effect in effects if isinstance(effect, SendToPeer)]
