"""Parses the entries of ``web.origins``, and matches the origins that browsers send against them.

An entry is ``SCHEME://HOST[:PORT]``. A ``*`` may stand for the port, or for all or part of the host's first label.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import Final

from broker.protocol.url import HubUrl

__all__ = ["Patterns", "is_http", "normalize_origin", "public_origin"]

_FORM: Final = re.compile(r"(?P<scheme>[a-z][a-z0-9+.-]*)://(?P<host>[^/]+?)(?P<port>:(?:\d+|\*))?/?")
_HTTP_SCHEMES: Final = ("http", "https", "ws", "wss")


def normalize_origin(text: str) -> str:
    """Return an origin or a pattern as browsers spell it. Raise ValueError if it is neither."""
    scheme = text.strip().lower().partition("://")[0]
    if scheme in _HTTP_SCHEMES and "*" not in text:
        url = HubUrl.parse(text)
        if url.path != "/" or url.invite:
            raise ValueError("it must not have a path")
        return url.origin
    if (found := _FORM.fullmatch(text.strip().lower())) is None:
        raise ValueError("it must be SCHEME://HOST or SCHEME://HOST:PORT, without a path")
    host, port = found["host"], found["port"] or ""
    first, _, domain = host.partition(".")
    if "*" in domain or first.count("*") > 1:
        raise ValueError("the host may have only one *, and only in its first label")
    if scheme not in _HTTP_SCHEMES:
        if not re.fullmatch(r"[a-z0-9._*-]+", host):
            raise ValueError(f"{host[:80]!r} is not a valid host name")
        return f"{scheme}://{host}{port}"
    if "*" not in host:
        return f"{normalize_origin(f'{scheme}://{host}')}{port}"
    if not re.fullmatch(r"[a-z0-9_*-]+", first) or ("." not in domain.strip(".") and domain != "localhost"):
        raise ValueError("a * in the host must be followed by a domain of your own, as in https://*.example.org")
    return normalize_origin(f"{scheme}://{domain}{port}").replace("://", f"://{first}.")


def is_http(origin: str) -> bool:
    """Return whether a normalized origin is that of a web site, as opposed to an app's or an extension's."""
    return origin.startswith(("http://", "https://"))


def public_origin(origins: Iterable[str]) -> str | None:
    """Return the first of ``web.origins`` that can be dialled, which is taken to be the hub's own."""
    return next((one for one in origins if is_http(one) and "*" not in one), None)


class Patterns:
    """A set of normalized origins, or of their ``HOST[:PORT]`` parts, whose ``in`` respects ``*``."""

    def __init__(self, entries: Iterable[str]) -> None:
        self._entries = frozenset(entries)
        patterns = (re.escape(one) for one in sorted(self._entries) if "*" in one)
        self._wildcards = [
            re.compile(one.replace(r":\*", "(:[0-9]{1,5})?").replace(r"\*", "[a-z0-9_-]{1,63}")) for one in patterns
        ]

    def __contains__(self, text: object) -> bool:
        return isinstance(text, str) and (text in self._entries or any(one.fullmatch(text) for one in self._wildcards))
