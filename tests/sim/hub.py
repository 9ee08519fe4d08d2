"""A simulated hub: the real `HubRouter` with all its components, on a simulated endpoint.

The HTTP port and the data directory are not simulated. cluster.py has the hubs that share a Redis.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from copy import copy
from functools import partial
from typing import Any, cast

from broker.config import (
    AccessConfig,
    AdmissionConfig,
    CallsConfig,
    GossipConfig,
    HubConfig,
    LimitsConfig,
    MetricsConfig,
    ScopeConfig,
    StoreConfig,
    TopicsConfig,
)
from broker.hub.cluster_state import Cluster
from broker.hub.metrics.metrics import HubMetrics
from broker.hub.store.topic_store import OpenedStore
from broker.hub.topics.holding import Holding
from broker.hub.topics.requests import SubscribeRequest
from broker.hub.topics.state import TopicState
from broker.hub.topics.watermarks import Listed, SharedWatermarks, Watermarks
from broker.hub.wiring import Factories, HubRouter
from broker.keys import HubState
from broker.protocol.calls.table import CallEnded, CallTable, Effect
from broker.protocol.ticket import MESSAGE_BYTES, Ticket
from broker.protocol.topics.positions import WATERMARKS_KEY
from broker.protocol.topics.sequence_table import SequenceTableLimits
from broker.protocol.wire import CloseCode
from broker.spoke.topics.publisher import REWIND_FRAME
from tests.sim.call_checker import CallChecker
from tests.sim.checker import Checker, Key
from tests.sim.endpoint import SimEndpoint
from tests.sim.gossip import Gossip, open_batch
from tests.sim.network import SimConnection
from tests.sim.recorders import RecordedRing, recorders
from tests.sim.scenario import HubSpec
from tests.sim.store import Disk
from tests.sim.world import Failure, Process

__all__ = ["SimHub", "config", "restored"]

REPLAY = b'"since":"start"'
LOG_OPEN_PREFIX = b'{"type":"topic.log.open"'
LOST_PREFIX = b'{"type":"topic.lost"'
REPAIR_PREFIX = b'{"type":"topic.repair"'


def config(hub_spec: HubSpec, scopes: Mapping[str, ScopeConfig], nodes: Mapping[str, tuple[str, ...]]) -> HubConfig:
    """Build a hub's config without validation, so that limits can be small enough for a run to reach them."""
    values = {
        "ring_events": hub_spec.events,
        "ring_bytes": hub_spec.bytes,
        "max_block": hub_spec.max_block,
        "carrier": hub_spec.carrier,
        "uplink_bytes": hub_spec.uplink,
        "max_topics": hub_spec.topics,
        "retention": TopicsConfig(retention=dict(hub_spec.disk.retention if hub_spec.disk else ())).retention,
    }
    assert values.keys() <= TopicsConfig.model_fields.keys(), "model_construct silently ignores unknown keys"
    topics = TopicsConfig.model_construct(**TopicsConfig().model_dump() | values)
    store = {"waiting_bytes": hub_spec.waiting_bytes, "bytes": hub_spec.store_bytes}
    return HubConfig.model_construct(
        **{
            **dict(HubConfig()),
            "open": True,
            "topics": topics,
            "store": StoreConfig().model_copy(update={key: value for key, value in store.items() if value}),
            # Bypass validation: the simulator's NodeIds are plain numbers, not public keys.
            "access": AccessConfig(scopes=dict(scopes)).model_copy(update={"nodes": dict(nodes)}),
            "admission": AdmissionConfig(),
            "calls": CallsConfig(),
            "limits": LimitsConfig(),
            "metrics": MetricsConfig(),
            # simulated spokes send no size
            "gossip": GossipConfig(enabled=hub_spec.gossips, message_bytes=MESSAGE_BYTES),
        }
    )


