"""The Rust extension: iroh endpoints, framed streams, a batched inbox, fan-out, gossip swarms and the relay server.

This stub is the extension's reference. The extension moves bytes and leaves policy to Python, which for example
supplies the lists of who may connect. All network work runs in one tokio runtime and never calls back into Python. A
program either runs that runtime beside any asyncio loop with :func:`start_thread`, or on the loop's own thread with
:func:`drive`. A forked child has its own runtime; using an object of the parent there raises broker.errors.Closed.
"""

from collections.abc import Callable, Sequence
from typing import Any, Final, Literal, final

__all__ = [
    "ACTIVE", "BATCH", "CALLS", "CLOSED", "DATAGRAM", "DIAL_FAILED", "DRAINED", "FAILED", "FRAMES", "HEAD",
    "HUB_BATCH", "NEIGHBOUR",
    "OPENED", "OPT_LEVEL", "SWARM_DRAINED", "TOPICS", "ConnectionStats", "Diagnostics", "Endpoint", "Frames", "Group",
    "Overview", "Relay", "Swarm", "Voucher", "arrived", "begin_batch", "compress", "compress_upload", "decode_pieces",
    "decompress", "drive", "end_batch", "event_hash", "fingerprints", "forget", "generate_secret", "hash_pieces",
    "is_node_id", "node_id", "open_batch", "pack_pieces", "proxy_for", "run_driving", "run_parts", "runtime_stats",
    "set_relay_grounds", "sign", "start_thread", "topic_id", "unpack_pieces", "verify",
]  # fmt: skip

# Inbox item kinds: the first member of each tuple that Endpoint.drain returns.
OPENED: Final[int]  # (OPENED, conn: int, node_id: str, incoming: bool, token: int)
FRAMES: Final[int]  # (FRAMES, conn: int, frames: list[bytes])  payloads without their length prefix, in order
CLOSED: Final[int]  # (CLOSED, conn: int, code: int | None, reason: str, remote: bool)  last item of a connection
# ``code`` is the application close code of the side that closed, and ``remote`` is true if that was the peer. The code
# is also 0 if the peer finished its stream at a frame boundary and sent no close within 1 s. It is None if the
# connection timed out (reason "idle timeout") or the stream was reset.
# The extension itself sends these codes, each with a reason: 1 going away, 16 empty frame, 17 frame too large, 18
# truncated frame, 32 not admitted, 33 banned, 36 second stream, 37 no stream or first frame in time (or too many silent
# peers), 39 frame too slow.
DRAINED: Final[int]  # (DRAINED, conn: int) a lane that refused a send has capacity again
ACTIVE: Final[int]  # (ACTIVE, conn: int, packets: int, acks: int)  see Endpoint.rest; the totals of a second ago
DIAL_FAILED: Final[int]  # (DIAL_FAILED, token: int, kind: str, code: int | None, findings: list[tuple[str, str, str]])
DATAGRAM: Final[int]  # (DATAGRAM, conn: int, payload: bytes)
NEIGHBOUR: Final[int]  # (NEIGHBOUR, swarm: int, node_id: str, up: bool)
BATCH: Final[int]  # (BATCH, swarm: int, author: str, epoch: str, first_seq: int, events: list | tuple | int)
# A verified batch of consecutive events; batches may arrive out of order. ``events`` is a list of JSON messages, with
# (size, event_hash) in place of any that is too large and must be fetched by stream. In a swarm joined with
# ``events="parts"`` it is a codec.Parts if all events can be split, and with ``events="count"`` their number if none is
# a reference.
HUB_BATCH: Final[int]  # the same for a batch that a hub has signed on its publisher's behalf
HEAD: Final[int]  # (HEAD, swarm: int, author: str, epoch: str, seq: int) a publisher's latest sequence number
SWARM_DRAINED: Final[int]  # (SWARM_DRAINED, swarm: int) a swarm that refused a publish has capacity again
FAILED: Final[int]  # (FAILED, reason: str) the endpoint has failed, and must be closed; see Endpoint.failure

# The two send queues (lanes) of a connection. Everything in CALLS is written before anything in TOPICS.
CALLS: Final[int]
TOPICS: Final[int]

# The compiler's optimisation level: "3" in a release build, and "s" in a development build.
OPT_LEVEL: Final[str]

def generate_secret() -> bytes:
    """Generate a new Ed25519 secret key of 32 bytes."""

def is_node_id(text: str) -> bool:
    """Return whether the text is 64 hex digits that encode a public key. About half of all such strings do not."""

def node_id(secret: bytes) -> str:
    """Return the NodeId (the public key as 64 hex digits) of a secret key. Raises ValueError unless it is 32 bytes."""

def proxy_for(host: str, tls: bool) -> tuple[str, str, bytes, bytes] | None:
    """Return the proxy that the environment names for a host, by the rules for relays, or None if it names none.

    The result has the variable's name, the proxy as ``SCHEME://HOST:PORT``, the user name and the password. An IPv6
    ``host`` is in brackets. Raises ValueError, without quoting the value, if the variable is invalid.
    """

def compress(data: bytes, base: bytes = ..., level: int | None = None) -> bytes:
    """Compress data with Zstandard, without the GIL. With a base, the result is a patch as of ``zstd --patch-from``.

    The default level is 9 for a patch, and otherwise 3.
    """

def compress_upload(message: bytes) -> bytes:
    """Return a message that is mostly base64 as a compressed upload, or unchanged if it has no smaller form.

    The peer must have called :meth:`Endpoint.read_uploads`.
    """

def decompress(data: bytes, limit: int, base: bytes = ...) -> bytes:
    """Reverse :func:`compress`, without the GIL. A wrong base can give wrong bytes and no error.

    Raises:
        ValueError: The data is invalid, or the result has more than ``limit`` bytes.
    """

