"""Authenticates clients on transports that do not prove a NodeId themselves, such as WebSocket.

The client either signs the hub's challenge or presents a token.

Rules:
1. The signed text includes the host that the client dialled, so one hub cannot relay another hub's challenge.
2. A token is an identity: its SHA-256 is the secret key. The hub stores no tokens, only NodeIds.
3. Only the lower-case spelling of a NodeId is accepted, so another spelling cannot evade a ban.

Whether the authenticated NodeId is admitted is decided by policy.py.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Container
from hashlib import sha256
from typing import Any, Final, TypeGuard

__all__ = ["TOKEN_PREFIX", "authenticate", "is_hex", "secret_of", "to_sign"]

TOKEN_PREFIX: Final = "tok_"


def is_hex(value: object, digits: int = 64) -> TypeGuard[str]:
    return isinstance(value, str) and len(value) == digits and re.fullmatch("[0-9a-f]+", value) is not None


def to_sign(nonce: str, host: str) -> bytes:
    return f"iroh-broker websocket v1\0{nonce}{host}".encode()


def secret_of(token: object) -> bytes:
    """Derive the secret key of the identity that a WebSocket client's login token stands for.

    Args:
        token: ``tok_`` followed by 64 hex digits, as ``broker key token`` prints it.

    Returns:
        The 32 bytes of the secret key.

    Raises:
        ValueError: The token is malformed. The message never quotes it.
    """
    token = token.strip() if isinstance(token, str) else ""
    if not token.startswith(TOKEN_PREFIX) or not is_hex(token.removeprefix(TOKEN_PREFIX)):
        raise ValueError(f"a token must be {TOKEN_PREFIX} and 64 hex digits, as `broker key token` prints it")
    return sha256(token.encode()).digest()


def authenticate(
    login: Any,
    nonce: str,
    hosts: Container[str],
    *,
    verify: Callable[[str, bytes, bytes], bool],
    node_id_of: Callable[[bytes], str],
) -> str:
    """Return the NodeId that a client's ``login`` proves, or raise a ValueError with the reason why it proves none."""
    if not isinstance(login, dict):
        raise ValueError("the first message must be hub.register with a login")
    if "token" in login:
        return node_id_of(secret_of(login["token"]))
    node_id = login.get("id")
    host = login.get("host")
    signature = login.get("signature")
    if not (is_hex(node_id) and is_hex(signature, 128) and isinstance(host, str)):
        raise ValueError("a login must have either a token, or a host with an id and a signature in lower-case hex")
    if host not in hosts:
        raise ValueError(f"the hub's web.origins do not name {host[:80]!r}")
    if not verify(node_id, to_sign(nonce, host), bytes.fromhex(signature)):
        raise ValueError("the signature does not match this challenge and NodeId")
    return node_id
