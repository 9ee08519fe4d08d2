"""Derives keys, the names of Redis keys, and signatures from a cluster's secret.

Every entry that hubs store in Redis about their cluster has an HMAC, so that access to Redis alone does not let anybody
add a hub, an administrator or an invite.
"""

from __future__ import annotations

import hmac
from typing import Any, Final

import orjson

__all__ = ["ClusterSecret"]

MAC_LENGTH: Final = 64
"""The number of hex digits at the start of a signed entry."""


class ClusterSecret:
    """Derives keys from a cluster's secret, and signs and verifies entries with it."""

    def __init__(self, secret: bytes) -> None:
        self._secret = secret
        self.cluster_id = self._derive(b"id").hex()[:16]
        """A public name of the cluster, which does not reveal its secret."""

    def admin_key(self) -> bytes:
        """Return the private key of the administrator of all hubs that have this secret as ``cluster.secret``."""
        return self._derive(b"admin")

    def list_key(self) -> bytes:
        """Return the private key that signs the list of hubs. Cluster tickets have its public key."""
        return self._derive(b"member list")

    def redis_key(self, name: str) -> str:
        return f"broker:cluster:{self.cluster_id}:{name}"

    def sign(self, field: str, value: Any) -> bytes:
        """Encode a value as JSON after an HMAC that also covers the name of its field."""
        body = orjson.dumps(value)
        return self._mac(field, body) + body

    def verify(self, field: str, entry: bytes) -> Any:
        """Return the value of an entry that `sign` made for this field, and None for any other entry."""
        mac = entry[:MAC_LENGTH]
        body = entry[MAC_LENGTH:]
        return orjson.loads(body) if hmac.compare_digest(mac, self._mac(field, body)) else None

    def _mac(self, field: str, body: bytes) -> bytes:
        return self._derive(b"entry " + orjson.dumps(field) + body).hex().encode()

    def _derive(self, purpose: bytes) -> bytes:
        return hmac.digest(self._secret, b"broker cluster " + purpose, "sha256")
