"""The list of NodeIds that may gossip, their addresses, and the ``hub.peers`` messages that distribute the list.

A spoke that registers as able to gossip is a peer until it loses admission, is kicked, or has been disconnected for
`DISCONNECT_GRACE`: a spoke that has lost only its hub connection keeps receiving its swarms. Additions are batched for
a moment. Removals, which close live connections at every spoke, are sent at the end of the current batch.

A connection is sent the list only from its first swarm on. Otherwise N spokes without a swarm would be sent N * N
NodeIds for nothing, and the burst of a long list leaves a measured 28 KiB in QUIC's buffers for the life of the
connection.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable, Iterator
from typing import Any, Final

from broker import _gossip_ext as ext
from broker.hub.session import Session
from broker.protocol.chunks import split_message
from broker.protocol.registration import GossipAddress
from broker.protocol.wire import CloseCode
from broker.transport import Transport

__all__ = ["GossipPeers"]

log = logging.getLogger("broker.hub")

ADDITION_DELAY: Final = 0.05
"""Seconds for which additions to the list of allowed gossip peers are batched before they are sent. A thousand spokes
that connect together then cause twenty updates a second, not a million messages."""
DISCONNECT_GRACE: Final = 60.0
"""Seconds that a disconnected spoke stays on the list of allowed gossip peers: twice its longest pause between attempts
to reconnect."""
MAX_REMOTE_PEERS: Final = 20_000
"""The most gossip peers that are accepted from one other hub."""
FINAL_CLOSE_CODES: Final = (CloseCode.BANNED, CloseCode.KICKED, CloseCode.NOT_ADMITTED)
"""The close codes after which a spoke is removed immediately from the list of allowed gossip peers."""


class GossipPeers:
    """Maintains the list of NodeIds that may gossip, and sends its changes to the spokes and hubs that need it.

    Args:
        queue: Queues an encoded message for a connection, in order with its other messages.
        max_frame_bytes: The largest message that may be queued.
    """

    def __init__(
        self,
        transport: Transport,
        endpoint: ext.Endpoint,
        hubs: Iterable[str],
        queue: Callable[[int, bytes], None],
        *,
        max_frame_bytes: int,
    ) -> None:
        self._transport, self._endpoint, self._queue, self._max_frame_bytes = (
            transport,
            endpoint,
            queue,
            max_frame_bytes,
        )
        self._hubs: tuple[str, ...] = ()
        self.sessions: dict[int, Session] = {}
        """The sessions of the spokes and hubs that support gossip, by connection id."""
        self._listeners: dict[int, Session] = {}
        """The connections that have been sent the list of allowed gossip peers, and are sent every change to it."""
        self._contacts: dict[str, dict[str, Any]] = {}
        self._expires_at: dict[str, float] = {}
        self._added: dict[str, None] = {}
        self._removed: dict[str, None] = {}
        self._remote: dict[str, dict[str, None]] = {}
        """The gossip peers of the cluster's other hubs, by hub."""
        self._departed: dict[str, float] = {}
        """By hub that has left the cluster, the time at which its gossip peers are forgotten."""
        self._due: float | None = None
        self.set_hubs(hubs, 0.0)
        self._due = None

    def __contains__(self, node_id: object) -> bool:
        return node_id in self._contacts

    def node_ids(self) -> list[str]:
        """Return the NodeIds of all gossip peers, at this hub and at the others."""
        return list(dict.fromkeys((*self._contacts, *self._remote_ids())))

    def _remote_ids(self) -> Iterator[str]:
        for known in self._remote.values():
            yield from known

    def on_remote_peers(self, hub: str, add: Iterable[str], remove: Iterable[str], full: bool, now: float) -> int:
        """Apply another hub's update of its gossip peers, which may gossip with this hub's too. Return how many were
        ignored because they exceed `MAX_REMOTE_PEERS`."""
        before = set(self.node_ids())
        self._departed.pop(hub, None)
        known = self._remote.setdefault(hub, {})
        if full:
            known.clear()
        for node_id in remove:
            known.pop(node_id, None)
        new = [node_id for node_id in dict.fromkeys(add) if node_id not in known]
        capacity = MAX_REMOTE_PEERS - len(known)
        known.update(dict.fromkeys(new[:capacity]))
        after = set(self.node_ids())
        for node_id in before - after:
            self._forget(node_id)
        self._endpoint.admit_peers(list(after - before), list(before - after))
        for node_id in after - before:
            self._add(node_id, now)
        return max(len(new) - capacity, 0)

    def set_hubs(self, hubs: Iterable[str], now: float) -> None:
        """Replace the list of the cluster's hubs, and add the new ones as gossip peers."""
        before, self._hubs = self._hubs, tuple(hubs)
        new = [hub for hub in self._hubs if hub not in before and hub != self._endpoint.node_id]
        if new:
            self._endpoint.admit_peers(new)
        for hub in new:
            self._add(hub, now)

    def forget_hub(self, hub: str, now: float) -> None:
        """Remove a hub that has left the cluster. Its spokes have `DISCONNECT_GRACE` to connect to another one."""
        self.remove([hub])
        self._departed[hub] = now + DISCONNECT_GRACE

    def _add(self, node_id: str, now: float) -> None:
        self._removed.pop(node_id, None)
        self._added[node_id] = None
        self._due = now + ADDITION_DELAY if self._due is None else self._due

    def _forget(self, node_id: str) -> None:
        self._added.pop(node_id, None)
        self._removed[node_id] = None

    def contact(self, node_id: str) -> dict[str, Any] | None:
        """Return a gossip peer's NodeId and addresses, as listed in swarm invitations, or None if it has not registered
        at this hub."""
        return self._contacts.get(node_id)

    @property
    def changed(self) -> bool:
        """Whether the list of allowed gossip peers has changes that `flush` has not sent yet."""
        return bool(self._removed) or self._due is not None

    @property
    def has_pending_additions(self) -> bool:
        """Whether there are new gossip peers that the existing ones have not been told of yet."""
        return self._due is not None

    def disconnected_for(self, node_id: str, now: float) -> float | None:
        """Return the seconds since a peer disconnected, or None if it is connected or no longer remembered."""
        until = self._expires_at.get(node_id)
        return None if until is None else now - (until - DISCONNECT_GRACE)

    def on_register(self, session: Session, address: GossipAddress, now: float) -> None:
        """Add a connection to the list of allowed gossip peers, or update its addresses.

        Raises:
            ValueError: An address is malformed.
        """
        node_id = session.node_id
        addrs = list(address.addrs)
        stats = self._transport.stats(session.peer)
        if stats is not None and stats.path == "direct" and stats.remote_addr and stats.remote_addr not in addrs:
            addrs.append(stats.remote_addr)  # behind a NAT the spoke does not know this address itself
        self._endpoint.learn(node_id, addrs, list(address.relays))
        self.sessions[session.peer] = session
        self._expires_at.pop(node_id, None)
        if node_id not in self._contacts:
            self._endpoint.admit_peers([node_id])
            self._add(node_id, now)
        self._contacts[node_id] = {"id": node_id, "addrs": addrs, "relays": list(address.relays)}
        if session.is_hub:
            self.send_peer_list(session.peer)

    def on_disconnect(self, session: Session, code: int | None, now: float) -> None:
        """Forget a gossip peer's closed connection. Its NodeId may go on gossiping for `DISCONNECT_GRACE`, unless it
        was banned or kicked."""
        self._listeners.pop(session.peer, None)
        if self.sessions.pop(session.peer, None) is None:
            return
        if any(other.node_id == session.node_id for other in self.sessions.values()):
            return
        if code in FINAL_CLOSE_CODES:
            self.remove([session.node_id])
        elif not session.is_hub:  # a disconnected hub stays a peer
            self._expires_at[session.node_id] = now + DISCONNECT_GRACE

    def remove(self, node_ids: Iterable[str]) -> None:
        """Remove NodeIds from the list of allowed gossip peers: at this hub immediately, and at the spokes with the
        next `flush`."""
        known = set(self.node_ids())
        removed = [node_id for node_id in node_ids if node_id in known]
        if not removed:
            return
        for node_id in removed:
            self._contacts.pop(node_id, None)
            self._expires_at.pop(node_id, None)
            for remote in self._remote.values():
                remote.pop(node_id, None)
            self._forget(node_id)
        self._endpoint.admit_peers([], removed)

    def flush(self, now: float) -> None:
        """Send connected spokes and hubs the removals from the list of allowed gossip peers, and the additions if they
        are due."""
        additions_due = self._due is not None and self._due <= now
        if additions_due:
            self._due = None
        if not self._removed and not additions_due:
            return
        add, remove = list(self._added) if additions_due else [], list(self._removed)
        if additions_due:
            self._added.clear()
        self._removed.clear()
        if not self._listeners:
            return
        frames = self._frames(add, remove, full=False)
        # Hubs send each other only their own peers; otherwise a NodeId would never be removed.
        own = self._frames([node_id for node_id in add if node_id in self._contacts], remove, full=False)
        for peer, session in self._listeners.items():
            for frame in own if session.is_hub else frames:
                self._queue(peer, frame)

    def tick(self, now: float) -> None:
        """Remove the gossip peers that have been disconnected for too long, unless they are now connected to another
        hub."""
        for hub in [hub for hub, until in self._departed.items() if until <= now]:
            self.on_remote_peers(hub, (), (), True, now)
            del self._remote[hub]
        expired = [node_id for node_id, until in self._expires_at.items() if until <= now]
        elsewhere = set(self._remote_ids()) if expired else set()
        for node_id in elsewhere.intersection(expired):
            del self._expires_at[node_id], self._contacts[node_id]
        self.remove([node_id for node_id in expired if node_id not in elsewhere])

    def next_due(self) -> float | None:
        """Return the next time at which `flush` or `tick` has work to do, or None."""
        dues = [*self._expires_at.values(), *self._departed.values()]
        if self._due is not None:
            dues.append(self._due)
        return min(dues, default=None)

    def send_peer_list(self, peer: int) -> None:
        """Send a connection the full list of allowed gossip peers, unless it has had it already, and every change from
        now on."""
        session = self.sessions.get(peer)
        if session is None or peer in self._listeners:
            return
        self._listeners[peer] = session
        ids = list(self._contacts) if session.is_hub else [*self._hubs, *self.node_ids()]
        for frame in self._frames(ids, [], full=True):
            self._queue(peer, frame)

    def _frames(self, add: list[str], remove: list[str], *, full: bool) -> list[bytes]:
        detail = {"add": add, "remove": remove, "full": full}
        return split_message("hub.peers", detail, self._max_frame_bytes, cut=("add", "remove"), rest={"full": False})
