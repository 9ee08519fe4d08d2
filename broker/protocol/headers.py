"""Message headers: the rules that they must follow, and how they are read from an event.

An event has its headers in ``meta.headers``, and a call in the field ``headers`` of its ``call.requested``. A message
without headers has no such field.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

import orjson

__all__ = ["MAX_HEADERS_BYTES", "check_headers", "event_headers"]

MAX_HEADERS_BYTES: Final = 8_192
"""The size limit of all headers of one message, in bytes, as a JSON object in UTF-8 without spaces."""


def check_headers(headers: object) -> dict[str, str]:
    """Validate a message's headers and return a copy of them that holds plain strings.

    Raises:
        TypeError: ``headers`` is not a mapping of strings to strings.
        ValueError: A name is empty, a string is not valid Unicode, or the headers exceed `MAX_HEADERS_BYTES`.
    """
    if type(headers) is not dict and not isinstance(headers, Mapping):
        raise TypeError(f"headers must be a mapping of strings to strings, not {type(headers).__name__}")
    plain: dict[str, str] = {}
    for name, value in headers.items():
        if not isinstance(name, str):
            raise TypeError(f"a header name must be a string, not {name!r:.60}")
        if not isinstance(value, str):  # the value is not quoted, because it may be a credential
            raise TypeError(f"the header {name!r:.60} must be a string, not {type(value).__name__}; convert it first")
        plain[str.__str__(name)] = str.__str__(value)  # str() would give the name of an enum member
    if "" in plain:
        raise ValueError("a header name must not be empty")
    try:
        size = len(orjson.dumps(plain))
    except orjson.JSONEncodeError:
        raise ValueError("headers must be valid Unicode, but one contains a lone surrogate") from None
    if size > MAX_HEADERS_BYTES:
        largest = max(plain, key=lambda name: len(name) + len(plain[name]))
        raise ValueError(
            f"the headers have {size} bytes as JSON, and the limit is {MAX_HEADERS_BYTES}; "
            f"the largest is {largest!r:.60}. Put large values in the payload"
        )
    return plain


def event_headers(meta: Mapping[str, Any] | None) -> dict[str, str]:
    """Return the headers in an event's metadata, as a new dict.

    No hub inspects the headers of events, so values that are not strings are left out here. ``meta.traceparent``, which
    the protocol had before headers, counts as a header unless there is one of that name.
    """
    if not meta:
        return {}
    sent = meta.get("headers")
    headers = {name: value for name, value in sent.items() if type(value) is str} if type(sent) is dict else {}
    if type(traceparent := meta.get("traceparent")) is str:
        headers.setdefault("traceparent", traceparent)
    return headers