def decode_pieces(texts: Sequence[str]) -> list[bytes | None]:
    """Decode each text from base64, without the GIL. One that is not in the canonical form gives None."""

def hash_pieces(first: int, pieces: Sequence[bytes]) -> bytes:
    """Return the joined hashes of a file's pieces from the index ``first`` on, without the GIL."""

def pack_pieces(pieces: Sequence[bytes]) -> list[bytes]:
    """Compress each piece into one Zstandard frame, without the GIL."""

def unpack_pieces(body: bytes, step: int, max_count: int) -> list[tuple[bytes, bytes]] | None:
    """Split joined frames, and return the content and the frame of each piece, without the GIL.

    Return None if a frame is invalid or holds more than ``step`` bytes, or if there are more than ``max_count``.
    """

def fingerprints(data: bytes, bits: int) -> list[int]:
    """Return hashes of 64 bytes each, at places that the content chooses, without the GIL.

    There is about one for each ``2 ** bits`` bytes, and at most eight. Raises ValueError if ``bits`` exceeds 24.
    """

def sign(secret: bytes, message: bytes) -> bytes:
    """Sign a message with Ed25519 and return the 64-byte signature."""

def verify(node_id: str, message: bytes, signature: bytes) -> bool:
    """Return whether the NodeId signed the message. A malformed NodeId or signature gives False, not an exception."""

def topic_id(realm_secret: bytes, topic: str, generation: int) -> bytes:
    """Derive a topic's 32-byte gossip swarm id with BLAKE3, keyed with the 32-byte cluster secret.

    Peers need this id to join the swarm.
    """

def event_hash(message: bytes) -> bytes:
    """Return the 32-byte BLAKE3 hash of an encoded event."""

def run_parts(
    frames: list[bytes], start: int, stop: int, sequence: tuple[str, str, str], first: int
) -> tuple[int, bytes]:
    """Combine consecutive event frames into one JSON list without their common fields (topic, publisher and so on), so
    that they can be decoded in one step.

    This takes frames from the start of ``frames[start:stop]`` for as long as they qualify. They must be the events of
    ``sequence`` (topic, publisher, epoch) numbered from ``first``, have the layout that orjson gives them, and be at
    most 16 KiB each.

    Returns:
        The number of frames taken, and the JSON list, which has the payload and then the extra ``meta`` members of each
        event. A swarm that was joined with ``events="parts"`` delivers the same form.
    """

def open_batch(
    topic: str, data: bytes, hubs: Sequence[str] = ...
) -> tuple[str, str, int, list[bytes | tuple[int, bytes]]]:
    """Verify the signature of a batch of a topic's events, and decode it.

    This is for a batch in the gossip format that arrived by another route. ``hubs`` are the NodeIds that may sign on
    behalf of other publishers.

    Returns:
        The publisher, the epoch, the first sequence number and the events.

    Raises:
        ValueError: The batch is invalid. The message begins with ``malformed``, ``wrong_topic``,
            ``bad_signature`` or ``not_allowed``.
    """

def start_thread() -> None:
    """Run the extension's network (tokio) runtime on a dedicated thread. A second call does nothing."""

def begin_batch() -> bool:
    """Let the next outgoing messages share one wake-up of the network thread.

    The first is sent at once, and the others at :func:`end_batch`, or after 1 to 2 ms if that is sooner.

    Returns:
        Whether the caller must call :func:`end_batch`. False if a batch has begun already, or if there is no such
        thread.
    """

def end_batch() -> None:
    """Send the messages that were queued since :func:`begin_batch`."""

def run_driving(function: Callable[[], object]) -> object:
    """Call a function that calls :func:`drive` many times, and return its result. Each call is then some µs faster.

    Use it only on the main thread. Python's exit ends other threads by unwinding their stacks, which aborts in Rust.
    """

def drive(fd: int, timeout: float | None, keep: bool = False) -> bool:
    """Run the extension's network (tokio) runtime on this thread, without the GIL, until Python has something to do.

    It returns when an endpoint has new input (or :meth:`Endpoint.drain` left some), ``fd`` is readable, a signal
    arrives or the timeout expires, and may also return earlier. Input that nobody takes ends only one call. To notice
    signals, it installs its own descriptor with ``signal.set_wakeup_fd`` unless another is installed. An exception from
    a signal handler propagates from this call.

    Args:
        fd: An epoll descriptor, which must stay open for the whole call.
        timeout: Seconds to wait. None waits indefinitely; 0 or less runs the ready tasks once.
        keep: Keep ``fd`` registered for the next call. Call :func:`forget` before closing it.

    Returns:
        Whether ``fd`` may be readable.

    Raises:
        RuntimeError: Another thread is inside this function.
    """

def forget(fd: int) -> None:
    """Unregister from the tokio runtime a file descriptor that was passed to :func:`drive` with ``keep=True``."""

def arrived(endpoints: dict[Endpoint, Any]) -> list[Endpoint]:
    """Return those of the endpoints (the dictionary's keys) that have received input waiting for Python, in the
    dictionary's order."""

def runtime_stats() -> dict[str, float]:
    """Return statistics of the tokio runtime, which all endpoints share.

    The gauges are ``workers``, ``alive_tasks`` and ``queue_depth`` (tasks woken from outside that have not run yet).
    The totals are ``busy_seconds`` and ``parks`` (times that the runtime went idle).
    """

