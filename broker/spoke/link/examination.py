"""Tests every way to a ticket's hubs, for ``broker doctor``. `broker.protocol.diagnosis` interprets the results.

It contacts only the ticket's addresses, relays and URLs, the hubs that those list, the relays of the options, and their
proxy. It never presents an invite to a hub, and it offers and subscribes to nothing.
"""

from __future__ import annotations

import asyncio
import contextlib
import socket
import time
from collections.abc import AsyncIterator, Callable
from dataclasses import replace
from email.utils import parsedate_to_datetime
from functools import partial
from typing import Any, Final, cast

from broker import _gossip_ext as ext
from broker.discovery.member_list import MemberListError, fetch_members
from broker.discovery.relays import plan_endpoint, with_relays
from broker.discovery.resolver import ResolveError, resolve
from broker.monitoring.certificates import not_after
from broker.protocol.codec import encode
from broker.protocol.diagnosis import ANSWERS, HubTest, NetworkTest, Observations, RelayTest
from broker.protocol.dial_findings import ADDRESS_WORDING, Fact, facts_of, findings_of, read_hub_refusal
from broker.protocol.registration import Registration, to_detail
from broker.protocol.ticket import Ticket
from broker.protocol.wire import CloseCode
from broker.runtime.clock import SystemClock
from broker.runtime.ffi import SwarmHandler
from broker.spoke.link.failures import refusal_text
from broker.spoke.link.network import bind_for_ticket, bind_iroh
from broker.spoke.link.visitor import Visit, Visitor
from broker.spoke.options import SpokeOptions
from broker.transport import CALLS

__all__ = ["examine"]

POLL_INTERVAL: Final = 0.05
ADDRESS_TIMEOUT: Final = 4.0
"""Seconds that one address has to answer, which covers QUIC's third attempt."""
DIRECT_PATH_TIMEOUT: Final = 4.0
"""Seconds that a relayed connection has to find a direct path. A hub waits 10 s for a connection's first message."""
REPORT_TIMEOUT: Final = 6.0
"""Seconds to wait for iroh's network report, which it ends after 5 s."""
SLOW_LINK_FACTOR: Final = 3
"""How much longer a second dial may take, after the first has shared a slow link with the tests of the relays."""
CLOSE_TIMEOUT: Final = 0.3


async def examine(ticket: Ticket, secret: bytes | None, options: SpokeOptions) -> Observations:
    """Test the network, the relays and the hubs. Each dial and relay gets ``options.dial_timeout`` seconds.

    Raises:
        BindError: No local socket can be opened.
        ConfigError: The file of certificate authorities cannot be used.
    """
    key = secret or ext.generate_secret()
    options = replace(options, gossip=False, direct=False)
    ticket, member_lists = await _with_present_hubs(ticket, options)
    hubs = [with_relays(hub, options.relays) for hub in (ticket, *ticket.others)]
    urls = [] if ticket.url else plan_endpoint(ticket, options.relays)[1]
    async with _open(key, options, ticket) as visitor:
        endpoint = visitor.bound.endpoint
        async with asyncio.TaskGroup() as group:
            relays = [group.create_task(_test_relay(endpoint, url, options)) for url in urls if endpoint is not None]
            tests = [group.create_task(_test_hub(visitor, hub, key, options, relays)) for hub in hubs]
            network = None if endpoint is None else await _test_network(endpoint, urls, [*relays, *tests])
        return Observations(
            now=time.time(),
            node_id=ext.node_id(key),
            has_key=secret is not None,
            is_invite=ticket.secret is not None,
            network=network,
            relays=tuple(one.result() for one in relays),
            hubs=tuple(one.result() for one in tests),
            member_lists=member_lists,
        )


