"""Chooses the routes by which a WebSocket client tries to reach a hub: directly, or through a proxy.

The proxy variables mean what they mean for relays (gossip_ext/src/wire/proxy.rs). Releases up to 0.6.0 read them as
urllib does. Where that gives another route, it may be the only one that works, so it is the fallback.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Final
from urllib.parse import quote, unquote_to_bytes, urlsplit
from urllib.request import getproxies, getproxies_environment, proxy_bypass

from broker import _gossip_ext as ext
from broker.discovery.relays import all_on_loopback
from broker.protocol.url import HubUrl

__all__ = ["DIRECT", "Route", "routes_to"]

URLLIB_PORTS: Final = {"http": 80, "https": 443, "socks4": None, "socks5": None}
"""The schemes that the fallback's proxy may have, each with the port for a URL that names none."""


@dataclass(frozen=True)
class Route:
    """A way to a hub. ``proxy`` is the URL for picows and may contain a password, so only ``description`` is shown."""

    description: str = field(compare=False)
    proxy: str | None = field(repr=False)


DIRECT: Final = Route("without a proxy", None)


def routes_to(url: HubUrl) -> tuple[list[Route], str | None]:
    """Return up to two routes to a hub, the preferred one first, and the mistake if a proxy variable is invalid."""
    # urllib also knows entries of no_proxy that have a port, and the exceptions in the system's settings.
    if all_on_loopback((), [url.websocket_url]) or proxy_bypass(url.host):
        return [DIRECT], None
    fallback = _route_of_urllib(url)
    try:
        preferred = _route_of_relays(url)
    except ValueError as error:
        return [fallback] if fallback else [], str(error)
    if fallback is None or fallback == preferred:
        return [preferred], None
    if preferred == DIRECT and not getproxies_environment():  # the proxy is in the settings of Windows or macOS
        return [fallback], None
    return [preferred, fallback], None


def _route_of_relays(url: HubUrl) -> Route:
    """Return the route by the rules for relays. Raise ValueError if the variable that applies is invalid."""
    chosen = ext.proxy_for(_bracketed(urlsplit(url.origin).hostname or ""), url.secure)
    if chosen is None:
        return DIRECT
    variable, proxy, user, password = chosen
    scheme, _, address = proxy.partition("://")
    # picows has no socks5h, and its socks5 leaves host names to the proxy.
    return Route(
        f"through {proxy} (from {variable})", _proxy_url(scheme.replace("socks5h", "socks5"), user, password, address)
    )


def _route_of_urllib(url: HubUrl) -> Route | None:
    """Return the route by urllib's rules, or None if picows would reject its proxy, with an error that quotes it."""
    proxy = getproxies().get("https" if url.secure else "http")
    if not proxy:
        return DIRECT
    try:
        parts = urlsplit(proxy if "://" in proxy else f"http://{proxy}")
        port = parts.port or URLLIB_PORTS.get(parts.scheme)
    except ValueError:
        return None
    has_split_password = "@" in parts.path + parts.query + parts.fragment  # its start would be taken for the port
    if parts.scheme not in URLLIB_PORTS or not parts.hostname or port is None or has_split_password:
        return None
    address = f"{_bracketed(parts.hostname)}:{port}"
    user = unquote_to_bytes(parts.username or "")
    password = unquote_to_bytes(parts.password or "")
    return Route(f"through {parts.scheme}://{address}", _proxy_url(parts.scheme, user, password, address))


def _proxy_url(scheme: str, user: bytes, password: bytes, address: str) -> str:
    login = f"{quote(user, safe='')}:{quote(password, safe='')}@" if user or password else ""
    return f"{scheme}://{login}{address}"


def _bracketed(host: str) -> str:
    return f"[{host}]" if ":" in host else host