@final
class ConnectionStats:
    """A snapshot of one connection's statistics. Counts are totals since it opened, and times are in seconds."""

    path: str
    """The kind of network path in use: ``direct`` or ``relay``.

    Before a path is selected, it is the kind of the open paths, ``mixed`` if both kinds are open, or ``none``. A
    connection that has moved to a direct path keeps its relay path as a fallback.
    """
    remote_addr: str
    rtt: float
    bytes_sent: int
    bytes_received: int
    lost_packets: int
    acknowledged_bytes: int
    """The stream bytes that the peer is known to have. Small writes count once a later, larger one is acknowledged."""
    unacknowledged_bytes: int
    """The stream bytes that are queued or in flight, apart from small writes that QUIC has accepted."""
    frames_sent: int
    frames_received: int
    queued_bytes: int
    """Bytes in the connection's two send queues that have not been handed to QUIC yet."""
    queued_frames: int
    inbox_bytes: int
    """Bytes received on the connection that Python has not yet taken with :meth:`Endpoint.drain`, plus 64 per frame.
    The ``inbox_bytes`` option limits this value."""
    partial_bytes: int
    """The bytes that have arrived of a frame that is not complete yet."""

@final
class Overview:
    """A snapshot of a whole endpoint's statistics. Its dicts are keyed by ALPN: ``alkhub/1`` and ``/iroh-gossip/1``."""

    quic: dict[str, dict[str, int]]
    """The endpoint's QUIC counters by ALPN, summed over all open and ended connections since it was bound. They never
    decrease.

    The keys are datagrams_in, datagrams_out, bytes_in, bytes_out (UDP payloads), packets_out, packets_lost, bytes_lost
    (in lost packets, which QUIC resends) and congestion_events. The last half second of an ended gossip connection may
    be missing, and so may the congestion events of a closed path.
    """
    rtt: dict[str, dict[str, tuple[list[int], float]]]
    """A histogram of the open connections' round-trip times for each kind of path (:attr:`ConnectionStats.path`).

    Each has the count per bucket (not cumulative, with the overflow bucket last) and the sum in seconds.
    """
    paths: list[tuple[int, str]]
    """The id and the kind of network path (such as ``direct`` or ``relay``) of every connection that uses the hub
    protocol, ALPN ``alkhub/1``."""
    queued_bytes: int
    """Bytes in the send queues of all connections that use the hub protocol, ALPN ``alkhub/1``."""
    queued_frames: int
    inbox_bytes: int
    sockets: list[str]
    """The local ``ip:port`` addresses of the endpoint's UDP sockets; empty after close."""

