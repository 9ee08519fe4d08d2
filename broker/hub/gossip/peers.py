"""Who may gossip, as every spoke is told that has to do with a swarm: ``hub.peers``, and where each can be dialled.

Whoever has registered as able to gossip is a peer until its NodeId is not admitted any more, was kicked, or has been
away for `AWAY`: a spoke that lost the hub's connection alone goes on hearing the swarms. Additions are gathered for a
moment; removals, which cut live connections at every spoke, go with the batch that brought them. A connection hears of
its peers from its first swarm on: N spokes that are in none would be told N * N NodeIds for nothing, and the burst that
a long list is leaves 28 KiB in QUIC's buffers, measured, for as long as the connection lasts. Not here: which swarms a
peer may join (swarms.py).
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
"""Seconds for which additions are gathered: a thousand spokes that come at once are twenty lists a second, not a
million messages."""
DISCONNECT_GRACE: Final = 60.0
"""Seconds that a peer without a connection is kept: twice the longest pause between attempts to reconnect."""
MAX_REMOTE_PEERS: Final = 20_000
"""Peers of another hub."""
FINAL_CLOSE_CODES: Final = (CloseCode.BANNED, CloseCode.KICKED, CloseCode.NOT_ADMITTED)


class GossipPeers:
    """All peers of a hub. ``queue`` hands an encoded message to a connection, in order with its other messages; it has
    at most ``most`` bytes."""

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
        """Connections of spokes that can gossip."""
        self._listeners: dict[int, Session] = {}
        """Those of them that have been told who else can, and hear of every change."""
        self._contacts: dict[str, dict[str, Any]] = {}
        self._expires_at: dict[str, float] = {}
        self._added: dict[str, None] = {}
        self._removed: dict[str, None] = {}
        self._remote: dict[str, dict[str, None]] = {}
        """By hub: the peers of the realm's other hubs."""
        self._due: float | None = None
        self.set_hubs(hubs, 0.0)
        self._due = None

    def __contains__(self, node_id: object) -> bool:
        return node_id in self._contacts

    def node_ids(self) -> list[str]:
        return list(dict.fromkeys((*self._contacts, *self._remote_ids())))

    def _remote_ids(self) -> Iterator[str]:
        for known in self._remote.values():
            yield from known

    def on_remote_peers(self, hub: str, add: Iterable[str], remove: Iterable[str], full: bool, now: float) -> int:
        """Another hub tells of its peers; they are this hub's spokes' peers too. Returns for how many is no room."""
        before = set(self.node_ids())
        known = self._remote.setdefault(hub, {})
        if full:
            known.clear()
        for node_id in remove:
            known.pop(node_id, None)
        new = [node_id for node_id in dict.fromkeys(add) if node_id not in known]
        room = MAX_REMOTE_PEERS - len(known)
        known.update(dict.fromkeys(new[:room]))
        after = set(self.node_ids())
        for node_id in before - after:
            self._forget(node_id)
        self._endpoint.admit_peers(list(after - before), list(before - after))
        for node_id in after - before:
            self._add(node_id, now)
        return max(len(new) - room, 0)

    def set_hubs(self, hubs: Iterable[str], now: float) -> None:
        """The realm has other hubs now."""
        before, self._hubs = self._hubs, tuple(hubs)
        new = [hub for hub in self._hubs if hub not in before and hub != self._endpoint.node_id]
        if new:
            self._endpoint.admit_peers(new)
        for hub in new:
            self._add(hub, now)

    def _add(self, node_id: str, now: float) -> None:
        self._removed.pop(node_id, None)
        self._added[node_id] = None
        self._due = now + ADDITION_DELAY if self._due is None else self._due

    def _forget(self, node_id: str) -> None:
        self._added.pop(node_id, None)
        self._removed[node_id] = None

    def contact(self, node_id: str) -> dict[str, Any] | None:
        """Where a peer can be dialled, as ``topic.swarm`` has it."""
        return self._contacts.get(node_id)

    @property
    def changed(self) -> bool:
        """Whether :meth:`flush` may have something to tell."""
        return bool(self._removed) or self._due is not None

    @property
    def has_pending_additions(self) -> bool:
        """Whether there are peers that the others have not been told of."""
        return self._due is not None

    def disconnected_for(self, node_id: str, now: float) -> float | None:
        """Seconds that a peer has been without a connection. None: it is here, or not remembered."""
        until = self._expires_at.get(node_id)
        return None if until is None else now - (until - DISCONNECT_GRACE)

    def on_register(self, session: Session, address: GossipAddress, now: float) -> None:
        """A spoke that can gossip is there, or has said anew where it is. ValueError when nobody could dial that."""
        node_id = session.node_id
        addrs = list(address.addrs)
        stats = self._transport.stats(session.peer)
        if stats is not None and stats.path == "direct" and stats.remote_addr and stats.remote_addr not in addrs:
            addrs.append(stats.remote_addr)  # behind a NAT it does not know this one itself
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
        """A connection ended."""
        self._listeners.pop(session.peer, None)
        if self.sessions.pop(session.peer, None) is None:
            return
        if any(other.node_id == session.node_id for other in self.sessions.values()):
            return
        if code in FINAL_CLOSE_CODES:
            self.remove([session.node_id])
        elif not session.is_hub:  # a hub stays one while it is away
            self._expires_at[session.node_id] = now + DISCONNECT_GRACE

    def remove(self, node_ids: Iterable[str]) -> None:
        """These must not gossip any more: here at once, at the spokes with the next `flush`."""
        known = set(self.node_ids())
        gone = [node_id for node_id in node_ids if node_id in known]
        if not gone:
            return
        for node_id in gone:
            self._contacts.pop(node_id, None)
            self._expires_at.pop(node_id, None)
            for remote in self._remote.values():
                remote.pop(node_id, None)
            self._forget(node_id)
        self._endpoint.admit_peers([], gone)

    def flush(self, now: float) -> None:
        """Tells what has changed."""
        gathered = self._due is not None and self._due <= now
        if gathered:
            self._due = None
        if not self._removed and not gathered:
            return
        add, remove = list(self._added) if gathered else [], list(self._removed)
        if gathered:
            self._added.clear()
        self._removed.clear()
        if not self._listeners:
            return
        frames = self._frames(add, remove, full=False)
        # Hubs tell each other of their own peers alone, or a NodeId would never be forgotten.
        own = self._frames([one for one in add if one in self._contacts], remove, full=False)
        for peer, session in self._listeners.items():
            for frame in own if session.is_hub else frames:
                self._queue(peer, frame)

    def tick(self, now: float) -> None:
        """Forgets those that have been away for long. Who is at another hub by now stays a peer."""
        gone = [node_id for node_id, until in self._expires_at.items() if until <= now]
        elsewhere = set(self._remote_ids()) if gone else set()
        for node_id in elsewhere.intersection(gone):
            del self._expires_at[node_id], self._contacts[node_id]
        self.remove([node_id for node_id in gone if node_id not in elsewhere])

    def next_due(self) -> float | None:
        """When :meth:`flush` or :meth:`tick` has something to do."""
        dues = list(self._expires_at.values())
        if self._due is not None:
            dues.append(self._due)
        return min(dues, default=None)

    def send_peer_list(self, peer: int) -> None:
        """A connection has to do with swarms: it is told of all peers, once, and of changes from now on."""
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