class HubEndpoint(SimEndpoint):
    """A hub's endpoint, which also counts what the hub's metrics should show.

    They leave out other hubs, and losses at the connections in ``replaying``, which subscribed with ``since="start"``.
    """

    def __init__(self, hub: SimHub, node_id: str, gossip: Gossip) -> None:
        super().__init__(hub, node_id, gossip)
        self._hub, self.replaying = hub, set[int]()
        self.sent_to_spokes = self.lost_to_spokes = 0

    def send(self, conn: int, *args: Any, **more: Any) -> bool:
        sent, lost = self.sent_events, self.reported_lost_events
        took = super().send(conn, *args, **more)
        if not self._hub.router.sessions.is_hub(conn):
            self.sent_to_spokes += self.sent_events - sent
            self.lost_to_spokes += 0 if conn in self.replaying else self.reported_lost_events - lost
        return took


class SimHub(Process):
    """One hub process in a simulated run.

    ``previous`` is the process that it replaces, whose saved state it inherits.
    """

    def __init__(
        self,
        gossip: Gossip,
        name: str,
        node_id: str,
        config: HubConfig,
        call_checker: CallChecker,
        previous: SimHub | None,
        *,
        checker: Checker,
        sequence_limits: SequenceTableLimits,
        disk: Disk | None = None,
    ) -> None:
        super().__init__(gossip.world, name, offset=1_000.0 if previous is None else previous._offset + 1_000.0)
        self.node_id, self._call_checker, self._checker, self._sequence_limits = (
            node_id,
            call_checker,
            checker,
            sequence_limits,
        )
        self._config = config
        self.saved_state: HubState
        """What the data directory has for the next process."""
        self.disk = disk if previous is None else previous.disk
        self.repairs = 0
        """Number of repair requests received."""
        self._log_readers: set[int] = set()
        """The connections that have subscribed to the log."""
        self.endpoint = HubEndpoint(self, node_id, gossip)
        self.ticket = Ticket(node_id, tuple(self.endpoint.addrs()))
        self.cluster: Cluster
        self.router: HubRouter
        self.is_ready = False
        """Whether the hub accepts connections."""
        self.run(self._start, previous)

    def _start(self, previous: SimHub | None) -> None:
        self.cluster = restored(previous.cluster) if previous else Cluster.load(None, self.node_id, self.rng)
        self._build(previous, self.disk and self.disk.opened_by(self))
        self._checker.verdicts.on_hub_started(self.name, self.router.losses.incarnation)
        if self.disk is not None:
            self._checker.verdicts.by_process[self.name].on_restored(self.disk.ever, self.router.store.policy_for)
        self.router.links.start()
        self.is_ready = True

    def _build(self, previous: SimHub | None, store: OpenedStore | None) -> None:
        endpoint, config = cast(Any, self.endpoint), self._config
        recorded = recorders(self.world, self._checker)
        factories = Factories(
            partial(RecordedCalls, self._call_checker),
            partial(recorded["Ring"], sequence_limits=self._sequence_limits),
            recorded["Sequences"],
            open_batch,
            partial(RecordedWatermarks, self, self._checker),
            check_keys=lambda _node_ids: None,
            shared_ring=partial(recorded["SharedRing"], sequence_limits=self._sequence_limits),
            shared_watermarks=partial(RecordedSharedWatermarks, self, self._checker),
        )
        router = self.router = HubRouter(
            config,
            endpoint,
            endpoint,
            HubMetrics(),
            self.cluster,
            clock=self.clock,
            rng=self.rng,
            sign=lambda _message: bytes(64),
            ticket=lambda _secret: self.ticket,
            admissions=None if previous is None else previous.admission.state,
            factories=factories,
            store=store,
            saved_state=previous.saved_state if previous else HubState(),
        )
        self.saved_state = HubState(port=7, life=router.losses.life)
        self.admission = router.admission
        router.topics._replies.max_listed = 0
        if previous is not None:
            router.reservations.expect_reconnects(config.topics.max_block)
        self.endpoint.swarm_handler = router.swarms
        self.endpoint.batch_done = lambda: router.batch_done(1)

    @property
    def is_serving(self) -> bool:
        return self.alive and self.is_ready and not self.frozen

    # -- tests.sim.network.ConnectionEnd

    def on_opened(self, connection: SimConnection, node_id: str) -> None:
        self.endpoint.connections[connection.id] = connection
        self.run(self.router.opened, connection.id, node_id, True, 0)
        self.run(self.router.batch_done, 1)

    def on_frames(self, connection: SimConnection, frames: list[bytes]) -> None:
        if connection.id in self.endpoint.connections:
            self.repairs += sum(frame.startswith(REPAIR_PREFIX) for frame in frames)
            if any(REPLAY in frame for frame in frames):
                self.endpoint.replaying.add(connection.id)
            if REWIND_FRAME in frames:
                self._checker.count("rewinds")
            if any(frame.startswith(LOG_OPEN_PREFIX) for frame in frames):
                self._log_readers.add(connection.id)
            self.run(self.router.frames, connection.id, frames)
            self.run(self.router.batch_done, 1)

    def on_writable(self, connection: SimConnection) -> None:
        self.run(self.router.drained, connection.id)
        self.run(self.router.batch_done, 1)

    def on_closed(self, connection: SimConnection, code: int | None) -> None:
        if self.endpoint.connections.pop(connection.id, None) is None:
            return
        self.run(self.router.closed, connection.id, code, "simulated", code is not None)
        if self.router.calls.in_flight(connection.id) or self.router.calls.outgoing_legs(connection.id):
            raise Failure(f"{self.name} keeps calls of a connection that has ended")
        self.run(self.router.batch_done, 1)

    # -- scenario actions

    def broadcast_watermark(self) -> None:
        """Send subscribers a final watermark, as a real hub does before a clean shutdown."""
        self.run(self.router.flush_all)
        self.run(self.router.watermarks.broadcast, swarms=True)

    def stop(self, then: Callable[[], None]) -> None:
        """Shut down cleanly: save the watermark and close all connections. Call ``then`` when the process has ended."""
        self._save_watermark()
        self._close_connections()
        self.alive = False
        then()

    def _save_watermark(self) -> None:
        mark = self.run(self.router.watermarks.checkpoint)
        self.saved_state = HubState(port=7, mark=mark, life=self.router.losses.life)

    def _close_connections(self) -> None:
        self.is_ready = False
        for conn in list(self.endpoint.connections):
            self.endpoint.close_connection(conn, CloseCode.GOING_AWAY, "stopped")

    def ban(self, node_id: str) -> None:
        self._checker.verdicts.banned_at.setdefault(node_id, self.world.now)
        self.run(self.admission.ban, node_id)
        self.run(self.router.flush_all)

    def reload_access(self, access: AccessConfig) -> None:
        rules = self.admission.check_rules(self._config.model_copy(update={"access": access}))
        self.run(self.admission.use_rules, rules)
        self.run(self.router.flush_all)

    def tune(self, hub_spec: HubSpec) -> None:
        self.run(self.router.tuner.tune, config(hub_spec, {}, {}))
        self.run(self.router.flush_all)

    def watch_publishers(self, on_waiting: Callable[[str, str], None], on_refused: Callable[[str, str], None]) -> None:
        """Report the NodeId and the topic whenever the hub makes an event wait, or refuses to let a spoke publish."""
        holding = next(one for one in self.router.components if isinstance(one, Holding))
        admit, deny = holding.admit, self.router.sessions.deny

        def watched_admit(session: Any, event: Any) -> bool:
            is_admitted = admit(session, event)
            if not is_admitted:
                on_waiting(session.node_id, event.topic)
            return is_admitted

        def watched_deny(session: Any, action: str, name: str, *args: Any, **more: Any) -> Any:
            if action == "publish":
                on_refused(session.node_id, name)
            return deny(session, action, name, *args, **more)

        holding.admit = watched_admit
        self.router.sessions.deny = watched_deny

    # -- checks

    @property
    def busy(self) -> str | None:
        """Describe the work that the hub still has in progress, or return None if it is idle."""
        router = self.router
        if not self.is_ready:
            return f"{self.name}: is starting or stopping"
        if len(router.calls):
            return f"{self.name}: {len(router.calls)} calls"
        connected = {session.node_id for session in router.sessions.hubs()}
        if missing := [one[-4:] for one in self.cluster.others if one not in connected]:
            return f"{self.name}: is not connected to the hubs {missing}"
        if ended := [conn for conn, connection in self.endpoint.connections.items() if connection.ended]:
            return f"{self.name}: has not noticed that the connections {ended} ended"
        if router.store.waiting_bytes:
            return f"{self.name}: {router.store.waiting_bytes} bytes wait for its store"
        if router.store.failure:  # a page of the log may be waiting for it
            return f"{self.name}: a failed commit waits for its retry"
        for topic, state in router.topics.by_name.items():
            if state.ring.lagging_count or state.pending or state.unacked:
                return f"{self.name}: {topic} has {state.ring.lagging_count} lagging, {state.unacked} unacknowledged"
            if not state.ingress.is_direct and state.ingress.sequences.next_due() is not None:
                return f"{self.name}: {topic} has gaps"
        return None

    @property
    def forgot(self) -> bool:
        """Return whether the hub has evicted any topic or sequence."""
        topics = self.router.topics
        return bool(self.router.losses._evicted) or any(
            one.ring.sequences.evicted_count for one in topics.by_name.values()
        )

    def check_metrics(self) -> None:
        """Check the hub's event counters against the traffic that the simulator observed."""
        rows, totals = self.router.metrics._topics.rows.values(), self.router.swarms.totals
        topics = [counters for row in rows for counters in row.by_carrier.values()]
        published, delivered, lost = (
            sum(getattr(one, what) for one in topics) for what in ("published", "delivered", "lost")
        )
        sent = self.endpoint.sent_to_spokes + sum(counts.delivered for counts in self.router.groups.counts.values())
        if published != (taken := self._count_published()):
            raise Failure(f"{self.name} counts {published} published, but accepted {taken}")
        # A page of the log is counted when it is queued, and is never sent if its reader's connection ends first.
        if delivered < sent or (delivered > sent and self._log_readers <= self.endpoint.connections.keys()):
            raise Failure(f"{self.name} counts {delivered} delivered, but sent {sent}")
        # A subscriber that lags behind retention is told the whole removed range, but only what it missed is counted.
        removed = self.router.store.persistent and any(self.router.store.rules.values())
        if lost < self.endpoint.lost_to_spokes and not removed:
            raise Failure(f"{self.name} counts {lost} lost, but reported {self.endpoint.lost_to_spokes}")
        if not totals.repairs_served <= self.repairs:
            raise Failure(f"{self.name} counts {totals.repairs_served} repairs, but was asked {self.repairs} times")

    def _count_published(self) -> int:
        return len(self._checker.accepted_by.get(self.name, ()))

    def check(self) -> None:
        for state in self.router.topics.by_name.values():
            cast(RecordedRing, state.ring).check()
        self._count_members()

    def _count_members(self) -> None:
        """Count the kinds of subscribers that the hub serves by gossip, so that tests can tell what a run reached."""
        swarms, count = self.router.swarms, self._checker.count
        for topic, state in self.router.topics.by_name.items():
            overlay = swarms.by_topic[topic].overlay if topic in swarms.by_topic else None
            for peer in state.gossip_subscribers:
                if overlay is not None and (member := overlay._members.get(peer)) is not None:
                    count("members")
                    if overlay.shares_site(peer):
                        count("members that share a site")
                    else:
                        count("members alone at a site" if member.site else "members without a site")


