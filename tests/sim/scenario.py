"""Generates the scenario of a run from its seed: the processes, the network, the workload and the faults.

A scenario is a numbered list of items: first the spokes, then the actions in time order. `Scenario.only` selects some
of them, which is how a failing scenario is shrunk. The seed and the selected numbers fully determine a run.
"""

from __future__ import annotations

import random
from collections.abc import Iterable
from dataclasses import dataclass, replace
from typing import Any, Literal

from broker.protocol.topics.patterns import Policy
from broker.protocol.topics.publication import ACK_LISTS
from broker.protocol.wire import REWIND
from tests.sim.network import NetworkProfile, Route

__all__ = ["Action", "HubSpec", "Scenario", "SpokeSpec", "SubSpec", "draw"]

OUTAGE_TIMEOUT = 30.0
"""Seconds after which a silent connection ends: less than by default, so that the drawn outages often outlast it."""
TOPICS = ("t", "t.a", "t.b", "u")
PATTERNS = (("t",), ("t.>",), (">",), ("u",), ("t", "t.*"), ("t.a", "u"))
SINCE = (None, None, "start", 3)
LARGE_SHARE = 0.004
"""Share of runs with hundreds of spokes."""
CLUSTER_SHARE = 0.25
"""Share of the small runs with gossip that have two hubs."""
WITH_DISKS = 1_000_000
"""First seed whose hubs have a persistent store."""
WITH_DEPARTURES = 1_400_000
"""First seed, up to `WITH_RESUMES`, in which all subscriptions start when the publishers seem to have departed."""
WITH_RESUMES = 1_500_000
"""First seed, up to `WITH_GROUPS`, in which publishers restart often and subscribers resume from saved positions."""
WITH_AGE = 1_700_000
"""First of those seeds in which the hub soon forgets watermarks and sequences, and subscribers start at last values."""
WITH_TURNS = 1_800_000
"""First of those seeds in which one thing happens at a time, so that subscribers resume while publishers are quiet."""
WITH_LATE_HUBS = 1_900_000
"""First of the seeds with turns in which further hubs join late, and miss events while they are away."""
WITH_GROUPS = 2_000_000
"""First seed with consumer groups. These runs have a single hub with a persistent store."""
WITH_LOG = 3_000_000
"""First seed in which keyed events on many topics meet retention and restores (log_workload.py)."""
WITH_COPIES = 3_500_000
"""First of those seeds in which most restores are from unmarked copies, which only a spoke can reveal."""
WITH_OUTBOXES = 4_000_000
"""First seed in which devices with outboxes meet slow lines, outages and kills (outbox_workload.py)."""
WITH_FULL_STORES = 5_000_000
"""First seed in which readings fill a store that also has last values and files (space_workload.py)."""
KBIT = 125
"""Bytes per second of a line with 1 kbit/s."""
FULL_STORE_BYTES = 1024 * 1024
"""The lowest value of ``store.bytes``."""
BURSTS = ((60, 2_000), (100, 2_000), (20, 10_000))
"""The possible bursts, as number of events and bytes per event."""
BASIC_SHARE = 0.3
"""Share of the spokes without gossip that are basic clients (`SpokeSpec.is_basic`)."""
WITH_BURSTS = 500_000
"""First seed in which bursts make the delivery mode ``auto`` move a topic to gossip and back, up to `WITH_RELOADS`."""
WITH_RELOADS = 800_000
"""First seed, up to `WITH_LAST_VALUES`, in which reloads change a hub's carrier and uplink while events are sent."""
WITH_LAST_VALUES = 900_000
"""First seed, up to `WITH_DISKS`, in which publishers take turns and all subscriptions start at the last value."""
KINDS = (
    0,
    WITH_BURSTS,
    WITH_RELOADS,
    WITH_LAST_VALUES,
    WITH_DISKS,
    WITH_DEPARTURES,
    WITH_RESUMES,
    WITH_AGE,
    WITH_TURNS,
    WITH_LATE_HUBS,
    WITH_GROUPS,
    WITH_LOG,
    WITH_COPIES,
    WITH_OUTBOXES,
    WITH_FULL_STORES,
)
"""The first seed of each kind of scenario."""
LAST_VALUE_SEEDS = tuple(WITH_LAST_VALUES + one for one in (3, 5, 8, 25, 29, 31, 36, 43, 55, 74, 104, 262))
"""Runs with overflowing queues, pauses, second subscriptions, congested replies and overwritten rings."""
RARE_SEEDS = {
    702: "a forgotten publisher restarts before lagging subscribers are told",
    2346: "events behind a gap came by stream and by gossip",
    2719: "a spoke that leaves one swarm queries only that topic",
    3181: "gossip loses the very last event and all its heads",
}
FAILED_SEEDS = {
    800_071: "gossip comes while a topic is replayed from a number",
    1_400_049: "a topic leaves gossip before a subscription has its start",
    1_400_548: "a full queue rewinds a replay into a forgotten sequence that has returned",
    1_400_810: "a full queue rewinds a replay into a forgotten sequence",
    1_500_675: "a resumed subscription only guesses the start of a forgotten sequence",
    1_700_056: "positions are saved before a last value is read",
    3_000_034: "a replay meets the gap that a restore has left in a sequence",
}
"""Seeds that have found a fault, as they are drawn."""
PINNED_SEEDS = {*LAST_VALUE_SEEDS, *RARE_SEEDS}
"""Seeds that were chosen for what happens in their runs, which sites and basic clients would change."""
NOTHING_STORED = ((">", False),)
TICKETS = (("h1",), ("h1", "h2"), ("h2", "h1"))


@dataclass(frozen=True, slots=True, kw_only=True)
class SubSpec:
    """The options of one simulated subscription. ``bound`` is the capacity of its queue in events."""

    patterns: tuple[str, ...]
    since: Any = None
    policy: Policy = "block"
    max_block: float = 2.0
    bound: int = 1_000
    sequences: int = 16_384
    """Number of sequences that the subscription tracks at once (`SequenceLimits.trackers`)."""
    covered: int = 64
    """Number of sequences that its positions name although their watermark covers them."""


@dataclass(frozen=True, slots=True, kw_only=True)
class SpokeSpec:
    """The settings of one simulated spoke.

    ``unacked`` and ``retained`` limit its publications. ``offset`` and ``rate`` skew its clock. Its application reads
    ``speed`` events of each subscription every ``pause`` seconds.
    """

    name: str
    offers: tuple[str, ...] = ()
    subs: tuple[SubSpec, ...] = ()
    unacked: int = 4_096
    retained: int = 10_000
    offset: float = 0.0
    rate: float = 1.0
    speed: int = 1_000_000
    pause: float = 0.01
    scopes: tuple[str, ...] = ()
    gossips: bool = False
    keeps_stamps: bool = False
    is_basic: bool = False
    """Whether it announces only ``topic.begin``, as a client in another language may. It then cannot gossip."""
    route: Route | None = None
    """None if the spoke reaches the hubs only through a relay."""
    ticket: tuple[str, ...] = ("h1",)
    """The hubs in the spoke's ticket."""
    capabilities: tuple[str, ...] = ()
    """Capabilities that the spoke announces besides those of every simulated spoke."""
    line_rate: float = 0.0
    """Bytes per second of the spoke's line in each direction, or 0 for no limit."""
    has_outbox: bool = False
    tries_group: tuple[str, ...] = ()
    """The patterns of a consumer group that only the spoke's first process joins."""


@dataclass(frozen=True, slots=True)
class Action:
    """One step of a scenario: at time ``at``, the runner calls ``do_<kind>(who, *args)``."""

    at: float
    kind: str
    who: str
    args: tuple[Any, ...] = ()

    def __str__(self) -> str:
        return f"{self.at:8.3f}  {self.kind} {self.who} {' '.join(map(str, self.args))}"


