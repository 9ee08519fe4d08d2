"""Administration while the hub runs: hub.invite, hub.ban, hub.unban, hub.kick, hub.admissions, hub.dial, hub.undial,
hub.dials.

They are operations like any other: whoever can call can administer, if its NodeId is an administrator's.
Not here: what the lists do (admission.py), the commands (cli/admit.py).
"""

from __future__ import annotations

import logging
import re
from collections.abc import Callable
from typing import Any, Final

import orjson

from broker.errors import AccessDenied, TicketError, Unreachable, ValidationFailed
from broker.hub.access.admission import DEFAULT_TTL, MAX_SCOPES, Admission
from broker.hub.calls.listings import Listings, concatenate_rows, rows_from_dict
from broker.hub.calls.operations import HubOperations
from broker.hub.cluster_state import Cluster
from broker.hub.sessions import Sessions
from broker.hub.spokes.dialling import Dialler
from broker.protocol.registration import Kind
from broker.protocol.ticket import Ticket

__all__ = ["add_admin_operations"]

log = logging.getLogger("broker.hub")

ADMINS_ONLY: Final = (
    "{} is for administrators: the NodeIds in the hub's config (admission.admins) and the identity in admin.key of its "
    "data directory (--key DATA/admin.key), and those whom they invite with --scopes admin"
)

_NODE_ID: Final = re.compile(r"[0-9a-f]{64}")
_NODE_INPUT: Final = {
    "type": "object",
    "properties": {"node_id": {"type": "string", "pattern": "^[0-9a-fA-F]{64}$"}},
    "required": ["node_id"],
}
_DIAL_INPUT: Final = {
    "type": "object",
    "properties": {
        "ticket": {"type": "string", "description": "of a spoke that listens"},
        "node_id": {"type": "string", "pattern": "^[0-9a-fA-F]{64}$", "description": "of one that the hub has dialled"},
    },
}
_INVITE_INPUT: Final = {
    "type": "object",
    "properties": {
        "scopes": {"type": "array", "items": {"type": "string"}},
        "ttl": {"type": "number", "exclusiveMinimum": 0, "description": "seconds in which the invite can be used"},
    },
}


