"""Who is let in at a spoke, and what for. Anybody else is a stranger, and told nothing.

A reason is asked twice: when a connection has come, with its NodeId alone, and with what its first message says, which
is a ``hub.register``. A hub's reason is asked first, then that of each part. Which NodeIds get as far as this is the
extension's matter (``accept`` and ``open`` of its endpoint). Not here: connections that are let in (connections.py).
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

__all__ = ["MAX_PENDING", "Acceptor", "AdmissionCheck", "HubAdmission", "PendingConnections"]

MAX_PENDING = 8
"""Connections at a time that have yet to say why they come: one is here for a round trip."""
SECRET_BYTES = 20

_NODE_ID = re.compile(r"[0-9a-f]{64}")

Acceptor = Callable[[int, str], None]
"""Takes a connection (its id and the NodeId). Its frames follow, the ``hub.register`` first."""
AdmissionCheck = Callable[[str, Mapping[str, Any] | None], Acceptor | None]
"""A NodeId, and the detail of its first message (None: it has said nothing yet). None: this is no reason."""


class PendingConnections:
    """Connections that have yet to say why they come. ``lets_in`` says who takes one; None: nobody, so far."""

    def __init__(self, admit: AdmissionCheck) -> None:
        self.admit = admit
        self._pending: dict[int, str] = {}

    def add(self, conn: int, node_id: str) -> bool:
        """A stranger is there. False: there is no room for one more."""
        if len(self._pending) < MAX_PENDING:
            self._pending[conn] = node_id
        return conn in self._pending

    def __contains__(self, conn: int) -> bool:
        return conn in self._pending

    def remove(self, conn: int) -> str | None:
        """The NodeId of a stranger that is none any more."""
        return self._pending.pop(conn, None)

    def on_first_frame(self, conn: int, frame: bytes) -> tuple[str, Acceptor | None]:
        """A stranger's first message decides. It is none any more."""
        node_id = self._pending.pop(conn)
        try:
            type, detail, _ = decode(frame)
        except FrameError:
            return node_id, None
        return node_id, self.admit(node_id, detail) if type == "hub.register" and isinstance(detail, dict) else None


class HubAdmission:
    """The reason of a hub: it brings the secret of the spoke's own ticket, or its NodeId was given. ValueError for what
    is no NodeId. The secret follows from the spoke's identity, so that its ticket outlasts a restart."""

    def __init__(self, identity: bytes, hubs: tuple[str, ...], accept: Acceptor) -> None:
        self.secret = blake2b(key=identity, digest_size=SECRET_BYTES, person=b"spoke-ticket").hexdigest()
        self._hubs = frozenset(node_id.lower() for node_id in hubs)
        if wrong := [node_id for node_id in self._hubs if not _NODE_ID.fullmatch(node_id)]:
            raise ValueError(f"SpokeOptions.hubs: {wrong[0][:80]!r} is not a NodeId, which is 64 hex digits")
        self._accept = accept

    def __call__(self, node_id: str, said: Mapping[str, Any] | None) -> Acceptor | None:
        if said is None:
            return self._accept if node_id in self._hubs else None
        if (brought := RegistrationCredentials.read_leniently(said).invite) is None:
            return None
        right = hmac.compare_digest(brought.encode("utf-8", "replace"), self.secret.encode())
        return self._accept if right else None