@dataclass(frozen=True, slots=True, kw_only=True)
class DiskSpec:
    """The behaviour of a hub's disk, or of a cluster's Redis. ``fails`` is the share of operations that fail."""

    seconds: float
    """Half the maximum duration of a commit or a read."""
    fails: float
    retention: tuple[tuple[str, Any], ...]
    """The items of the config key ``topics.retention``."""


@dataclass(frozen=True, slots=True, kw_only=True)
class HubSpec:
    """The hub settings that vary between runs. ``events`` and ``bytes`` limit each ring, ``topics`` their number."""

    events: int = 10_000
    bytes: int = 1_000_000
    max_block: float = 2.0
    carrier: Literal["auto", "stream", "gossip"] = "stream"
    uplink: float = 1e6
    """Bytes per second of one topic above which the delivery mode ``auto`` chooses gossip."""
    gossips: bool = False
    disk: DiskSpec | None = None
    topics: int = 100_000
    waiting_bytes: int | None = None
    """The config key ``store.waiting_bytes``, if it is set."""
    store_bytes: int | None = None
    """The config key ``store.bytes``, if it is set."""
    sequence_limits: tuple[int, int, int] = (1_024, 4_096, 64)
    """The arguments for `SequenceTableLimits`."""
    age_limits: tuple[tuple[str, float], ...] = ()
    """The constants that bound what a hub remembers of its past, by full name, with small values for them."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Scenario:
    """Everything that determines a run. ``length`` is in virtual seconds; ``scoped`` turns on access control."""

    seed: int
    lossless: bool
    """Whether no event should be lost: all buffers are large enough, and no process crashes."""
    profile: NetworkProfile
    hub_spec: HubSpec
    spokes: tuple[SpokeSpec, ...]
    actions: tuple[Action, ...]
    length: float
    scoped: bool = False
    max_in_transit: int = 65_536
    """Replaces `MAX_IN_TRANSIT_EVENTS` of broker/spoke/topics/subscription.py."""
    kept: tuple[int, ...] | None = None

    @property
    def items(self) -> int:
        return len(self.spokes) + len(self.actions)

    @property
    def has_cluster(self) -> bool:
        """Whether further hubs join the first. All then store in one Redis, which the hubs' `DiskSpec` describes."""
        return any(one.kind == "join" for one in self.actions)

    def numbered(self) -> Iterable[tuple[int, SpokeSpec | Action]]:
        return enumerate((*self.spokes, *self.actions))

    def only(self, kept: Iterable[int]) -> Scenario:
        """Return the scenario with only the items ``kept``, and without the actions of spokes that were removed."""
        numbers = set(kept)
        spokes = tuple(one for at, one in enumerate(self.spokes) if at in numbers)
        names = {one.name for one in spokes}
        actions = tuple(
            one
            for at, one in enumerate(self.actions, len(self.spokes))
            if at in numbers and (one.who in names or not one.who.startswith("s"))
        )
        return replace(self, spokes=spokes, actions=actions, kept=tuple(sorted(numbers)))

    def fault_kinds(self) -> set[str]:
        """Return the kinds of actions in this scenario that can disrupt a connection to a hub."""
        disruptive = {"cut", "freeze", "crash", "restart", "restore", "partition", "outage", "outage_at_connect", "ban"}
        return {one.kind for one in self.actions} & disruptive


def draw(seed: int) -> Scenario:
    """Generate the scenario of a seed."""
    one = _draw_kind(seed)
    return one if seed in PINNED_SEEDS else _with_fleet(random.Random(f"fleet/{seed}"), one)