@final
class Endpoint:
    """An iroh endpoint: one identity and one UDP socket (two after ``new_socket``) that serve all protocols.

    It closes when it is garbage-collected.
    """

    @staticmethod
    def bind(
        secret: bytes,
        *,
        bind: str | Sequence[str] = ...,
        relay_urls: Sequence[str] = ...,
        relay_ca: bytes | None = None,
        accept: bool = False,
        open: bool = False,
        max_frame_bytes: int = 1_048_576,
        calls_queue_bytes: int = 8_388_608,
        topics_queue_bytes: int = 1_048_576,
        inbox_bytes: int = 4_194_304,
        open_timeout: float = 10.0,
        frame_timeout: float = 30.0,
        idle_timeout: float = 15.0,
        gossip_message_bytes: int = 0,
        lookup: str = "",
        advertise: Sequence[str] = ...,
        relay_quic_port: int = 0,
        receive_limit: int | None = None,
        outage_timeout: float | None = None,
        metered: bool = False,
        defer_reports: bool = False,
        relay_grounds: tuple[Sequence[str], str | None, Sequence[bytes]] | None = None,
        draining: bool = False,
    ) -> Endpoint:
        """Create an iroh endpoint with the secret key ``secret``, and bind its UDP socket. It contacts nobody unless
        relays or a lookup service are given.

        Args:
            secret: The 32-byte secret key.
            bind: ``ip:port`` or ``[v6]:port``, where port 0 picks a free one; 127.0.0.1:0 by default. Of several
                addresses, one per IP family, only the first must be available.
            relay_urls: The relays to use. Their host names are resolved with the system's DNS settings.
            relay_ca: PEM certificates of the only authorities trusted for relays. For ``lookup`` they are trusted
                in addition to the roots that browsers trust.
            accept: Whether to accept incoming connections.
            open: Whether to admit every NodeId that is not denied, and not just those on the allow list.
            draining: As in :meth:`admit`, until its first call.
            max_frame_bytes: The largest payload that may be sent.
            calls_queue_bytes: The capacity of each connection's CALLS lane.
            topics_queue_bytes: The capacity of each connection's TOPICS lane.
            inbox_bytes: The undrained bytes at which a connection stops reading, so that QUIC slows the peer.
            open_timeout: Seconds within which an accepted connection must open its stream and send its first
                frame header. Python does not see the connection before that.
            frame_timeout: Seconds for which a partly received frame may stall. After that time it must also have
                averaged 1 kB/s. Time during which this side did not read is not counted.
            idle_timeout: Seconds of silence after which a connection other than a hub link (see :meth:`dial`) counts
                as dead. Keep-alives are sent every third of it, and at least every 5 s. With relays, a silent path
                is abandoned after a third of it. A peer killed with ``kill -9`` is noticed after this time while
                sending, and after up to 1.3 times as long while idle.
            gossip_message_bytes: The size limit of a gossip message, 512 to 65,536 and the same in the whole
                cluster; 0 disables gossip. Only the peers of :meth:`admit_peers` may use ``/iroh-gossip/1``.
            lookup: The URL of a pkarr service where unknown addresses are looked up and, with ``accept``, this
                endpoint publishes its own. An empty string disables it.
            advertise: ``ip:port`` addresses that the endpoint cannot discover itself, such as a port mapping.
                They are listed before all others.
            relay_quic_port: The UDP port at which relays are asked for this endpoint's public address. 0 uses the
                port of each URL, or 7842 if it has none.
            receive_limit: The largest frame that a new connection accepts; None uses ``max_frame_bytes``.
            outage_timeout: Seconds of silence after which a hub link counts as dead; None uses ``idle_timeout``. The
                lower of the two ends' values applies. The link ends after about 6 s if the peer has restarted, or if
                its port on a private network is closed.
            metered: Whether to keep no spare path through a relay, and to make fewer network reports.
            defer_reports: Whether to choose a home relay and discover the public address only after the first
                connection, so that they do not compete with its dial on a slow link.
            relay_grounds: The grounds for being admitted at relays that do not list this NodeId
                (:class:`broker.protocol.access.invites.RelayGrounds`).

        Raises:
            broker.errors.BindError: The address cannot be bound.
            ValueError: An argument is invalid.
        """

    @property
    def node_id(self) -> str: ...
    def addrs(self) -> list[str]:
        """Return up to 16 ``ip:port`` addresses at which others should dial this endpoint.

        The advertised addresses come first, then the bound one. For a wildcard address, the list has the addresses that
        relays observe and those of the interfaces, with the default route's first and bridges last.
        """

    def relay_urls(self) -> list[str]:
        """Return the URL of the home relay, through which peers reach this endpoint, or all URLs until it is known."""

    def home_relay(self) -> tuple[str, bool, str | None, bool] | None:
        """Return the home relay's URL, whether it is connected, its last error, and whether it refuses this NodeId.

        The result is None while there is no home relay.
        """

    def insert_relay(self, url: str) -> None:
        """Add a relay server to those from which the endpoint chooses its home relay, through which peers reach it.

        Like the other methods that take a relay's URL, it raises ValueError for a malformed URL, and RuntimeError if
        the endpoint was bound without relays.
        """

    def remove_relay(self, url: str) -> None:
        """Stop using a relay as the home relay, through which peers reach this endpoint. Existing traffic may continue
        through it for up to a minute."""

    def renew_relay(self, url: str) -> None:
        """Replace the connection to a relay, which may be dead, with a new one."""

    def renew_relays(self) -> None:
        """Replace the connections to all relays with new ones. Does nothing if the endpoint has no relays."""

    def lost_relays(self) -> list[str]:
        """Return and clear the relays that dropped their connection and accept no new one.

        Only an endpoint with several relays detects this.
        """

    def probe(self, url: str, timeout: float) -> None:
        """Start testing whether this endpoint is reachable through one relay, by sending it a packet through that
        relay and waiting for its reply.

        Run one probe at a time, and get its result from :meth:`probed`. ``timeout`` applies to each of up to three
        steps: the reply on the last probe's connection, connecting, and the reply on the new one. The probe uses a
        NodeId derived from the secret key, which ``broker relay`` admits with a token signed by this endpoint.
        """

    def probed(self) -> tuple[str, float, str] | None:
        """Return and clear the outcome, duration in seconds and error message of the last relay reachability test
        (:meth:`probe`); None if there is none.

        The outcome is ``ok``, ``unreachable`` (the relay is down and another is up), ``offline`` (no relay can be
        reached), ``silent`` (the relay is up but does not reach this endpoint) or ``refused`` (the relay does not admit
        the probe).
        """

    def fileno(self) -> int:
        """Return a descriptor that is readable while the endpoint has input for :meth:`drain`, for use with
        ``loop.add_reader``."""

    def pending(self) -> bool:
        """Return whether the endpoint has received frames or connection events that :meth:`drain` would return. This
        costs one atomic read."""

    def drain(self) -> list[tuple[Any, ...]]:
        """Remove and return the endpoint's queued input (its inbox of received frames and of connection and gossip
        events), in order for each connection.

        One call returns about 256 KiB of frames at most; :meth:`fileno` stays readable if more remain. Returned frames
        no longer count against ``inbox_bytes``.
        """

    def dial(
        self,
        token: int,
        node_id: str,
        addrs: Sequence[str],
        relay_urls: Sequence[str] = ...,
        timeout: float = 10.0,
        *,
        new_socket: bool = False,
        hub_link: bool = False,
        knock: bool = False,
    ) -> None:
        """Start connecting to a peer. The result is returned by :meth:`drain` as OPENED or DIAL_FAILED, with ``token``.

        The kind of a failure is ``unreachable`` (also if the peer is stopping or accepts no connections), ``refused``
        (with the close code, if the peer gave one) or ``closed`` (this endpoint has closed). The stream opens
        immediately, but the peer sees it only once something is sent. The dialling side finishes its handshake first,
        so a refusal usually appears as OPENED and then CLOSED, and sometimes as DIAL_FAILED.

        iroh also tries every address that it has had for the peer, until the peer has been unused for a minute. With
        ``new_socket`` it forgets them: the endpoint first moves its relay traffic and new dials to a new UDP socket, on
        a free port, or keeps the old one if that fails. Direct connections stay on the first socket, whose port can
        still be dialled. Relayed connections are closed, with a reason, once the new socket is connected to a relay. A
        later such dial replaces the new socket and closes its connections with code 1.

        ``hub_link`` marks the connection between a spoke and its hub, to which both ends apply ``outage_timeout``.

        With ``knock``, the handshake begins only when a packet of 15 bytes has been answered, at an address or
        through a relay. That costs a round trip, and saves the kilobytes of dialling a peer that is down.

        Raises:
            ValueError: The NodeId or an address is malformed.
            broker.errors.Closed: The endpoint is closed.
        """

    def send(self, conn: int, frames: bytes | Sequence[bytes] | Frames, lane: int = ...) -> bool:
        """Queue one payload or several on a connection, all or none. ``lane`` selects the send queue: CALLS (the
        default) or TOPICS.

        An empty lane accepts any single send, even one above its capacity.

        Returns:
            False if the lane is full (DRAINED follows), or the connection has ended (CLOSED reports that).

        Raises:
            ValueError: A payload is empty or larger than ``max_frame_bytes``.
        """

    def pack(self, frames: Sequence[bytes]) -> Frames:
        """Add the length prefixes to payloads once, so that sends to several connections share one buffer. Raises as
        :meth:`send` does."""

    def send_datagram(self, conn: int, payload: bytes) -> bool:
        """Send one unreliable, unordered QUIC datagram.

        Returns:
            True if QUIC will send it once; arrival is not reported. False if the connection has ended or
            already has 256 KiB of datagrams queued.

        Raises:
            broker.errors.EventTooLarge: The payload exceeds the path's limit, which is 0 if the peer accepts
                no datagrams.
        """

    def max_datagram_size(self, conn: int) -> int | None:
        """Return a connection's current datagram limit in bytes; None if it has ended or the peer accepts none."""

    def group(self) -> Group:
        """Create an empty fan-out set: a set of this endpoint's connections that are all sent the same frames."""

    def close_connection(self, conn: int, code: int, reason: str) -> None:
        """Close a connection once the peer has acknowledged the queued calls and control messages (the CALLS lane), or
        after 1 s.

        Queued events (the TOPICS lane) are dropped. Only the first close takes effect, and unknown ids are ignored.
        """

    def count_only(self, conn: int) -> None:
        """Count a connection's incoming frames (``ConnectionStats.frames_received``) and drop them, for benchmarks."""

    def write_at_once(self, conn: int) -> None:
        """Send a connection's small writes immediately. Use this if the peer tolerates any number of small unread
        writes.

        By default, small writes to a peer that sends nothing are combined for 5 ms.
        """

    def send_compressed(self, conn: int) -> None:
        """Compress what :meth:`pack` and fan-out sets send on a connection from now on, once for all such connections.

        The peer must have called :meth:`read_compressed`. Lanes then count the compressed bytes.
        """

    def read_compressed(self, conn: int) -> None:
        """Decompress a connection's compressed frames from now on. An invalid one closes it with code 18."""

    def read_uploads(self, conn: int) -> None:
        """Reverse :func:`compress_upload` for a connection's frames from now on.

        The frame limit and the inbox count the decompressed bytes. An upload that is invalid or too large closes the
        connection with code 18.
        """

    def set_downloading(self, conn: int, is_downloading: bool) -> None:
        """Let a hub that this endpoint has dialled send 1.5 MiB ahead, for a file, or return to the usual 1 MiB."""

    def acknowledged_bytes(self) -> int:
        """Return the bytes that peers beyond the local network have acknowledged to this process, gossip included."""

    def set_receive_limit(self, conn: int, limit: int) -> None:
        """Set the largest frame that one connection accepts from now on. A larger one closes it with code 17."""

    def stats(self, conn: int) -> ConnectionStats | None:
        """Return a snapshot of a connection's statistics, or None if the connection has ended."""

    def set_peer_addresses(self, conn: int, addrs: Sequence[str]) -> None:
        """Record the ``ip:port`` addresses that a connection's peer lists as its own. Malformed ones are ignored.

        A silent hub link ends early if its peer's port is closed, but only at one of these addresses: a NAT router in
        between would report a closed port for a peer that is alive.
        """

    def silences(self) -> list[tuple[int, float]]:
        """Return the id of every hub link on which an answer is overdue, and the whole seconds of its silence.

        Silence counts from the last packet, but from at most 2 s before the first one that the peer has not answered. A
        link is listed after 3 s. The time is measured once a second, and does not advance while this process is paused.
        """

    def set_awaited(self, conns: Sequence[int]) -> None:
        """Probe these hub links whenever they are quiet, and no others. An idle one is otherwise listed 3 s later."""

    def rest(self, conn: int) -> None:
        """Ask for one ACTIVE item, within a second after a hub link carries stream data, loses a path or is silent."""

    def progress(self, conn: int) -> tuple[int, int, bool, int, int, int, int, int, float, bool] | None:
        """Return the fields of ``broker.protocol.stall.Progress`` for a connection's stream.

        Returns None if the connection has ended, or is not being read because its share of the inbox is full.
        """

    def queued(self) -> list[tuple[int, int]]:
        """Return the id and the queued bytes of every connection that has data waiting to be handed to QUIC.

        Events that have left their lane for the send buffer are not counted, so the number can be 0.
        """

    def admit(self, *, open: bool, allow: Sequence[str], deny: Sequence[str], draining: bool = False) -> list[int]:
        """Replace the lists of NodeIds that may and may not connect, and close the connections that they no longer
        admit.

        ``deny`` takes precedence over ``allow`` and ``open``. The lists are checked after each incoming handshake, for
        every ALPN, without running Python. A refused peer gets code 33 (``banned``) or 32 (``not admitted``); with
        ``draining``, code 1 (``going away``) replaces 32.

        Returns:
            The ids of the connections that were closed.
        """

    def take_refused(self) -> list[tuple[str, int]]:
        """Return the NodeId and close code of the peers that were refused a hub protocol connection (ALPN ``alkhub/1``)
        since the last call.

        The list has the first 64 distinct pairs, oldest first. :meth:`counters` counts all refusals.
        """

    def admit_peers(
        self, add: Sequence[str], remove: Sequence[str] = ..., *, full: bool = False, framed: bool = False
    ) -> None:
        """Update the set of peers that may gossip with this endpoint, in either direction.

        Other peers are refused in the handshake with code 32. Removed peers, and those that :meth:`admit` denies,
        immediately lose their gossip connections (code 33). A neighbour that originates more than 10 invalid batches in
        10 s in a swarm is refused (code 33) until that swarm is left.

        Args:
            add: The NodeIds to add.
            remove: The NodeIds to remove.
            full: Replace the whole set with ``add``.
            framed: Also admit the whole set on ``alkhub/1``. Removing a peer does not close such a connection.
        """

    def learn(self, node_id: str, addrs: Sequence[str], relay_urls: Sequence[str] = ...) -> None:
        """Record the addresses at which gossip dials a peer, replacing earlier ones. The newest 10,000 peers stay."""

    def join(
        self,
        topic: str,
        id: bytes,
        *,
        hubs: Sequence[str] = ...,
        authors: Sequence[str] | None = None,
        inbox_bytes: int = 4_194_304,
        keep_bytes: int = 1_048_576,
        events: Literal["frames", "parts", "count"] = "frames",
    ) -> Swarm:
        """Join a topic's gossip swarm. A topic may be joined under a second id as well, for when its swarm is replaced
        by a new one (a new generation).

        The endpoint has no neighbours there until :meth:`Swarm.assign`, or :meth:`Swarm.unassign` and
        :meth:`Swarm.join_peers`.

        Args:
            topic: The topic name.
            id: The 32-byte swarm id from :func:`topic_id`.
            hubs: The NodeIds that may publish and sign on behalf of other publishers. An endpoint that is among them
                compresses what it sends.
            authors: The other NodeIds that may publish; None allows all.
            inbox_bytes: The limit on received, undrained bytes. Beyond it batches are dropped, and counted as lagged.
            keep_bytes: The size of the cache of recent signed batches, for :meth:`Swarm.batches`.
            events: The form of the events in BATCH items.

        Raises:
            RuntimeError: The endpoint was bound without ``gossip_message_bytes``.
        """

    def gossip_direct_only(self, direct_only: bool) -> None:
        """Set whether gossip connections need a direct (not relayed) network path, except those to a swarm's hubs.

        A new connection has 4 s to find one. An older one is closed when it carries data through a relay.
        """

    def uplink(self) -> float | None:
        """Return the bytes a second that this endpoint's line is estimated to send, or None if nothing shows it."""

    def send_train(self, conn: int, bytes: int) -> None:
        """Send up to 32 KiB of padding at once on a dialled hub link. Its acknowledgements inform `uplink`."""

    def gossip_round_trip(self, node_id: str) -> float | None:
        """Return the round trip to a gossip peer in seconds, or None without a connection to it."""

    def overview(self, rtt_bounds: Sequence[float]) -> Overview:
        """Take a snapshot of all connections for metrics, at about 2 us per connection.

        ``rtt_bounds`` are the ascending bucket bounds of the round-trip histogram, in seconds.
        """

    def counters(self) -> dict[str, int]:
        """Return the endpoint's connection, traffic, relay and gossip counters since it was bound, by name. Below,
        ``x_in/out`` stands for two counters.

        - Connections: accepted, dialled, dials_turned_away, refused_not_admitted, refused_banned (all three include
          gossip),
          stream_timeouts, second_streams, connections_opened, connections_closed (both of all protocols).
        - Frames: frames_in/out, bytes_in/out, compression_saved_bytes, bad_frames,
          frame_timeouts, lane_full, wakeups, drained_items.
        - Datagrams: datagrams_in/out, datagrams_dropped (received while the inbox was full), and those not sent:
          datagrams_full, datagrams_too_large, datagrams_unsupported.
        - Paths: udp_datagrams_in, udp_batches_in (system calls), holepunch_attempts (for outgoing connections),
          direct_bytes_in/out, paths_to_direct, paths_to_relay (``alkhub/1`` connections that switched).
        - Relays: relay_connects, relay_connects_failed, relay_disconnects, relay_bytes_in/out, relay_cut
          (connections closed because one of several relays was lost, or by ``new_socket``).
        - Gossip connections: gossip_dials_failed, gossip_cut (peer removed, denied or blocked), gossip_stalled
          (peer not reading, code 38), gossip_unused, gossip_relayed (no direct path), and the gauge
          gossip_connections.
        - Only while gossip is enabled: gossip_control_in/out, gossip_control_bytes_in/out, gossip_data_in/out,
          gossip_data_bytes_in/out, gossip_neighbours_up, gossip_neighbours_down.
        """

    def failure(self) -> str | None:
        """Return why the endpoint has failed, or None if it has not.

        It fails if its QUIC driver stops, or if any network task of the process panics. Parts of it may still work.
        """

    def close(self, timeout: float = 2.0) -> None:
        """Do what :meth:`start_close` does, and block until it has ended. This is not for an event loop's thread."""

    def start_close(self, timeout: float = 2.0) -> None:
        """Start closing all connections (code 1) and the socket, which ends within ``timeout`` seconds.

        It advances only while the network runtime runs. A second call does nothing.
        """

    def is_closing(self) -> bool:
        """Return whether closing has started and not yet ended."""

