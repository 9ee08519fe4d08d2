"""Digests of a hub's admissions and names, by which two hubs find their differences without sending every entry."""

from __future__ import annotations

from collections.abc import Mapping
from hashlib import blake2b
from typing import Any, Final

import orjson

__all__ = ["Digests", "bucket_of"]

BUCKET_DIGITS: Final = 2
DIGEST_BYTES: Final = 16


def bucket_of(node_id: str) -> str:
    """Return the start of a NodeId. The entries of all NodeIds with that start share a digest."""
    return node_id[:BUCKET_DIGITS]


class Digests:
    """For each bucket, the XOR of its entries' hashes, so that a change visits no other entry."""

    def __init__(self) -> None:
        self._by_bucket: dict[str, int] = {}

    def replace(self, node_id: str, before: tuple[Any, ...] | None, after: tuple[Any, ...]) -> None:
        """Follow a change of one entry."""
        bucket = bucket_of(node_id)
        difference = _hash(node_id, after) ^ (0 if before is None else _hash(node_id, before))
        self._by_bucket[bucket] = self._by_bucket.get(bucket, 0) ^ difference

    def to_message(self) -> dict[str, str]:
        return {bucket: digest.to_bytes(DIGEST_BYTES).hex() for bucket, digest in self._by_bucket.items()}

    def differing(self, received: Mapping[str, str]) -> list[str]:
        """Return the buckets of another hub's `to_message` in which it may have news."""
        own = self.to_message()
        return [bucket for bucket, digest in received.items() if digest != own.get(bucket)]


def _hash(node_id: str, entry: tuple[Any, ...]) -> int:
    return int.from_bytes(blake2b(orjson.dumps([node_id, *entry]), digest_size=DIGEST_BYTES).digest())
