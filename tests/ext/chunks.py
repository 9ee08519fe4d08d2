"""Builders of signed chunks. They repeat the wire layout, so that tests notice if the extension changes it."""

from __future__ import annotations

from broker import _gossip_ext as ext
from tests.ext.rig import AUTHOR, EPOCH, TOPIC, Event, batch, u


def chunk(
    event: bytes,
    start: int,
    end: int,
    *,
    seq: int = 1,
    size: int | None = None,
    data: bytes | None = None,
    signer: bytes = AUTHOR,
    author: bytes = AUTHOR,
    topic: str = TOPIC,
) -> bytes:
    """Build the chunk that carries ``event[start:end]``. ``size`` and ``data`` override the true values."""
    keys = bytes.fromhex(ext.node_id(signer) + ext.node_id(author))
    identity = bytes.fromhex(EPOCH) + u(8, seq) + ext.event_hash(event) + u(4, len(event) if size is None else size)
    body = u(1, 1) + u(1, 2) + keys + identity + u(4, start) + (event[start:end] if data is None else data)
    return body + ext.sign(signer, b"iroh-broker chunk v1\0" + topic.encode() + ext.event_hash(body))


def announcement(event: bytes, seq: int = 1, topic: str = TOPIC) -> bytes:
    """Build the batch that refers to an event by size and hash."""
    named = Event((len(event), ext.event_hash(event)), u(1, 2) + u(4, len(event)) + ext.event_hash(event))
    return batch(named, first=seq, topic=topic)
