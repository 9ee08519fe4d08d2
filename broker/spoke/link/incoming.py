"""Admission of incoming connections at a spoke. A peer that is not admitted is sent nothing but the close reason.

Admission checks run twice: when the connection opens, with only the NodeId, and on its first message, which must be a
``hub.register``. The check for hubs runs first, then that of each component. Before any of this, the extension filters
NodeIds (``accept`` and ``open`` of its endpoint).
"""

from __future__ import annotations

import hmac
import re
from collections.abc import Callable, Mapping
from hashlib import blake2b
from typing import Any

from broker.errors import FrameError
from broker.protocol.codec import decode
from broker.protocol.registration import RegistrationCredentials
from broker.spoke.component import Acceptor

__all__ = ["AdmissionCheck", "HubAdmission", "read_registration"]

SECRET_BYTES = 20

_NODE_ID = re.compile(r"[0-9a-f]{64}")

AdmissionCheck = Callable[[str, Mapping[str, Any] | None], Acceptor | None]
"""A function that decides whether a spoke admits a connecting peer. It returns the callback that takes over the
connection, or None if it has no reason to admit the peer. It receives the NodeId and the ``hub.register`` detail, which
is None before the first message."""


def read_registration(frame: bytes) -> Mapping[str, Any] | None:
    """Return the detail of a peer's first frame, or None if that is not a ``hub.register``."""
    try:
        type, detail, _ = decode(frame)
    except FrameError:
        return None
    return detail if type == "hub.register" and isinstance(detail, dict) else None


class HubAdmission:
    """The admission check for a hub that dials this spoke: its NodeId is in ``hubs``, or it presents the secret of the
    spoke's ticket.

    The secret is derived from the spoke's key, so the ticket stays valid across restarts. The constructor raises
    ValueError for a malformed NodeId.
    """

    def __init__(self, identity: bytes, hubs: tuple[str, ...], accept: Acceptor) -> None:
        self.secret = blake2b(key=identity, digest_size=SECRET_BYTES, person=b"spoke-ticket").hexdigest()
        self._hubs = frozenset(node_id.lower() for node_id in hubs)
        if wrong := [node_id for node_id in self._hubs if not _NODE_ID.fullmatch(node_id)]:
            raise ValueError(f"SpokeOptions.hubs: {wrong[0][:80]!r} is not a NodeId, which is 64 hex digits")
        self._accept = accept

    def __call__(self, node_id: str, registration: Mapping[str, Any] | None) -> Acceptor | None:
        if registration is None:
            return self._accept if node_id in self._hubs else None
        if (invite := RegistrationCredentials.read_leniently(registration).invite) is None:
            return None
        valid = hmac.compare_digest(invite.encode("utf-8", "replace"), self.secret.encode())
        return self._accept if valid else None
