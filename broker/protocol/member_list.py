"""The signed list of a cluster's hubs, which any of them serves over HTTP to the holders of a cluster ticket.

The request is ``GET URL/cluster/KEY?nonce=NONCE``. The response has two lines: an Ed25519 signature in hex, and the
JSON object ``{"hubs": [...]}``. The signature also covers the client's random nonce, so an old list cannot be replayed,
and no clock is needed.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import Final

import orjson

from broker.errors import TicketError
from broker.protocol.ticket import MAX_OTHERS, Ticket

__all__ = ["MAX_LIST_BYTES", "NONCE_BYTES", "is_nonce", "list_path", "read_list", "sign_list"]

NONCE_BYTES: Final = 16
MAX_LIST_BYTES: Final = 262_144
"""Maximum size of a response. Nine hubs with all the addresses that a ticket allows need less than half of it."""

_CONTEXT: Final = b"iroh-broker member list 1\0"
_NONCE: Final = re.compile(f"[0-9a-f]{{{2 * NONCE_BYTES}}}")
_SIGNATURE: Final = re.compile(rb"[0-9a-f]{128}")


def list_path(key: str) -> str:
    """Return the HTTP path of the list. It has the cluster's public key, so only holders of a ticket can read it."""
    return f"/cluster/{key}"


def is_nonce(text: str) -> bool:
    return bool(_NONCE.fullmatch(text))


def sign_list(hubs: Iterable[Ticket], nonce: str, sign: Callable[[bytes], bytes]) -> bytes:
    """Return the response that lists these hubs. ``sign`` signs a message with the cluster's key."""
    body = orjson.dumps({"hubs": [one.place() for one in hubs]})
    return sign(_CONTEXT + nonce.encode() + body).hex().encode() + b"\n" + body


def read_list(response: bytes, nonce: str, verify: Callable[[bytes, bytes], bool]) -> list[Ticket]:
    """Return the hubs in a response. ``verify`` checks a message and its signature against the cluster's key.

    Raises:
        ValueError: The response is not a list that the cluster has signed for this nonce, or has no readable hub.
    """
    signature, _, body = response.partition(b"\n")
    if not _SIGNATURE.fullmatch(signature) or len(response) > MAX_LIST_BYTES:
        raise ValueError("the response is not a member list, so the URL does not lead to a hub")
    if not verify(_CONTEXT + nonce.encode() + body, bytes.fromhex(signature.decode())):
        raise ValueError("its signature is wrong, so it was changed or cached on the way, or is not from this cluster")
    hubs: list[Ticket] = []
    match orjson.loads(body):
        case {"hubs": list(entries)}:
            for entry in entries[: MAX_OTHERS + 1]:
                with suppress(TicketError):  # skip entries in a format that this version cannot read
                    hubs.append(Ticket.at(entry))
    if not hubs:
        raise ValueError("it names no hub that this program can read; upgrade the program")
    return hubs