@final
class Diagnostics:
    """Questions about the dials, relays and network of one endpoint."""

    def __new__(cls, endpoint: Endpoint) -> Diagnostics: ...
    def _inject_fault(self, fault: Literal["handshake", "connection", "driver", "stop"]) -> None:
        """Break the network on purpose, for tests. Each panic happens while QUIC holds a lock.

        - ``handshake``: the next handshake in this process panics, also that of a relay server.
        - ``connection``: the driver of the next connection in this process that gets an acknowledgement panics.
        - ``driver``: this endpoint's driver panics at the next incoming connection.
        - ``stop``: this endpoint's driver ends without a panic, as after an error of its socket.
        """

    def dial_progress(self, node_id: str) -> tuple[list[tuple[str, str, str]], bool] | None:
        """Return the findings of the newest dial of a peer, or None if no dial is in progress.

        Each has the fields of `broker.protocol.dial_findings.DialFinding`. The flag says that every relay has refused
        this endpoint or failed verification, and no address shows any sign.
        """

    def net_report(self) -> tuple[str | None, str | None, bool | None, list[str]] | None:
        """Return iroh's last network report, or None before the first: the public IPv4 and IPv6 address, whether two
        relays saw different ones, and the relays whose address discovery answered."""

    def test_relay(self, url: str, timeout: float) -> None:
        """Start connecting to a relay, pinging it and asking whether it admits this endpoint, whose own connection is
        left alone. Raises RuntimeError if the endpoint has no relays."""

    def relay_result(self, url: str) -> dict[str, Any] | None:
        """Return and clear the result of :meth:`test_relay`, or return None while there is none. The keys are fields of
        `broker.protocol.diagnosis.RelayTest`."""

