"""The hub's side of cluster tickets: their key and URLs, and the signed list of hubs (protocol/member_list.py)."""

from __future__ import annotations

import ipaddress
from collections.abc import Callable, Sequence
from functools import partial

from aiohttp import web

from broker import _gossip_ext as ext
from broker.config import HubConfig
from broker.config.origins import public_origin
from broker.config.values import join_address, split_address
from broker.discovery.relays import all_on_loopback
from broker.http_server.server import NO_STORE
from broker.hub.cluster.secret import ClusterSecret
from broker.protocol.member_list import NONCE_BYTES, is_nonce, list_path, sign_list
from broker.protocol.ticket import MAX_URLS, ClusterAddress, Ticket

__all__ = ["MemberList"]


class MemberList:
    """Serves the list of the hubs that ``available_hubs`` returns, which are those that take new spokes."""

    def __init__(self, config: HubConfig, secret: ClusterSecret, available_hubs: Callable[[], list[Ticket]]) -> None:
        self._config = config
        self._available_hubs = available_hubs
        self._key = ext.node_id(secret.list_key())
        self._sign = partial(ext.sign, secret.list_key())

    def route(self) -> web.RouteDef:
        return web.get(list_path(self._key), self._on_request)

    def address(self, http_address: str | None, hubs: Sequence[Ticket]) -> ClusterAddress:
        """Return what a ticket says of the cluster. ``http_address`` is where this hub's HTTP port is bound, and
        ``hubs`` starts with this hub."""
        urls = self._config.cluster.urls or self._default_urls(http_address, hubs)
        return ClusterAddress(self._key, tuple(dict.fromkeys(urls))[:MAX_URLS])

    def _default_urls(self, http_address: str | None, hubs: Sequence[Ticket]) -> Sequence[str]:
        """Return the hub's public origin, or else its HTTP port at each hub's host, since the hubs share a config."""
        settings = self._config.web
        if http_address is None:
            return ()
        if (settings.cert or settings.proxies) and (origin := public_origin(settings.origins)):
            return (origin,)
        bound, port = split_address(http_address)
        address = ipaddress.ip_address(bound.partition("%")[0])
        if address.is_unspecified:
            hosts = [split_address(one)[0] for hub in hubs for one in (*hub.hosts, *hub.addrs)[:1]]
        elif address.is_loopback and not all_on_loopback((*hubs[0].hosts, *hubs[0].addrs), hubs[0].relays):
            hosts = []  # the spokes are on other machines
        else:
            hosts = [bound]
        scheme = "https" if settings.cert else "http"
        return [f"{scheme}://{join_address(host, port)}" for host in hosts if "%" not in host]

    async def _on_request(self, request: web.Request) -> web.Response:
        if not is_nonce(nonce := request.query.get("nonce", "")):
            raise web.HTTPBadRequest(text=f"nonce must be {2 * NONCE_BYTES} lower-case hex digits\n")
        if not (hubs := self._available_hubs()):
            raise web.HTTPServiceUnavailable(text="no hub of this cluster is ready\n", headers=NO_STORE)
        return web.Response(body=sign_list(hubs, nonce, self._sign), content_type="text/plain", headers=NO_STORE)
