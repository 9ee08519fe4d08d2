"""Keeps one connection to the hub: dials, waits for the hub's word, and dials again when it is gone.

The link is the transport's handler (border.py). It decodes frames and passes each message to the part that takes its
type; it knows nothing of calls or topics. Attempts are spaced with full jitter. A spoke that is dialled (``accept``)
waits for the hub instead. Connections with anybody else are passed on to their hosts (connections.py).
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import math
from collections import deque
from collections.abc import Callable, Mapping
from dataclasses import replace
from random import Random
from typing import Any, Protocol

from broker import _gossip_ext as ext
from broker.discovery.ticket_file import TicketFile
from broker.errors import Closed, ConnectError, ConnectionLost, EventTooLarge, FrameError, Refused, Unreachable
from broker.events import Event
from broker.protocol.backoff import backoff_delay
from broker.protocol.chunks import split_message
from broker.protocol.codec import decode, encode
from broker.protocol.gossip.references import EventReferences
from broker.protocol.messages import MAX_PATTERNS_PER_MESSAGE, ClusterHubsMessage
from broker.protocol.registration import check_registration, parse
from broker.protocol.ticket import Ticket
from broker.protocol.wire import HUB_TOPIC_PREFIXES, MAX_HUB_FRAME_BYTES, RESERVED_PREFIXES, CloseCode
from broker.runtime.clock import Clock
from broker.runtime.ffi import SwarmHandler, explain
from broker.spoke.component import ConnectedHub, Control
from broker.spoke.link.connections import PeerConnections
from broker.spoke.link.hubs import KnownHubs
from broker.spoke.link.incoming import Acceptor, HubAdmission, PendingConnections
from broker.spoke.link.network import BoundTransport, Network
from broker.spoke.options import SpokeOptions, own_frame_limit, transport_frame_limit
from broker.transport import CALLS, TOPICS, Stats, Transport

__all__ = ["LEAVE_TIMEOUT", "QUICK_CLOSE_TIMEOUT", "Link", "LinkListener"]

log = logging.getLogger("broker.spoke")

LEAVE_TIMEOUT = 3.0
"""Default seconds that a closing spoke waits for the hub to acknowledge what was published. The hub may delay
acknowledgements for a slow subscriber's backpressure budget, 2 s by default."""
CLOSE_TIMEOUT = 1.0
"""Seconds for the last messages to go out."""
MAX_BACKLOG_BYTES = 8 * 1024 * 1024
"""Control messages that wait for room in the queue to the hub. A hub that lets so many wait is not reading."""
COALESCE_DELAY = 0.005
"""Seconds in which changes of what this spoke offers become one message. Each has all of it: up to a frame."""
QUICK_CLOSE_TIMEOUT = 0.1
"""Seconds for it where the hub does not hear it: to neighbours, and the members of swarms."""
REGISTER_TIMEOUT = 10.0
"""A hub that took the connection says hub.register within this time, or the connection counts as failed."""
STABLE_AFTER = 5.0
"""Seconds a connection has to last to count as good. One that fails as soon as it is there is not dialled again at the
first, shortest wait over and over."""
FAILOVER_DIAL_TIMEOUT = 3.0
"""Seconds for one hub to answer, where there are others to go to."""
MAX_SWARM_BACKOFF = 3.0
"""Seconds between attempts, at most, of who is in a swarm: overlays that were split merge by way of the hub, and have
10 s for it after a partition, of which an attempt that is under way then may take as many before it fails."""

ADMISSION_CODES = (CloseCode.NOT_ADMITTED, CloseCode.BANNED, CloseCode.KICKED)
PROTOCOL_ERROR_CODES = range(CloseCode.EMPTY_FRAME, CloseCode.BAD_MESSAGE + 1)


class LinkListener(Protocol):
    """All parts of a spoke as one (life.py); part.py says what each word means."""

    @property
    def controls(self) -> Mapping[str, Control]: ...
    @property
    def swarms(self) -> SwarmHandler: ...
    def registration(self) -> dict[str, Any]: ...
    def admit(self, node_id: str, said: Mapping[str, Any] | None) -> Acceptor | None: ...
    def needs_fast_reconnect(self) -> bool: ...
    def on_hub_connected(self, hub: ConnectedHub) -> None: ...
    def on_hub_disconnected(self) -> None: ...
    def on_hub_writable(self) -> None: ...
    def on_event(self, event: Event, frames: list[bytes], at: int) -> int: ...
    def on_datagram(self, payload: bytes) -> None: ...
    def on_batch(self) -> None: ...