@final
class Frames:
    """Payloads that :meth:`Endpoint.pack` has encoded once as length-prefixed frames, to be sent to several
    connections."""

@final
class Group:
    """A fan-out set: connections, given by id, that all receive the same frames. Ended connections are removed."""

    def add(self, conn: int) -> bool:
        """Add a connection to the fan-out set. Returns False if the connection has ended."""

    def remove(self, conn: int) -> bool: ...
    def members(self) -> list[int]: ...
    def __len__(self) -> int: ...
    def __contains__(self, key: int, /) -> bool: ...
    def send(self, frames: Sequence[bytes]) -> list[int]:
        """Queue the payloads as one shared buffer on the event send queue (TOPICS lane) of every member connection of
        this fan-out set, all or none for each member.

        Returns:
            The members whose lane was full. They got nothing and were removed; DRAINED follows for each.
        """

    def datagram(self, payload: bytes) -> tuple[int, int]:
        """Send one datagram to every member connection of this fan-out set, and return how many QUIC accepted and how
        many it did not.

        No member is removed. :meth:`Endpoint.counters` counts the failures as datagrams_full, datagrams_too_large or
        datagrams_unsupported.
        """

@final
class Voucher:
    """A hub's connections to its endpoint's relays, over which it tells them whom it admits.

    Args:
        endpoint: The hub's endpoint, which must have relays.
        members: The NodeIds that the hub admits by name.
        banned: The NodeIds that it refuses, even if they are members.
        invites: The hash of each invite, with its expiry in Unix seconds, or None if it is spent, and its uses.
    """

    def __new__(
        cls,
        endpoint: Endpoint,
        members: Sequence[str],
        banned: Sequence[str],
        invites: Sequence[tuple[str, float | None, int]],
    ) -> Voucher: ...
    def update(
        self, members: Sequence[str], banned: Sequence[str], invites: Sequence[tuple[str, float | None, int]]
    ) -> None:
        """Replace the lists. The relays disconnect the NodeIds for which the hub no longer vouches."""

    def add(self, members: Sequence[str]) -> None:
        """Add members, without visiting the others."""

    def set_invites(self, invites: Sequence[tuple[str, float | None, int]]) -> None:
        """Replace the invites, without visiting the members. The relays disconnect the holders of ended ones."""

    def take_refused(self) -> list[tuple[str, int]]:
        """Return and clear up to 64 NodeIds for which the hub has declined to vouch, each with its answer's code
        (gossip_ext/src/wire/vouch.rs)."""

    def close(self) -> None:
        """Disconnect from the relays. They go on admitting the members that they know for an hour."""

