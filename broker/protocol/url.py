"""The URL of a hub, in the one spelling that browsers give it. Not here: tickets (ticket.py)."""

from __future__ import annotations

import ipaddress
import re
from typing import NamedTuple
from urllib.parse import urlsplit

__all__ = ["HubUrl", "is_url"]


def is_url(text: object) -> bool:
    return isinstance(text, str) and "://" in text


class HubUrl(NamedTuple):
    """``host`` has its port unless that is the scheme's own."""

    secure: bool
    host: str
    path: str
    invite: str | None

    @staticmethod
    def read(text: str) -> HubUrl:
        """Of ``wss://hub.example.org/ws``, or of the console's ``https://hub.example.org/#invite=...``. ValueError."""
        url = urlsplit(text.strip())
        if url.scheme not in ("ws", "wss", "http", "https") or not url.hostname:
            raise ValueError("it begins with wss://, ws://, https:// or http://, and a host")
        if url.query or "@" in url.netloc:
            raise ValueError("it has no user and no query: tokens never stand in URLs")
        if ":" in url.hostname:
            host = f"[{ipaddress.IPv6Address(url.hostname)}]"
        elif not re.fullmatch(r"[a-z0-9._-]+", host := url.hostname.encode("idna").decode()):
            raise ValueError(f"{url.hostname[:80]!r} is not the name of one host")
        if not re.fullmatch(r"[!-~]*", url.path) or not re.fullmatch(r"(invite=[0-9a-f]{64})?", url.fragment):
            raise ValueError("after the host come a path without blanks, and perhaps #invite= with 64 hex digits")
        secure = url.scheme in ("wss", "https")
        if url.port not in (None, 443 if secure else 80):
            host += f":{url.port}"
        return HubUrl(secure, host, url.path or "/", url.fragment.removeprefix("invite=") or None)

    @property
    def origin(self) -> str:
        return f"{'https' if self.secure else 'http'}://{self.host}"

    @property
    def _folder(self) -> str:
        return self.path.rstrip("/").removesuffix("/ws")

    @property
    def socket(self) -> str:
        """What is dialled."""
        return f"{'wss' if self.secure else 'ws'}://{self.host}{self._folder}/ws"

    def link(self, invite: str) -> str:
        """To the console. No server sees what stands behind ``#``."""
        return f"{self.origin}{self._folder}/#invite={invite}"
