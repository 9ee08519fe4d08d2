"""The addresses and the ticket of a spoke that waits for a hub to dial it."""

from __future__ import annotations

import logging
from typing import Final, cast

from broker import _gossip_ext as ext
from broker.discovery.relays import all_on_loopback
from broker.protocol.address import dial_address
from broker.protocol.ticket import MAX_HOSTS, Ticket, separate_hosts
from broker.runtime.binding import warn_of_unbound_family
from broker.spoke.options import SpokeOptions

__all__ = ["advertised", "listening_ticket"]

log = logging.getLogger("broker.spoke")

MAX_ADVERTISED: Final = MAX_HOSTS
"""Maximum number of addresses that a spoke advertises, so that all of them can be host names."""


def advertised(options: SpokeOptions) -> tuple[tuple[str, ...], tuple[str, ...]]:
    """Return the IP addresses and the host names of ``options.advertise``. Raise ValueError if it is malformed."""
    given = cast("str | tuple[str, ...]", options.advertise)  # one address, without a tuple
    entries = (given,) if isinstance(given, str) else given
    try:
        if len(entries) > MAX_ADVERTISED:
            raise ValueError(f"{len(entries)} addresses are given, and the limit is {MAX_ADVERTISED}")
        return separate_hosts(map(dial_address, entries))
    except ValueError as error:
        raise ValueError(f"advertise: {error}") from None


def listening_ticket(node_id: str, endpoint: ext.Endpoint | None, options: SpokeOptions, secret: str) -> Ticket:
    """Return the ticket with which a hub dials this spoke, and warn if a hub on another machine cannot use it."""
    addrs, hosts = advertised(options)
    if endpoint is None:
        return Ticket(node_id, addrs, options.relays, secret, hosts=hosts)
    ticket = Ticket(node_id, tuple(endpoint.addrs()), options.relays, secret, hosts=hosts)
    for address in addrs:
        warn_of_unbound_family(endpoint, address, [address])
    if options.advertise and not options.bind:
        log.warning(
            "advertise is set without bind, so this spoke has a random port that no port mapping leads to; give the "
            "mapped port, as in --bind 0.0.0.0:4433"
        )
    elif all_on_loopback((*ticket.addrs, *hosts), ticket.relays):
        log.warning(
            "this spoke's ticket names only loopback addresses, so a hub on another machine cannot dial it; for that, "
            "give --bind 0.0.0.0:4433 (with --advertise behind a port mapping) or --relay"
        )
    return ticket