def set_relay_grounds(endpoint: Endpoint, grounds: tuple[Sequence[str], str | None, Sequence[bytes]]) -> None:
    """Replace the ``relay_grounds`` of :meth:`Endpoint.bind`. They are presented once the relays have been renewed."""

@final
class Relay:
    """An iroh relay server, through which connected NodeIds reach each other from behind any NAT.

    It sees which NodeIds communicate and how much, but not the content. It closes when it is garbage-collected.
    """

    @staticmethod
    def start(
        *,
        bind: str = "127.0.0.1:0",
        tls_cert: bytes | None = None,
        tls_key: bytes | None = None,
        open: bool = False,
        allow: Sequence[str] = ...,
        hub_key: str | None = None,
    ) -> Relay:
        """Start a relay server.

        Args:
            bind: The ``ip:port`` for HTTPS. QUIC address discovery uses the same UDP port, or 7842 if it is 443.
            tls_cert: The PEM certificate chain. Without TLS the relay serves plain HTTP, which is only for tests:
                eavesdroppers see the NodeIds, and endpoints behind NAT cannot learn their address and stay relayed.
            tls_key: The PEM private key of the certificate.
            open: Whether to admit every NodeId.
            allow: The NodeIds to admit otherwise. A hub among them may vouch for others (:class:`Voucher`).
            hub_key: The public key of the secret in the relay's ticket. A hub that has the secret counts as allowed.

        Raises:
            broker.errors.BindError: The address cannot be bound.
            ValueError: The certificate or key is invalid. The message begins with ``tls_cert:`` or ``tls_key:``.
        """

    def address(self) -> str:
        """Return the ``ip:port`` on which the relay listens for TCP."""

    def quic_address(self) -> str | None:
        """Return the UDP ``ip:port`` of QUIC address discovery, or None without TLS."""

    def admit(self, *, open: bool, allow: Sequence[str]) -> int:
        """Replace the list of NodeIds that may use the relay, disconnect the NodeIds that it no longer admits, and
        return their number.

        A NodeId whose hub is connected is not counted: it is disconnected later, unless the hub vouches for it.
        """

    def refusals(self) -> list[tuple[str, str]]:
        """Return and clear the NodeIds that were refused, each with the reason: at most 64, and each pair once."""

    def certify(self, tls_cert: bytes, tls_key: bytes) -> None:
        """Replace the relay's TLS certificate and key, for new connections. If it is invalid, raise ValueError and keep
        the old one."""

    def counters(self) -> dict[str, int]:
        """Return the relay's totals and gauges by name.

        The totals are accepted, refused and turned_away (connections), cut (NodeIds that are no longer admitted),
        bytes_in, bytes_out, packets_in, packets_out and packets_dropped (the receiver was not connected; drops at full
        queues are not counted). The gauges are clients (NodeIds) and connections.
        """

    def failure(self) -> str | None:
        """Return why the relay server has failed, or None if it has not. A server that has failed is stopped.

        It fails if one of its listeners ends, or if any network task of the process panics.
        """

    def close(self, timeout: float = 2.0) -> None:
        """Do what :meth:`start_close` does, and block until it has ended. This is not for an event loop's thread."""

    def start_close(self, timeout: float = 2.0) -> None:
        """Start closing all connections and freeing the ports, which ends within ``timeout`` seconds.

        It advances only while the network runtime runs. A second call does nothing.
        """

    def is_closing(self) -> bool:
        """Return whether closing has started and not yet ended."""

