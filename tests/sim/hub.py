"""A simulated hub: broker/hub's own router with all it has, and its dialling of other hubs, on a simulated endpoint.

Not here: its HTTP port, its files (broker/hub/hub.py), and the message by which a
further hub asks for the realm's secret (broker/hub/cluster/joining.py), of which `admits` is the answer.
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
    TopicsConfig,
)
from broker.hub.cluster_state import Cluster
from broker.hub.metrics.metrics import HubMetrics
from broker.hub.topics.state import TopicState
from broker.hub.topics.watermarks import Watermarks
from broker.hub.wiring import Factories, HubRouter
from broker.keys import HubState
from broker.protocol.calls.table import CallEnded, CallTable, Effect
from broker.protocol.ticket import MESSAGE_BYTES, Ticket
from broker.protocol.topics.positions import WATERMARKS_KEY
from broker.protocol.topics.sequence_table import SequenceTableLimits
from broker.protocol.wire import CloseCode
from tests.sim.asks import Asks
from tests.sim.checker import Checker
from tests.sim.endpoint import SimEndpoint
from tests.sim.gossip import Gossip, open_batch
from tests.sim.network import Wire
from tests.sim.recorders import RecordedRing, recorders
from tests.sim.scenario import Rings
from tests.sim.store import Disk
from tests.sim.world import Failure, Process

__all__ = ["SimHub"]

REPAIR = b'{"type":"topic.repair"'


def config(rings: Rings, scopes: Mapping[str, ScopeConfig], nodes: Mapping[str, tuple[str, ...]]) -> HubConfig:
    """Smaller than a file may ask for: what is at a bound is what is looked at here."""
    values = {
        "ring_events": rings.events,
        "ring_bytes": rings.bytes,
        "max_block": rings.patience,
        "carrier": rings.carrier,
        "uplink_bytes": rings.uplink,
        "max_topics": rings.topics,
        "retention": TopicsConfig(retention=dict(rings.disk.keep if rings.disk else ())).retention,
    }
    assert values.keys() <= TopicsConfig.model_fields.keys(), "model_construct silently ignores unknown keys"
    topics = TopicsConfig.model_construct(**TopicsConfig().model_dump() | values)
    return HubConfig.model_construct(
        **{
            **dict(HubConfig()),
            "open": True,
            "topics": topics,
            # Copied past the check: the simulator's NodeIds are numbers, and no keys.
            "access": AccessConfig(scopes=dict(scopes)).model_copy(update={"nodes": dict(nodes)}),
            "admission": AdmissionConfig(),
            "calls": CallsConfig(),
            "limits": LimitsConfig(),
            "metrics": MetricsConfig(),
            "gossip": GossipConfig(enabled=rings.gossips, message_bytes=MESSAGE_BYTES),  # its spokes name none
        }
    )


class SimHub(Process):
    """``kept``: what the process before it had in its data directory; without that, ``realm`` is what the hub that it
    joins has told (None: it is the first of its realm). ``dial`` tries to reach a hub for it: it calls `dialled` or
    `not_reached`, with the token."""

    def __init__(
        self,
        gossip: Gossip,
        name: str,
        node_id: str,
        config: HubConfig,
        asks: Asks,
        kept: SimHub | None,
        *,
        checker: Checker,
        authors: SequenceTableLimits,
        dial: Callable[[SimHub, int, str], None],
        realm: Mapping[str, Any] | None = None,
        disk: Disk | None = None,
    ) -> None:
        super().__init__(gossip.world, name, offset=1_000.0 if kept is None else kept._offset + 1_000.0)
        self.node_id, self._asks, self._checker, self._authors = node_id, asks, checker, authors
        self.last_mark: tuple[str, int] | None = None
        """What it kept when it ended in order."""
        self.disk = disk if kept is None else kept.disk
        self.repairs = 0
        """Questions that came."""
        self.endpoint = SimEndpoint(self, node_id, gossip)
        self.endpoint.dials = lambda token, whom: dial(self, token, whom)
        self.place = Ticket(node_id, tuple(self.endpoint.addrs()))
        self.realm: Cluster
        self.router: HubRouter
        self.run(self._begin, config, kept, realm)

    def _begin(self, config: HubConfig, kept: SimHub | None, realm: Mapping[str, Any] | None) -> None:
        endpoint = cast(Any, self.endpoint)
        if kept is not None:
            self.realm = _restored(kept.realm)
        else:
            self.realm = (
                Cluster.from_message(None, self.node_id, realm)
                if realm
                else Cluster.load(None, self.node_id, self.chance)
            )
        recorded = recorders(self.world, self._checker)
        machines = Factories(
            partial(RecordedCalls, self._asks),
            partial(recorded["Ring"], sequence_limits=self._authors),
            recorded["Sequences"],
            open_batch,
            partial(RecordedMarks, self, self._checker),
        )
        router = self.router = HubRouter(
            config,
            endpoint,
            endpoint,
            HubMetrics(),
            self.realm,
            clock=self.clock,
            rng=self.chance,
            sign=lambda _message: bytes(64),
            ticket=lambda _secret: self.place,
            admissions=None if kept is None else kept.admission._state,
            factories=machines,
            store=self.disk and self.disk.opened_by(self),
            saved_state=HubState(port=7, mark=kept.last_mark, life=kept.router.topics.watermarks.incarnation)
            if kept
            else HubState(),
        )
        self.admission = router.admission
        if kept is not None:
            router.topics.reservations.expect_reconnects(config.topics.patience)
        self._checker.whole.begins(self.name, router.topics.watermarks.incarnation)
        if self.disk is not None:
            self._checker.whole.of_hub[self.name].restored(self.disk.ever, router.topics.store.policy_for)
        self.endpoint.of_swarms = router.swarms
        self.endpoint.batch_done = lambda: router.batch_done(1)
        router.links.start()

    # -- tests.sim.network.End

    def opened(self, wire: Wire, node_id: str) -> None:
        self.endpoint.wires[wire.id] = wire
        self.run(self.router.opened, wire.id, node_id, True, 0)
        self.run(self.router.batch_done, 1)

    def dialled(self, wire: Wire, node_id: str, token: int) -> None:
        """Another hub is reached."""
        self.endpoint.wires[wire.id] = wire
        self.run(self.router.opened, wire.id, node_id, False, token)
        self.run(self.router.batch_done, 1)

    def not_reached(self, token: int) -> None:
        self.run(self.router.dial_failed, token, "unreachable", None, "simulated")
        self.run(self.router.batch_done, 1)

    def arrived(self, wire: Wire, frames: list[bytes]) -> None:
        if wire.id in self.endpoint.wires:
            self.repairs += sum(frame.startswith(REPAIR) for frame in frames)
            self.run(self.router.frames, wire.id, frames)
            self.run(self.router.batch_done, 1)

    def has_room(self, wire: Wire) -> None:
        self.run(self.router.drained, wire.id)
        self.run(self.router.batch_done, 1)

    def ended(self, wire: Wire, code: int | None) -> None:
        if self.endpoint.wires.pop(wire.id, None) is None:
            return
        self.run(self.router.closed, wire.id, code, "simulated", code is not None)
        if self.router.calls.in_flight(wire.id) or self.router.calls.outgoing_legs(wire.id):
            raise Failure(f"{self.name} keeps calls of a connection that has ended")
        self.run(self.router.batch_done, 1)

    # -- the script

    def say_mark(self) -> None:
        """It is to stop: Hub._say_mark."""
        self.run(self.router.flush_all)
        self.run(self.router.topics.watermarks.broadcast, swarms=True)

    def stop(self) -> None:
        """Hub._keep_mark, and the end of its connections."""
        self.last_mark = self.run(self.router.topics.watermarks.checkpoint)
        for conn in list(self.endpoint.wires):
            self.endpoint.close_connection(conn, CloseCode.GOING_AWAY, "stopped")
        self.alive = False

    def ban(self, node_id: str) -> None:
        self.run(self.admission.ban, node_id)
        self.run(self.router.flush_all)

    def admits(self, place: Ticket) -> dict[str, Any]:
        """Another hub comes into the realm by way of this one. What it is told."""
        self.run(self.router.links._learn, place)
        self.run(self.router.flush_all)
        return self.realm.to_message(self.place, secret=True)

    # -- the judge

    @property
    def busy(self) -> str | None:
        router = self.router
        if len(router.calls):
            return f"{self.name}: {len(router.calls)} calls"
        here = {session.node_id for session in router.sessions.hubs()}
        if away := [one[-4:] for one in self.realm.others if one not in here]:
            return f"{self.name}: is without the hubs {away}"
        if over := [conn for conn, wire in self.endpoint.wires.items() if wire.over]:
            return f"{self.name}: has not heard that {over} ended"
        if router.topics.store.waiting_bytes:
            return f"{self.name}: {router.topics.store.waiting_bytes} bytes wait for its store"
        for topic, channel in router.topics.by_name.items():
            if channel.ring.lagging_count or channel.pending or channel.unacked:
                return (
                    f"{self.name}: {topic} has {channel.ring.lagging_count} readers, {channel.unacked} unacknowledged"
                )
            if (swarm := router.swarms.by_topic.get(topic)) is not None and swarm.sequences.next_due() is not None:
                return f"{self.name}: {topic} has holes"
        return None

    @property
    def forgot(self) -> bool:
        """Whether it does not know any more of all that ever came."""
        topics = self.router.topics
        return bool(topics.watermarks._evicted) or any(
            one.ring.sequences.evicted_count for one in topics.by_name.values()
        )

    def counted(self, taken: int) -> None:
        """What its metrics claim is what was seen to come in and to go out."""
        topics, totals = list(self.router.metrics._topics._counters.values()), self.router.swarms.totals
        published, delivered, lost = (
            sum(getattr(one, what) for one in topics) for what in ("published", "delivered", "lost")
        )
        if published != taken:
            raise Failure(f"{self.name} counts {published} published, and took {taken}")
        if delivered != self.endpoint.handed:
            raise Failure(f"{self.name} counts {delivered} delivered, and handed over {self.endpoint.handed}")
        # A reader behind what a store has removed is named all of that, and counted what it missed.
        removed = self.disk is not None and any(self.router.topics.store.rules.values())
        if lost < self.endpoint.handed_lost and not removed:
            raise Failure(f"{self.name} counts {lost} lost, and named {self.endpoint.handed_lost}")
        if not totals.repairs_served <= self.repairs:
            raise Failure(f"{self.name} counts {totals.repairs_served} repairs, and was asked {self.repairs} times")

    def check(self) -> None:
        for channel in self.router.topics.by_name.values():
            cast(RecordedRing, channel.ring).check()


class RecordedMarks(Watermarks):
    """The judge is told what each mark stands for, and with which one a subscribe is answered."""

    def __init__(self, hub: SimHub, checker: Checker, *args: Any) -> None:
        super().__init__(*args)
        self._hub, self._checker = hub, checker

    def advance(self) -> int:
        number = super().advance()
        if (life := self._checker.whole.of_hub.get(self._hub.name)) is not None:  # else it is being restored
            life.marked(number, waiting=any(channel.pending for channel in self._registry.by_name.values()))
        return number

    def queue_subscribe_reply(
        self, peer: int, channels: Sequence[TopicState], since: Any, tag: str | None, **more: Any
    ) -> None:
        super().queue_subscribe_reply(peer, channels, since, tag, **more)
        spoke = self._hub.endpoint.wires[peer].spoke.name
        name = (tag or "").partition(":")[0]
        if (
            isinstance(since, dict)
            and since.get(WATERMARKS_KEY) == {}
            and (one := self._checker.by_tag.get((spoke, name)))
        ):
            one.torn = True
        self._checker.answered(spoke, name, self.incarnation, self.number, peer)


class RecordedCalls(CallTable):
    """The router's table, whose ends are counted."""

    def __init__(self, asks: Asks, *args: Any, **more: Any) -> None:
        super().__init__(*args, **more)
        self._asks = asks

    def _counted(self, effects: list[Effect]) -> list[Effect]:
        self._asks.hub_ended += sum(isinstance(effect, CallEnded) for effect in effects)
        return effects

    def on_requested(self, *args: Any, **more: Any) -> list[Effect]:
        self._asks.hub_began += 1
        return self._counted(super().on_requested(*args, **more))

    def on_responded(self, *args: Any) -> list[Effect]:
        return self._counted(super().on_responded(*args))

    def on_completed(self, *args: Any) -> list[Effect]:
        return self._counted(super().on_completed(*args))

    def on_aborted(self, *args: Any) -> list[Effect]:
        return self._counted(super().on_aborted(*args))

    def on_error(self, *args: Any) -> list[Effect]:
        return self._counted(super().on_error(*args))

    def on_credit(self, *args: Any) -> list[Effect]:
        return self._counted(super().on_credit(*args))

    def on_disconnected(self, *args: Any) -> list[Effect]:
        return self._counted(super().on_disconnected(*args))

    def tick(self, *args: Any) -> list[Effect]:
        return self._counted(super().tick(*args))

    def on_undeliverable(self, *args: Any, **more: Any) -> list[Effect]:
        return self._counted(super().on_undeliverable(*args, **more))


def _restored(realm: Cluster) -> Cluster:
    """The same realm from its data directory."""
    again = copy(realm)
    again._overrides, again.others, again._restored = dict(realm._overrides), dict(realm.others), realm._base
    return again
