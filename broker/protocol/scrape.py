"""The operations through which a device gives out its metrics, and the format of their output.

A *source* is the program itself (`OWN`) or one of its exporters. Each has the operation ``broker.scrape.SOURCE``. It
ignores its input, and returns the Prometheus text format in gzip and base64.
"""

from __future__ import annotations

import zlib
from base64 import b64decode, b64encode
from collections.abc import Iterable
from typing import Final, NamedTuple

from broker.protocol.access.admissions import is_name
from broker.protocol.wire import SCRAPE_PREFIX

__all__ = ["MAX_EXPORTERS", "MAX_TEXT_BYTES", "OWN", "SOURCE_LABEL", "Page", "pack", "sources_of", "unpack"]

OWN: Final = "spoke"
SOURCE_LABEL: Final = "broker_scrape"
"""The label with the source's name, which Prometheus adds to every series of a device."""
MAX_EXPORTERS: Final = 8
MAX_TEXT_BYTES: Final = 4 * 1_048_576
MAX_GZIP_BYTES: Final = 262_144
GZIP: Final = 16 + zlib.MAX_WBITS
"""The value of zlib's ``wbits`` that selects the gzip format."""


class Page(NamedTuple):
    """The metrics of one source, plain and compressed."""

    text: bytes
    gzip: bytes


def sources_of(operations: Iterable[str]) -> tuple[str, ...]:
    """Return the sources among a spoke's operations, as far as the limit allows."""
    names = (one.removeprefix(SCRAPE_PREFIX) for one in operations if one.startswith(SCRAPE_PREFIX))
    return tuple(filter(is_name, names))[: 1 + MAX_EXPORTERS]


def pack(text: bytes) -> str:
    """Return metrics as the output of a scrape. Raise ValueError if they are too large."""
    _check_size(text, MAX_TEXT_BYTES, "as text")
    gzip = zlib.compress(text, wbits=GZIP)
    _check_size(gzip, MAX_GZIP_BYTES, "in gzip")
    return b64encode(gzip).decode()


def unpack(output: object) -> Page:
    """Return the metrics in the output of a scrape. Raise ValueError if it is malformed or too large."""
    if not isinstance(output, str):
        raise ValueError("the answer is not a string")
    stream = zlib.decompressobj(GZIP)
    try:
        gzip = b64decode(output, validate=True)
        text = stream.decompress(gzip, MAX_TEXT_BYTES + 1)
    except (ValueError, zlib.error):
        raise ValueError("the answer is not gzip in base64") from None
    _check_size(text, MAX_TEXT_BYTES, "as text")
    _check_size(gzip, MAX_GZIP_BYTES, "in gzip")
    if not stream.eof or stream.unused_data:
        raise ValueError("the answer is not exactly one gzip stream")
    return Page(text, gzip)


def _check_size(data: bytes, limit: int, form: str) -> None:
    if len(data) > limit:
        raise ValueError(f"the metrics have more than {limit} bytes {form}; export fewer series")
