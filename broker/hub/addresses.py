"""Where the hub is: the addresses that its config advertises, and its own, looked at again and again, since its machine
may change the network. Not here: who is told (hub.py)."""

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
"""Seconds. Shorter than an idle timeout, so that spokes hear of a new address before they lose the old one."""

RESOLVE_TIMEOUT: Final = 10.0
"""Seconds for one name."""


async def resolve_addresses(addresses: Iterable[str]) -> list[str]:
    """``HOST:PORT`` with the addresses of the hosts in place of their names, since that is what a ticket has. Raises
    ConfigError for a name that has none."""
    found: dict[str, None] = {}
    for address in addresses:
        host, port = split_address(address)
        try:
            async with asyncio.timeout(RESOLVE_TIMEOUT):
                rows = await asyncio.get_running_loop().getaddrinfo(host, port, type=socket.SOCK_DGRAM)
        except (OSError, TimeoutError) as error:
            raise ConfigError(
                f"{host} cannot be looked up: {getattr(error, 'strerror', None) or 'no answer in time'}\n"
                "a ticket has addresses and no names: give the address itself, or see to it that this machine finds it",
                key="advertise",
            ) from None
        found |= dict.fromkeys(join_address(str(row[4][0]), port) for row in rows)
    return list(found)


async def watch_addresses(get_addresses: Callable[[], Any], on_change: Callable[[], None]) -> None:
    """Calls ``changed`` when ``where`` says something new. An error there is logged, and tried again with the next."""
    last = get_addresses()
    while True:
        await asyncio.sleep(POLL_INTERVAL)
        now = get_addresses()
        if now == last:
            continue
        log.info("this hub is at %s now", now)
        try:
            on_change()
            last = now
        except OSError as error:
            log.error("the ticket file does not say where the hub is now: %s", error.strerror)