class RecordedReplies(Watermarks):
    """`Watermarks` that tell the checker which one a subscribe reply carries."""

    def __init__(self, hub: SimHub, checker: Checker, *args: Any) -> None:
        super().__init__(*args)
        self._hub, self._checker = hub, checker

    def queue_subscribe_reply(
        self, request: SubscribeRequest, states: Sequence[TopicState], since: Any, listed: Listed
    ) -> None:
        super().queue_subscribe_reply(request, states, since, listed)
        peer, name = request.peer, request.subscription
        spoke = self._hub.endpoint.connections[peer].spoke.name
        if (
            isinstance(since, dict)
            and since.get(WATERMARKS_KEY) == {}
            and (one := self._checker.by_tag.get((spoke, name)))
        ):
            one.interrupted = True
        reply = self._checker.verdicts.reply(self._losses.incarnation, self.number, self._tentative())
        self._checker.on_subscribe_reply(spoke, name, reply, peer)

    def _tentative(self) -> set[tuple[Key, int]]:
        return set()


class RecordedWatermarks(RecordedReplies):
    """`Watermarks` that also tell the checker what each one covers."""

    def advance(self) -> int:
        number = super().advance()
        if (history := self._checker.verdicts.by_process.get(self._hub.name)) is not None:  # None while restoring
            self._checker.verdicts.histories.setdefault(self._losses.incarnation, history)  # if it has seen a restore
            history.on_watermark(number, waiting=any(state.pending for state in self._registry.by_name.values()))
        return number


