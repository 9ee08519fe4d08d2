"""What a spoke can be told about itself. Values only."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path

from broker.protocol.codec import MAX_FRAME_BYTES
from broker.protocol.ticket import MESSAGE_BYTES, REALM_BYTES, Ticket
from broker.protocol.wire import MAX_HUB_FRAME_BYTES

__all__ = ["SpokeOptions", "own_frame_limit", "transport_frame_limit"]


class _Default(int):
    """A value that the program did not set. It is a number, because programs compute with their options."""


@dataclass(frozen=True, slots=True, kw_only=True)
class SpokeOptions:
    """Times are seconds, sizes bytes."""

    bind: str | None = None
    """Local UDP address ``host:port``. None: loopback when the ticket has only loopback addresses, else every
    interface."""
    accept: bool = False
    """Waits to be dialled, by whoever has the ticket that ``Spoke.listen`` returns, and by ``hubs``. By nobody else."""
    hubs: tuple[str, ...] = ()
    """NodeIds of hubs that may dial without the ticket's secret, such as one that knows only the specification."""
    address_book: Path | None = None
    """A file in which it keeps where its hub and the realm's others were last, so that it finds them again after its
    own restart also where its ticket does not say. None: remembered while it runs."""
    lookup: str | None = None
    """URL of a pkarr service where hubs are looked up whose addresses are not known, and where a spoke that listens
    says where it is."""
    max_frame_bytes: int = _Default(MAX_FRAME_BYTES)
    """The largest message that this spoke sends. Unless the program sets it, the spoke adopts the hub's
    ``limits.max_frame_bytes`` each time it connects, and uses 1 MiB before that. If the program sets it, the lower of
    the two applies, and subscriptions skip a larger event from the hub and report it as lost."""
    dial_timeout: float = 10.0
    idle_timeout: float = 6.0
    """A connection that is silent for so long is dead: what it takes to notice a hub that was killed. With relays, a
    path that is silent for a third of it is left for another one."""
    backoff_first: float = 0.2
    """Full jitter: the n-th attempt waits a random time up to ``min(backoff_first * 2**n, backoff_most)``,
    and up to 3 s while the spoke is in a swarm."""
    backoff_most: float = 30.0
    gossip: bool = True
    """Joins the swarms of its topics when the hub says so, and lets their members in; nobody else."""
    direct: bool | None = None
    """False: its calls stay at the hub, and so do those to it. Else it takes shortcuts to spokes that it keeps calling.
    Others may connect here for theirs: with None only if it accepts or gossips, which lets connections in anyway.
    `Spoke.direct` asks for a connection whatever this says."""
    gossip_message_bytes: int | None = None
    """The same in the whole realm. None: what the ticket says (4,096 if nothing); 32,768 for a spoke without a ticket,
    which a hub dials."""
    counts_gossip: bool = False
    """Of an event that comes by gossip its place alone is told: its ``detail`` is None, and nothing of it is decoded.
    To measure a swarm and not its reader (read it by :meth:`Subscription.runs`); order, repairs and verdicts are as
    always, and what comes by stream has its detail."""
    relays: tuple[str, ...] = ()
    """URLs of relays to be reachable through, beside those of the ticket, which are used by themselves."""
    relay_ca: Path | str | None = None
    """PEM file of the authorities that sign the relays' certificates. None: those that browsers believe."""
    hub_ca: Path | str | None = None
    """The same for a hub that is dialled by a ``wss://`` URL. None: those of the system, or of ``SSL_CERT_FILE``."""
    subscription_events: int = 4_096
    """The number of unread events at which a subscription's policy applies."""
    subscription_bytes: int | None = None
    """The size of unread events, as JSON, at which a subscription's policy applies. None: 16 KiB for each of
    ``subscription_events``, and at least 64 MiB."""

    def message_bytes(self, ticket: Ticket | None) -> int:
        """The size of gossip messages in the realm of this ticket, or of the hub that is still to come."""
        told = REALM_BYTES if ticket is None else ticket.message_bytes or MESSAGE_BYTES
        return self.gossip_message_bytes or told

    @property
    def introduced(self) -> bool:
        """Whether it takes introductions."""
        return self.accept or self.gossip if self.direct is None else self.direct


def own_frame_limit(options: SpokeOptions) -> int | None:
    """Return ``max_frame_bytes`` if the program set it, and None if the spoke adopts its hub's limit."""
    return None if isinstance(options.max_frame_bytes, _Default) else options.max_frame_bytes


def transport_frame_limit(options: SpokeOptions) -> int:
    """Return the frame limit of a spoke's connection to its hub.

    A transport closes the connection at a larger frame, and the hub would send that frame again on the next one. So
    this connection accepts whatever a hub can send, and the spoke applies lower limits itself."""
    return max(options.max_frame_bytes, MAX_HUB_FRAME_BYTES)
