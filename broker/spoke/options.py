"""The connection and buffer settings of a spoke."""

from __future__ import annotations

from dataclasses import dataclass, field
from pathlib import Path
from typing import Final, cast

from broker.protocol.codec import MAX_FRAME_BYTES
from broker.protocol.ticket import MESSAGE_BYTES, REALM_BYTES, Ticket
from broker.protocol.timeouts import MAX_OUTAGE_TIMEOUT
from broker.protocol.wire import MAX_HUB_FRAME_BYTES

__all__ = ["SpokeOptions", "outage_timeout", "own_frame_limit", "transport_frame_limit"]


class _Default(int):
    """Marks an integer option that the program did not set. It is an int because programs compute with
    their options."""


class _DefaultSeconds(float):
    """Marks a time that the program did not set."""


class _DefaultTrue(int):
    """Marks a flag that the program did not set, and that is on by default. bool itself cannot be subclassed."""

    def __repr__(self) -> str:
        return "True"


_GOSSIP: Final = cast(bool, _DefaultTrue(True))
"""The default that ``metered`` changes. It is recognised by identity."""


@dataclass(frozen=True, slots=True, kw_only=True)
class SpokeOptions:
    """Settings of a spoke, passed as ``options=`` to `Spoke` or `connect`. Times are in seconds and sizes in bytes.

    Args:
        bind: The local UDP address, as ``host:port``. None binds to loopback if the ticket has only loopback addresses,
            and otherwise to all interfaces. For IPv4 and IPv6, give one address of each: ``"0.0.0.0:4433,[::]:4433"``.
        advertise: The public addresses of a spoke behind a port mapping, each as ``host:port``. They come first in the
            ticket that `Spoke.listen` returns. A host name stays in that ticket, and the hub resolves it at each dial.
        accept: Whether a hub may dial this spoke. It needs the ticket that `Spoke.listen` returns, or must be listed in
            ``hubs``.
        hubs: The NodeIds of hubs that may dial this spoke without its ticket's secret, such as hubs of another
            implementation.
        address_book: A file in which the spoke saves the last addresses of its hub and of the cluster's other hubs, to
            find them after a restart even if its ticket is out of date. None keeps them in memory only.
        lookup: The URL of a pkarr discovery service, where the spoke looks up hubs with unknown addresses and, if it
            listens, publishes its own.
        max_frame_bytes: The largest message that this spoke sends. Unless the program sets it, the spoke adopts the
            hub's ``limits.max_frame_bytes`` each time it connects, and uses 1 MiB before that. If the program sets it,
            the lower of the two applies, and subscriptions skip a larger event from the hub and report it as lost.
        dial_timeout: Seconds after which one attempt to connect fails. For slow links, the second attempt and then
            every eighth goes on beside the others for three times as long, and for at least 30 s.
        idle_timeout: Seconds of silence after which the spoke fails over to another hub, and after which a connection
            to another spoke counts as dead. Unless the program sets it, the connection to an only hub survives for as
            long as that hub allows: 120 s by default. If the program sets it, the lower of the two applies.
        metered: Whether the spoke's traffic is paid for. It then keeps no spare path through a relay, and forwards
            nothing: ``gossip`` and ``direct`` default to False. `dataclasses.replace` keeps the earlier value of
            ``gossip``.
        backoff_first: The initial reconnect backoff. The n-th attempt waits a random time (full jitter) of up to
            ``min(backoff_first * 2**n, backoff_most)`` seconds, and up to 3 s while the spoke is in a swarm.
        backoff_most: The longest wait between two attempts to reconnect.
        gossip: Whether the spoke joins the gossip swarms of its topics when the hub asks it to, and accepts their
            members' connections.
        direct: Whether calls may bypass the hub over automatic direct connections between spokes. False keeps calls
            from and to this spoke at the hub. Otherwise it connects to spokes that it calls often. Other spokes may
            connect to it if this is True, or if it is None and ``accept`` or ``gossip`` lets connections in anyway.
            `Spoke.direct` requests a connection regardless of this option.
        gossip_message_bytes: The largest gossip message, which must be the same in the whole cluster. None uses the
            ticket's value (4,096 if it has none), or 32,768 for a spoke without a ticket, which a hub dials.
        counts_gossip: Whether to skip decoding events that arrive by gossip, so that a benchmark measures the swarm and
            not its reader. Such an event has its sequence number, and None as ``detail``; read them with
            :meth:`Subscription.runs`. Order, repairs and verdicts are unchanged, and events that arrive by stream keep
            their payload.
        relays: The URLs of further relays through which the spoke is reachable. The ticket's relays are used
            automatically.
        relay_ca: A PEM file of the certificate authorities to trust for relays. None trusts those that browsers do.
        hub_ca: A PEM file of the certificate authorities to trust for a ``wss://`` hub, and for the ``https://``
            URLs in a cluster ticket. None uses the system's, or ``SSL_CERT_FILE``.
        subscription_events: The number of unread events at which a subscription's queue is full, and its policy (block,
            drop_oldest or disconnect) applies.
        subscription_bytes: The size in bytes of unread events, as JSON, at which a subscription's queue is full and its
            policy applies. None: 16 KiB for each of ``subscription_events``, and at least 64 MiB.
    """

    bind: str | None = None
    advertise: tuple[str, ...] = ()
    accept: bool = False
    hubs: tuple[str, ...] = ()
    address_book: Path | str | None = None
    lookup: str | None = field(default=None, repr=False)  # it may have a password
    max_frame_bytes: int = _Default(MAX_FRAME_BYTES)
    dial_timeout: float = 10.0
    idle_timeout: float = _DefaultSeconds(6.0)
    metered: bool = False
    backoff_first: float = 0.2
    backoff_most: float = 30.0
    gossip: bool = _GOSSIP
    direct: bool | None = None
    gossip_message_bytes: int | None = None
    counts_gossip: bool = False
    relays: tuple[str, ...] = field(default=(), repr=False)  # a relay ticket is secret
    relay_ca: Path | str | None = None
    hub_ca: Path | str | None = None
    subscription_events: int = 4_096
    subscription_bytes: int | None = None

    def __post_init__(self) -> None:
        if self.gossip is _GOSSIP:
            object.__setattr__(self, "gossip", not self.metered)
        if self.metered and self.direct is None:
            object.__setattr__(self, "direct", False)

    def message_bytes(self, ticket: Ticket | None) -> int:
        """Return the size limit of gossip messages, in bytes.

        Args:
            ticket: The hub's ticket, or None for a spoke that waits to be dialled.
        """
        default = REALM_BYTES if ticket is None else ticket.message_bytes or MESSAGE_BYTES
        return self.gossip_message_bytes or default

    @property
    def introduced(self) -> bool:
        """Whether other spokes may open direct connections to this one, when the hub permits them to."""
        return self.accept or self.gossip if self.direct is None else self.direct


def outage_timeout(options: SpokeOptions) -> float:
    """Return the seconds of silence that a spoke allows its hub. QUIC applies the lower of this and the hub's value."""
    return MAX_OUTAGE_TIMEOUT if isinstance(options.idle_timeout, _DefaultSeconds) else options.idle_timeout


def own_frame_limit(options: SpokeOptions) -> int | None:
    """Return the frame size limit that the program set in ``max_frame_bytes``, or None if the spoke adopts its hub's
    limit."""
    return None if isinstance(options.max_frame_bytes, _Default) else options.max_frame_bytes


def transport_frame_limit(options: SpokeOptions) -> int:
    """Return the size in bytes of the largest frame that a spoke's transport accepts from the hub.

    This is at least the largest frame that any hub can send; the spoke applies lower limits itself. A transport closes
    the connection when a frame is too large, and the hub would send the same frame again after the reconnect.
    """
    return max(options.max_frame_bytes, MAX_HUB_FRAME_BYTES)
