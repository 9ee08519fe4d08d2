"""Checks that a hub's config gives rights to the clients that the hub knows from its disk and from Redis.

A hub does this before it opens its store, and so does ``broker check``. Nothing is written, so a hub that is refused
can still run with its former release.
"""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import aclosing, suppress

from broker.config import HubConfig
from broker.discovery.address_book import AddressBook
from broker.discovery.ticket_file import read_ticket
from broker.errors import ConfigError, TicketError
from broker.hub.access.admissions_file import AdmissionsFile
from broker.hub.access.rules import missing_rights, rules_of
from broker.hub.cluster.secret import ClusterSecret
from broker.hub.cluster.stored_access import read_stored_access
from broker.hub.cluster_state import KEY_FILE
from broker.hub.data_dir import ADDRESS_FILE
from broker.hub.store.opening import wait_for_redis
from broker.protocol.access.admissions import AdmissionState
from broker.protocol.address import NODE_ID
from broker.protocol.ticket import Ticket
from broker.redis.server import Server
from broker.runtime.identity import load_server_key
from broker.runtime.off_loop import finish_in_thread

__all__ = ["check_rights", "check_stored_rights", "read_admissions"]


async def check_stored_rights(config: HubConfig) -> None:
    """Refuse to start a closed hub without scopes, whose clients may do nothing. Raises as `read_admissions` does."""
    if not (config.open or config.access.scopes):  # other hubs need not read a large fleet twice
        check_rights(config, await read_admissions(config, waits=True))


def check_rights(config: HubConfig, state: AdmissionState) -> None:
    """Raise ConfigError if a hub with this config and these admissions does not start."""
    if problem := missing_rights(rules_of(config), state, _dialled(config), time.time()):
        raise ConfigError(problem, key="access")


async def read_admissions(config: HubConfig, *, waits: bool) -> AdmissionState:
    """Return the admissions on a hub's disk and in its Redis.

    Args:
        waits: Whether to wait for a Redis that is starting.
    Raises:
        ConfigError: The data directory cannot be read.
        RedisFails: Redis cannot be read.
    """
    state = AdmissionState() if config.data is None else await finish_in_thread(AdmissionsFile(config.data).read)
    url = config.store.engine
    if url and config.store.is_redis and (secret := await finish_in_thread(_cluster_secret, config)):
        if waits:
            await wait_for_redis(url)
        async with aclosing(Server(url)) as server:
            stored = await read_stored_access(server, ClusterSecret(secret))
        with suppress(ValueError):  # the hub reports that when it loads them
            state.apply(state.merged(stored, time.time(), with_invites=True, hubs=()))
    return state


def _cluster_secret(config: HubConfig) -> bytes | None:
    """Return the secret under which Redis has the hub's admissions, or None if the hub has yet to make or learn it."""
    if config.cluster.secret is not None:
        return bytes.fromhex(config.cluster.secret)
    if config.data is not None and (config.data / KEY_FILE).exists():
        return load_server_key(config.data / KEY_FILE, config.data)
    return None


def _dialled(config: HubConfig) -> Iterator[str]:
    """Yield the NodeIds of the spokes that the hub dials."""
    if config.data is not None:
        yield from (ticket.node_id for ticket in AddressBook(config.data / ADDRESS_FILE).pinned_peers())
    for entry in config.dial:
        with suppress(TicketError):  # the hub reports that when it dials
            text = read_ticket(entry).strip()
            yield text.lower() if NODE_ID.fullmatch(text) else Ticket.decode(text).node_id