class RecordedSharedWatermarks(RecordedReplies, SharedWatermarks):
    """`SharedWatermarks` that also tell the checker which events each one overtakes. The log says what it covers."""

    def _issue(self, number: int) -> None:
        super()._issue(number)
        self._checker.verdicts.by_process[self._hub.name].overtaken.setdefault(number, set()).update(self._tentative())

    def _tentative(self) -> set[tuple[Key, int]]:
        return {
            ((topic, publisher, epoch), seq)
            for topic, state in self._registry.by_name.items()
            if state.stored and state.ring.stored < state.ring.next_index
            for (publisher, epoch, seq), index in state.ring.log.items()
            if index >= state.ring.stored
        }


class RecordedCalls(CallTable):
    """A `CallTable` that counts the calls that start and end at the hub."""

    def __init__(self, call_checker: CallChecker, *args: Any, **more: Any) -> None:
        super().__init__(*args, **more)
        self._call_checker = call_checker

    def _counted(self, effects: list[Effect]) -> list[Effect]:
        self._call_checker.hub_ended_calls += sum(isinstance(effect, CallEnded) for effect in effects)
        return effects

    def on_requested(self, *args: Any, **more: Any) -> list[Effect]:
        self._call_checker.hub_started_calls += 1
        self._call_checker.hub_forwarded_calls += "to" in args[2]  # the caller's hub has counted it too
        return self._counted(super().on_requested(*args, **more))

    def on_responded(self, *args: Any) -> list[Effect]:
        return self._counted(super().on_responded(*args))

    def on_completed(self, *args: Any) -> list[Effect]:
        return self._counted(super().on_completed(*args))

    def on_aborted(self, *args: Any) -> list[Effect]:
        return self._counted(super().on_aborted(*args))

    def on_error(self, *args: Any) -> list[Effect]:
        return self._counted(super().on_error(*args))

    def on_offers(self, *args: Any) -> list[Effect]:
        return self._counted(super().on_offers(*args))

    def on_returned(self, *args: Any) -> list[Effect]:
        return self._counted(super().on_returned(*args))

    def on_liveness_changed(self, *args: Any) -> list[Effect]:
        return self._counted(super().on_liveness_changed(*args))

    def on_credit(self, *args: Any) -> list[Effect]:
        return self._counted(super().on_credit(*args))

    def on_disconnected(self, *args: Any) -> list[Effect]:
        return self._counted(super().on_disconnected(*args))

    def tick(self, *args: Any) -> list[Effect]:
        return self._counted(super().tick(*args))

    def on_undeliverable(self, *args: Any, **more: Any) -> list[Effect]:
        return self._counted(super().on_undeliverable(*args, **more))


def restored(cluster: Cluster) -> Cluster:
    """Return a copy of the cluster state as a restarted hub would load it from its data directory."""
    restored = copy(cluster)
    restored._overrides, restored.others, restored._restored = (
        dict(cluster._overrides),
        dict(cluster.others),
        cluster._base,
    )
    return restored