def add_admin_operations(
    operations: HubOperations,
    listings: Listings,
    sessions: Sessions,
    admission: Admission,
    dialling: Dialler,
    cluster: Cluster,
    *,
    disconnect: Callable[[str, str], int],
    ticket: Callable[[str | None], Ticket],
) -> None:
    """Adds the operations. ``end`` kicks a NodeId; ``ticket`` makes the hub's ticket with an invite's secret."""

    def invite(wanted: dict[str, Any], _: str) -> dict[str, Any]:
        secret, expires = admission.create_invite(**wanted)
        answer = {"ticket": ticket(secret).encode(), "expires": expires, "scopes": list(wanted["scopes"])}
        if warning := admission.scope_warning(wanted["scopes"]):
            log.warning("%s", warning)
            answer["warning"] = warning
        return {**answer, "secret": secret, "durable": admission.durable}

    def ban(node_id: str, caller: str) -> dict[str, Any]:
        if node_id in (caller, cluster.hub):
            raise ValidationFailed("neither yourself nor the hub: nobody could take that back")
        if node_id in cluster.others:
            raise ValidationFailed(
                "this is a hub of the realm, and knows its secret: a ban would keep nothing from it. Stop it, and give "
                "the others a new realm (docs/hub.md)"
            )
        ended = len(sessions.by_node.get(node_id, ()))
        changed = admission.ban(node_id)
        return {"node_id": node_id, "changed": changed, "connections": ended, "durable": admission.durable}

    def unban(node_id: str, _: str) -> dict[str, Any]:
        changed = admission.unban(node_id)
        admitted = bool(admission.policy.admitted(node_id))
        return {"node_id": node_id, "changed": changed, "admitted": admitted, "durable": admission.durable}

    def kick(node_id: str, _: str) -> dict[str, Any]:
        return {"node_id": node_id, "connections": disconnect(node_id, "kicked by an administrator")}

    def place_of(input: Any) -> Ticket:
        try:
            return dialling.resolve(_parse_dial_target(input))
        except (TicketError, Unreachable) as error:
            raise ValidationFailed(str(error)) from None

    def dial(place: Ticket, _: str) -> dict[str, Any]:
        try:
            dialling.add_target(place)
        except TicketError as error:
            raise ValidationFailed(str(error)) from None
        dialling.book.keep(place.node_id, True)
        return {"node_id": place.node_id, "durable": dialling.book.durable}

    def undial(node_id: str, _: str) -> dict[str, Any]:
        return {"node_id": node_id, "changed": dialling.remove_target(node_id), "durable": dialling.book.durable}

    def dials(input: Any, _: str) -> Any:
        return listings.answer(rows_from_dict({row["node_id"]: row for row in dialling.rows()}), input)

    def admissions(input: Any, _: str) -> dict[str, Any]:
        listing, lists = admission.summary(), admission.lists()
        if input is not None:
            return {**listing, **listings.answer(concatenate_rows(lists), input)}
        listing |= {name: [row(key) for key in keys] for name, (keys, row) in lists.items()}
        listings.check_size(len(orjson.dumps(listing)))
        return listing

    def add(
        id: str,
        description: str,
        handler: Callable[[Any, str], Any],
        schema: dict[str, Any] | None = None,
        read: Callable[[Any], Any] | None = None,
    ) -> None:
        """``read`` makes of the input what the handler of a change gets."""

        def checked(input: Any, caller: str) -> Any:
            if not admission.policy.is_admin(caller):
                raise AccessDenied(ADMINS_ONLY.format(id))
            if read is not None:
                input = read(input)
                # Only what was understood: a secret may stand anywhere in an input. A ticket does not show its own.
                log.info("%s by %s: %s", id, caller[:10], input)
            return handler(input, caller)

        kind: Kind = "query" if read is None else "mutation"
        operations.add(id, f"{description} (administrators)", checked, kind=kind, input_schema=schema)

    add("hub.invite", "a ticket that admits one NodeId", invite, _INVITE_INPUT, _parse_invite)
    add("hub.ban", "ends a NodeId's connections and refuses it from now on", ban, _NODE_INPUT, _parse_node_id)
    add("hub.unban", "takes a ban back", unban, _NODE_INPUT, _parse_node_id)
    add("hub.kick", "ends a NodeId's connections; it may come back", kick, _NODE_INPUT, _parse_node_id)
    add("hub.dial", "keeps a connection to a spoke that listens", dial, _DIAL_INPUT, place_of)
    add("hub.undial", "ends that, and the connection", undial, _NODE_INPUT, _parse_node_id)
    add("hub.dials", "whom this hub dials", dials)
    add("hub.admissions", "who is admitted, banned and invited", admissions)


def _parse_node_id(input: Any) -> str:
    node_id = input.get("node_id") if isinstance(input, dict) else None
    if not isinstance(node_id, str) or not _NODE_ID.fullmatch(node_id.lower()):
        raise ValidationFailed("node_id is needed: 64 hex digits, as `broker ls TICKET spokes --json` shows them")
    return node_id.lower()


def _parse_dial_target(input: Any) -> str:
    """A ticket or a NodeId."""
    given = input if isinstance(input, dict) else {}
    whom = given.get("ticket") or given.get("node_id")
    if not isinstance(whom, str):
        raise ValidationFailed("ticket is needed, of a spoke that listens, or node_id, of one that was dialled before")
    return whom


def _parse_invite(input: Any) -> dict[str, Any]:
    """What `Admission.invite` takes."""
    given = {} if input is None else input
    if not isinstance(given, dict):
        raise ValidationFailed("the input is an object with scopes and ttl, or nothing")
    scopes, ttl = given.get("scopes") or [], given.get("ttl")
    if not isinstance(scopes, list) or len(scopes) > MAX_SCOPES or not all(isinstance(one, str) for one in scopes):
        raise ValidationFailed(f"scopes is a list of at most {MAX_SCOPES} names")
    if ttl is not None and type(ttl) not in (int, float):
        raise ValidationFailed("ttl is a number of seconds")
    return {"scopes": tuple(dict.fromkeys(scopes)), "ttl": DEFAULT_TTL if ttl is None else float(ttl)}
