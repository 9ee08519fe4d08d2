"""Resolves the addresses that a hub advertises, and polls its own addresses, which change with the
machine's network."""

from __future__ import annotations

import asyncio
import logging
import socket
from collections.abc import Callable, Iterable
from typing import Any, Final

from broker.config.values import join_address, split_address
from broker.errors import ConfigError

__all__ = ["resolve_addresses", "watch_addresses"]

log = logging.getLogger("broker.hub")

POLL_INTERVAL: Final = 5.0
"""Seconds between checks of the hub's addresses. It is shorter than an idle timeout, so that spokes learn a new address
before they lose the old one."""

RESOLVE_TIMEOUT: Final = 10.0
"""Seconds allowed for resolving one host name."""


async def resolve_addresses(addresses: Iterable[str]) -> list[str]:
    """Replace the host names in ``HOST:PORT`` strings with their IP addresses, because tickets hold only addresses.

    Raises:
        ConfigError: A host name cannot be resolved.
    """
    found: dict[str, None] = {}
    for address in addresses:
        host, port = split_address(address)
        try:
            async with asyncio.timeout(RESOLVE_TIMEOUT):
                rows = await asyncio.get_running_loop().getaddrinfo(host, port, type=socket.SOCK_DGRAM)
        except (OSError, TimeoutError) as error:
            raise ConfigError(
                f"{host} cannot be looked up: {getattr(error, 'strerror', None) or 'no answer in time'}\n"
                "tickets hold IP addresses: give the address itself, or a name that this machine can resolve",
                key="advertise",
            ) from None
        found |= dict.fromkeys(join_address(str(row[4][0]), port) for row in rows)
    return list(found)


async def watch_addresses(get_addresses: Callable[[], Any], on_change: Callable[[], None]) -> None:
    """Poll ``get_addresses`` until cancelled, and call ``on_change`` when its result changes. If that raises OSError,
    log it and try again at the next poll."""
    last = get_addresses()
    while True:
        await asyncio.sleep(POLL_INTERVAL)
        current = get_addresses()
        if current == last:
            continue
        log.info("the hub's addresses have changed to %s", current)
        try:
            on_change()
            last = current
        except OSError as error:
            log.error("the ticket file cannot be updated with the hub's new addresses: %s", error.strerror)