async def _with_present_hubs(ticket: Ticket, options: SpokeOptions) -> tuple[Ticket, dict[str, int | str]]:
    """Ask each URL of a cluster ticket for the member list. Return the ticket with the hubs of a valid list in place of
    its own, and each URL's number of hubs or the reason why it has given none."""
    if (cluster := ticket.cluster) is None:
        return ticket, {}

    async def fetch(url: str) -> list[Ticket] | str:
        try:
            async with asyncio.timeout(options.dial_timeout):
                return await fetch_members(url, cluster.key, options.hub_ca)
        except MemberListError as error:
            return error.reason
        except TimeoutError:
            return f"no answer within {options.dial_timeout:g} s"

    results = dict(zip(cluster.urls, await asyncio.gather(*map(fetch, cluster.urls)), strict=True))
    if hubs := next((one for one in results.values() if isinstance(one, list)), None):
        ticket = replace(hubs[0], secret=ticket.secret, others=tuple(hubs[1:]), message_bytes=ticket.message_bytes)
    return ticket, {url: one if isinstance(one, str) else len(one) for url, one in results.items()}


async def _until(condition: Callable[[], object], timeout: float) -> None:
    deadline = time.monotonic() + timeout
    while not condition() and time.monotonic() < deadline:  # noqa: ASYNC110 - the extension has no event for these
        await asyncio.sleep(POLL_INTERVAL)


async def _dial(visitor: Visitor, ticket: Ticket, timeout: float, *, search: bool) -> Visit:
    """Dial a node, and return when it has answered or the dial has failed."""
    visit = visitor.dial(ticket, timeout, search=search)
    await _until(lambda: visit.conn is not None or visit.end, 2 * timeout + ADDRESS_TIMEOUT)
    if visit.conn is None and visit.end is None:
        visit.end = False, None, "no reply"
    return visit


@contextlib.asynccontextmanager
async def _open(secret: bytes, options: SpokeOptions, ticket: Ticket) -> AsyncIterator[Visitor]:
    bind = bind_for_ticket if ticket.url else partial(bind_iroh, defer_reports=False)
    no_swarms = cast("SwarmHandler", None)  # without gossip there are no swarm events
    visitor = Visitor(lambda handler: bind(secret, options, ticket, handler, no_swarms), SystemClock())
    try:
        yield visitor
    finally:
        await visitor.close(CLOSE_TIMEOUT)


async def _test_hub(
    visitor: Visitor, hub: Ticket, secret: bytes, options: SpokeOptions, relays: list[asyncio.Task[RelayTest]]
) -> HubTest:
    # The addresses come second, so that their handshakes do not fill a slow link while the hub is dialled.
    test = await _visit_hub(visitor, hub, options)
    if hub.url:
        return test
    if test.outcome == "unreachable" and any(one.is_slow and not one.cause for one in await asyncio.gather(*relays)):
        test = await _visit_hub(visitor, hub, replace(options, dial_timeout=SLOW_LINK_FACTOR * options.dial_timeout))
    addresses = dict.fromkeys(hub.addrs, "")
    for host in hub.hosts:
        try:
            addresses |= dict.fromkeys(await resolve(host, ADDRESS_TIMEOUT), "")
        except ResolveError as error:
            addresses[host] = str(error)
    untested = [address for address, result in addresses.items() if not result]
    timeout = min(options.dial_timeout, max(ADDRESS_TIMEOUT, 4 * test.rtt))
    async with contextlib.AsyncExitStack() as stack:
        # Each address needs an endpoint of its own, because iroh sends a handshake to all addresses that it knows.
        tickets = [Ticket(hub.node_id, (address,)) for address in untested]
        visitors = [await stack.enter_async_context(_open(secret, replace(options, relays=()), one)) for one in tickets]
        dials = [_dial(one, ticket, timeout, search=False) for one, ticket in zip(visitors, tickets, strict=True)]
        addresses |= zip(untested, map(_address_result, await asyncio.gather(*dials)), strict=True)
    return replace(test, addresses=addresses, announced=test.announced or tuple(addresses))


def _address_result(visit: Visit) -> str:
    if visit.conn is not None or visit.end is None or visit.end[1] is not None:
        return ANSWERS
    facts = (one.fact for one in findings_of(visit.end[2]))
    return next((fact for fact in facts if fact is Fact.WRONG_NODE or fact in ADDRESS_WORDING), visit.end[2])


