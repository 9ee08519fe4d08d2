"""Parses and normalises the ``HOST:PORT`` addresses that users write in config files, flags and tickets."""

from __future__ import annotations

import ipaddress
import re
from collections.abc import Sequence
from typing import Final

__all__ = [
    "NODE_ID",
    "bind_addresses",
    "dial_address",
    "ip_family",
    "is_private",
    "join_address",
    "split_address",
    "udp_address",
]

NODE_ID: Final = re.compile(r"[0-9a-fA-F]{64}")
"""A NodeId as a user may write it. On the wire and in stores it is in lower case."""

_PRIVATE_NETWORKS = tuple(
    map(ipaddress.ip_network, ("10.0.0.0/8", "172.16.0.0/12", "192.168.0.0/16", "100.64.0.0/10", "fc00::/7"))
)


def split_address(text: str) -> tuple[str, int]:
    """Split a network address into its host and port.

    Args:
        text: ``host:port``, or ``[address]:port`` for IPv6.

    Returns:
        The host, without brackets, and the port.

    Raises:
        ValueError: The text has neither form.
    """
    host, colon, port = text.rpartition(":")
    if not colon or not host or not port.isascii() or not port.isdigit() or int(port) > 65_535:
        raise ValueError(f"{text!r} is not HOST:PORT, such as 127.0.0.1:0 (port 0 chooses a free port)")
    if host.startswith("[") and host.endswith("]"):
        host = host[1:-1]
    elif ":" in host:
        raise ValueError(f"an IPv6 address must be in brackets, such as [{host}]:{port}")
    return host, int(port)


def join_address(host: str, port: int) -> str:
    """Format a host and port as ``host:port``, with brackets around an IPv6 address."""
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def ip_family(address: str) -> str:
    """Return "IPv4" or "IPv6" for a normalised ``ip:port``."""
    return "IPv6" if address.startswith("[") else "IPv4"


def is_private(address: str) -> bool | None:
    """Return whether an ``ip:port`` means another machine at each site, or None if it has no IP address."""
    try:
        ip = ipaddress.ip_address(address.rpartition(":")[0].strip("[]").partition("%")[0])
    except ValueError:
        return None
    return ip.is_loopback or ip.is_link_local or any(ip in network for network in _PRIVATE_NETWORKS)


def udp_address(text: str) -> str:
    """Normalise a local ``ip:port`` to bind. Raise ValueError if it is malformed."""
    host, port = split_address(text)
    try:
        address = ipaddress.ip_address("127.0.0.1" if host == "localhost" else host)
    except ValueError:
        raise ValueError(f"{host!r} is not an IP address; use 0.0.0.0 or [::] for every interface") from None
    return join_address(str(address), port)


def bind_addresses(value: str | Sequence[str]) -> list[str]:
    """Return the normalised addresses of a ``bind`` setting, which separates them by commas or is a list. Raise
    ValueError if one is malformed, or if there is none."""
    texts = [value] if isinstance(value, str) else value
    if not texts or not all(isinstance(text, str) for text in texts):
        raise ValueError('must be HOST:PORT, or a list such as ["0.0.0.0:4433", "[::]:4433"]')
    return [udp_address(part.strip()) for text in texts for part in text.split(",")]


def dial_address(text: str) -> str:
    """Normalise an address for others to dial. A host name is accepted, and not resolved. Raise ValueError if the
    address is malformed or leads nowhere."""
    try:
        host, port = split_address(text)
    except ValueError:
        if text.count(":") > 1 and not text.startswith("["):
            raise
        raise ValueError(f"{text!r} is not HOST:PORT, such as 203.0.113.7:4433 or hub.example.org:4433") from None
    if port == 0:
        raise ValueError(f"{text!r} has no port that others could dial: give the one that leads to this node")
    try:
        address = ipaddress.ip_address(host)
    except ValueError:
        if not re.fullmatch(r"(?=.{1,253}$)[A-Za-z0-9_-]{1,63}(\.[A-Za-z0-9_-]{1,63})*\.?", host):
            raise ValueError(f"{host!r} is neither an IP address nor a host name") from None
        return join_address(host, port)
    if address.is_unspecified or address.is_multicast:
        raise ValueError(f"nobody can dial {host}: give the address that leads to this node")
    return join_address(str(address), port)
