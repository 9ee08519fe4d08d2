"""Builds and cuts the input of the codec and of tickets."""

from __future__ import annotations

from base64 import b32encode
from hashlib import blake2b
from itertools import pairwise
from typing import Any

from hypothesis import strategies as st

from broker.errors import FrameError
from broker.protocol.codec import FrameReader

scalars = (
    st.none()
    | st.booleans()
    | st.integers(-(2**63), 2**64 - 1)
    | st.floats(allow_nan=False, allow_infinity=False)
    | st.text()
)
json = st.recursive(
    scalars, lambda inner: st.lists(inner, max_size=4) | st.dictionaries(st.text(), inner, max_size=4), max_leaves=20
)


def nested(levels: int, value: Any = 1) -> Any:
    for _ in range(levels):
        value = [value]
    return value


def cut(data: bytes, at: list[int]) -> list[bytes]:
    edges = [0, *sorted(min(place, len(data)) for place in at), len(data)]
    return [data[a:b] for a, b in pairwise(edges)]


def read(chunks: list[bytes], limit: int = 100) -> tuple[list[bytes], int | None]:
    """Return the frames of a stream, and the close code with which it ended."""
    reader, frames = FrameReader(limit), []
    try:
        for chunk in chunks:
            frames += reader.feed(chunk)
        reader.finish()
    except FrameError as error:
        return frames, error.close_code
    return frames, None


def encode_payload(payload: bytes) -> str:
    raw = payload + blake2b(payload, digest_size=8, person=b"hub-ticket").digest()
    return "hub1" + b32encode(raw).decode().rstrip("=").lower()
