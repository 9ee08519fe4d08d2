"""Chooses the route by which a WebSocket client reaches a hub: directly, or through a proxy.

The proxy variables mean what they mean for relays (gossip_ext/src/wire/proxy.rs).
"""

from __future__ import annotations

from dataclasses import dataclass, field
from urllib.parse import quote, urlsplit
from urllib.request import getproxies, getproxies_environment, proxy_bypass

from broker import _gossip_ext as ext
from broker.discovery.relays import all_on_loopback
from broker.errors import ConfigError
from broker.protocol.url import HubUrl

__all__ = ["Proxy", "proxy_to"]


@dataclass(frozen=True)
class Proxy:
    """A proxy on the way to a hub. ``url`` is for picows and may have a password, so only ``description`` is shown."""

    description: str
    url: str = field(repr=False)


def proxy_to(hub: HubUrl) -> Proxy | None:
    """Return the proxy for a hub, or None to connect directly. Raise ConfigError if that proxy cannot be used."""
    try:
        # urllib also knows entries of no_proxy that have a port, and the exceptions in the system's settings.
        if all_on_loopback((), [hub.websocket_url]) or proxy_bypass(hub.host):
            return None
        if not getproxies_environment():
            return _proxy_of_system(hub)
    except Exception as error:  # urllib passes on any error of reading the settings, and may quote them
        raise ConfigError(f"the system's proxy settings cannot be used ({type(error).__name__})") from None
    return _proxy_of_variables(hub)


def _proxy_of_variables(hub: HubUrl) -> Proxy | None:
    host = urlsplit(hub.origin).hostname or ""
    try:
        chosen = ext.proxy_for(f"[{host}]" if ":" in host else host, hub.secure)
    except ValueError as error:
        raise ConfigError(str(error)) from None
    if chosen is None:
        return None
    variable, proxy, user, password = chosen
    scheme, _, address = proxy.partition("://")
    login = f"{quote(user, safe='')}:{quote(password, safe='')}@" if user or password else ""
    # picows has no socks5h, and its socks5 leaves host names to the proxy.
    return Proxy(f"{proxy} (from {variable})", f"{scheme.replace('socks5h', 'socks5')}://{login}{address}")


def _proxy_of_system(hub: HubUrl) -> Proxy | None:
    """Return the proxy in the settings of Windows or macOS. Raise ValueError if it is malformed."""
    url = getproxies().get("https" if hub.secure else "http")
    if not url:
        return None
    parts = urlsplit(url)
    # picows would quote such a URL in its error.
    if not parts.hostname or parts.port == 0 or parts.fragment or "@" in parts.path + parts.query:
        raise ValueError("not the URL of a proxy")
    return Proxy(f"{parts.scheme}://{parts.netloc.rpartition('@')[2]} (from the system's settings)", url)
