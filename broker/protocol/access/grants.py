"""Grants: statements, signed by a hub, that one spoke may call another over a direct connection.

A grant names the caller, the callee, the operations, the caller's scopes and an expiry time. Verifying it needs only
the hub's public key (its NodeId), so it works while the hub is down. A stolen grant is useless, because the
connection's NodeId must be that of ``caller``.

On the wire a grant is ``{hub, claims, signature}``. ``claims`` is a string of JSON, and the Ed25519 signature covers
DOMAIN followed by that exact string, so no canonical form of JSON is needed. Times are Unix milliseconds by the hub's
clock.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Collection
from dataclasses import dataclass
from typing import Any, Final

import orjson

from broker.protocol.registration import MAX_OPERATION_ID, MAX_OPERATIONS

__all__ = ["DOMAIN", "MAX_LIFETIME_MS", "BadGrant", "Claims", "check", "make", "read"]

DOMAIN: Final = b"iroh-broker grant v1\0"
"""The prefix of the signed bytes of a grant (a hub's permission for one spoke to call another directly). Nothing else
that a hub signs starts with it."""
MAX_LIFETIME_MS: Final = 3_600_000
"""Maximum lifetime of a grant (a hub's permission for one spoke to call another directly), in milliseconds. It bounds
how long a ban can go unnoticed by a spoke that the hub cannot reach."""
MAX_SCOPES: Final = 1_000
MAX_CLAIMS_LENGTH: Final = 524_288
"""Maximum characters in the signed JSON of a grant (a hub's permission for direct calls between spokes): enough for all
operations of one spoke at their longest, and half a frame."""

_NODE_ID: Final = re.compile(r"[0-9a-f]{64}")
_SIGNATURE: Final = re.compile(r"[0-9a-f]{128}")


class BadGrant(Exception):
    """Raised for an invalid grant (a hub's signed permission for one spoke to call another directly).

    ``reason`` is a metric label: malformed, foreign, forged, other_caller, other_callee, expired or too_long.
    """

    def __init__(self, reason: str, message: str) -> None:
        super().__init__(message)
        self.reason = reason


@dataclass(frozen=True, slots=True, kw_only=True)
class Claims:
    """The signed content of a grant, by which a hub permits one spoke to call another directly. ``caller`` and
    ``callee`` are NodeIds; ``issued`` and ``until`` are Unix milliseconds."""

    caller: str
    callee: str
    operations: frozenset[str]
    scopes: tuple[str, ...] = ()
    """The names of the caller's scopes (permission sets), as the hub would attach them to a call that it routes."""
    issued: int
    until: int

    @property
    def lifetime_ms(self) -> int:
        return self.until - self.issued


def make(hub: str, claims: Claims, sign: Callable[[bytes], bytes]) -> dict[str, Any]:
    """Create a grant (a permission for one spoke to call another directly) by signing ``claims`` as ``hub``, and return
    it in its wire format."""
    fields = {
        "caller": claims.caller,
        "callee": claims.callee,
        "operations": sorted(claims.operations),
        "scopes": list(claims.scopes),
        "issued": claims.issued,
        "until": claims.until,
    }
    text = orjson.dumps(fields)
    return {"hub": hub, "claims": text.decode(), "signature": sign(DOMAIN + text).hex()}


def read(value: Any, hubs: Collection[str], verify: Callable[[str, bytes, bytes], bool]) -> Claims:
    """Verify that one of ``hubs`` signed a grant (a permission for one spoke to call another directly), and return its
    claims. Raises BadGrant otherwise.

    The claims are parsed only after the signature is verified.
    """
    if not isinstance(value, dict):
        raise BadGrant("malformed", "a grant must be an object")
    hub = value.get("hub")
    text = value.get("claims")
    signature = value.get("signature")
    if not isinstance(hub, str) or not isinstance(text, str) or not isinstance(signature, str):
        raise BadGrant("malformed", "a grant must have the strings hub, claims and signature")
    if len(text) > MAX_CLAIMS_LENGTH or not _SIGNATURE.fullmatch(signature):
        raise BadGrant(
            "malformed", f"claims must have at most {MAX_CLAIMS_LENGTH} characters, and a signature 128 hex digits"
        )
    if hub not in hubs:
        raise BadGrant("foreign", f"signed by {hub[:10]}, which is not a hub of this spoke's cluster")
    try:
        signed = DOMAIN + text.encode()
    except UnicodeEncodeError:
        raise BadGrant("malformed", "claims are not Unicode") from None
    if not verify(hub, signed, bytes.fromhex(signature)):
        raise BadGrant("forged", "the signature is not the hub's")
    return _parse_claims(text)


def check(claims: Claims, *, caller: str, callee: str, now: float) -> None:
    """Raise BadGrant unless a grant (a hub's permission for direct calls) with these claims is for this caller and
    callee and is valid at ``now`` (the hub's Unix ms)."""
    if claims.caller != caller:
        raise BadGrant("other_caller", f"the grant was issued to {claims.caller[:10]}, not to {caller[:10]}")
    if claims.callee != callee:
        raise BadGrant("other_callee", f"the grant is for calls to {claims.callee[:10]}, and this is {callee[:10]}")
    if claims.lifetime_ms > MAX_LIFETIME_MS:
        raise BadGrant("too_long", f"a grant may be valid for at most {MAX_LIFETIME_MS / 1000:g} s")
    if not now < claims.until:
        raise BadGrant("expired", f"the grant expired {(now - claims.until) / 1000:.1f} s ago")


def _parse_claims(text: str) -> Claims:
    try:
        fields = orjson.loads(text)
    except orjson.JSONDecodeError:
        raise BadGrant("malformed", "claims are not JSON") from None
    match fields:
        case {
            "caller": str(caller),
            "callee": str(callee),
            "operations": list(operations),
            "scopes": list(scopes),
            "issued": int(issued),
            "until": int(until),
        } if (
            _NODE_ID.fullmatch(caller)
            and _NODE_ID.fullmatch(callee)
            and _are_names(operations, MAX_OPERATIONS)
            and _are_names(scopes, MAX_SCOPES)
            and type(issued) is type(until) is int
        ):
            found = frozenset(operations)
            return Claims(
                caller=caller, callee=callee, operations=found, scopes=tuple(scopes), issued=issued, until=until
            )
        case _:
            raise BadGrant("malformed", "claims need caller, callee, operations, scopes, issued and until")


def _are_names(values: list[Any], max_count: int) -> bool:
    return len(values) <= max_count and all(type(one) is str and 0 < len(one) <= MAX_OPERATION_ID for one in values)
