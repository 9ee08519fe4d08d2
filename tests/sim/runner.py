"""Executes one scenario: starts the processes, performs the actions, waits for the system to settle, and checks it.

After the last action, stopped processes come back and applications read at full speed. Virtual time then passes until
nothing is in progress. A run that does not settle fails as a livelock, naming the process that is still busy.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Iterable
from contextlib import nullcontext
from dataclasses import replace
from typing import Any

from broker.config import ScopeConfig
from broker.hub.topics.resends import RETURN_TIMEOUT
from broker.keys import HubState
from broker.protocol.ticket import Ticket
from broker.protocol.topics.sequence_table import SequenceTableLimits
from tests.sim.call_checker import CallChecker
from tests.sim.checker import Checker, Key, lost_numbers
from tests.sim.cluster import ClusterHub, SimRedis
from tests.sim.delivery_order import check_delivery_order
from tests.sim.gossip import Gossip
from tests.sim.groups import GroupWorkload
from tests.sim.hub import SimHub, config
from tests.sim.log_workload import LogWorkload
from tests.sim.mutations import small_limits
from tests.sim.network import Network
from tests.sim.outbox_workload import OutboxWorkload
from tests.sim.resume_checker import ResumeChecker
from tests.sim.scenario import (
    TOPICS,
    WITH_FULL_STORES,
    WITH_GROUPS,
    WITH_LOG,
    WITH_OUTBOXES,
    WITH_RESUMES,
    Action,
    HubSpec,
    Scenario,
    SpokeSpec,
    SubSpec,
    draw,
)
from tests.sim.space_workload import SpaceWorkload
from tests.sim.spoke import SimSpoke
from tests.sim.store import Disk, RestorableDisk
from tests.sim.world import Failure, World
from tests.unlogged import unlogged

__all__ = ["Run", "run"]

SETTLE_TIMEOUT = 600.0
"""Virtual seconds within which a run must settle. A gap is given up after 31 s, and the last one may open late."""
LONG_PARTITION = 25.0
"""Seconds of partition after which repairs may time out, since a publisher needs some more time to reconnect."""
CHECK_INTERVAL = 0.5
QUIET_CHECKS, QUIET_CHECKS_WITH_GOSSIP = 3, 26
"""Consecutive idle checks after which a run has settled. Gossip needs more, since heads repeat every 10 s."""
SCOPES = {
    "all": ScopeConfig(call=(">",), offer=(">",), publish=(">",), subscribe=(">",), consume=("*",)),
    "reader": ScopeConfig(subscribe=(">",), consume=("*",)),
    "t": ScopeConfig(call=("echo",), publish=("t.>", "t"), subscribe=("t", "t.*"), consume=("*",)),
}
DIAL_TIMEOUT = 1.0
SHUTDOWN_GRACE = 0.5
"""Seconds for which a stopping hub keeps sending queued frames, as in broker/hub/hub.py."""
ADDRS = ("10.0.0.1:7",)
"""Placeholder address for tickets. The simulator finds every peer by its NodeId."""


class Run:
    """One execution of a scenario in virtual time. Each ``do_*`` method performs one kind of `Action`."""

    def __init__(self, scenario: Scenario) -> None:
        self.scenario = scenario
        self.world = World(scenario.seed)
        self.net = Network(self.world, scenario.profile)
        self.gossip = Gossip(self.world, self.net)
        self.checker, self.call_checker = Checker(self.world, self.gossip.published_up_to), CallChecker(self.world)
        stalls = {"freeze", "partition"} & scenario.fault_kinds()
        self.checker.may_be_late = self.call_checker.may_be_late = bool(stalls) or scenario.profile.loss > 0.1
        disk = scenario.hub_spec.disk
        self.checker.stores_all = bool(disk) and all(rule for _, rule in disk.retention) and self.no_topic_evicted()
        if disk and WITH_RESUMES <= scenario.seed < WITH_GROUPS:
            self.checker.resumes = ResumeChecker(
                self.checker.verdicts, dict(disk.retention), self.checker.forgotten_sequences
            )
        self.checker.verdicts.keeps_last_values = bool(scenario.hub_spec.age_limits)
        self.specs = {one.name: one for one in scenario.spokes}
        self.node_ids = {one.name: f"{int(one.name[1:]):064x}" for one in scenario.spokes}
        self.names = {node_id: name for name, node_id in self.node_ids.items()}
        self.hub_ids = {name: f"{0xB000 + int(name[1:]):064x}" for name in ("h1", "h2", "h3")}
        self.hubs: dict[str, SimHub] = {}
        self.redis = SimRedis(self.world, self.net, scenario, self.checker) if scenario.has_cluster else None
        self.hub_specs = dict.fromkeys(self.hub_ids, scenario.hub_spec)
        """Each hub's config file, which a reload edits."""
        self.copied_states: dict[str, HubState] = {}
        self.joining: set[str] = set()
        self.last_hub: dict[str, str] = {}
        """NodeId of the hub to which each spoke last connected."""
        self.spokes: dict[str, SimSpoke] = {}
        self.incarnations: dict[str, int] = {}
        self.log = LogWorkload(self) if WITH_LOG <= scenario.seed < WITH_OUTBOXES else None
        self.outboxes = OutboxWorkload(self) if WITH_OUTBOXES <= scenario.seed < WITH_FULL_STORES else None
        self.space = SpaceWorkload(self) if scenario.seed >= WITH_FULL_STORES else None
        plain_groups = GroupWorkload(self) if WITH_GROUPS <= scenario.seed < WITH_LOG else None
        self.groups = self.log or self.outboxes or self.space or plain_groups

    # -- processes

    def _next_incarnation(self, name: str) -> int:
        self.incarnations[name] = self.incarnations.get(name, 0) + 1
        return self.incarnations[name]

    def _start_hub(self, name: str, joins: SimHub | None = None) -> None:
        if self.redis and not self.redis.is_reached_by(name):  # no hub can start without it
            self.world.after(DIAL_TIMEOUT, lambda: self._start_hub(name, joins))
            return
        incarnation = self._next_incarnation(name)
        scoped = self.scenario.scoped
        scopes = SCOPES if scoped else {}
        nodes = {self.node_ids[one.name]: one.scopes for one in self.scenario.spokes} if scoped else {}
        arguments = (
            self.gossip,
            name if incarnation == 1 else f"{name}r{incarnation}",
            self.hub_ids[name],
            config(self.hub_specs[name], scopes, nodes),
            self.call_checker,
            self.hubs.get(name),
        )
        options = {
            "checker": self.checker,
            "sequence_limits": SequenceTableLimits(*self.scenario.hub_spec.sequence_limits),
        }
        if self.redis:
            ClusterHub(*arguments, **options, redis=self.redis, joins=joins, dial=self._hub_dials, on_built=self._add)
        else:
            self._add(SimHub(*arguments, **options, disk=self._new_disk(name)))

    def _add(self, hub: SimHub) -> None:
        self.hubs[hub.host] = hub
        self.joining.discard(hub.host)
        if self.groups:
            self.groups.hub_started(hub)

    def _new_disk(self, name: str) -> Disk | None:
        if (spec := self.scenario.hub_spec.disk) is None:
            return None
        args = spec, self.world.rng("disk", name), self.checker
        return RestorableDisk(*args, self.log.checker) if self.log else Disk(*args)

    def _start_spoke(self, spec: SpokeSpec, before: SimSpoke | None = None, *, resume: bool = False) -> None:
        """Start a spoke process. It repeats the subscriptions of ``before``, with ``resume`` from their saved
        positions."""
        incarnation = self._next_incarnation(spec.name)
        spoke = self.spokes[spec.name] = SimSpoke(
            self.gossip,
            spec.name if incarnation == 1 else f"{spec.name}r{incarnation}",
            self.node_ids[spec.name],
            spec,
            self.checker,
            self.call_checker,
            incarnation=incarnation,
            max_in_transit=self.scenario.max_in_transit,
            ticket=self._ticket(*(self.hub_ids[hub] for hub in spec.ticket)),
            dial=self._spoke_dials,
            known_at_hub=self._known_at_hub,
        )
        if before is None:
            for sub in spec.subs:
                spoke.subscribe(sub)
        else:
            for sub, former in before.wanted():
                spoke.subscribe(sub, former if resume else None)
        if self.groups:
            self.groups.spoke_started(spoke)
        spoke.connect()

    @staticmethod
    def _ticket(first: str, *others: str) -> Ticket:
        return Ticket(first, ADDRS, others=tuple(Ticket(one, ADDRS) for one in others))

    def _spoke_dials(self, spoke: SimSpoke, node_id: str) -> None:
        def reached(hub: SimHub) -> None:
            if not hub.admission.policy.admitted(spoke.node_id):
                spoke.banned = True
                return
            connection = self.net.open(spoke, hub)
            connection.line_rate = spoke.spec.line_rate
            hub.on_opened(connection, spoke.node_id)
            spoke.on_opened(connection)
            if self.last_hub.setdefault(spoke.name, hub.node_id) != hub.node_id:
                self.last_hub[spoke.name] = hub.node_id
                self.checker.count("spokes moved")

        self._dial(spoke, node_id, reached, spoke.on_dial_failed)

    def _hub_dials(self, hub: ClusterHub, token: int, node_id: str) -> None:
        def reached(other: SimHub) -> None:
            connection = self.net.open(hub, other)
            other.on_opened(connection, hub.node_id)
            hub.on_dialled(connection, other.node_id, token)

        self._dial(hub, node_id, reached, lambda: hub.on_dial_failed(token))

    def _dial(
        self, who: SimSpoke | SimHub, node_id: str, reached: Callable[[SimHub], None], failed: Callable[[], None]
    ) -> None:
        def arrive() -> None:
            hub = next((hub for hub in self.hubs.values() if hub.node_id == node_id), None)
            if not who.alive:
                return
            if not (hub and hub.is_serving) or who.frozen or not self.net.reach(who.host, hub.host):
                self.world.after(DIAL_TIMEOUT, lambda: who.when_awake(failed))
            else:
                reached(hub)

        self.world.after(self.scenario.profile.latency * 2, arrive)

    # -- scenario actions

    def _perform(self, action: Action) -> None:
        getattr(self, f"do_{action.kind}")(action.who, *action.args)

    def _running(self, who: str) -> SimSpoke | None:
        """Return the spoke with this name if it is alive and not frozen."""
        spoke = self.spokes.get(who)
        return spoke if spoke is not None and spoke.alive and not spoke.frozen else None

    def do_publish(self, who: str, topic: str, count: int, size: int) -> None:
        if (spoke := self._running(who)) is not None:
            spoke.publish(topic, ["x" * size] * count)

    def do_publish_keyed(self, who: str, count: int, topics: int) -> None:
        """Publish ``count`` events without a flush, at random over that many topics and with a few keys."""
        if self.log and (spoke := self._running(who)) is not None:
            self.log.publish(spoke, count, topics)

    def do_replay(self, who: str) -> None:
        """Start an ordinary subscription to all stored events."""
        if self.log and (spoke := self._running(who)) is not None:
            self.log.replay(spoke)

    def do_add(self, who: str, topics: tuple[str, ...], count: int, size: int) -> None:
        """Add ``count`` events to a spoke's outbox, at random over some topics."""
        if (spoke := self._running(who)) is not None:
            self.outboxes.add(spoke, topics, count, size)

    def do_publish_each(self, who: str, topics: tuple[str, ...]) -> None:
        """Publish one event on each of some topics, beside the spoke's outbox."""
        if (spoke := self._running(who)) is not None:
            spoke.run(self.outboxes.publish, spoke, topics)

    def do_alarm(self, who: str) -> None:
        """Publish an event beside the spoke's outbox, and wait for its acknowledgement."""
        if (spoke := self._running(who)) is not None:
            spoke.loop.create_task(self.outboxes.raise_alarm(spoke))

    def do_refuse(self, _who: str, seconds: float) -> None:
        self.outboxes.refuse(seconds)

    def do_outage(self, who: str, seconds: float) -> None:
        """Silence a spoke's line. Its connection survives that for the profile's ``idle_timeout``."""
        survives = seconds < self.scenario.profile.idle_timeout
        if (connection := self.spokes[who].link.connection) is not None and not connection.ended:
            self.checker.count("outages that a connection survives" if survives else "outages that end a connection")
        self.net.partition({who: 1}, seconds)

    def do_outage_at_connect(self, who: str, delay: float, seconds: float) -> None:
        self.outboxes.silence_at_connect(who, delay, seconds)

    def do_readings(self, who: str, sensors: int, count: int, size: int) -> None:
        """Publish ``count`` events on the topic of each of so many sensors."""
        for sensor in range(sensors):
            self.do_publish(who, f"readings.{sensor}", count, size)

    def do_send_file(self, who: str, topic: str, size: int) -> None:
        if (spoke := self._running(who)) is not None:
            self.space.send_file(spoke, topic, size)

    def do_boot_kiosk(self, who: str) -> None:
        """Subscribe to last values."""
        if (spoke := self._running(who)) is not None:
            (self.log or self.space).boot_kiosk(spoke)

    def do_back_up(self, who: str) -> None:
        if self.log and self.log.has_groups:
            self.hubs[who].disk.back_up()
            self.copied_states[who] = self.hubs[who].saved_state

    def do_restore(self, who: str, down: float, detection_delay: float, is_marked: bool = True) -> None:
        """Kill a hub, and start it again from the latest backup of its disk, if there is one. An unmarked one is a copy
        of the whole data directory."""
        if (disk := self.hubs[who].disk).backup is not None:
            self.do_crash(who, down, detection_delay, False)
            disk.restore(is_marked=is_marked)
            if not is_marked:
                self.hubs[who].saved_state = self.copied_states[who]
                self.checker.verdicts.copy_restored_at = self.world.now

    def do_slow(self, who: str, speed: int, pause: float) -> None:
        if (spoke := self._running(who)) is not None:
            spoke.speed, spoke.pause = speed, pause

    def do_call(
        self,
        who: str,
        operation: str,
        kind: str,
        work: float,
        fail: bool,
        hang: bool,
        items: int,
        timeout: float | None,
        window: int,
        pause: float,
        given_up: float | None,
    ) -> None:
        if (spoke := self._running(who)) is None:
            return
        input = {"work": work, "fail": fail, "hang": hang, "items": items, "timeout": timeout}
        id = spoke.calls.start(operation, input, kind=kind, timeout=timeout, window=window, pause=pause)
        if given_up is not None or (timeout is None and hang):
            spoke.later(given_up or 20.0, lambda: spoke.calls.give_up(id))

    def do_cut(self, who: str, spoke_delay: float, hub_delay: float) -> None:
        """Break a spoke's connection to its hub, or a hub's connections to other hubs."""
        spoke, hub = self.spokes.get(who), self.hubs.get(who)
        if spoke is not None and spoke.link.connection is not None:
            spoke.link.connection.cut(spoke_delay, hub_delay)
        if hub is not None:
            for connection in self.net.of(hub):
                if isinstance(connection.spoke, SimHub):
                    connection.cut(spoke_delay, hub_delay)

    def do_join(self, who: str, by: str) -> None:
        """Add the hub ``who`` to the cluster as soon as it can reach the hub ``by``."""
        hub = self.hubs[by]
        self.joining.add(who)
        if not hub.is_serving or not self.net.reach(who, by):
            self.world.after(DIAL_TIMEOUT, lambda: self.do_join(who, by))
            return
        self.checker.count("hubs joined")
        self._start_hub(who, hub)

    def _processes(self) -> list[SimHub | SimSpoke]:
        return [*self.hubs.values(), *self.spokes.values()]

    def do_freeze(self, who: str, seconds: float) -> None:
        process = self.spokes.get(who) or self.hubs.get(who)
        if process is not None:
            process.frozen_until = max(process.frozen_until, self.world.now + seconds)

    def do_crash(self, who: str, down: float, detection_delay: float, resume: bool) -> None:
        process = self.spokes.get(who) or self.hubs.get(who)
        if process is None or not process.alive:
            return
        process.alive = False
        for connection in self.net.of(process):
            connection.cut(detection_delay, detection_delay)
        if isinstance(process, SimSpoke):
            self.call_checker.on_caller_gone(process.name)
            for sub in process.subs:
                process.record_of(sub).ended = True
            spec = self.specs[who]
            self.world.after(down, lambda: self._start_spoke(spec, process, resume=resume))
        else:
            self.call_checker.hub_ended_calls += len(process.router.calls)  # they end with the process; callers notice
            if self.redis:
                history, accepted = self.redis.history, self.checker.accepted_by.get(process.name, ())
                history.uncommitted_at_crashes.update(one for one in accepted if one not in history.index)
            self.world.after(down, lambda: self._start_hub(who))

    def do_depart(self, who: str) -> None:
        """Replace a spoke's process by a new one, unless it still has work in progress."""
        if (spoke := self._running(who)) is not None and not spoke.busy:
            self.do_crash(who, 0.01, 0.0, False)

    def do_restart(self, who: str, down: float) -> None:
        """Restart a hub cleanly: subscribers get a final watermark, from which the next process continues."""
        hub = self.hubs.get(who)
        if hub is None or not hub.is_serving:
            return
        hub.broadcast_watermark()

        def on_stopped() -> None:
            self.call_checker.hub_ended_calls += len(hub.router.calls)
            self.checker.count("hubs restarted")
            self.world.after(down, lambda: self._start_hub(who))

        hub.later(SHUTDOWN_GRACE, lambda: hub.stop(on_stopped))

    def do_reload(self, who: str, carrier: Any, uplink: float) -> None:
        """Change a hub's carrier and uplink. A hub that is down finds them at its start, and a frozen one later."""
        self.hub_specs[who] = replace(self.hub_specs[who], carrier=carrier, uplink=uplink)
        if (hub := self.hubs.get(who)) is not None and hub.alive:
            hub.when_awake(lambda: hub.tune(self.hub_specs[who]))
            self.checker.count("reloads in a cluster" if len(self.hubs) > 1 else "reloads")

    def do_subscribe(self, who: str, sub: SubSpec) -> None:
        if (spoke := self._running(who)) is not None:
            spoke.subscribe(sub)

    def do_leave(self, who: str, at: int) -> None:
        """End the subscription with index ``at`` of a spoke."""
        if (spoke := self._running(who)) is not None and at < len(spoke.subs):
            spoke.leave(spoke.subs[at])

    def do_settle(self, who: str) -> None:
        """Send the requests with which `Subscription.settle` asks the hub what exists."""
        if (spoke := self._running(who)) is not None:
            for _, sub in spoke.wanted():
                if not sub._ended:
                    spoke.run(spoke.subscriptions.resubscribe, sub)

    def do_partition(self, _who: str, seconds: float, names: tuple[str, ...]) -> None:
        self.net.partition({name: 1 for name in names if name in self.specs or name in self.hub_ids}, seconds)

    def do_block_gossip(self, who: str, seconds: float) -> None:
        """Block a spoke's gossip traffic for some seconds, and leave its connection to the hub intact."""
        self.gossip.blocked_until[who] = max(self.gossip.blocked_until.get(who, 0.0), self.world.now + seconds)

    def do_ban(self, who: str) -> None:
        """Ban a spoke at a random hub, which tells the other hubs."""
        if who in self.node_ids:
            hub = self.world.rng("ban", who).choice(list(self.hubs.values()))
            hub.ban(self.node_ids[who])
            loss = self.scenario.profile.loss
            told = loss < 0.1 if len(self.hubs) == 1 else not loss and hub.router.sessions.hubs()
            if not self.scenario.fault_kinds() - {"ban"} and told:
                self.checker.banned_at[who] = self.world.now + 2 * self.scenario.profile.jitter

    # -- tests.sim.checker.FinalState

    def _known_at_hub(self, spoke: SimSpoke) -> Iterable[tuple[Key, int]]:
        hub = spoke.link.connection.hub if spoke.link.connection is not None else None
        if isinstance(hub, SimHub):
            for topic, state in hub.router.topics.by_name.items():
                for publisher, epoch, seq in state.ring.heads():
                    known = (at for at in range(1, seq + 1) if not state.ring.has_just_skipped(publisher, epoch, at))
                    yield from (((topic, publisher, epoch), at) for at in known)

    def publisher_is_alive(self, key: Key) -> bool:
        spoke = self.spokes[self.names[key[1]]]
        return spoke.alive and not spoke.banned and (key[0], key[2]) in spoke.epochs()

    def hub_knows(self, key: Key, seq: int) -> bool:
        if len(self.hubs) > 1 and self.spokes[self.names[key[1]]].banned:
            return False  # a hub rejects a banned publisher's events, even if another hub had them before the ban
        states = (hub.router.topics.by_name.get(key[0]) for hub in self.hubs.values() if hub.alive)
        return any(one is not None and one.ring.newest(key[1], key[2]) >= seq for one in states)

    def nothing_forgotten(self) -> bool:
        """Return whether no process crashed, restarted, joined or was banned, and no hub has evicted any state."""
        broken = {one.kind for one in self.scenario.actions} & {"crash", "restart", "restore", "ban", "join"}
        return not broken and not any(hub.forgot for hub in self.hubs.values())

    def no_topic_evicted(self) -> bool:
        """Return whether the hubs' topic limit is high enough for all topics of the run."""
        return self.scenario.hub_spec.topics >= len(TOPICS)

    def nothing_evicted(self) -> bool:
        """Return whether the hubs' limits are high enough for all topics and all publishers of the run."""
        spec = self.scenario.hub_spec
        return self.no_topic_evicted() and spec.sequence_limits == HubSpec().sequence_limits and not spec.age_limits

    # -- results

    def counts(self) -> dict[str, int]:
        calls = {f"calls {end}": count for end, count in self.call_checker.counts.items()}
        swarms = {f"gossip {what}": count for what, count in self.gossip.counts.items()}
        return {**self.checker.counts, **calls, **swarms}

    def digest(self) -> str:
        """Return a hash of the run's outcome, for checking that a seed replays exactly."""
        told = [(one.name, one.arrivals, one.read, one.sequences.verdicts()) for one in self.checker.records]
        ends = [(call.id, call.outcome, call.ran_at) for call in self.call_checker.all.values()]
        whole = repr((self.world.steps, self.world.now, self.counts(), told, ends))
        return hashlib.sha256(whole.encode()).hexdigest()[:16]

    # -- running

    def run(self) -> None:
        workload = self.groups.running() if self.groups else nullcontext()
        with unlogged(), small_limits(self.scenario.hub_spec.age_limits), workload, self.redis or nullcontext():
            self._start_hub("h1")
            while not (self.hubs and self.hubs["h1"].is_ready):  # a hub on Redis first becomes the leader
                self.world.run(self.world.now + 0.01)
            for spec in self.scenario.spokes:
                self._start_spoke(spec)
            for action in self.scenario.actions:
                self.world.after(action.at, lambda action=action: self._perform(action))  # type: ignore[misc]
            while self.world.now < self.scenario.length:
                self.world.run(min(self.world.now + CHECK_INTERVAL, self.scenario.length))
                self._check()
            self._settle()
            self._check_final()

    def _check(self) -> None:
        for process in self._processes():
            if process.alive:
                process.check()
        if self.groups:
            self.groups.check()

    def _settle(self) -> None:
        """Advance time until nothing is in progress and each process has been idle for enough consecutive checks.

        Idle checks are counted per process. In a large and lossy swarm, some member has always just lost its neighbours
        and is asking the hub for its position, which must not reset the count of the others.
        """
        began = self.world.now
        needed = QUIET_CHECKS_WITH_GOSSIP if self.scenario.hub_spec.gossips else QUIET_CHECKS
        quiet: dict[str, int] = {}
        asking = True
        while asking or min(quiet.values(), default=0) < needed:
            # The events that a killed publisher had announced stay pending for as long as it may return.
            killed = any(one.banned or self.incarnations[name] > 1 for name, one in self.spokes.items())
            timeout = SETTLE_TIMEOUT + (RETURN_TIMEOUT if killed else 0.0)
            if self.world.now > began + timeout:
                raise Failure(f"livelock: after {timeout:g} s, {self._busy() or 'spokes keep querying the hub'}")
            for spoke in self.spokes.values():
                if spoke.alive:
                    spoke.hurry()
            self.world.run(self.world.now + CHECK_INTERVAL)
            self._check()
            if self._busy():
                quiet.clear()
                continue
            waiting = {spoke.name for spoke in self.spokes.values() if spoke.awaits_hub_reply}
            asking = bool(waiting)
            for name in (process.name for process in self._processes()):
                before = quiet.get(name, 0)
                quiet[name] = 0 if name in waiting and before < needed else before + 1

    def _busy(self) -> str | None:
        if self.joining:
            return f"{self.joining} have not joined"
        for process in self._processes():
            if not process.alive or process.frozen:
                return f"{process.name} is not up"
            if process.busy:
                return process.busy
        if self.groups and (busy := self.groups.busy):
            return busy
        if not self.net.healthy or any(until > self.world.now for until in self.gossip.blocked_until.values()):
            return "the network has not healed"
        # With swarms, connections never go idle: they keep carrying membership updates and heads.
        connection = next(
            (
                connection
                for connection in self.net.connections.values()
                if connection.busy and not self.scenario.hub_spec.gossips
            ),
            None,
        )
        return None if connection is None else f"{connection} still carries frames"

    def _check_final(self) -> None:
        for spoke in self.spokes.values():
            for sub in spoke.subs:
                spoke.record_of(sub).ended |= spoke.banned
            if spoke.banned:
                self.call_checker.on_caller_gone(spoke.name)
        self.checker.check_final(self)
        for hub in self.hubs.values():
            hub.check_metrics()
        self._check_hubs_agree()
        self._check_turns()
        check_delivery_order(self)
        if self.groups:
            self.groups.check_final()
        if (
            (disk := self.scenario.hub_spec.disk)
            and not disk.retention
            and not (self.log and self.log.checker.restores)
            and len(self.hubs) == 1
            and self.nothing_evicted()
        ):
            self._check_durable()
        broke = self.scenario.fault_kinds() or any(spoke.breaks for spoke in self.spokes.values())
        self.call_checker.check_final(undisturbed=not broke and "not sent" not in self.call_checker.counts)
        splits = [one for one in self.scenario.actions if one.kind == "partition"]
        apart = any(self.hub_ids.keys() & set(one.args[1]) for one in splits)
        # A partition between hubs may outlast the repair attempts. Events on the far side are then reported lost.
        if self.scenario.lossless and not apart and not self.scenario.fault_kinds() & {"crash", "restart", "ban"}:
            self._check_lossless()

    def _check_durable(self) -> None:
        """Check that a hub that stores everything causes no unknown history, and reports no stored event as lost to a
        spoke whose subscriptions all block."""
        non_blocking = {one.host for one in self.checker.records if one.policy != "block"}
        for one in self.checker.records:
            # A subscription that has ended requests no repairs, so the gaps of its parked sequences stay open.
            why = one.sub.handshake.lasting_reason if one.ended and one.small_table else one.sub.why
            if why and not one.interrupted and "refused" not in why and not self.checker.doubts_only_unstored(one):
                raise Failure(f"{one.name}: everything is stored, but it reports that {why}")
            if one.host not in non_blocking:
                for key, numbers in one.reported_lost.items():
                    if there := (numbers & self.checker.stored.get(key, set())) - self.checker.gone.get(key, set()):
                        raise Failure(
                            f"{one.name}: was told that {key[0]} {sorted(there)[:5]} are lost, which are stored"
                        )

    def _check_turns(self) -> None:
        """Check that a cluster's log has the order of what was published in turn."""
        if self.redis:
            self.checker.count("turns kept", self.checker.order.check("the log", self.redis.history.log))

    def _check_hubs_agree(self) -> None:
        """Check that all hubs of the cluster know each sequence up to the same number, as received or as lost."""
        newest_by_key: dict[Key, set[int]] = {}
        for hub in self.hubs.values():
            for topic, state in hub.router.topics.by_name.items():
                for publisher, epoch, _, seq in state.beginnings("start"):
                    given_up = 0 if state.ingress.is_direct else state.ingress.newest_known((publisher, epoch))
                    newest_by_key.setdefault((topic, publisher, epoch), set()).add(max(seq, given_up))
        for key, newest in newest_by_key.items():
            if len(newest) > 1 and not self.spokes[self.names[key[1]]].banned:
                raise Failure(f"the hubs disagree on {key[0]} of {self.names[key[1]]}: {sorted(newest)}")

    def _check_lossless(self) -> None:
        """Check that broken connections and slow subscribers lost no events, given that all buffers were large enough.

        A gap is repaired for at most 31 s, so events of a publisher that is unreachable for nearly that long are
        exempt.
        """
        long = sum(one.args[0] for one in self.scenario.actions if one.kind == "partition") >= LONG_PARTITION
        kept = (
            not self.scenario.fault_kinds()
            and not self.scenario.hub_spec.gossips
            and self.scenario.max_in_transit > 1_000
        )
        for one in self.checker.records:
            if one.ended:
                continue
            # A retransmission may take longer than the one second after which an announced event is requested.
            asked = self.scenario.profile.loss and self.spokes[one.host].subscriptions.repairs
            statuses = ("complete", "repaired") if asked else ("complete",)
            if kept and not one.sub.verdict.startswith(statuses):
                raise Failure(f"{one.name}: the verdict is {one.sub.verdict}, but no connection broke")
            late = {(key, seq) for key, numbers in one.unanswerable.items() for seq in numbers} if long else set()
            lost = {(key, seq) for key, numbers in lost_numbers(one.sequences.verdicts()).items() for seq in numbers}
            if needless := lost - late:
                raise Failure(f"{one.name}: lost {len(needless)} events in a lossless scenario")
            missed = [(key, seq) for key, seq in one.due - late if seq not in one.read.get(key, ())]
            if missed:
                raise Failure(f"{one.name}: never read {missed[:5]}")


def run(seed: int, kept: Iterable[int] | None = None) -> Run:
    """Run the scenario of a seed, restricted to the items ``kept`` if given. Raise `Failure` on a violation."""
    scenario = draw(seed)
    result = Run(scenario if kept is None else scenario.only(kept))
    try:
        result.run()
    except Exception as error:
        error.add_note(f'to shrink it: make sim SEEDS=1 ARGS="--first {seed}"')
        raise
    return result
