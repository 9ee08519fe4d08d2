"""How a client proves its NodeId where the carrier does not: it signs the hub's challenge, or shows a token.

Rules:
1. What is signed names the host that was dialled, so that one hub cannot pass on the challenge of another.
2. A token is an identity: its SHA-256 is the secret key. The hub keeps no token, only NodeIds.
3. A NodeId has one spelling, or a ban could be spelt around.

Not here: Ed25519 and chance, which are given; whether that NodeId is admitted (policy.py).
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
    """The secret key that a token stands for. The ValueError never quotes it."""
    token = token.strip() if isinstance(token, str) else ""
    if not token.startswith(TOKEN_PREFIX) or not is_hex(token.removeprefix(TOKEN_PREFIX)):
        raise ValueError(f"a token is {TOKEN_PREFIX} and 64 hex digits, as `broker key token` prints it")
    return sha256(token.encode()).digest()


def authenticate(
    login: Any,
    nonce: str,
    hosts: Container[str],
    *,
    verify: Callable[[str, bytes, bytes], bool],
    node_id_of: Callable[[bytes], str],
) -> str:
    """The NodeId of who sent ``login``. ValueError says why it proves none."""
    if not isinstance(login, dict):
        raise ValueError("the first message is hub.register with a login")
    if "token" in login:
        return node_id_of(secret_of(login["token"]))
    node_id, host, signature = login.get("id"), login.get("host"), login.get("signature")
    if not (is_hex(node_id) and is_hex(signature, 128) and isinstance(host, str)):
        raise ValueError("a login has a token, or id and signature in lower-case hex, and host")
    if host not in hosts:
        raise ValueError(f"the hub's web.origins do not name {host[:80]!r}")
    if not verify(node_id, to_sign(nonce, host), bytes.fromhex(signature)):
        raise ValueError("the signature is not of this challenge by this NodeId")
    return node_id