async def _visit_hub(visitor: Visitor, hub: Ticket, options: SpokeOptions) -> HubTest:
    """Connect as a spoke would, wait for a direct path, and register without the ticket's invite."""
    transport = visitor.bound.transport
    visit = await _dial(visitor, hub, options.dial_timeout, search=True)
    test = HubTest(name=hub.url or hub.node_id[:10], outcome="unreachable")
    if (conn := visit.conn) is not None:
        if not hub.url:
            await _until(lambda: (now := transport.stats(conn)) is None or now.path == "direct", DIRECT_PATH_TIMEOUT)
        if (stats := transport.stats(conn)) is not None:
            path = "websocket" if hub.url else "direct" if stats.path == "direct" else "relay"
            test = replace(test, path=path, remote=stats.remote_addr, rtt=stats.rtt)
        transport.send(conn, [encode("hub.register", to_detail(Registration(name="broker doctor")))], CALLS)
        await _until(lambda: visit.registration or visit.end, options.dial_timeout)
        transport.close_connection(conn, CloseCode.NORMAL, "the test is over")
    if visit.registration is not None:
        return replace(test, outcome="admitted", announced=visit.registration.addrs)
    refused, code, reason = visit.end or (False, None, "the hub accepts the connection but sends no hub.register")
    if not refused or Fact.WRONG_NODE in facts_of(findings_of(reason)):
        return replace(test, reason=str(reason), findings=findings_of(reason))
    reason = refusal_text(code, reason, transport.node_id)
    return replace(test, outcome="guest" if read_hub_refusal(reason).awaits_invite else "refused", reason=reason)


async def _test_relay(endpoint: ext.Endpoint, url: str, options: SpokeOptions) -> RelayTest:
    diagnostics = ext.Diagnostics(endpoint)
    try:
        diagnostics.test_relay(url, options.dial_timeout)
    except ValueError as error:
        return RelayTest(url=url, cause="protocol", fault=f"its URL is invalid: {error}")
    found: dict[str, Any] | None
    while (found := diagnostics.relay_result(url)) is None:  # noqa: ASYNC110 - the test has a deadline and no event
        await asyncio.sleep(POLL_INTERVAL)
    date, answered_at, certificate = (found.pop(key, None) for key in ("date", "answered_at", "certificate"))
    with contextlib.suppress(ValueError, OverflowError):
        found["clock_error"] = answered_at - parsedate_to_datetime(date).timestamp() if date else None
    with contextlib.suppress(ValueError, IndexError):
        found["expires"] = not_after(certificate) if certificate else None
    found["udp_port"] = found["udp_port"] and Fact(found["udp_port"])
    return RelayTest(url=url, **found)


async def _test_network(endpoint: ext.Endpoint, urls: list[str], others: list[asyncio.Task[Any]]) -> NetworkTest:
    """Return the fullest of the network reports that iroh makes while the other tests run. Reports are paused
    after a few seconds, and a paused one is empty."""
    best = _read_network(endpoint)
    deadline = time.monotonic() + REPORT_TIMEOUT
    while not all(one.done() for one in others) or (len(best.discovering) < len(urls) and time.monotonic() < deadline):
        await asyncio.sleep(POLL_INTERVAL)
        best = max(best, _read_network(endpoint), key=lambda one: (len(one.discovering), one.public_v6 is not None))
    return best


def _read_network(endpoint: ext.Endpoint) -> NetworkTest:
    v4, v6, varies, discovering = ext.Diagnostics(endpoint).net_report() or (None, None, None, [])
    ports = [int(one.rpartition(":")[2]) for one in endpoint.overview([]).sockets if not one.startswith("[")]
    return NetworkTest(
        public_v4=v4,
        public_v6=v6,
        varies=varies,
        discovering=frozenset(url.removesuffix("/") for url in discovering),
        local_port=ports[-1] if ports else 0,
        is_own_address=v4 is not None and _is_own(v4.rpartition(":")[0]),
    )


def _is_own(ip: str) -> bool:
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe, contextlib.suppress(OSError):
        probe.bind((ip, 0))
        return True
    return False
