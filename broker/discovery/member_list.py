"""Fetches the signed list of a cluster's hubs (protocol/member_list.py) from a URL in a cluster ticket.

The request is made by urllib, which follows the proxy variables and costs a spoke no further library. It blocks, and so
runs in a daemon thread, as the lookups of resolver.py do.
"""

from __future__ import annotations

import asyncio
import secrets
import threading
from functools import partial
from pathlib import Path
from typing import Final

from broker import _gossip_ext as ext
from broker.discovery.relays import all_on_loopback
from broker.discovery.resolver import finish_from_thread
from broker.protocol.member_list import MAX_LIST_BYTES, NONCE_BYTES, list_path, read_list
from broker.protocol.text import escape_unprintable
from broker.protocol.ticket import Ticket

__all__ = ["MemberListError", "fetch_members"]

SOCKET_TIMEOUT: Final = 4.0
"""Seconds that one address of a URL has to accept the connection, and then for each read."""
STATUS_CAUSES: Final = {
    404: "it leads to no hub with this ticket's cluster.secret, or a proxy does not pass /cluster/ on",
    503: "no hub is ready there",
}
"""The likely cause of a response with an HTTP error status."""


class MemberListError(Exception):
    """A URL has given no valid list of hubs. The message names it and gives the reason."""

    def __init__(self, url: str, reason: str = "no answer yet") -> None:
        self.reason = escape_unprintable(reason[:300])
        super().__init__(f"the cluster's member list at {url} cannot be used: {self.reason}")


async def fetch_members(url: str, key: str, ca: Path | str | None) -> list[Ticket]:
    """Return the hubs of the cluster with the public key ``key``, according to the hub that answers at ``url``.

    ``ca`` is a PEM file of the certificate authorities for HTTPS; None uses the system's. A server can delay the result
    for long, so the caller must have a deadline or wait in the background.

    Raises:
        MemberListError: The URL cannot be reached, or its response is not a list that the cluster has signed.
    """
    loop = asyncio.get_running_loop()
    nonce = secrets.token_hex(NONCE_BYTES)
    result: asyncio.Future[bytes | str] = loop.create_future()

    def run() -> None:
        finish_from_thread(result, _get(f"{url}{list_path(key)}?nonce={nonce}", ca))

    try:
        threading.Thread(target=run, name="broker-member-list", daemon=True).start()
        if isinstance(response := await result, str):
            raise MemberListError(url, response)
        return read_list(response, nonce, partial(ext.verify, key))
    except (RuntimeError, ValueError) as error:
        raise MemberListError(url, str(error)) from None


def _get(url: str, ca: Path | str | None) -> bytes | str:
    """Return the body of the response, or the reason why there is none. Redirects are not followed."""
    # imported here so that other spokes do not load them
    import ssl
    from http.client import HTTPException
    from urllib import request

    try:
        opener = request.OpenerDirector()
        if not all_on_loopback((), [url]):
            opener.add_handler(request.ProxyHandler())
        opener.add_handler(request.HTTPHandler())
        if url.startswith("https:"):
            opener.add_handler(request.HTTPSHandler(context=ssl.create_default_context(cafile=ca)))
        opener.add_handler(request.UnknownHandler())
        with opener.open(url, timeout=SOCKET_TIMEOUT) as response:
            if (status := response.status) != 200:
                return f"HTTP {status} ({STATUS_CAUSES.get(status, response.reason)})"
            return bytes(response.read(MAX_LIST_BYTES + 1))
    except (OSError, HTTPException, ValueError) as error:
        cause = getattr(error, "reason", None)  # urllib wraps the socket's error
        cause = cause if isinstance(cause, Exception) else error
        return getattr(cause, "strerror", None) or str(cause) or type(cause).__name__