class Link:
    """One connection at a time. It asks nothing of ``parts`` before :meth:`bind`: they are built from it."""

    def __init__(
        self,
        listener: LinkListener,
        *,
        secret: bytes,
        options: SpokeOptions,
        network: Network,
        clock: Clock,
        rng: Random,
    ) -> None:
        self._listener, self._network, self.clock, self.rng = listener, network, clock, rng
        self.configure(secret, options)
        self.controls: Mapping[str, Control] = {"hub.register": self.on_register, "hub.realm": self._on_cluster_update}
        self.peer_connections = PeerConnections(lambda: self.transport, PendingConnections(self._admit), clock, rng)
        self.references = EventReferences(ext.event_hash)
        self._bound: BoundTransport | None = None
        self.transport: Transport | None = None
        self.endpoint: ext.Endpoint | None = None
        """The transport, if that is iroh's."""
        self.hub_node_id = ""
        self._token = self.connects = self.message_bytes = 0
        self.changes = 0
        """How often this spoke has changed what it offers or subscribes to."""
        self._conn: int | None = None
        self._backlog: deque[bytes] = deque()
        self._backlog_bytes = 0
        self._coalesced: Callable[[], None] | None = None
        """What `before_others` was told."""
        self._registered = self._closing = False
        self._change = asyncio.Event()
        self._failure: ConnectError | None = None
        self._connect_task: asyncio.Task[None] | None = None

    # Life.

    def configure(self, secret: bytes, options: SpokeOptions) -> None:
        """Takes the place of what it was made with. Before :meth:`bind`."""
        self._secret, self.options = secret, options
        self.max_frame_bytes = options.max_frame_bytes
        """The largest frame to send: what this spoke may and its hub, if it says so, takes."""
        self.peer_frame_bytes = options.max_frame_bytes
        """The largest frame on a direct connection: no less than any hub allowed, because calls move there unasked."""
        self.hubs = KnownHubs(options.address_book)
        self.hub_admission = HubAdmission(secret, options.hubs, self._accept_hub)

    def bind(self, ticket: Ticket | None = None) -> None:
        """Opens the transport, for the way to the ticket's hubs. Raises BindError, ConfigError, DeclarationError."""
        check_registration(self._listener.registration(), self.options.max_frame_bytes)
        bound = self._bound = self._network(self._secret, self.options, ticket, self, self._listener.swarms)
        self.transport, self.endpoint = bound.transport, bound.endpoint
        if bound.endpoint is None:
            self.options = replace(self.options, gossip=False, direct=False)
        self.message_bytes = self.options.message_bytes(ticket) if self.options.gossip else 0

    def start(self, ticket: Ticket, file: TicketFile | None = None) -> None:
        """From now on there is a connection to the ticket's hub, as far as the network lets."""
        self.hubs.set_ticket(ticket, file)
        self._connect_task = asyncio.create_task(self._stay_connected(), name="broker-link")

    @property
    def conn(self) -> int | None:
        return self._conn

    @property
    def up(self) -> bool:
        """Connected, and the hub has registered."""
        return self._registered

    def failure_summary(self) -> str | None:
        """Why there is no hub, as far as it is known."""
        return None if self._registered or self._failure is None else str(self._failure).splitlines()[0]

    def failure(self) -> ConnectError | Closed | None:
        if self._closing:
            return Closed("the spoke was closed")
        return None if self._registered else self._failure or Unreachable("this spoke is not connected")

    async def wait_up(self, timeout: float | None) -> None:
        """Returns when up. Raises what the first attempt failed with: Refused, Unreachable, or ConnectError at the
        deadline."""
        try:
            async with asyncio.timeout(timeout):
                while not self._registered:
                    self._raise_if_final()
                    await self._change.wait()
        except TimeoutError:
            raise self._failure or Unreachable(
                f"the hub did not answer within {timeout} s; "
                "is it running, and does the ticket have its current address?"
            ) from None

    def _raise_if_final(self) -> None:
        if isinstance(failure := self.failure(), Closed | Refused):
            raise failure

    async def wait_closed(self, insist: bool) -> None:
        """Returns after :meth:`close`. Raises Refused when the hub will not have this spoke, unless it ``insist``s."""
        while not self._closing:
            if isinstance(self._failure, Refused) and not self.connects and not insist:
                raise self._failure
            await self._change.wait()

    async def close(self) -> None:
        self._closing = True
        self.hubs.save()
        self._signal()
        if self._connect_task is not None:
            self._connect_task.cancel()
            with contextlib.suppress(asyncio.CancelledError):
                await self._connect_task
        if self.transport is not None:
            if self._conn is not None:
                self.transport.close_connection(self._conn, CloseCode.NORMAL, "closed by the spoke")
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(CLOSE_TIMEOUT):
                        while self._conn is not None:
                            await self._change.wait()
            if (bound := self._bound) is None:
                return  # another close (run's own, say) ended meanwhile
            self._bound = self.transport = self.endpoint = None
            bound.detach()
            # QUIC would wait all the time that it is given for whoever has never answered.
            bound.close(
                2.0 if self.connects and not self.peer_connections.has_unanswered_dials else QUICK_CLOSE_TIMEOUT
            )
            self._reset_connection()

    def abort(self) -> None:
        """The hub hears no goodbye: :meth:`close` does not wait for it."""
        if self._bound is not None:
            self.disconnect("the spoke stops")
            self._bound.close(QUICK_CLOSE_TIMEOUT)

    # Sending.

    def coalesce(self, send: Callable[[], None]) -> None:
        """``say`` is called once before anything else is sent, and in a moment if nothing is: what changes a thousand
        times in a row is said a few times."""
        if self._coalesced is None:
            self.clock.call_later(COALESCE_DELAY, self._flush_coalesced)
        self._coalesced = send
        self.changes += 1

    def _flush_coalesced(self) -> None:
        """Not while others wait for room: that comes back here."""
        if self._coalesced is not None and not self._backlog:
            say, self._coalesced = self._coalesced, None
            say()

    def send(self, type: str, detail: Any) -> bool:
        """One call or answer, before all topics. False while not :attr:`up` or when its queue is full. ValueError for
        what is not JSON, EventTooLarge for what no frame takes."""
        frame = encode(type, detail)
        limit = self.max_frame_bytes
        if len(frame) > limit:
            raise EventTooLarge(
                f"{type}: a message of {len(frame)} bytes, the limit is {limit}. "
                "Send a reference to the data, or split it.",
                size=len(frame),
                limit=limit,
            )
        if self._coalesced is not None:
            self._flush_coalesced()
        # Before the hub has registered nobody would be told that the connection went, and with it the call.
        conn, transport = self._conn, self.transport
        return self._registered and conn is not None and transport is not None and transport.send(conn, [frame], CALLS)

    def control(self, type: str, detail: Any) -> None:
        """One message that may not be lost while the connection lasts: it waits for room, in order."""
        if self._conn is not None:
            self._flush_coalesced()
            self.send_control_frame(encode(type, detail))

    def send_topic_control(self, type: str, detail: dict[str, Any]) -> None:
        """Send a control message, split if its ``topics`` exceed a frame or the number that a hub accepts in one
        message. Only the last part carries the tag."""
        if "topics" not in detail:
            self.control(type, detail)
        elif self._conn is not None:
            self._flush_coalesced()
            self.changes += 1
            size, count = self.max_frame_bytes, MAX_PATTERNS_PER_MESSAGE
            for frame in split_message(type, detail, size, cut=("topics",), first={"tag": None}, max_items=count):
                self.send_control_frame(frame)

    def send_control_frame(self, frame: bytes) -> None:
        """The same, encoded."""
        if self._conn is None or self.transport is None:
            return
        if not self._backlog and self.send_calls([frame]):
            return
        self._backlog.append(frame)
        self._backlog_bytes += len(frame)
        if self._backlog_bytes > MAX_BACKLOG_BYTES:
            log.warning("the hub does not read what this spoke sends; connecting again")
            self.transport.close_connection(self._conn, CloseCode.SLOW_CONSUMER, "the hub does not read")

    def _send_backlog(self) -> None:
        while self._backlog and self.send_calls([self._backlog[0]]):
            self._backlog_bytes -= len(self._backlog.popleft())
        self._flush_coalesced()

    def send_calls(self, frames: list[bytes]) -> bool:
        return self._conn is not None and self.transport is not None and self.transport.send(self._conn, frames, CALLS)

    def send_topics(self, frames: list[bytes]) -> bool:
        return self._conn is not None and self.transport is not None and self.transport.send(self._conn, frames, TOPICS)

    def send_datagram(self, payload: bytes) -> bool:
        """False: there is no hub, or no room. EventTooLarge names what the path takes."""
        conn, way = self._conn, self.transport
        return self._registered and conn is not None and way is not None and way.send_datagram(conn, payload)

    def fail(self, error: FrameError) -> None:
        """Ends the connection: the peer broke the rules."""
        if self._conn is not None and self.transport is not None:
            log.warning("the hub broke the protocol: %s", error)
            self.transport.close_connection(self._conn, error.close_code, str(error))

    def disconnect(self, reason: str) -> None:
        """Ends the connection, without waiting for its end."""
        if self._conn is not None and self.transport is not None:
            self.transport.close_connection(self._conn, CloseCode.NORMAL, reason)
            self._failure = ConnectionLost(f"the connection to the hub was left: {reason}")
            self._reset_connection()

    def set_receive_limit(self, conn: int, limit: int) -> None:
        """Accept frames of up to ``limit`` bytes on one connection."""
        if self._bound is not None:
            self._bound.set_receive_limit(conn, limit)

    def stats(self) -> Stats | None:
        return self.transport.stats(self._conn) if self.transport is not None and self._conn is not None else None

    # What the border tells (broker.runtime.ffi.Handler).

    def opened(self, conn: int, node_id: str, incoming: bool, token: int) -> None:
        if incoming:
            self.peer_connections.on_incoming(conn, node_id)
        elif token == self._token and self._conn is None:
            self._adopt(conn, node_id, False)
        elif not self.peer_connections.on_dialled(conn, node_id, token):
            self._reject_second_hub(conn)

    def _admit(self, node_id: str, said: Mapping[str, Any] | None) -> Acceptor | None:
        return self.hub_admission(node_id, said) or self._listener.admit(node_id, said)

    def _accept_hub(self, conn: int, node_id: str) -> None:
        """A hub was let in."""
        if self._conn is None:
            self._adopt(conn, node_id, True)
        else:
            self._reject_second_hub(conn)

    def _reject_second_hub(self, conn: int) -> None:
        assert self.transport is not None
        self.transport.close_connection(conn, CloseCode.NORMAL, "this spoke has a hub already")

    def _adopt(self, conn: int, node_id: str, incoming: bool) -> None:
        """This is the hub now."""
        self._conn, self.hub_node_id = conn, node_id
        self.set_receive_limit(conn, transport_frame_limit(self.options))
        registration = self._listener.registration()
        if (invite := self.hubs.invite_for(node_id)) is not None:
            registration["invite"] = invite  # each time: the answer to the first may have been lost
        self.control("hub.register", registration)
        if incoming:  # who dialled and says nothing must not keep the hub out
            self.clock.call_later(REGISTER_TIMEOUT, self._check_registered, conn)
        self._signal()

    def _check_registered(self, conn: int) -> None:
        if conn == self._conn and not self._registered and self.transport is not None:
            self.transport.close_connection(conn, CloseCode.NORMAL, "no hub.register in time")

    def frames(self, conn: int, frames: list[bytes]) -> None:
        if conn != self._conn:
            self.peer_connections.on_frames(conn, frames)
            if conn != self._conn:  # else its first frame has just made it the hub
                return
        controls, references = self._listener.controls, self.references
        at, end = 0, len(frames)
        try:
            while at < end:
                message, taken = decode(frames[at], Event), 1
                kind = message.type
                if (control := controls.get(kind)) is not None:
                    control(message.detail)
                elif kind.startswith(RESERVED_PREFIXES) and not kind.startswith(HUB_TOPIC_PREFIXES):
                    pass  # of a later hub
                elif not references.known:
                    taken = self._listener.on_event(message, frames, at)
                elif references.verify_message(message, frames[at]):  # else a hole still, and asked for again
                    self._listener.on_event(message, [frames[at]], 0)
                at += taken
        except FrameError as error:
            self.fail(error)

    def closed(self, conn: int, code: int | None, reason: str, remote: bool) -> None:
        if conn != self._conn:
            self.peer_connections.on_closed(conn, code, reason, remote)
            return
        if remote and is_refusal(code, registered=self._registered):
            self._failure = refusal_error(code, reason, self.node_id)
        else:
            self._failure = ConnectionLost(f"the connection to the hub ended: {reason}", close_code=code, reason=reason)
        self._reset_connection()

    def drained(self, conn: int) -> None:
        if conn == self._conn:
            self._send_backlog()
            self._listener.on_hub_writable()
        else:
            self.peer_connections.on_drained(conn)

    def dial_failed(self, token: int, kind: str, code: int | None, message: str) -> None:
        if token != self._token:
            self.peer_connections.on_dial_failed(token, kind, code, message)
            return
        message = explain(message)
        if kind == "refused":
            self._failure = refusal_error(code, message, self.node_id)
        else:
            self._failure = Unreachable(
                f"the hub did not answer: {message}; is it running, and is the ticket its current one?"
            )
            if self.endpoint is not None:
                self.endpoint.renew_relays()  # a connection to one may be dead, or wait long for its next try
        self._token = -1
        self._signal()

    def datagram(self, conn: int, payload: bytes) -> None:
        if conn == self._conn:
            self._listener.on_datagram(payload)

    def batch_done(self, size: int) -> None:
        self._listener.on_batch()

    def on_register(self, hub_registration: Any) -> None:
        """The hub has said hub.register: the connection is good. A later one tells where it is now."""
        stats = self.stats()
        seen = stats.remote_addr if stats is not None and stats.path == "direct" else None
        said = parse(hub_registration, from_hub=True)
        self.hubs.on_registered(self.hub_node_id, said, seen)
        if not self._registered:
            self._registered, self._failure = True, None
            self.connects += 1
            own = own_frame_limit(self.options)
            self.max_frame_bytes = min(own or MAX_HUB_FRAME_BYTES, said.max_frame_bytes or self.options.max_frame_bytes)
            self.peer_frame_bytes = max(self.peer_frame_bytes, self.max_frame_bytes)
            self._listener.on_hub_connected(ConnectedHub(self.hub_node_id, said, self.max_frame_bytes, own))
            self._signal()

    def _on_cluster_update(self, detail: Any) -> None:
        self.hubs.on_cluster_update(ClusterHubsMessage.read_leniently(detail).hubs)

    # Inside.

    @property
    def node_id(self) -> str:
        """Empty before it is bound and after its end."""
        return self.transport.node_id if self.transport is not None else ""

    def _reset_connection(self) -> None:
        was_up, self._registered, self._conn = self._registered, False, None
        self._token = -1  # the attempt is over, also if it came and went in one batch
        self._backlog.clear()
        self._backlog_bytes, self._coalesced = 0, None
        if was_up:
            self._listener.on_hub_disconnected()
        self._signal()

    def _signal(self) -> None:
        self._change.set()
        self._change = asyncio.Event()

    async def _stay_connected(self) -> None:
        """To one hub after the other: who lost one, or did not get it, goes to the next at once, and waits when it has
        been at all of them."""
        attempt = turn = 0
        told = set[type]()
        """What the log has heard of this outage."""
        while True:
            self.hubs.reload_ticket_file()
            if await self._dial(self.hubs.nth(turn)):
                since = self.clock.monotonic()
                if self.connects > 1:  # as loud as the word that it was gone
                    log.warning("connected to hub %s", self.hub_node_id[:10])
                while self._conn is not None:
                    await self._change.wait()
                log.warning("%s; connecting again", self._failure)
                told = {ConnectionLost, Unreachable}
                if self.clock.monotonic() - since >= STABLE_AFTER:
                    attempt = 0
            elif type(self._failure) not in told:
                log.warning("not connected yet, trying on: %s", self._failure)
                told.add(type(self._failure))
            turn += 1
            if len(self.hubs) > 1 and turn % len(self.hubs):
                continue
            maximum = self.options.backoff_most
            if self._listener.needs_fast_reconnect():
                maximum = min(maximum, MAX_SWARM_BACKOFF)
            await asyncio.sleep(backoff_delay(self.rng.uniform, attempt, self.options.backoff_first, maximum))
            attempt += 1

    async def _dial(self, ticket: Ticket) -> bool:
        """Dials once. True when the hub has registered."""
        assert self.transport is not None
        self._token = token = self.rng.getrandbits(62)
        try:
            timeout = min(self.options.dial_timeout, FAILOVER_DIAL_TIMEOUT if len(self.hubs) > 1 else math.inf)
            self.transport.dial(token, ticket.node_id, list(ticket.addrs), list(ticket.relays), timeout=timeout)
        except ValueError as error:
            self._failure = Unreachable(f"the ticket cannot be dialled: {error}")
            self._signal()
            return False
        try:
            async with asyncio.timeout(self.options.dial_timeout + REGISTER_TIMEOUT):
                while self._token == token and self._conn is None:
                    await self._change.wait()
                while self._conn is not None and not self._registered:
                    await self._change.wait()
        except TimeoutError:
            self.disconnect("no hub.register in time")
            self._failure = Unreachable("the hub took the connection and then said nothing")
            self._token = -1
        return self._registered


def is_refusal(code: int | None, *, registered: bool) -> bool:
    """Whether a connection that ended with this code will end so again. Before the hub has ``registered``, what it
    found wrong can only be this spoke's hub.register."""
    return code in ADMISSION_CODES or (code in PROTOCOL_ERROR_CODES and not registered)


def refusal_error(code: int | None, reason: str, node_id: str) -> Refused:
    """The error for it, with what to do."""
    advice = f" (code {code}); its NodeId is {node_id}: ask whoever runs the hub to admit it"
    text = f"the hub refused this spoke: {reason}{advice if code in ADMISSION_CODES else ''}"
    return Refused(text, close_code=code or 0, reason=reason)