@final
class Swarm:
    """This endpoint's membership of one topic's gossip swarm. It ends with :meth:`leave` or garbage collection."""

    @property
    def id(self) -> int:
        """The number that identifies this gossip swarm in the items that :meth:`Endpoint.drain` returns. It never
        equals the id of a connection."""

    @property
    def topic(self) -> str: ...
    def publish(self, epoch: str, first_seq: int, frames: Sequence[bytes], *, author: str | None = None) -> bool:
        """Queue consecutive events to be batched, signed and broadcast to the gossip swarm, all or none. They are not
        delivered locally.

        A batch is sent when it reaches the message size, or 5 ms after its first event. After a pause of 5 ms, an event
        is sent immediately.

        Args:
            epoch: The publisher's epoch, 16 hex digits.
            first_seq: The sequence number of the first event.
            frames: The events as whole JSON messages.
            author: The publisher on whose behalf this endpoint signs; by default the endpoint itself.

        Returns:
            False if the queue is full; SWARM_DRAINED follows.

        Raises:
            ValueError: An argument is malformed.
        """

    def head(self, epoch: str, seq: int, *, author: str | None = None) -> None:
        """Announce the sequence number of a publisher's newest event to the gossip swarm. The announcement is signed,
        and is sent after the events that are already queued."""

    def relay(self, message: bytes) -> None:
        """Broadcast an already signed message, such as a batch from :meth:`batches`, unchanged to the gossip swarm.
        Blocks until the send queue has capacity."""

    def join_peers(self, peers: Sequence[str]) -> None:
        """Ask more peers to become neighbours in this gossip swarm, to recover from isolation or to reunite a
        partitioned swarm. That needs :meth:`unassign` first.

        A peer to which nothing was sent for 3 s is dialled again, at its last known address.
        """

    def assign(
        self, parent: str | None, children: Sequence[str], spares: Sequence[str] = ..., patience: float = 0.0
    ) -> None:
        """Make these peers the neighbours in this gossip swarm, and dial them until they are.

        A change ends the links with all other peers, though a few may link again unasked.

        Args:
            parent: The neighbour towards the hub. A new one sends the recent messages that this endpoint has missed.
            children: The other neighbours that exchange whole messages with this endpoint.
            spares: The neighbours that only announce messages, until this endpoint asks for one.
            patience: The least seconds before it asks while other messages arrive; a tenth of that while none do.
        """

    def unassign(self) -> None:
        """Let iroh-gossip choose the neighbours in this gossip swarm again. The current ones stay."""

    def allow(self, *, hubs: Sequence[str], authors: Sequence[str] | None) -> None:
        """Set who may publish in this gossip swarm: ``hubs`` may sign events for other publishers, and ``authors``
        (None allows all) may publish their own."""

    def batches(self, author: str, epoch: str, a: int, b: int, max_bytes: int = 262_144) -> list[bytes]:
        """Return the cached gossip messages that contain any of a publisher's events with the sequence numbers ``a`` to
        ``b``.

        The messages are signed batches, and are returned in order. The swarm caches the recent messages that it has
        sent or received.
        """

    def neighbours(self) -> list[str]: ...
    def message_bytes(self) -> int:
        """Return the size of the largest event that is certain to fit into one gossip message (a signed batch of
        events).

        A larger event also fits if it does so without its topic, publisher and epoch, which the batch stores once.
        """

    def max_event_bytes(self) -> int:
        """Return the size in bytes of the largest event that the gossip swarm carries, in chunks: 8 MiB."""

    def arriving(self, within: float) -> list[tuple[str, str, int]]:
        """Return (publisher, epoch, sequence number) of each large event that is still arriving by gossip in chunks,
        and got a chunk in the last ``within`` seconds."""

    def counters(self) -> dict[str, int]:
        """Return the gossip swarm's traffic and error counters since it was joined, and its gauges, by name.

        The totals are batches_in/out, events_in/out, references_out, heads_in/out, bytes_in/out, lagged, malformed,
        wrong_topic, bad_signature, bad_compression, not_allowed, bad_chain, stale, over_rate, neighbours_up,
        neighbours_down, publish_full, sent_bytes (to all neighbours, including forwarding), unsent (a neighbour's queue
        was full), chunks_in/out, chunks_dropped and compression_saved_bytes_in/out. The gauges are neighbours,
        queued_events, kept_bytes (the repair cache) and chunk_bytes.
        """

    def leave(self) -> None:
        """Leave the gossip swarm, after sending the queued events (for 1 s at most) and notifying the neighbours. A
        second call does nothing."""
