"""Manages the members of one topic's gossip swarm at the hub, and the swarm's *generations*: the successive ids that it
gets when a member loses access.

The state machine in protocol/gossip/overlay.py decides who is a member. This module carries out its effects, keeps the
list of allowed publishers, and sends the heartbeats by which spokes know that they have joined.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Final

from broker import _gossip_ext as ext
from broker.hub.gossip.context import SwarmContext
from broker.hub.gossip.repairs import Key
from broker.hub.topics.state import TopicState
from broker.protocol.gossip import overlay
from broker.protocol.gossip.heartbeat import HeartbeatSchedule
from broker.protocol.gossip.mode import ModeSelector
from broker.protocol.gossip.overlay import Overlay
from broker.protocol.gossip.pacing import Pacing
from broker.protocol.gossip.progress import SwarmProgress

__all__ = ["SwarmMembership", "too_many_publishers"]

JOIN_INTERVAL: Final = 1.0
"""Seconds between the hub's attempts to connect to members of a gossip swarm while none of them is its neighbour."""
ALLOW_LIST_DELAY: Final = 0.1
"""Seconds for which the hub pauses sending into a gossip swarm, so that the members first receive a new list of allowed
publishers. Until then they would refuse a new publisher's events."""
CLOSE_DELAY: Final = 2.0
"""Seconds for which the hub keeps a gossip swarm's state after leaving it, so that events arriving by stream are still
ordered with those that came by gossip."""
INBOX_BYTES: Final = 4 * 1024 * 1024
"""The most bytes received from one gossip swarm that the Rust extension queues for the hub's Python code."""
REPAIR_CACHE_BYTES: Final = 65_536
"""Bytes of recent gossip messages that the Rust extension caches for each of the hub's swarms, for resending. It is
small because the hub answers repairs from its rings."""


def too_many_publishers(limit: int) -> str:
    """Return the log text which explains that a topic cannot use gossip because it has more than ``limit``
    publishers."""
    return f"it has more than {limit} publishers, the limit for a gossip topic with restricted publishing"


