"""Client-side relay settings: which relays to use, which addresses to bind, and which certificates to trust."""

from __future__ import annotations

import ipaddress
from collections.abc import Iterable, Sequence
from pathlib import Path
from urllib.parse import urlsplit

from broker.discovery.address_book import combine
from broker.errors import ConfigError
from broker.protocol.ticket import MAX_RELAYS, Ticket
from broker.runtime.files import read_text

__all__ = [
    "all_on_loopback",
    "leaves_loopback",
    "needs_new_endpoint",
    "plan_endpoint",
    "read_authorities",
    "with_relays",
]


def read_authorities(path: Path | str | None, *, key: str = "relay_ca") -> bytes | None:
    """Read the PEM file of certificate authorities for relays. Returns None, for the public roots, if there is no path.

    Raises:
        ConfigError: The file cannot be read or contains no certificate.
    """
    if path is None:
        return None
    try:
        content = read_text(path).encode()
    except OSError as error:
        raise ConfigError(
            f"the file of certificate authorities {path} cannot be read: {error.strerror}", key=key
        ) from None
    if b"-----BEGIN CERTIFICATE-----" not in content:
        raise ConfigError(f"{path} has no PEM certificate in it: it must contain a BEGIN CERTIFICATE block", key=key)
    return content


def plan_endpoint(ticket: Ticket | None, own_relays: Iterable[str]) -> tuple[list[str], list[str]]:
    """Return the local addresses to bind and the relays to use in order to reach the hubs of a ticket.

    ``own_relays`` are the spoke's own relays. Off loopback there is a socket of each IP family, because a hub may get
    an IPv6 address, and the spoke may move to a network that has nothing else.
    """
    hubs = (ticket, *ticket.others) if ticket is not None else ()
    addrs = [address for hub in hubs for address in (*hub.addrs, *hub.hosts)]
    relays = list(dict.fromkeys([*own_relays, *(url for hub in hubs for url in hub.relays)]))
    if not all_on_loopback(addrs, relays):
        return ["0.0.0.0:0", "[::]:0"], relays
    needs_v6 = any(address.startswith("[") for address in addrs) or any(hub.hosts for hub in hubs)
    return ["127.0.0.1:0", "[::1]:0"] if needs_v6 else ["127.0.0.1:0"], relays


def with_relays(hub: Ticket, own_relays: Sequence[str]) -> Ticket:
    """Return a hub's ticket with the spoke's own relays added, since the hub may have got one after the ticket."""
    return hub if hub.url else combine(hub, Ticket(hub.node_id, relays=tuple(own_relays)[:MAX_RELAYS]))


def leaves_loopback(bound_for: Ticket, ticket: Ticket, own_relays: Iterable[str]) -> bool:
    """Return whether the sockets for the ticket ``bound_for`` are on loopback, and those for ``ticket`` are not."""
    sockets, wanted = (plan_endpoint(one, own_relays)[0] for one in (bound_for, ticket))
    return all_on_loopback(sockets, ()) and not all_on_loopback(wanted, ())


def needs_new_endpoint(bound_for: Ticket, ticket: Ticket, own_relays: Iterable[str], *, fixed_bind: bool) -> bool:
    """Return whether an endpoint that was planned for the ticket ``bound_for`` lacks a socket or the relay support that
    ``ticket`` needs. With ``fixed_bind`` the program has chosen the sockets."""
    (sockets, relays), (wanted, wanted_relays) = (plan_endpoint(one, own_relays) for one in (bound_for, ticket))
    on_loopback = leaves_loopback(bound_for, ticket, own_relays)
    return bool(wanted_relays and not relays) or (not fixed_bind and (on_loopback or len(wanted) > len(sockets)))


def all_on_loopback(addrs: Iterable[str], relays: Iterable[str]) -> bool:
    """Return whether all these addresses and relays are on loopback, so that no other interface is needed."""
    hosts = [
        *(address.rpartition(":")[0].strip("[]") for address in addrs),
        *(urlsplit(url).hostname for url in relays),
    ]
    return all(_is_loopback(host or "") for host in hosts)


def _is_loopback(host: str) -> bool:
    try:
        return ipaddress.ip_address(host.partition("%")[0]).is_loopback
    except ValueError:
        return host == "localhost"
