"""A hub's life: identity, endpoint, HTTP port, and an orderly end. What it does meanwhile is put together in
wiring.py.

async with Hub(HubConfig(open=True)) as hub:
    print(hub.ticket)
    await hub.serve_forever()
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import logging
import os
import secrets
from collections import Counter
from contextlib import AsyncExitStack
from dataclasses import replace
from random import SystemRandom
from types import TracebackType
from typing import Any, Self

from broker import _gossip_ext as ext
from broker.config import HubConfig, split_address
from broker.config.values import join_address
from broker.discovery.address_book import AddressBook
from broker.discovery.relays import read_authorities
from broker.errors import BindError, ConfigError, TicketError, Unreachable
from broker.hub.addresses import resolve_addresses, watch_addresses
from broker.hub.cluster.joining import join_cluster
from broker.hub.cluster_state import Cluster
from broker.hub.groups.handler import NEEDS_SHARED_STORE
from broker.hub.groups.manager import KIND as NAME
from broker.hub.metrics.metrics import HubGauges, HubMetrics
from broker.hub.relay_watch import RelayWatch
from broker.hub.replication.coordination import replicating
from broker.hub.reports.roster import ROSTER_FILE, RosterFile
from broker.hub.spokes.dialling import Dialler
from broker.hub.store.confirmed_commit import FILE as WITNESS_FILE
from broker.hub.store.opening import open_store, wait_until_stored
from broker.hub.store.redis import RedisStore
from broker.hub.web import Web
from broker.hub.wiring import HubRouter
from broker.keys import (
    HubState,
    admin_key_path,
    claim_data_dir,
    claim_node_id,
    key_path,
    load,
    load_or_create,
    read_state,
    write_atomically,
    write_state,
)
from broker.monitoring.extension import RTT_BUCKETS
from broker.monitoring.http import serve_http
from broker.monitoring.process import watch_loop_lag
from broker.protocol.access.policy import ADMIN
from broker.protocol.ticket import MESSAGE_BYTES, Ticket
from broker.protocol.url import HubUrl
from broker.runtime.clock import SystemClock
from broker.runtime.ffi import attach
from broker.transport.both import Both
from broker.version import VERSION

__all__ = ["Hub"]

log = logging.getLogger("broker.hub")

RECONNECT_WINDOW = 10.0
"""Seconds in which the spokes of a killed hub notice (limits.idle_timeout) and come back to the restarted one."""
CONSOLE_INVITE_TTL = 3_600.0
ADDRESS_FILE = "peers.json"
"""In the data directory: where those are that the hub dials."""
CLOSE_TIMEOUT = 6.0
"""For peers to hear that the hub goes, and the port to be free: QUIC drains 3 s where a peer died in a handshake."""
FINAL_SEND_TIMEOUT = 0.5
"""Seconds for what is still queued when the hub stops."""
DRAIN_POLL_INTERVAL = 0.02
"""Seconds between looks at what is still in flight while draining: queues belong to the extension, which has no event
for it."""
HISTORY_TIMEOUT = 10.0
"""Seconds for which a hub that has just joined a cluster waits to learn its history, before it reports its start."""
STORE_FILES = ("topics.db", WITNESS_FILE)
"""In the data directory, the signs of a persistent store."""
REFUSAL_POLL_INTERVAL = 1.0
"""Seconds between requests for the peers that the transports refused: a refused handshake does not wake Python."""


class Hub:
    """One hub. Use as an async context manager; it accepts spokes once entered."""

    def __init__(self, config: HubConfig | None = None) -> None:
        self.config = config or HubConfig()
        self.node_id = ""
        self.ticket = ""
        self.http_address: str | None = None
        self.url: str | None = None
        """Of ``/ws``, at the address that the HTTP port is bound to."""
        self.web: Web
        self._stack = AsyncExitStack()
        self._router: HubRouter | None = None
        self._draining = False
        self._saved_state = HubState()
        """What the hub before this one left."""
        self._bypassed: tuple[HubState, int] | None = None
        """While a persistent store is not in use: the state that the last run left, and this run's first watermark."""
        self._relay_watch: RelayWatch | None = None
        self._done = asyncio.Event()

    async def __aenter__(self) -> Self:
        try:
            await self._start()
        except BaseException:
            await self._stack.aclose()
            raise
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()
        await self._stack.aclose()

    @property
    def router(self) -> HubRouter:
        """The running hub's inside."""
        if self._router is None:
            raise RuntimeError("the hub has not started; use it as `async with Hub(config) as hub:`")
        return self._router

    @property
    def ready(self) -> bool:
        """Accepts spokes."""
        return self._router is not None and not self._draining and not self._done.is_set()

    async def serve_forever(self) -> None:
        """Returns after :meth:`close`."""
        await self._done.wait()

    def close(self) -> None:
        """Ends :meth:`serve_forever`. Leaving the block closes the connections."""
        self._done.set()

    def console_link(self) -> str | None:
        """Opens the console. It has a new invite, which makes one browser an administrator within an hour. None
        without ``/ws``; ExecutionFailed when no invite can be made."""
        if self.url is None:
            return None
        web = self.config.web
        where = web.origins[0] if web.origins and (web.cert or web.proxies) else self.url
        return HubUrl.read(where).link(self.router.admission.create_invite((ADMIN,), CONSOLE_INVITE_TTL)[0])

    def dial(self, whom: str | Ticket) -> str:
        """Keeps a connection to a spoke that listens: the ticket that it printed, or the NodeId of one that the address
        book knows. Returns its NodeId. It is dialled again whenever it goes away, and with a data directory after a
        restart too, until :meth:`undial`. TicketError, and Unreachable for a NodeId of which nothing is known."""
        dialling = self._dials
        place = dialling.resolve(whom)
        dialling.add_target(place)
        dialling.book.keep(place.node_id, True)
        return place.node_id

    def undial(self, node_id: str) -> bool:
        """It is dialled no more, and its connection ends. False: it was not dialled."""
        return self._dials.remove_target(node_id.strip().lower())

    @property
    def _dials(self) -> Dialler:
        if not self.ready:
            raise RuntimeError("the hub is not running; use it as `async with Hub(config) as hub:`")
        return self.router.dialling

    async def drain(self, timeout: float | None = None) -> dict[str, int]:
        """Stops accepting, lets calls and queues run empty, and returns what was left at the deadline:
        ``calls`` and ``queued_bytes``, and ``unstored_bytes`` if events wait for a store that fails."""
        self._draining = True
        router = self.router
        router.admission.drain([session.node_id for session in router.sessions.values()])
        try:
            async with asyncio.timeout(self.config.drain_timeout if timeout is None else timeout):
                while any(self._outstanding_work().values()):  # noqa: ASYNC110 - the queues' owner has no event for it
                    await asyncio.sleep(DRAIN_POLL_INTERVAL)
        except TimeoutError:
            log.warning("not all was done in time: %s", self._outstanding_work())
        kept = router.topics.store
        return self._outstanding_work() | (
            {"unstored_bytes": kept.waiting_bytes} if kept.failure and kept.waiting_bytes else {}
        )

    def _outstanding_work(self) -> dict[str, int]:
        router = self.router
        calls = len(router.calls) - len(router.operations.streams)  # a console watches for ever
        queued = sum(size for _, size in router.transport.queued())
        bursts = sum(swarm.undelivered for swarm in router.swarms.by_topic.values())
        return {"calls": calls, "queued_bytes": queued + bursts}

    # Start.

    async def _start(self) -> None:
        config = self.config
        secret, bind = self._load_identity()
        endpoint = self._bind(secret, bind, await resolve_addresses(config.advertise))
        self._stack.callback(endpoint.close, CLOSE_TIMEOUT)
        endpoint.admit(open=False, allow=[], deny=[], draining=True)  # until there is a router: come back in a moment
        self.node_id = endpoint.node_id
        if not self._stack.enter_context(claim_node_id(self.node_id)):
            log.warning(
                "another hub with the NodeId %s runs on this machine, perhaps on a copy of this data directory: spokes "
                "come to the one or the other, and what is at one is not at the other; stop one of them",
                self.node_id,
            )
        metrics = HubMetrics(
            VERSION,
            topic_labels=config.metrics.topic_labels,
            operation_labels=config.metrics.operation_labels,
            gauges=self._read_gauges,
        )
        web = self.web = Web(config, self.node_id, metrics, SystemClock())
        self._stack.push_async_callback(web.transport.aclose)
        metrics.registry.register(web)
        book = AddressBook(None if config.data is None else config.data / ADDRESS_FILE)
        roster = None
        if config.data is not None:
            roster = self._stack.enter_context(contextlib.closing(RosterFile(config.data / ROSTER_FILE)))
        store = await self._stack.enter_async_context(open_store(config, self.node_id, SystemClock()))
        one_store = isinstance(store.engine, RedisStore)
        named = any(kind == NAME and key for kind, key in store.state.records)
        realm = await self._load_or_join_cluster(endpoint, has_local_groups=named and not one_store)
        realm.shares_store = one_store
        router = self._router = HubRouter(
            config,
            Both(endpoint, web.transport) if config.http else endpoint,
            endpoint,
            metrics,
            realm,
            clock=SystemClock(),
            rng=SystemRandom(),
            sign=lambda message: ext.sign(secret, message),
            ticket=self._make_ticket,
            store=store,
            saved_state=self._saved_state,
            book=book,
            roster=roster,
            admins=self._load_admins(),
            on_cluster_changed=self._update_ticket,
            not_ready=self._not_ready_reason,
        )
        if self._saved_state.port is not None:
            router.topics.reservations.expect_reconnects(RECONNECT_WINDOW)
        self._report_unused_store()
        self._stack.callback(router.stop)
        self._stack.callback(self._save_watermark)
        if isinstance(store.engine, RedisStore):
            await self._stack.enter_async_context(
                replicating(store.engine, router.topics, router.swarms, router.coordinator, config.topics.max_topics)
            )
        self._stack.callback(attach(endpoint, router, router.swarms if config.gossip.enabled else None))
        self._stack.callback(web.transport.attach(router))
        self._stack.push_async_callback(self._send_final_watermark)
        lag = asyncio.create_task(watch_loop_lag(metrics.record_loop_lag), name="broker-loop-lag")
        self._stack.push_async_callback(_cancel_and_wait, lag)
        refusals = asyncio.create_task(self._log_refusals(), name="broker-refusals")
        self._stack.push_async_callback(_cancel_and_wait, refusals)
        if config.relays:
            watch = self._relay_watch = RelayWatch(endpoint, config.relays, self._on_addresses_changed)
            metrics.registry.register(watch)
            watching = asyncio.create_task(watch.run(), name="broker-relay-watch")
            self._stack.push_async_callback(_cancel_and_wait, watching)
        moving = asyncio.create_task(
            watch_addresses(lambda: (endpoint.addrs(), endpoint.relay_urls()), self._publish_addresses)
        )
        self._stack.push_async_callback(_cancel_and_wait, moving)
        if config.http:
            told = self._relay_watch.readiness_details if self._relay_watch is not None else dict
            self.http_address = await self._stack.enter_async_context(
                serve_http(
                    config.http,
                    registry=metrics.registry,
                    not_ready=self._not_ready_reason,
                    status=self._status_text,
                    ready_details=told,
                    routes=web.routes(self._status_text),
                    tls=web.tls,
                )
            )
            self.url = web.url(self.http_address)
        self._dial_configured_spokes()  # what is wrong there shows before anybody is told of this hub
        self._write_state(endpoint)
        router.links.start()
        if not realm.restored:
            await self._wait_for_cluster_history()
        self._write_first_ticket()
        router.watch.start()
        router.admission.log_warnings()

    def _report_unused_store(self) -> None:
        """Make consumer groups report `unknown` if the memory engine runs in place of a persistent store."""
        topics, data = self.router.topics, self.config.data
        if topics.store.persistent or data is None:
            return
        if found := next((data / name for name in STORE_FILES if (data / name).exists()), None):
            log.error(
                'store.engine is "memory", so the stored events and consumer groups of earlier runs are not in use. '
                "Set store.engine as before to use them, or remove %s to give them up",
                found,
            )
            topics.store.record_loss(topics.store.now())
            self._bypassed = self._saved_state, topics.watermarks.advance()

    async def _wait_for_cluster_history(self) -> None:
        """Wait until a hub that has joined knows which events the others have, or that they do not reach it."""
        topics = self.router.topics
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(HISTORY_TIMEOUT):
                while topics.watermarks.inherited.unknown_history_reason(
                    [">"]
                ) == "joining" and not topics.missing.has_hub("no_gossip"):
                    await asyncio.sleep(DRAIN_POLL_INTERVAL)

    async def _log_refusals(self) -> None:
        while True:
            await asyncio.sleep(REFUSAL_POLL_INTERVAL)
            for node_id, code in (*self.router.endpoint.take_refused(), *self.web.transport.take_refused()):
                self.router.gate.refusals.add(node_id, code)

    def _dial_configured_spokes(self) -> None:
        """The spokes of the config, and those that were told to :meth:`dial`."""
        dialling = self.router.dialling
        try:
            for place in (*map(dialling.resolve, self.config.dial), *dialling.book.kept()):
                dialling.add_target(place)
        except (TicketError, Unreachable) as error:
            raise ConfigError(str(error), key="dial") from None

    async def _load_or_join_cluster(self, endpoint: ext.Endpoint, *, has_local_groups: bool) -> Cluster:
        """This hub's own, or the one that it joins: then it waits for a hub of that realm, the first time. Only other
        hubs show that it has joined: it may have been killed on the way, or have run alone before."""
        config = self.config
        realm = Cluster.load(config.data, self.node_id, SystemRandom())
        if config.join is None:
            return realm
        try:
            ticket = Ticket.decode(config.join)
        except TicketError as error:
            raise ConfigError(str(error), key="join") from None
        if ticket.node_id in realm.hubs:
            return realm
        if realm.has_other_hubs:
            raise ConfigError(
                f"{config.data} belongs to another realm than the hub {ticket.node_id[:10]} of the ticket: its "
                f"hubs are {', '.join(one[:10] for one in realm.others)}\n"
                "give this hub an empty directory to join, or that hub its former one, or leave --join out",
                key="join",
            )
        if has_local_groups:
            raise ConfigError(f"this hub has names, and {NEEDS_SHARED_STORE}", key="join")
        own = Ticket(node_id=self.node_id, addrs=tuple(endpoint.addrs()), relays=tuple(config.relays))
        detail = await join_cluster(endpoint, ticket, own)
        return Cluster.from_message(config.data, self.node_id, detail)

    def _load_identity(self) -> tuple[bytes, str]:
        """The secret key, and the address to bind: with a data directory both outlast the process."""
        config = self.config
        if config.data is None:
            return (load(config.key) if config.key else secrets.token_bytes(32)), config.bind
        self._stack.enter_context(claim_data_dir(config.data))
        secret = load_or_create(config.key or key_path(config.data))
        host, port = split_address(config.bind)
        last = read_state(config.data)
        node_id = ext.node_id(secret)
        if last.node_id not in (None, node_id):
            raise ConfigError(
                f"{config.data} belongs to the hub {str(last.node_id)[:10]}, and this one is {node_id[:10]}: tickets, "
                "bans and realm there are the other's\n"
                "give this hub a directory of its own, or it that one's identity with --key",
                key="data",
            )
        self._saved_state = last
        return secret, join_address(host, port or last.port or 0)

    def _load_admins(self) -> list[str]:
        """With a data directory, whoever can read it administers the hub: the identity is made on the first start."""
        data = self.config.data
        return [] if data is None else [ext.node_id(load_or_create(admin_key_path(data)))]

    def _bind(self, secret: bytes, bind: str, advertise: list[str]) -> ext.Endpoint:
        try:
            return self._create_endpoint(secret, bind, advertise)
        except BindError as error:
            what, taken = str(error).partition("\n")[0], os.strerror(errno.EADDRINUSE) in str(error)
            if not taken or split_address(self.config.bind)[1] or self._saved_state.port is None:
                raise
            raise BindError(
                f"{what}\nit is the port in the tickets of the hub that {self.config.data} belongs to. If that hub "
                "runs already, from a copy of the directory, stop it, or give this one an empty directory\n"
                "for another port, and new tickets, give --bind HOST:PORT"
            ) from None

    def _create_endpoint(self, secret: bytes, bind: str, advertise: list[str]) -> ext.Endpoint:
        limits = self.config.limits
        return ext.Endpoint.bind(
            secret,
            bind=bind,
            advertise=advertise,
            relay_urls=list(self.config.relays),
            relay_ca=read_authorities(self.config.relay_ca),
            relay_quic_port=self.config.relay_quic_port,
            lookup=self.config.lookup or "",
            accept=True,
            max_frame_bytes=limits.max_frame_bytes,
            calls_queue_bytes=limits.calls_queue_bytes,
            topics_queue_bytes=limits.topics_queue_bytes,
            inbox_bytes=limits.inbox_bytes,
            open_timeout=limits.open_timeout,
            frame_timeout=limits.frame_timeout,
            idle_timeout=limits.idle_timeout,
            gossip_message_bytes=self.config.gossip.message_bytes if self.config.gossip.enabled else 0,
        )

    async def _send_final_watermark(self) -> None:
        """Authors get the last acknowledgements, and subscribers the last mark: the next hub knows what they knew."""
        await wait_until_stored(self.router.topics.store)
        if self.config.data is None:
            return
        self.router.flush_all()
        self.router.topics.watermarks.broadcast(swarms=True)
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(FINAL_SEND_TIMEOUT):
                while self._outstanding_work()["queued_bytes"]:  # noqa: ASYNC110 - as in drain
                    await asyncio.sleep(DRAIN_POLL_INTERVAL)

    def _save_watermark(self) -> None:
        """Nothing comes in any more."""
        if self.config.data is not None:
            mark = self.router.topics.watermarks.checkpoint()
            state = replace(self._saved_state, mark=mark)
            if self._bypassed is not None and self._bypassed[1] == mark[1]:  # no event came, so the store lacks none
                state = replace(state, mark=self._bypassed[0].mark, life=self._bypassed[0].life)
            write_state(self.config.data, state)

    def _write_state(self, endpoint: ext.Endpoint) -> None:
        config = self.config
        if config.data is not None:
            port = split_address(endpoint.overview(()).sockets[0])[1]  # addrs() may begin with a router's
            topics = self.router.topics
            self._saved_state = HubState(
                port=port, node_id=self.node_id, life=topics.watermarks.incarnation if topics.store.persistent else None
            )
            write_state(config.data, self._saved_state)

    def _write_first_ticket(self) -> None:
        config = self.config
        try:
            self._write_ticket()
        except OSError as error:
            raise ConfigError(
                f"the ticket cannot be written to {config.ticket_file}: {error.strerror}\n"
                "make its directory writable for this user, or give another file",
                key="ticket_file",
            ) from None

    def _publish_addresses(self) -> None:
        """At other addresses than before: spokes are told, and so is whoever reads the ticket."""
        self.router.registrations.on_addresses_changed()
        self.router.links.broadcast_state()
        self.router.flush_all()
        self._update_ticket()

    def _update_ticket(self) -> None:
        """Write the ticket again, unless the hub is still starting."""
        if self.ticket:
            self._write_ticket()

    def _write_ticket(self) -> None:
        self.ticket = self._make_ticket(None).encode()
        if self.config.ticket_file is not None:
            write_atomically(self.config.ticket_file, self.ticket.encode() + b"\n")

    def _on_addresses_changed(self) -> None:
        try:
            self._publish_addresses()
        except OSError as error:
            log.error("the ticket with the new addresses cannot be written: %s", error)

    def _make_ticket(self, secret: str | None) -> Ticket:
        """Where this hub is and where the realm's others are, with the secret of an invite."""
        endpoint = self.router.endpoint
        return Ticket(
            node_id=endpoint.node_id,
            addrs=tuple(endpoint.addrs()),
            relays=tuple(self.config.relays),
            secret=secret,
            others=tuple(self.router.cluster.others.values()),
            message_bytes=None if (size := self.config.gossip.message_bytes) == MESSAGE_BYTES else size,
        )

    # What is shown.

    def _not_ready_reason(self) -> str | None:
        if self._draining:
            return "draining"
        if not self.ready or not self.ticket:
            return "starting or stopping"
        return self._relay_watch.not_ready_reason() if self._relay_watch is not None else None

    def _status_text(self) -> str:
        name = f"name {self.config.name}\n" if self.config.name is not None else ""
        return f"broker {VERSION}\n{name}hub {self.node_id}\nspokes {len(self.router.sessions)}\n"

    def _read_gauges(self) -> HubGauges:
        router = self.router
        topics = router.topics
        overview = router.endpoint.overview(RTT_BUCKETS)
        spokes = {conn for conn, session in router.sessions.items() if not session.is_hub}
        sockets = self.web.transport.connections
        paths = Counter(("iroh", path) for conn, path in overview.paths if conn in spokes)
        paths.update(("websocket", "websocket") for conn in sockets if conn in spokes)
        counters = router.endpoint.counters()
        counters["lane_full"] += self.web.transport.lane_full
        return HubGauges(
            spokes=paths,
            calls_in_flight=router.shortcuts.in_flight + len(router.calls),
            queue_depth=overview.queued_frames + sum(one.queued_frames() for one in sockets.values()),
            queue_bytes=overview.queued_bytes + sum(one.queued_bytes() for one in sockets.values()),
            slow_consumers=topics.lagging.count,
            topics=len(topics.by_name),
            patterns=len(topics.subscriptions),
            ring_events=sum(len(channel.ring) for channel in topics.by_name.values()),
            ring_bytes=topics.ring_bytes,
            stray_answers=router.calls.stray,
            endpoint=counters,
            overview=overview,
            datagrams_refused=router.datagrams.refused,
            swarms=router.swarms.totals.families(router.swarms.by_topic.values()),
        )


async def _cancel_and_wait(task: asyncio.Task[Any]) -> None:
    task.cancel()
    await asyncio.gather(task, return_exceptions=True)