class SwarmMembership:
    """Invites and removes the members of one topic's gossip swarm, and joins and leaves that swarm for the hub itself.

    Args:
        publishers: The NodeIds that may publish, or None if every member may.
        touch: Schedules a flush of the swarm, which also recomputes its next deadline.
        disable_gossip: Moves the topic to streams for good; takes the reason and the time.
        on_joined: Called with the extension's handle when the hub has joined a generation.
        on_leaving: Called with that handle just before the hub leaves the generation.
    """

    def __init__(
        self,
        context: SwarmContext,
        state: TopicState,
        selector: ModeSelector,
        publishers: dict[str, None] | None,
        *,
        touch: Callable[[], None],
        disable_gossip: Callable[[str, float], None],
        on_joined: Callable[[ext.Swarm], None],
        on_leaving: Callable[[ext.Swarm], None],
    ) -> None:
        self._context, self._state, self._selector, self._topic = context, state, selector, state.topic
        self._directory, self._clock = context.directory, context.clock
        self._touch, self._disable_gossip = touch, disable_gossip
        self._on_joined, self._on_leaving = on_joined, on_leaving
        self.overlay = self._new_overlay()
        self.handles: dict[int, ext.Swarm] = {}
        """The Rust extension's handle for each generation (successive id) of this gossip swarm that the hub has joined;
        the current one is last."""
        self.publishers = publishers
        """The NodeIds that may publish in the gossip swarm, or None if every member may."""
        self.pacing = Pacing()
        self.progress = SwarmProgress(context.uplink.bandwidth(self._clock.monotonic()))
        self.hold_until = 0.0
        """The time until which the hub sends no events into the gossip swarm, so that a new list of allowed publishers
        reaches the members first."""
        self.close_at: float | None = None
        """The earliest time at which the gossip swarm may be closed; None until all members have left."""
        self.heartbeat = HeartbeatSchedule()
        self._join_at = 0.0

    def _new_overlay(self) -> Overlay:
        context = self._context
        generation = context.cluster.generation(self._topic)
        inherited = context.cluster.is_old(generation)
        return Overlay(context.node_id, generation, context.choose, inherited=inherited, mode=self._selector.mode)

    @property
    def active(self) -> bool:
        """Whether the gossip swarm carries the topic's events, rather than being idle (on standby) or ending."""
        return self.overlay.mode != "standby" and not self.overlay.ending

    @property
    def handle(self) -> ext.Swarm | None:
        """The Rust extension's handle for the gossip swarm under its current id, or None if the hub has
        left the swarm."""
        return self.handles.get(self.overlay.generation)

    # -- lifecycle

    def reset(self) -> None:
        """Prepare the gossip swarm for a start or restart, with a new membership state machine if the previous one has
        ended."""
        if self.overlay.ending:
            self.overlay = self._new_overlay()
        self.close_at = None

    def reset_progress(self) -> None:
        """Discard the record of which events the gossip swarm's members have confirmed, so that the hub stops waiting
        for them."""
        self.progress = SwarmProgress(self.progress.uplink)

    def close(self) -> None:
        """Make the hub leave the gossip swarm immediately, under all its ids, and tell all members to leave."""
        for generation in list(self.handles):
            self._leave(generation)
        for peer in self.overlay.members():
            self._context.invitations.dismiss(self._topic, self.overlay.generation, peer)

    # -- the state machine

    def step(self, event: overlay.Event, now: float) -> None:
        """Pass an input to the state machine that decides the gossip swarm's membership, and carry out the actions that
        it returns."""
        self.perform(self.overlay.handle(event, now))

    def perform(self, effects: Sequence[overlay.Effect]) -> None:
        """Carry out the actions that the gossip membership state machine has returned, such as inviting or dismissing a
        member."""
        context, state, now = self._context, self._state, self._clock.monotonic()
        for effect in effects:
            match effect:
                case overlay.InviteToSwarm():
                    context.invitations.queue(self._topic, effect)
                case overlay.Dismiss(peer):
                    if peer not in self.overlay:
                        state.gossip_subscribers.discard(peer)
                    context.invitations.dismiss(self._topic, self.overlay.generation, peer)
                    self._selector.unpin(peer)
                    self.progress.unfollow(peer, now)
                case overlay.StopStream(peer):
                    context.topics.remove_from_fan_out(state, peer)
                    context.totals.joins["member"] += 1
                    if self.overlay.kind(peer) == "spoke":
                        self.progress.follow(peer, self._directory.peers.sessions[peer].node_id, now)
                case overlay.ResumeStream(peer):
                    self.pacing.remove_member(peer)
                    self.progress.unfollow(peer, now)
                    context.topics.return_to_fan_out(state, peer)
                case overlay.JoinGeneration(generation):
                    self._join(generation)
                case overlay.LeaveGeneration(generation):
                    self._leave(generation)
                case overlay.SwarmFinished():
                    self.close_at = self._clock.monotonic() + CLOSE_DELAY
        if overlay.InviteToSwarm in map(type, effects) and self.overlay.is_converging(now):
            self.heartbeat.on_invitation(now, len(self.overlay))

    def _join(self, generation: int) -> None:
        context = self._context
        handle = self.handles[generation] = context.endpoint.join(
            self._topic,
            context.cluster.swarm_id(self._topic, generation),
            context.choose(self._directory.node_ids(self.overlay.members()), overlay.BOOTSTRAP_PEERS),
            hubs=context.cluster.hubs,
            authors=None if self.publishers is None else list(self.publishers),
            inbox_bytes=INBOX_BYTES,
            keep_bytes=REPAIR_CACHE_BYTES,
            chunks=True,
            hub_fed=self.overlay.mode != "gossip",
        )
        context.totals.joins["hub"] += 1
        self._on_joined(handle)

    def _leave(self, generation: int) -> None:
        handle = self.handles.pop(generation)
        self._on_leaving(handle)
        handle.leave()

    # -- members

    def invite_all(self, now: float) -> None:
        """Invite a topic's subscribers to its gossip swarm and, if the swarm is carrying events, its connected
        publishers too."""
        subscribers = self._context.topics.subscriptions.match(self._topic)
        publishers = set(self._state.publishers.values()).difference(subscribers) if self.active else ()
        events = [self._admit_event(peer, subscribes=peer in subscribers) for peer in (*subscribers, *publishers)]
        self.perform(self.overlay.admit([event for event in events if event is not None], now))
        self._touch()

    def admit(self, peer: int, *, subscribes: bool, now: float, requested: bool = False) -> None:
        """Invite one connection to the topic's gossip swarm, if it is eligible.

        Args:
            subscribes: Whether the connection subscribes to the topic; otherwise it only publishes.
            requested: Whether it has asked to join, or is in the swarm already.
        """
        if (event := self._admit_event(peer, subscribes=subscribes, requested=requested)) is not None:
            self.step(event, now)
            self._touch()

    def _admit_event(self, peer: int, *, subscribes: bool, requested: bool = False) -> overlay.Admit | None:
        """Build the request to admit a connection to the gossip swarm, as input for the membership state machine.
        Return None if the connection is not eligible.

        The hub then keeps sending it the topic directly. No spoke is admitted to a swarm that exists only for the
        cluster's hubs. A legacy spoke (one without the capability ``gossip/2``) forwards through relays and at any
        speed, so it is admitted only where gossip was asked for.
        """
        if not self._directory.may_join(peer, self._topic):
            return None
        session = self._directory.peers.sessions[peer]
        if session.is_hub:
            return overlay.Admit(peer, session.node_id, subscribes, "hub")
        managed = self._directory.is_managed(peer)
        if self._selector.setting == "stream" or not (managed or requested or self._selector.mode == "gossip"):
            return None
        return overlay.Admit(peer, session.node_id, subscribes, "spoke" if managed else "released")

    def on_linked(self, peer: int, now: float) -> None:
        """Handle a spoke's report that it has another spoke as a gossip neighbour, by sending heartbeats that can now
        reach it."""
        self.step(overlay.Linked(peer), now)
        self.heartbeat.on_invitation(now, len(self.overlay))

    def on_neighbours_changed(self) -> None:
        """Send heartbeats into the gossip swarm for a while after a change of neighbours, so that its broadcast tree
        forms again."""
        self.heartbeat.extend(self._clock.monotonic())
        self._touch()

    def on_disconnect(self, peer: int, now: float) -> None:
        """Remove a closed connection from the gossip swarm."""
        self._state.gossip_subscribers.discard(peer)
        self._selector.unpin(peer)
        self.on_absent(peer, now)
        self.step(overlay.MemberDisconnected(peer), now)

    def on_absent(self, peer: int, now: float) -> None:
        """Stop holding back publishers and the hub's own sending for a member that may be dead."""
        self.pacing.remove_member(peer)
        self.progress.unfollow(peer, now)
        if peer in self.overlay:
            self.on_neighbours_changed()  # the broadcast tree may have led through it

    def on_back(self, peer: int, now: float) -> None:
        """Track the progress of a member that was absent again, and tell it what it has missed."""
        if peer in self._state.gossip_subscribers:
            self._context.topics.lagging.send_heads(self._state, peer)
            self.on_neighbours_changed()
            if self.overlay.kind(peer) == "spoke":
                self.progress.follow(peer, self._directory.peers.sessions[peer].node_id, now)

    def demote(self, peer: int, now: float, *, slow: bool) -> None:
        """Move a gossip swarm member that lags back to direct delivery from the hub. It is either ``slow`` or receives
        nothing."""
        self.pacing.remove_member(peer)
        self.progress.unfollow(peer, now)
        self.step(overlay.MemberLagged(peer, slow), now)
        self.on_neighbours_changed()

    def repair_sources(self, key: Key) -> tuple[int | None, list[int], list[int]]:
        """Return the connections that the hub can ask for a publisher's missing events, as (publisher, gossip swarm
        members, other hubs).

        If the publisher is connected and holds those events, the list of members is empty. Otherwise the first item is
        None.
        """
        sessions = self._context.sessions
        peer = self._state.publishers.get(key)
        session = None if peer is None else sessions.get(peer)
        hubs = [hub.peer for hub in sessions.hubs()]
        if session is not None and session.node_id == key[0] and self._directory.is_reachable(session.peer):
            return peer, [], hubs
        newest = self._directory.newest_connection(key[0])
        others = [peer for peer in self.overlay.joined() if peer != newest and self._directory.is_reachable(peer)]
        self._context.rng.shuffle(others)
        members = [peer for peer in others if peer not in hubs]
        return None, members if newest is None else [newest, *members], hubs

    def send_heartbeat(self, handle: ext.Swarm, now: float) -> None:
        """Send a heartbeat into the gossip swarm, and try to connect to some members if none of them is the hub's
        neighbour."""
        converging = self.overlay.is_converging(now)
        self.heartbeat.tick(now, len(self.overlay), converging=converging)
        for each in self.handles.values():
            each.head(self._context.heartbeat_epoch, 0)
        contacts = self._directory.node_ids(self.overlay.contacts())
        detached = bool(contacts) and set(handle.neighbours()).isdisjoint(contacts)
        if detached and now >= self._join_at:
            self._join_at = now + JOIN_INTERVAL
            handle.join_peers(self._context.choose(contacts, overlay.BOOTSTRAP_PEERS))
        if converging or detached or self.overlay.has_legacy_members:
            self.heartbeat.extend(now)

    # -- publishers

    def publisher_connection(self, node_id: str) -> int | None:
        """Return the id of a publisher's connection, or None. If its NodeId has several, prefer one that was invited to
        this gossip swarm."""
        sessions = self._context.sessions.by_node.get(node_id, {})
        spokes = (peer for peer in reversed(sessions) if not sessions[peer].is_hub)  # a hub takes no acknowledgements
        return max(spokes, key=self.overlay.__contains__, default=None)

    def on_publisher(self, peer: int, publisher: str, now: float) -> None:
        """Handle a connection's first publish on a gossip topic: add it to the swarm's allowed publishers, and invite
        it to the swarm."""
        if self.publishers is not None and publisher not in self.publishers:
            if len(self.publishers) >= (limit := self._directory.max_publishers):
                self._disable_gossip(too_many_publishers(limit), now)
                return
            self.publishers[publisher] = None
            self.send_allow_lists(now)
        self.admit(peer, subscribes=False, now=now)

    def add_remote_publishers(self, publishers: Sequence[str] | None, now: float) -> None:
        """Add another hub's publishers to the gossip swarm's allowed publishers, as far as this hub's access rules
        permit."""
        if self.publishers is None or publishers is None:
            return
        new = [node_id for node_id in publishers if node_id not in self.publishers]
        new = [node_id for node_id in new if self._directory.may_publish(node_id, self._topic)]
        if len(self.publishers) + len(new) > (limit := self._directory.max_publishers):
            self._disable_gossip(too_many_publishers(limit), now)
        elif new:
            self.publishers.update(dict.fromkeys(new))
            self.send_allow_lists(now)

    def refresh_publishers(self, now: float) -> None:
        """Rebuild the gossip swarm's list of allowed publishers from the current access rules, and send it to the
        members if it has changed."""
        directory, before = self._directory, self.publishers
        self.publishers = directory.allowed_publishers(self._state)
        if self.publishers is not None and before is not None:
            self.publishers |= {node_id: None for node_id in before if directory.may_publish(node_id, self._topic)}
        if self.publishers is not None and len(self.publishers) > directory.max_publishers:
            self.publishers = before
            if not self.overlay.ending:
                self._disable_gossip(too_many_publishers(directory.max_publishers), now)
        elif self.publishers != before:
            self.send_allow_lists(now)

    def send_allow_lists(self, now: float) -> None:
        """Give the Rust extension and all gossip swarm members the current lists of hubs and of allowed publishers."""
        publishers = None if self.publishers is None else list(self.publishers)
        for handle in self.handles.values():
            handle.allow(hubs=self._context.cluster.hubs, authors=publishers)
        self.hold_until = now + ALLOW_LIST_DELAY
        self.step(overlay.AllowListsChanged(), now)
        self._touch()