def _with_fleet(rng: random.Random, one: Scenario) -> Scenario:
    """Spread a scenario's spokes over sites, and enlarge some swarms."""
    spokes = list(one.spokes)
    if WITH_BURSTS <= one.seed < WITH_LAST_VALUES and rng.random() < 0.1:
        spokes += [replace(rng.choice(one.spokes), name=f"s{n}") for n in range(30, 55)]
    sites = max(1, len(spokes) // rng.choice((2, 4, 8)))
    sharing = rng.choice((0.0, 0.5, 0.8, 1.0))
    for at, spoke in enumerate(spokes):
        route = Route(
            site=rng.randrange(sites) if rng.random() < sharing else sites + at,
            keeps_port=rng.random() < 0.9,
            relayed_for=rng.choice((0.0, 0.0, 0.0, 0.3, 3.0)),
        )
        spokes[at] = replace(spoke, route=route if rng.random() < 0.95 else None)
    return replace(one, spokes=tuple(spokes))


def _draw_kind(seed: int) -> Scenario:
    if seed >= WITH_FULL_STORES:
        return _draw_full_store(seed)
    if seed >= WITH_OUTBOXES:
        return _draw_outboxes(seed)
    if seed >= WITH_COPIES:
        return _with_copies(random.Random(f"copies/{seed}"), _draw_log(seed))
    if seed >= WITH_LOG:
        return _draw_log(seed)
    if WITH_LAST_VALUES <= seed < WITH_DISKS:
        return _draw_last_values(seed)
    if WITH_RELOADS <= seed < WITH_LAST_VALUES:
        return _draw_reloads(seed)
    if WITH_BURSTS <= seed < WITH_RELOADS:
        return _draw_bursts(seed)
    if WITH_DEPARTURES <= seed < WITH_RESUMES:
        return _draw_departures(seed)
    if WITH_LATE_HUBS <= seed < WITH_GROUPS:
        return _with_late_hubs(random.Random(f"late hubs/{seed}"), _draw_turns(seed))
    if WITH_TURNS <= seed < WITH_LATE_HUBS:
        return _draw_turns(seed)
    if WITH_AGE <= seed < WITH_TURNS:
        return _draw_age(seed)
    if WITH_RESUMES <= seed < WITH_AGE:
        return _with_returns(random.Random(f"returns/{seed}"), _draw_resumes(seed))
    one = _with_churn(random.Random(f"more/{seed}"), _draw_base(seed))
    rng = random.Random(f"realm/{seed}")
    several = one.hub_spec.gossips and len(one.spokes) < 100 and rng.random() < CLUSTER_SHARE and seed < WITH_GROUPS
    one = _with_second_hub(rng, one) if several else one
    if seed not in PINNED_SEEDS:
        one = _with_basic_clients(random.Random(f"basic/{seed}"), one)
    return _with_disks(random.Random(f"disks/{seed}"), one) if seed >= WITH_DISKS else one


def _with_basic_clients(rng: random.Random, one: Scenario) -> Scenario:
    spokes = tuple(replace(it, is_basic=not it.gossips and rng.random() < BASIC_SHARE) for it in one.spokes)
    return replace(one, spokes=spokes)


def _with_disks(rng: random.Random, one: Scenario) -> Scenario:
    """Add a persistent store to a scenario, and hub crashes during commits."""
    rules = ((), (), (), (("t.>", False),), ((">", {"events": 5}),), (("t", {"age": 2}), ("u", {"bytes": 900})))
    disk = DiskSpec(
        seconds=rng.choice((0.001, 0.01, 0.05) if len(one.spokes) < 100 else (0.0001,)),
        fails=0.0 if one.lossless else rng.choice((0.0, 0.0, 0.1)),
        retention=() if one.lossless else rng.choice(rules),
    )
    published = [it.at for it in one.actions if it.kind == "publish"]
    kills = [
        Action(at + one.profile.latency + rng.uniform(0.0, 3 * disk.seconds), "crash", "h1", (0.1, 0.1, False))
        for at in rng.sample(published, min(len(published), 0 if one.lossless else rng.choice((0, 1, 3))))
    ]
    actions = tuple(sorted((*one.actions, *kills), key=lambda it: it.at))
    return replace(one, hub_spec=replace(one.hub_spec, disk=disk), actions=actions)


def _with_churn(rng: random.Random, one: Scenario) -> Scenario:
    """Add subscriptions that start and end during publishing, small tables, and a hub restart to a scenario."""
    if len(one.spokes) >= 100:
        return one
    busy = [it.at for it in one.actions] or [0.0]
    actions: list[Action] = []
    for _ in range(rng.choice((0, 1, 2, 4))):
        who = rng.choice(one.spokes)
        at = max(0.0, rng.choice(busy) + rng.uniform(-0.1, 0.3))
        sub = _draw_sub(rng, lossless=one.lossless, many=False)
        if who.subs and rng.random() < 0.5:  # overlap with an existing subscription
            sub = replace(sub, patterns=rng.choice(who.subs).patterns)
        if not one.lossless and rng.random() < 0.2:
            sub = replace(sub, sequences=rng.choice((1, 2, 3)))
        actions.append(Action(at, "subscribe", who.name, (sub,)))
        if rng.random() < 0.5:
            publish = (rng.choice(TOPICS), rng.choice((1, 15)), 0)
            actions.append(Action(at + rng.uniform(-0.1, 0.1), "publish", rng.choice(one.spokes).name, publish))
        if rng.random() < 0.5:
            actions.append(Action(at + rng.choice((0.01, 0.3, 2.0)), "leave", who.name, (rng.choice((0, 1, 2)),)))
    if rng.random() < 0.3:  # all spokes publish simultaneously
        at, topic = rng.uniform(0.0, one.length), rng.choice(TOPICS)
        actions += [Action(at, "publish", it.name, (topic, rng.choice((1, 3)), 0)) for it in one.spokes]
    published = [it for it in one.actions if it.kind == "publish"]
    for down in one.actions:
        if down.kind == "crash" and down.who == "h1" and rng.random() < 0.5:  # publish while the hub is down
            actions += [replace(it, at=down.at + 0.15) for it in published if it.at < down.at]
    hub_spec = one.hub_spec
    if not one.lossless:
        # Only without gossip: there, a hub treats a forgotten sequence as new and requests all of it again.
        if rng.random() < 0.7 and not hub_spec.gossips:
            hub_spec = replace(
                hub_spec, sequence_limits=(rng.choice((1, 2, 4)), rng.choice((1, 2)), rng.choice((1, 2)))
            )
        if rng.random() < 0.4 and not hub_spec.gossips and one.profile.capacity >= 50:
            hub_spec = replace(hub_spec, topics=rng.choice((1, 2, 3)))
        if rng.random() < 0.2:
            actions.append(Action(rng.uniform(0.0, one.length), "restart", "h1", (rng.choice((0.1, 2.0, 12.0)),)))
    return replace(one, hub_spec=hub_spec, actions=tuple(sorted((*one.actions, *actions), key=lambda it: it.at)))


def _with_second_hub(rng: random.Random, one: Scenario) -> Scenario:
    """Add a second hub to a scenario, and spread the spokes and the hub faults over both."""
    carriers: tuple[Literal["auto", "stream", "gossip"], ...] = ("gossip", "gossip", "auto", "stream")
    actions = [replace(it, who=rng.choice(("h1", "h2"))) if it.who == "h1" else it for it in one.actions]
    actions = [_with_a_hub(rng, it) if it.kind == "partition" else it for it in actions]
    actions.append(Action(rng.choice((0.0, rng.uniform(0.0, one.length))), "join", "h2", ("h1",)))
    for _ in range(rng.choice((0, 1, 2)) if one.fault_kinds() else 0):
        at, hub = rng.uniform(0.0, one.length), rng.choice(("h1", "h2"))
        if one.lossless or rng.random() < 0.3:
            actions.append(Action(at, "cut", hub, (rng.choice((0.0, 4.0)), rng.choice((0.0, 4.0)))))
        else:
            args = (rng.choice((0.1, 2.0, 20.0)), rng.choice((0.0, 0.1, 12.0)), False)
            actions.append(Action(at, "crash", hub, args))
    return replace(
        one,
        spokes=tuple(replace(it, ticket=rng.choice(TICKETS)) for it in one.spokes),
        hub_spec=replace(
            one.hub_spec,
            carrier=rng.choice(carriers),
            disk=DiskSpec(seconds=0.001, fails=0.0, retention=rng.choice(((), (), (("t.>", False),), NOTHING_STORED))),
        ),
        actions=tuple(sorted(actions, key=lambda it: it.at)),
    )


def _with_a_hub(rng: random.Random, partition: Action) -> Action:
    """Usually add a hub to the isolated side of a partition, so that each side may have its own."""
    seconds, names = partition.args
    return replace(partition, args=(seconds, (*names, rng.choice(("h1", "h2"))))) if rng.random() < 0.7 else partition


def _draw_base(seed: int) -> Scenario:
    rng = random.Random(f"scenario/{seed}")
    many = rng.random() < LARGE_SHARE
    lossless = rng.random() < 0.25
    count = rng.choice((300, 1_000)) if many else rng.choice((2, 3, 3, 4, 5, 6, 8, 12))
    scoped = rng.random() < 0.1
    length = rng.choice((2.0, 6.0, 20.0, 40.0))
    gossips = rng.random() < 0.6
    spokes = tuple(_draw_spoke(rng, f"s{n}", many=many, lossless=lossless, scoped=scoped) for n in range(1, count + 1))
    if gossips:
        spokes = tuple(replace(one, gossips=rng.random() < 0.85) for one in spokes)
    names = [one.name for one in spokes]
    actions = _draw_workload(rng, spokes, length, many=many)
    if rng.random() < 0.85:
        actions += _draw_faults(rng, names, length, lossless=lossless, many=many)
    return Scenario(
        seed=seed,
        lossless=lossless,
        profile=_draw_profile(rng),
        hub_spec=_draw_hub_spec(rng, lossless=lossless, gossips=gossips),
        spokes=spokes,
        actions=tuple(sorted(actions, key=lambda one: one.at)),
        length=length,
        scoped=scoped,
        max_in_transit=rng.choice((2, 50, 65_536)),
    )


def _draw_reloads(seed: int) -> Scenario:
    """Generate a scenario with gossip, in which each hub gets other carriers and uplinks around its events."""
    rng = random.Random(f"reloads/{seed}")
    kind = rng.choice((0, 0, WITH_BURSTS, WITH_DISKS))
    needs_cluster = kind != WITH_BURSTS and rng.random() < 0.5
    while True:
        one = _draw_kind(kind + rng.randrange(100_000))
        hubs = ["h1", *(it.who for it in one.actions if it.kind == "join")]
        if one.hub_spec.gossips and (len(hubs) > 1 or not needs_cluster):
            break
    published = [it.at for it in one.actions if it.kind == "publish"]
    reloads = []
    for _ in range(rng.randint(2, 8)):
        at = max(0.0, rng.choice(published) + rng.choice((-2.0, -0.3, 0.0, 0.0)) + rng.uniform(0.0, 0.1))
        values = rng.choice(("auto", "stream", "gossip")), rng.choice((one.hub_spec.uplink, 5_000.0, 1e9))
        reloads.append(Action(at, "reload", rng.choice(hubs), values))
    actions = tuple(sorted((*one.actions, *reloads), key=lambda it: it.at))
    return replace(one, seed=seed, actions=actions, length=max(one.length, actions[-1].at))


def _draw_bursts(seed: int) -> Scenario:
    """Generate a scenario with one ``auto`` topic, enough subscribers for a swarm, and faults around its bursts."""
    rng = random.Random(f"bursts/{seed}")
    lossless, length = rng.random() < 0.5, rng.choice((6.0, 20.0, 40.0))
    subscribers = [
        SpokeSpec(
            name=f"s{n}",
            subs=(SubSpec(patterns=("t",), since=rng.choice(SINCE), bound=rng.choice((10, 1_000, 1_000))),),
            gossips=rng.random() < 0.95,
            is_basic=rng.random() < 0.05,
        )
        for n in range(1, rng.choice((11, 11, 18)))
    ]
    others = [
        SpokeSpec(
            name=f"s{n}",
            gossips=rng.random() < 0.8,
            is_basic=rng.random() < 0.2,
            unacked=rng.choice((10, 4_096, 4_096)),
            retained=10_000 if lossless else rng.choice((0, 5, 10_000)),
        )
        for n in (21, 22)
    ]
    names, publishers = [one.name for one in (*subscribers, *others)], [one.name for one in (subscribers[0], *others)]
    bursts = [rng.uniform(0.5, length) for _ in range(rng.randint(1, 3))]
    actions = [Action(at, "publish", rng.choice(publishers), ("t", *rng.choice(BURSTS))) for at in bursts]
    actions += [Action(rng.uniform(0.0, length), "publish", rng.choice(publishers), ("t", 3, 0)) for _ in range(4)]
    faults = _draw_faults(rng, names, length, lossless=lossless, many=False)
    faults.append(Action(0.0, "subscribe", rng.choice(names), (_draw_sub(rng, lossless=lossless, many=True),)))
    if rng.random() < 0.4:
        down = rng.choice((0.1, 2.0, 12.0))
        outages = [
            Action(0.0, "crash", "h1", (down, rng.choice((0.0, 4.0)), False)),
            Action(0.0, "restart", "h1", (down,)),
        ]
        faults.append(Action(0.0, "cut", rng.choice(publishers), (0.0, 4.0)) if lossless else rng.choice(outages))
    for fault in faults:
        at = rng.choice(bursts) + rng.uniform(-0.3, rng.choice((1.0, 4.0, 16.0)))
        actions.append(replace(fault, at=at))
        if rng.random() < 0.5:
            actions.append(Action(at + rng.uniform(0.0, 1.0), "publish", rng.choice(publishers), ("t", 3, 0)))
    uplink_rate = rng.choice((0.0, 500_000.0, 500_000.0))
    return Scenario(
        seed=seed,
        lossless=lossless,
        profile=replace(
            _draw_profile(rng),
            uplink_rate=uplink_rate,
            burst=2,
            capacity=rng.choice((50, 1_000)),
            loss=rng.choice((0.0, 0.02)),
        ),
        hub_spec=HubSpec(
            carrier="auto",
            uplink=rng.choice((1e9, 200_000.0)) if uplink_rate else 50_000.0,
            gossips=True,
            events=10_000 if lossless else rng.choice((40, 10_000)),
            bytes=10_000_000,
        ),
        spokes=(*subscribers, *others),
        actions=tuple(sorted(actions, key=lambda one: one.at)),
        length=max(one.at for one in actions) + 1.0,
    )


def _draw_last_values(seed: int) -> Scenario:
    """Generate a scenario with bursts, in which several publishers' events surround each burst and each fault."""
    rng, one = random.Random(f"last values/{seed}"), _draw_bursts(seed)
    last = SubSpec(patterns=("t",), since="last")
    actions = [replace(it, args=(last,)) if it.kind == "subscribe" else it for it in one.actions]
    for at in [it.at for it in actions if rng.random() < 0.7]:
        pause = rng.choice((0.0, 0.02, 0.5))
        for turn in range(rng.choice((2, 3, 5))):
            publish = "t", rng.choice((1, 1, 3)), rng.choice((0, 0, 5_000))
            actions.append(Action(at + turn * pause, "publish", ("s21", "s22")[turn % 2], publish))
    carrier: Any = rng.choice(("auto", "auto", "auto", "gossip", "stream"))
    disk = rng.choice((None, DiskSpec(seconds=0.001, fails=0.0, retention=())))
    if disk and not one.lossless and random.Random(f"retention/{seed}").random() < 0.5:
        disk = replace(disk, retention=((">", {"events": 5}),))
    return replace(
        one,
        hub_spec=replace(one.hub_spec, carrier=carrier, disk=disk),
        profile=replace(one.profile, message_bytes=4_000),
        spokes=tuple(
            replace(
                it,
                subs=tuple(replace(sub, since="last") for sub in it.subs),
                gossips=it.gossips and (carrier != "gossip" or it.name not in ("s21", "s22") or rng.random() < 0.3),
                is_basic=False,
            )
            for it in one.spokes
        ),
        actions=tuple(sorted(actions, key=lambda it: it.at)),
        length=one.length + 2.0,
        max_in_transit=rng.choice((2, 65_536)),
    )


def _draw_resumes(seed: int) -> Scenario:
    """Generate a scenario with durable topics, short-lived publishers, and subscribers that restart and resume."""
    rng = random.Random(f"resumes/{seed}")
    length, topics = rng.choice((8.0, 20.0)), ("t.a", "t.b")
    subscribers = [
        SpokeSpec(
            name=f"s{n}",
            subs=(
                SubSpec(
                    patterns=("t.>",),
                    since=rng.choice((None, "start")),
                    bound=rng.choice((2, 1_000)),
                    covered=rng.choice((0, 0, 1)),
                ),
            ),
            speed=rng.choice((1, 5, 1_000_000)),
            pause=rng.choice((0.01, 0.1)),
        )
        for n in (1, 2)
    ]

    def some(counts: tuple[int, ...]) -> list[float]:
        return [rng.uniform(0.0, length) for _ in range(rng.choice(counts))]

    actions = [Action(at, "publish", "s3", (rng.choice(topics), rng.choice((1, 3)), 0)) for at in some((3, 10))]
    for at in some((4, 16)):
        who = rng.choice(("s4", "s5"))
        actions.append(Action(at, "publish", who, (rng.choice(topics), rng.choice((1, 1, 4)), 0)))
        actions.append(Action(at + 0.3, "depart", who))
    for one in subscribers:
        actions += [Action(at, "crash", one.name, (rng.choice((0.1, 2.0, 6.0)), 0.0, True)) for at in some((1, 4))]
        actions += [Action(at, "cut", one.name, (0.0, 0.1)) for at in some((0, 2))]
    actions += [Action(at, "restart", "h1", (0.1,)) for at in some((0, 1, 2))]
    actions += [Action(at, "crash", "h1", (0.1, 0.1, False)) for at in some((0, 0, 1))]
    retention = rng.choice(((), (), ((">", {"events": 5}),), (("t.a", False),)))
    return Scenario(
        seed=seed,
        lossless=False,
        profile=replace(_draw_profile(rng), loss=0.0),
        hub_spec=HubSpec(
            events=rng.choice((3, 10, 10_000)),
            disk=DiskSpec(seconds=rng.choice((0.001, 0.05)), fails=0.0, retention=retention),
            sequence_limits=rng.choice(((2, 2, 1), HubSpec().sequence_limits)),
        ),
        spokes=(*subscribers, *(SpokeSpec(name=f"s{n}") for n in (3, 4, 5))),
        actions=tuple(sorted(actions, key=lambda one: one.at)),
        length=length + 1.0,
    )


def _draw_turns(seed: int) -> Scenario:
    """Generate a scenario in which s3 to s5 publish in turn and restart with their keys, and s1 and s2 resume."""
    rng = random.Random(f"turns/{seed}")
    topics, publishers = ("t.a", "t.b")[: rng.randint(1, 2)], ("s3", "s4", "s5")[: rng.randint(2, 3)]
    carrier: Any = rng.choice(("stream", "auto", "auto", "gossip"))
    at, actions = 1.0, list[Action]()

    def then(seconds: float, kind: str, who: str, *args: Any) -> None:
        nonlocal at
        actions.append(Action(at, kind, who, args))
        at += seconds

    for phase in range(rng.randint(3, 4)):
        for who in rng.choices(publishers, k=rng.choice((2, 5)) if phase else 6):
            if rng.random() < (0.15 if phase else 0.5):
                then(0.6, "depart", who)
            then(rng.choice((0.05, 0.6)), "publish", who, rng.choice(topics), rng.choice((1, 1, 3, 12)), 0)
        at += rng.choice((0.0, 2.0, 2.0))
        for who in rng.choices(("s1", "s2"), k=rng.randint(1, 3)):
            then(rng.choice((0.5, 3.0, 3.0)), "crash", who, 0.1, 0.0, True)
            if rng.random() < 0.2:
                then(0.1, "settle", who)
        if rng.random() < 0.7:  # the last one to resume misses what follows
            then(0.0, "crash", who, 6.0, 0.0, True)
        if rng.random() < 0.4:
            then(2.0, *rng.choice((("restart", "h1", 0.1), ("crash", "h1", 0.1, 0.1, False))))
    subs = {
        name: (SubSpec(patterns=("t.>",), since=rng.choice((None, "start")), covered=rng.choice((1, 64, 64))),)
        for name in ("s1", "s2")
    }
    retention = rng.choice(((), (), ((">", {"events": 5}),)))
    return Scenario(
        seed=seed,
        lossless=False,
        profile=replace(_draw_profile(rng), loss=0.0),
        hub_spec=HubSpec(
            events=rng.choice((3, 10_000)),
            carrier=carrier,
            gossips=True,
            disk=DiskSpec(seconds=rng.choice((0.001, 0.05)), fails=0.0, retention=retention),
        ),
        spokes=tuple(
            SpokeSpec(name=it, subs=subs.get(it, ()), gossips=rng.random() < 0.8) for it in (*subs, *publishers)
        ),
        actions=tuple(actions),
        length=at + 1.0,
    )


def _draw_age(seed: int) -> Scenario:
    """Generate a scenario with resumes, which begins after its publishers have rebooted several times."""
    rng, delay = random.Random(f"age/{seed}"), 12.0
    one = _draw_turns(seed) if rng.random() < 0.3 else _with_returns(rng, _draw_resumes(seed))
    publishers = [it.name for it in one.spokes if it.name in ("s4", "s5")]
    actions = [replace(it, at=it.at + delay) for it in one.actions]
    for at in range(1, 11):
        actions.append(Action(at, "publish", who := rng.choice(publishers), (rng.choice(("t.a", "t.b")), 1, 0)))
        actions.append(Action(at + 0.4, "depart", who))
    spokes = []
    for spoke in one.spokes:
        changes = {"patterns": (rng.choice(("t.>", "t.>", "t.a")),), "since": rng.choice(("last", "last", None))}
        spokes.append(replace(spoke, subs=tuple(replace(sub, **changes) for sub in spoke.subs)))
        if spoke.subs:  # it starts afresh, and may be interrupted before it has read the last values
            actions.append(Action(delay - 1.0, "crash", spoke.name, (0.1, 0.0, False)))
            kind, args = rng.choice((("crash", (0.1, 0.0, True)), ("cut", (0.0, 0.1))))
            actions.append(Action(delay - 0.9 + rng.uniform(2.0, 10.0) * one.profile.latency, kind, spoke.name, args))
    limits = {
        "broker.hub.topics.expired.MAX_EXPIRED_SEQUENCES": rng.choice((0, 0, 2)),
        "broker.hub.topics.watermarks.IDLE_WATERMARK_INTERVAL": rng.choice((3.0, 300.0)),
        "broker.protocol.topics.ring.BLOCK_WATERMARKS": 2,
        "broker.protocol.topics.watermark_table.BLOCK_WATERMARKS": 2,
        "broker.protocol.topics.watermark_table.MAX_REMOVED_WATERMARKS": rng.choice((1, 16)),
        "broker.protocol.topics.watermark_table.MAX_WATERMARKS": rng.choice((4, 4_096)),
    }
    assert one.hub_spec.disk
    disk = replace(one.hub_spec.disk, retention=rng.choice(((), ((">", {"events": 2}),), ((">", {"events": 5}),))))
    hub_spec = replace(
        one.hub_spec, disk=disk, sequence_limits=HubSpec().sequence_limits, age_limits=(*limits.items(),)
    )
    actions.sort(key=lambda it: it.at)
    return replace(one, hub_spec=hub_spec, spokes=tuple(spokes), actions=tuple(actions), length=one.length + delay)


def _with_late_hubs(rng: random.Random, one: Scenario) -> Scenario:
    """Add one or two hubs to a scenario, which join late, and may then be stopped, killed or cut off."""
    actions = list(one.actions)
    for hub in ("h2", "h3")[: rng.choice((1, 1, 2))]:
        joined = rng.choice((0.0, rng.uniform(0.0, one.length), one.length - 0.5))
        actions.append(Action(joined, "join", hub, ("h1",)))
        for _ in range(rng.randint(0 if joined else 1, 2)):
            at, away = rng.uniform(joined, one.length), rng.choice((2.0, 8.0, 20.0))
            outages = (
                [Action(at, "restart", hub, (away,))],
                [Action(at, "crash", hub, (away, rng.choice((0.1, 4.0)), False))],
                [Action(at, "partition", "net", (away, (hub,))), Action(at, "cut", hub, (0.0, 0.1))],
            )
            actions += rng.choice(outages)
    if rng.random() < 0.5:  # the first hub stays up, so that no spoke moves and all events are published there
        actions = [it for it in actions if it.who != "h1"]
        if rng.random() < 0.3:
            one = replace(
                one, hub_spec=replace(one.hub_spec, disk=replace(one.hub_spec.disk, retention=NOTHING_STORED))
            )
    return replace(one, actions=tuple(sorted(actions, key=lambda it: it.at)))


def _draw_departures(seed: int) -> Scenario:
    """Generate a scenario of another kind, which begins after its spokes have published and the hub has restarted."""
    rng, delay = random.Random(f"departures/{seed}"), 6.0
    kind = WITH_BURSTS if rng.random() < 0.25 else 0
    one = _with_disks(rng, _draw_kind(seed - WITH_DEPARTURES + kind))
    topics = sorted({it.args[0] for it in one.actions if it.kind == "publish"})
    actions = [Action(1.0, "publish", it.name, (topic, 2, 0)) for it in one.spokes[-4:] for topic in topics]
    actions.append(Action(2.5, "restart", "h1", (0.1,)))
    actions += [Action(delay - 0.5, "subscribe", it.name, (sub,)) for it in one.spokes for sub in it.subs]
    actions += [replace(it, at=it.at + delay) for it in one.actions]
    spokes = tuple(replace(it, subs=()) for it in one.spokes)
    return replace(one, seed=seed, lossless=False, spokes=spokes, actions=tuple(actions), length=one.length + delay)


def _with_returns(rng: random.Random, one: Scenario) -> Scenario:
    """In half of the scenarios, add a publisher that is cut off and returns, and subscriptions that start late."""
    if rng.random() < 0.5:
        return one
    actions: list[Action] = []

    def some(*counts: int) -> list[float]:
        return [rng.uniform(0.0, one.length - 1.0) for _ in range(rng.choice(counts))]

    for at in some(1, 3):
        actions += [Action(at, "partition", "", (rng.choice((1.0, 3.0)), ("s3",))), Action(at, "cut", "s3", (0.0, 0.0))]
    for at in some(1, 4):
        # The events of forgotten sequences reach all subscriptions of a spoke.
        if one.hub_spec.sequence_limits == HubSpec().sequence_limits:
            sub = SubSpec(patterns=(rng.choice(("t.>", "t.b")),), since=rng.choice((None, None, "start")), covered=0)
            actions.append(Action(at, "subscribe", who := rng.choice(("s1", "s6", "s6")), (sub,)))
            if rng.random() < 0.4:
                actions.append(Action(at + rng.choice((-0.01, 0.01, 2.0)), "leave", who, (rng.choice((0, 1)),)))
            if rng.random() < 0.4:
                actions.append(Action(at, "settle", who))
    actions += [Action(at, "cut", "s6", (0.0, 0.1)) for at in some(0, 3)]
    actions += [Action(at, "settle", rng.choice(("s1", "s2", "s6"))) for at in some(0, 3)]
    actions = sorted((it for it in (*one.actions, *actions) if it.at >= 0.0), key=lambda it: it.at)
    return replace(one, spokes=(*one.spokes, SpokeSpec(name="s6")), actions=tuple(actions))


def _draw_log(seed: int) -> Scenario:
    """Generate a scenario for log_workload.py.

    s1 to s3 consume, s5 and s6 publish for long, s7 to s9 publish briefly, and s10 replays everything at the end.
    """
    rng = random.Random(f"log/{seed}")
    length = rng.choice((6.0, 15.0))
    consumers, lasting, brief = ("s1", "s2", "s3"), ("s5", "s6"), ("s7", "s8", "s9")
    spokes = tuple(
        SpokeSpec(
            name=name,
            unacked=rng.choice((2, 4_096, 4_096)),
            retained=rng.choice((0, 2, 10_000)),
            speed=rng.choice((1, 5, 1_000_000)),
            pause=rng.choice((0.01, 0.1)),
            capabilities=(ACK_LISTS, REWIND),
        )
        for name in (*consumers, *lasting, *brief)
    )

    def some(counts: tuple[int, ...]) -> list[float]:
        return [rng.uniform(1.0, length) for _ in range(rng.choice(counts))]

    def burst(at: float, who: str, counts: tuple[int, ...]) -> Action:
        return Action(at, "publish_keyed", who, (rng.choice(counts), rng.choice((3, 8, 36))))

    def near_a_burst() -> float:
        return rng.choice(bursts).at + rng.choice((-0.05, 0.0, 0.0, 0.1)) + rng.uniform(0.0, 0.02)

    bursts = [burst(at, rng.choice(lasting), (5, 20, 40)) for at in some((4, 7))]
    actions = [Action(one.at + rng.uniform(-0.05, 0.05), "cut", one.who, (0.0, 0.1)) for one in bursts[::2]]
    for at in some((4, 10)):
        bursts.append(burst(at, who := rng.choice(brief), (2, 6)))
        killed = Action(at + rng.uniform(0.0, 0.05), "crash", who, (0.1, 0.1, False))
        actions.append(killed if rng.random() < 0.25 else Action(at + 0.4, "depart", who))
    for who in consumers:
        actions += [Action(near_a_burst(), "cut", who, (0.0, rng.choice((0.1, 4.0)))) for _ in some((0, 1))]
        actions += [Action(near_a_burst(), "crash", who, (rng.choice((0.1, 3.0)), 0.1, True)) for _ in some((0, 1))]
    actions += [Action(near_a_burst(), "crash", "h1", (rng.choice((0.1, 1.0)), 0.1, False)) for _ in some((0, 1, 2))]
    actions += [Action(at, "restart", "h1", (0.1,)) for at in some((0, 0, 1))]
    for at in some((0, 0, 1, 1, 2)):
        actions += [Action(at, "back_up", "h1"), Action(at + rng.uniform(0.2, 4.0), "restore", "h1", (0.1, 0.1))]
    end = max(one.at for one in (*bursts, *actions)) + 0.5
    actions.append(Action(end, "replay", "s10"))
    trimmed = rng.choice(({"events": 2}, {"events": 2}, {"age": 1}, {"bytes": 900}, True))
    protected = rng.choice(({"events": 2}, {"events": 2}, {"age": 1}, {"bytes": 1_500}, None))
    retention = (("t.logs.>", trimmed), ("t.jobs.>", {**protected, "until_acked": True} if protected else True))
    return Scenario(
        seed=seed,
        lossless=False,
        profile=replace(_draw_profile(rng), loss=rng.choice((0.0, 0.0, 0.02))),
        hub_spec=HubSpec(
            events=rng.choice((3, 10_000)),
            disk=DiskSpec(seconds=rng.choice((0.001, 0.02)), fails=rng.choice((0.0, 0.0, 0.05)), retention=retention),
            waiting_bytes=rng.choice((None, 4_000)) if protected else None,
        ),
        spokes=(*spokes, SpokeSpec(name="s10")),
        actions=tuple(sorted((*bursts, *actions), key=lambda one: one.at)),
        length=end + 0.5,
    )


def _with_copies(rng: random.Random, one: Scenario) -> Scenario:
    """Replace the restores of a log scenario by up to two that are mostly from unmarked copies.

    Around each, some spokes reboot and so are no witnesses, the others may be slow to return, and new ones from s11 on
    replay or start at the last values.
    """
    actions = [action for action in one.actions if action.kind not in ("back_up", "restore", "replay")]
    names, at = [spoke.name for spoke in one.spokes], 1.0

    def publish(at: float) -> None:
        who = rng.choice(("s5", "s7", "s8", "s9"))
        actions.append(Action(at, "publish_keyed", who, (rng.choice((2, 6, 20)), rng.choice((3, 8)))))
        if who != "s5":  # so that nobody can send those events again
            actions.append(Action(at + 0.4, "depart", who))

    for _ in range(rng.choice((0, 1, 1, 1, 1, 2, 2))):
        copied = at + rng.uniform(0.2, 4.0)
        at = copied + rng.choice((rng.uniform(0.1, 3.0), rng.uniform(3.5, 8.0), rng.uniform(3.5, 8.0)))
        actions += [Action(copied, "back_up", "h1"), Action(at, "restore", "h1", (0.1, 0.1, rng.random() < 0.2))]
        for time in (copied - 0.2, copied + rng.uniform(0.0, 0.5), *(at + rng.uniform(-1.0, 4.0) for _ in range(2))):
            publish(time)
        if rng.random() < 0.3:
            actions.append(Action(rng.uniform(copied, at), "restart", "h1", (0.1,)))
        if rng.random() < 0.3:
            actions.append(Action(at + rng.uniform(0.1, 3.0), "crash", "h1", (0.1, 0.1, False)))
        starts = [(copied + rng.uniform(-1.0, 0.5), rng.choice(("replay", "replay", "boot_kiosk")))]
        starts += [(at + rng.uniform(-2.0, 8.0), kind) for kind in ("replay", "boot_kiosk", "boot_kiosk")]
        for time, kind in starts:
            names.append(who := f"s{len(names) + 2}")
            actions.append(Action(max(time, 0.5), kind, who))
        share = rng.choice((0.0, 0.0, 0.3, 0.3, 0.7, 1.0))
        rebooted = [name for name in names if rng.random() < share]
        actions += [Action(at - 0.01, "crash", name, (rng.choice((0.1, 2.0)), 0.1, True)) for name in rebooted]
        if rng.random() < 0.5:
            late = tuple(name for name in names if name not in rebooted)
            actions.append(Action(at, "partition", "h1", (rng.uniform(0.5, 4.0), late)))
        at += rng.uniform(0.0, 6.0)
    spokes = [*one.spokes, *(SpokeSpec(name=name) for name in names[len(one.spokes) :])]
    end = max(action.at for action in actions) + 0.5
    return replace(
        one,
        spokes=tuple(replace(spoke, keeps_stamps=True) for spoke in spokes),
        actions=(*sorted(actions, key=lambda action: action.at), Action(end, "replay", "s10")),
        length=end + 0.5,
    )


def _draw_outboxes(seed: int) -> Scenario:
    """Generate a scenario for outbox_workload.py, in which s1 works on jobs, and s5 and perhaps s6 are devices."""
    rng = random.Random(f"outboxes/{seed}")
    devices = [
        SpokeSpec(
            name=name,
            has_outbox=True,
            line_rate=rng.choice((64, 64, 128, 256, 256)) * KBIT,
            rate=rng.choice((1.0, 0.99, 1.01)),
            capabilities=("topic.ack", "topic.repair", ACK_LISTS, REWIND),
        )
        for name in ("s5", "s6")[: rng.choice((1, 1, 2))]
    ]
    holds_back = rng.random() < 0.4
    topics = ("sales", "shifts", "readings", *(("jobs", "audit") if holds_back else ()))
    at, actions = 1.0, list[Action]()
    for _ in range(rng.randint(3, 6)):
        device = rng.choice(devices)
        seconds = rng.uniform(10.0, 60.0) if rng.random() < 0.5 else rng.uniform(10.0, OUTAGE_TIMEOUT)
        episode = _draw_device_work(rng, device, topics, seconds) + _draw_device_fault(rng, device.name, seconds)
        if holds_back and rng.random() < 0.7:
            away = rng.uniform(5.0, 60.0)
            cause = rng.choice((("refuse", "h1", (away,)), ("crash", "s1", (away, 0.1, False))))
            begins = rng.uniform(0.0, 10.0)
            episode.append(Action(begins, *cause))
            for _ in range(4):
                episode.append(Action(begins + rng.uniform(0.0, away), "add", device.name, (topics, 15, 0)))
        actions += [replace(one, at=at + one.at) for one in episode]
        at += seconds + rng.choice((3.0, 15.0, 40.0))
    retention = (("jobs", {"events": rng.choice((2, 20)), "until_acked": True}),)
    return Scenario(
        seed=seed,
        lossless=False,
        profile=NetworkProfile(
            latency=rng.choice((0.002, 0.05, 0.3)),
            jitter=rng.choice((0.0, 0.05)),
            loss=rng.choice((0.0, 0.0, 0.02)),
            capacity=rng.choice((50, 5_000, 5_000)),
            idle_timeout=OUTAGE_TIMEOUT,
        ),
        hub_spec=HubSpec(
            disk=DiskSpec(
                seconds=rng.choice((0.001, 0.02)), fails=rng.choice((0.0, 0.0, 0.0, 0.05)), retention=retention
            ),
            waiting_bytes=rng.choice((None, 40_000)) if holds_back else None,
        ),
        spokes=(SpokeSpec(name="s1"), *devices),
        actions=tuple(sorted(actions, key=lambda one: one.at)),
        length=at,
    )


def _draw_device_work(rng: random.Random, device: SpokeSpec, topics: tuple[str, ...], seconds: float) -> list[Action]:
    """Generate what a device adds and publishes around a fault that begins at 2 s and lasts for ``seconds``."""
    who, actions = device.name, list[Action]()

    def moment() -> float:
        return rng.choice((rng.uniform(0.0, 4.0), rng.uniform(0.0, seconds + 10.0)))

    if rng.random() < 0.5:  # a backlog that takes the line up to half a minute, with a rare topic in its middle
        at, size = moment(), rng.choice((1_000, 4_000, 4_000))
        count = min(200, int(rng.uniform(4.0, 15.0) * device.line_rate / size))
        busy = tuple(rng.sample(topics, rng.randint(1, 3)))
        actions += [
            Action(at, "add", who, (busy, count, size)),
            Action(at, "add", who, ((rng.choice(topics),), 1, 0)),
            Action(at, "add", who, (busy, count, size)),
        ]
        actions += [Action(start + rng.uniform(0.0, 5.0), "alarm", who) for start in (at, seconds + 4.0)]
    for _ in range(rng.randint(2, 5)):
        actions.append(Action(moment(), "add", who, (topics, rng.choice((1, 3, 8)), rng.choice((0, 200)))))
    # A topic that is new on a connection need not wait for the hub to say where it continues.
    published = [*(one for one in topics if one != "audit"), *(f"status.{number}" for number in range(20))]
    for _ in range(rng.randint(2, 5)):
        actions.append(Action(moment(), "publish_each", who, (tuple(rng.choices(published, k=rng.choice((1, 4)))),)))
    return actions


def _draw_device_fault(rng: random.Random, who: str, seconds: float) -> list[Action]:
    """Generate a fault that begins at 2 s and lasts for up to about ``seconds``."""
    outage = Action(2.0, "outage", who, (seconds,))
    reconnect = [Action(2.0, "outage", who, (2.0,)), Action(2.0, "cut", who, (0.0, rng.choice((0.1, 4.0))))]
    silence = Action(2.0, "outage_at_connect", who, (rng.choice((0.0, 0.0, rng.uniform(0.0, 0.7))), seconds))
    down = rng.choice((0.1, 5.0))
    kill = Action(rng.uniform(2.0, seconds), "crash", who, (down, rng.choice((0.1, OUTAGE_TIMEOUT)), False))
    hub_fault = rng.choice((("crash", "h1", (down, rng.choice((0.1, 12.0)), False)), ("restart", "h1", (down,))))
    faults = (
        [],
        [outage],
        [outage],
        [outage, kill],
        [kill],
        [kill, silence],
        [*reconnect, silence],
        [*reconnect, silence],
        [Action(rng.uniform(2.0, seconds), *hub_fault)],
    )
    return rng.choice(faults)


def _draw_full_store(seed: int) -> Scenario:
    """Generate a scenario for space_workload.py.

    s1 may try a group, s5 publishes the sensors' readings, s6 is the office, and s10 is a kiosk that boots at the end.
    """
    rng = random.Random(f"full store/{seed}")
    sensors = rng.choice((4, 24, 24))
    reading = FULL_STORE_BYTES // 30 // sensors  # the sensors' last values take a third of their share
    length = 40.0

    def some(*counts: int) -> list[float]:
        return [rng.uniform(2.0, length) for _ in range(rng.choice(counts))]

    def share(*shares: float) -> int:
        return int(FULL_STORE_BYTES * rng.choice(shares))

    # The store is full after a third of the run. Readings that are published together are stored as one row.
    at, actions = 2.0, [Action(1.5, "crash", "s1", (0.1, 0.0, False))]
    most = rng.choice((1, 1, 4))
    actions += [Action(2.0 + step / 10, "readings", "s5", (sensors, 1, 5 * reading)) for step in range(5)]
    at += 0.5
    while at < length:
        count = rng.randint(1, most)
        actions.append(Action(at, "readings", "s5", (sensors, count, reading)))
        at += count * rng.uniform(1.0, 2.0)
    actions += [Action(at, "publish", "s6", ("fleet.config", rng.choice((1, 1, 3)), 200)) for at in some(1, 3)]
    actions += [Action(at, "publish", "s6", ("fleet.prices", 1, share(0.01, 0.055, 0.055))) for at in some(1, 2)]
    actions += [Action(at, "publish", "s6", ("fleet.catalogue", 1, share(0.15))) for at in some(0, 0, 0, 0, 1)]
    for topic in ("firmware.stable", "firmware.canary")[: rng.choice((0, 1, 1, 2, 2))]:
        actions += [Action(at, "send_file", "s6", (topic, share(0.03, 0.1, 0.2, 0.3))) for at in some(1, 1, 3)]
    actions += [Action(at, "publish", "s6", ("jobs", 10, share(0.02, 0.075))) for at in some(0, 0, 1)]
    actions += [Action(at, "restart", "h1", (0.1,)) for at in some(0, 0, 1)]
    actions += [Action(at, "crash", "h1", (0.1, 0.1, False)) for at in some(0, 0, 1)]
    actions += [Action(at, "depart", "s6") for at in some(0, 2)]
    actions.append(Action(length + 5.0, "boot_kiosk", "s10"))
    group = rng.choice(((), (), ("readings.*",), ("readings.*",), ("readings.*", "fleet.*", "firmware.*")))
    retention = (("jobs", {"until_acked": True}), *rng.choice(((), (("firmware.*", {"age": 0}),))))
    return Scenario(
        seed=seed,
        lossless=False,
        profile=NetworkProfile(latency=rng.choice((0.0003, 0.05)), capacity=500, burst=rng.choice((7, 64))),
        hub_spec=HubSpec(
            events=rng.choice((3, 10_000)),
            disk=DiskSpec(seconds=rng.choice((0.001, 0.02)), fails=0.0, retention=retention),
            store_bytes=FULL_STORE_BYTES,
        ),
        spokes=(SpokeSpec(name="s1", tries_group=group), *(SpokeSpec(name=name) for name in ("s5", "s6", "s10"))),
        actions=tuple(sorted(actions, key=lambda one: one.at)),
        length=length + 6.0,
    )


def _draw_hub_spec(rng: random.Random, *, lossless: bool, gossips: bool) -> HubSpec:
    carriers: tuple[Literal["auto", "stream", "gossip"], ...] = ("gossip", "gossip", "auto")
    base = HubSpec(
        carrier=rng.choice(carriers) if gossips else "stream", uplink=rng.choice((500.0, 5_000.0)), gossips=gossips
    )
    if lossless:
        return base
    return replace(
        base,
        events=rng.choice((3, 10, 40, 10_000)),
        bytes=rng.choice((600, 4_000, 1_000_000)),
        max_block=rng.choice((0.0, 2.0)),
    )


def _draw_profile(rng: random.Random) -> NetworkProfile:
    return NetworkProfile(
        latency=rng.choice((0.0003, 0.002, 0.05)),
        jitter=rng.choice((0.0, 0.01, 0.1)),
        loss=rng.choice((0.0, 0.0, 0.02, 0.3)),
        capacity=rng.choice((1, 5, 50, 500)),
        burst=rng.choice((1, 7, 64)),
        gossip_loss=rng.choice((0.0, 0.0, 0.02, 0.3)),
        gossip_copies=rng.choice((0.0, 0.1)),
        message_bytes=rng.choice((300, 4_000)),
    )


def _draw_spoke(rng: random.Random, name: str, *, many: bool, lossless: bool, scoped: bool) -> SpokeSpec:
    offers = tuple(one for one in ("echo", "count", "relay") if rng.random() < (0.02 if many else 0.4))
    subs = tuple(
        _draw_sub(rng, lossless=lossless, many=many) for _ in range(1 if many else rng.choice((0, 1, 1, 1, 2)))
    )
    return SpokeSpec(
        name=name,
        offers=offers,
        subs=subs,
        unacked=rng.choice((2, 10, 4_096)),
        retained=10_000 if lossless else rng.choice((0, 5, 10_000)),
        offset=rng.choice((0.0, rng.uniform(0.0, 1e5))),
        rate=rng.choice((1.0, 1.0, 0.99, 1.01)),
        speed=1_000_000 if many else rng.choice((1, 5, 1_000_000)),
        pause=rng.choice((0.0, 0.01, 0.3)),
        scopes=(rng.choice(("all", "reader", "t")),) if scoped else (),
    )


def _draw_sub(rng: random.Random, *, lossless: bool, many: bool) -> SubSpec:
    policies: tuple[Policy, ...] = ("block", "block", "drop_oldest", "disconnect")
    return SubSpec(
        patterns=("t",) if many else rng.choice(PATTERNS),
        since=rng.choice(SINCE),
        policy="block" if lossless or many else rng.choice(policies),
        max_block=rng.choice((0.0, 2.0)),
        bound=rng.choice((2, 10, 1_000)),
    )


def _draw_workload(rng: random.Random, spokes: tuple[SpokeSpec, ...], length: float, *, many: bool) -> list[Action]:
    actions: list[Action] = []
    publishers = rng.sample(spokes, min(len(spokes), rng.randint(1, 3)))
    for _ in range(rng.randint(1, 5 if many else 14)):
        who = rng.choice(publishers).name
        topic = "t" if many else rng.choice(TOPICS)
        size = rng.choice((0, 0, 20, 400))
        actions.append(Action(rng.uniform(0.0, length), "publish", who, (topic, rng.choice((1, 3, 15, 40)), size)))
    actions += [_draw_call(rng, rng.choice(spokes).name, length) for _ in range(rng.choice((0, 0, 4, 12)))]
    for _ in range(rng.choice((0, 0, 2))):
        args = (rng.choice((1, 20)), rng.choice((0.01, 0.5)))
        actions.append(Action(rng.uniform(0.0, length), "slow", rng.choice(spokes).name, args))
    return actions


def _draw_call(rng: random.Random, who: str, length: float) -> Action:
    operation = rng.choice(("echo", "echo", "count", "relay", "nobody"))
    kind = "stream" if operation == "count" else rng.choice(("call", "call", "roll"))
    work = rng.choice((0.0, 0.01, 0.5, 3.0))
    timeout = rng.choice((0.3, 2.0, 5.0))
    return Action(
        rng.uniform(0.0, length),
        "call",
        who,
        (
            operation,
            kind,
            work,
            rng.random() < 0.1,
            rng.random() < 0.1,
            rng.choice((0, 3, 40)),
            None if kind == "stream" and rng.random() < 0.5 else timeout,
            rng.choice((1, 4, 16)),
            rng.choice((0.0, 0.02)),
            rng.choice((None, None, 0.2)),
        ),
    )


def _draw_faults(rng: random.Random, names: list[str], length: float, *, lossless: bool, many: bool) -> list[Action]:
    actions: list[Action] = []
    for _ in range(rng.choice((1, 2, 5, 8))):
        at, who = rng.uniform(0.0, length), rng.choice(names)
        delays = (rng.choice((0.0, 0.1, 4.0)), rng.choice((0.0, 0.1, 4.0)))
        kind = rng.choice(("cut", "cut", "cut", "freeze", "partition", "block_gossip") if lossless else FAULTS)
        match kind:
            case "cut":
                actions.append(Action(at, "cut", who, delays))
            case "freeze":
                who = rng.choice((who, "h1"))
                actions.append(Action(at, "freeze", who, (rng.choice((0.05, 2.0, 9.0)),)))
            case "crash":
                who = rng.choice((who, who, "h1"))
                down, detection_delay = rng.choice((0.1, 2.0, 20.0)), rng.choice((0.0, 0.1, 12.0))
                actions.append(Action(at, "crash", who, (down, detection_delay, rng.random() < 0.5)))
            case "block_gossip":
                actions.append(Action(at, "block_gossip", who, (rng.choice((0.5, 6.0, 20.0)),)))
            case "partition":
                sides = tuple(sorted(rng.sample(names, rng.randint(1, min(len(names), 500 if many else 4)))))
                actions.append(Action(at, "partition", "net", (rng.choice((0.3, 5.0, 25.0)), sides)))
            case _:
                actions.append(Action(at, "ban", who, ()))
    return actions


FAULTS = ("cut", "cut", "freeze", "crash", "crash", "partition", "block_gossip", "ban")
