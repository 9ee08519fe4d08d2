"""The operations through which a device gives out its metrics, and the format of their output.

A *source* is the program itself (`OWN`) or one of its exporters. Each has the operation ``broker.scrape.SOURCE``. It
ignores its input, and returns the Prometheus text format in gzip and base64, or ``{"openmetrics": GZIP_IN_BASE64}``.
The call's header `TIMEOUT_HEADER` says how long the source may take.
"""

from __future__ import annotations

import zlib
from base64 import b64decode, b64encode
from collections.abc import Iterable
from typing import Final, NamedTuple

from broker.protocol.access.admissions import is_name
from broker.protocol.wire import SCRAPE_PREFIX

__all__ = [
    "MAX_EXPORTERS",
    "MAX_TEXT_BYTES",
    "OPENMETRICS_TYPE",
    "OWN",
    "SOURCE_LABEL",
    "TIMEOUT_HEADER",
    "Output",
    "Page",
    "pack",
    "parse_timeout",
    "sources_of",
    "unpack",
]

OWN: Final = "spoke"
SOURCE_LABEL: Final = "broker_scrape"
"""The label with the source's name, which Prometheus adds to every series of a device."""
MAX_EXPORTERS: Final = 8
MAX_TEXT_BYTES: Final = 4 * 1_048_576
MAX_GZIP_BYTES: Final = 262_144
GZIP: Final = 16 + zlib.MAX_WBITS
"""The value of zlib's ``wbits`` that selects the gzip format."""
OPENMETRICS_TYPE: Final = "application/openmetrics-text"
TIMEOUT_HEADER: Final = "X-Prometheus-Scrape-Timeout-Seconds"
"""The header that passes the time for an answer on from Prometheus to the hub, the device and its exporter."""

Output = str | dict[str, str]


class Page(NamedTuple):
    """The metrics of one source, plain and compressed."""

    text: bytes
    gzip: bytes
    is_openmetrics: bool


def sources_of(operations: Iterable[str]) -> tuple[str, ...]:
    """Return the sources among a spoke's operations, as far as the limit allows."""
    names = (one.removeprefix(SCRAPE_PREFIX) for one in operations if one.startswith(SCRAPE_PREFIX))
    return tuple(filter(is_name, names))[: 1 + MAX_EXPORTERS]


def parse_timeout(text: str) -> float | None:
    """Return the seconds in a value of `TIMEOUT_HEADER`, or None if it is no positive number."""
    try:
        seconds = float(text)
    except ValueError:
        return None
    return seconds if seconds > 0 else None


def pack(text: bytes, *, is_openmetrics: bool = False) -> Output:
    """Return metrics as the output of a scrape. Raise ValueError if they are too large."""
    _check_size(text, MAX_TEXT_BYTES, "as text")
    gzip = zlib.compress(text, wbits=GZIP)
    _check_size(gzip, MAX_GZIP_BYTES, "in gzip")
    packed = b64encode(gzip).decode()
    return {"openmetrics": packed} if is_openmetrics else packed


def unpack(output: object) -> Page:
    """Return the metrics in the output of a scrape. Raise ValueError if it is malformed or too large."""
    packed = output.get("openmetrics") if isinstance(output, dict) else output
    if not isinstance(packed, str):
        raise ValueError("the answer is not a string")
    stream = zlib.decompressobj(GZIP)
    try:
        gzip = b64decode(packed, validate=True)
        text = stream.decompress(gzip, MAX_TEXT_BYTES + 1)
    except (ValueError, zlib.error):
        raise ValueError("the answer is not gzip in base64") from None
    _check_size(text, MAX_TEXT_BYTES, "as text")
    _check_size(gzip, MAX_GZIP_BYTES, "in gzip")
    if not stream.eof or stream.unused_data:
        raise ValueError("the answer is not exactly one gzip stream")
    return Page(text, gzip, is_openmetrics=isinstance(output, dict))


def _check_size(data: bytes, limit: int, form: str) -> None:
    if len(data) > limit:
        raise ValueError(f"the metrics have more than {limit} bytes {form}; export fewer series")
