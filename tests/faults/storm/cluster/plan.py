"""Draws a Redis set-up and rounds of two overlapping faults from a seed, and says what each round may cost.

There are three machines, each with a hub, a Redis server and a sentinel. A fault names its machine by its role at the
start of the round: 0 has the primary, and 1 and 2 have the replicas.

If the hubs have data directories and no round may lose events, the seed ends with a restore of all servers from
unmarked copies.
"""

from __future__ import annotations

import random
from dataclasses import dataclass
from enum import Flag, auto
from typing import NamedTuple

from tests.faults.storm.plan import Rollback

ROUNDS = 3
RESTORE = ROUNDS
"""The number by which the restore is selected as if it were a round."""
LONG = 20.0
"""Seconds that outlast Redis's ``repl-timeout`` here, plus the 10 s for which a hub waits for a missing replica."""


class Effect(Flag):
    NONE = 0
    HUB_FAILS = auto()  # dead, paused or without Redis
    HUB_STOPS = auto()  # in order
    PRIMARY = auto()
    REPLICA = auto()
    SENTINEL = auto()
    LAGGING_PROMOTED = auto()  # the old primary goes on confirming writes through the other replica
    UNREPLICATED = auto()  # no replica for so long that hubs with default settings have gone on without
    DISK_LOST = auto()
    STALLS = auto()  # some publishers may have to wait until it is over


class Setup(NamedTuple):
    weight: int
    loses: Effect | None
    """Acknowledged events may be lost only in a round that has all these effects."""


SETUPS = {
    "lone": Setup(1, Effect.DISK_LOST),
    "sentinel": Setup(3, Effect.UNREPLICATED | Effect.PRIMARY | Effect.HUB_FAILS),
    "all-replicas": Setup(3, None),  # Sentinel, with store.replicas = 2
    "one-address": Setup(1, Effect.HUB_FAILS | Effect.LAGGING_PROMOTED),  # with min-replicas-to-write 1
}
REPLICATED = tuple(name for name in SETUPS if name != "lone")


class Kind(NamedTuple):
    weight: int
    effects: Effect
    machines: tuple[int, ...] = (0, 1, 2)
    setups: tuple[str, ...] = tuple(SETUPS)


KINDS = {
    "kill hub": Kind(3, Effect.HUB_FAILS),
    "kill primary": Kind(2, Effect.PRIMARY, (0,)),
    "kill replica": Kind(1, Effect.REPLICA, (1, 2), REPLICATED),
    "kill sentinel": Kind(1, Effect.SENTINEL, setups=REPLICATED),
    "kill primary machine": Kind(4, Effect.HUB_FAILS | Effect.PRIMARY, (0,)),
    "kill replica machine": Kind(1, Effect.HUB_FAILS | Effect.REPLICA, (1, 2), REPLICATED),
    "pause hub": Kind(2, Effect.HUB_FAILS),
    "pause primary": Kind(2, Effect.PRIMARY, (0,)),
    "pause replica": Kind(1, Effect.REPLICA, (1, 2), REPLICATED),
    "cut hub from redis": Kind(4, Effect.HUB_FAILS),
    "cut hub from hubs": Kind(2, Effect.STALLS),
    "cut one replica": Kind(1, Effect.REPLICA, (1, 2), REPLICATED),
    "cut both replicas": Kind(4, Effect.REPLICA | Effect.STALLS, (0,), REPLICATED),
    "cut primary machine": Kind(4, Effect.HUB_FAILS | Effect.PRIMARY | Effect.STALLS, (0,)),
    "planned failover": Kind(3, Effect.PRIMARY | Effect.LAGGING_PROMOTED, setups=REPLICATED),
    "restart hub": Kind(2, Effect.HUB_STOPS),
    "restart primary": Kind(2, Effect.PRIMARY, (0,)),
    "fill with backlog": Kind(2, Effect.STALLS),
    "fill with foreign keys": Kind(2, Effect.STALLS, (0,)),
    "step hub clock": Kind(2, Effect.NONE),
    "step redis clock": Kind(1, Effect.PRIMARY, (0,)),  # it ends leases and the replicas' connections
    "boot with wrong date": Kind(2, Effect.HUB_STOPS),
    "replace hub": Kind(2, Effect.HUB_STOPS),
    "scale down": Kind(1, Effect.HUB_STOPS),
    "replace replica": Kind(1, Effect.REPLICA, (1, 2), REPLICATED),
    "lose disk": Kind(2, Effect.PRIMARY | Effect.DISK_LOST, (0,), ("lone",)),
}


@dataclass(frozen=True)
class Fault:
    kind: str
    machine: int = 0
    sign: int = -1
    """The direction of a clock step."""
    lingers: float = 0.0
    """Seconds by which its repair is late, so that either fault of a pair can end first."""

    @property
    def effects(self) -> Effect:
        return KINDS[self.kind].effects


@dataclass(frozen=True)
class Round:
    """The second fault begins ``gap`` seconds after the first, and then both last for ``hold`` seconds."""

    setup: str
    faults: tuple[Fault, Fault]
    gap: float = 0.0
    hold: float = LONG

    @property
    def effects(self) -> Effect:
        first, second = self.faults
        is_alone = first.kind == "cut both replicas" and self.gap >= LONG
        return first.effects | second.effects | (Effect.UNREPLICATED if is_alone else Effect.NONE)

    @property
    def may_lose(self) -> bool:
        loses = SETUPS[self.setup].loses
        return loses is not None and loses in self.effects

    @property
    def may_be_unknown(self) -> bool:
        hub_is_away = bool(self.effects & (Effect.HUB_FAILS | Effect.HUB_STOPS))
        return self.may_lose or (hub_is_away and Effect.PRIMARY in self.effects)

    @property
    def must_progress(self) -> bool:
        """Whether every publisher must get acknowledgements while both faults last. Short rounds do not wait for it."""
        servers = Effect.PRIMARY | Effect.REPLICA
        if self.hold < 5 or Effect.STALLS in self.effects:
            return False
        if self.setup in ("lone", "all-replicas") and self.effects & servers:
            return False
        return not all(fault.effects & (servers | Effect.SENTINEL) for fault in self.faults)

    def __str__(self) -> str:
        first, second = (f"{fault.kind} ({fault.machine})" for fault in self.faults)
        return f"{first}, {self.gap:g} s later {second}, for {self.hold:g} s"


@dataclass(frozen=True)
class Plan:
    seed: int
    setup: str
    rounds: tuple[Round, ...]
    has_data: bool
    """Whether the hubs have data directories, and so keep their identities across a restart."""
    has_crowd: bool
    """Whether a topic has had more publishers than a hub remembers. The hubs then have small rings too."""
    rollback: Rollback | None

    def has(self, *kinds: str) -> bool:
        return any(fault.kind in kinds for one in self.rounds for fault in one.faults)


def draw(seed: int, only: int | None = None) -> Plan:
    """Return the plan of a seed, or of ``only`` one of its rounds, counted from 0."""
    rng = random.Random(seed)
    (setup,) = rng.choices(list(SETUPS), [one.weight for one in SETUPS.values()])
    rounds = [_round(rng, setup) for _ in range(ROUNDS)]
    # A loss or an `unknown` stays, and would excuse later rounds. So the strict rounds come first.
    rounds.sort(key=lambda one: (one.may_lose, one.may_be_unknown))
    # A crowd's events are so many that a full Redis would have retention delete some.
    fills = any(fault.kind.startswith("fill") for one in rounds for fault in one.faults)
    has_data, has_crowd = rng.random() < 0.5, rng.random() < 0.25 and not fills
    # Without their directories all hubs would have new identities, which no spoke could find.
    restores = has_data and not rounds[-1].may_lose and only in (None, RESTORE)
    rollback = Rollback(rng.uniform(0.5, 3), rng.uniform(0, 8), rng.uniform(0, 3)) if restores else None
    return Plan(seed, setup, tuple(rounds if only is None else rounds[only : only + 1]), has_data, has_crowd, rollback)


def _round(rng: random.Random, setup: str) -> Round:
    def fault(effect: Effect, other: str = "") -> Fault:
        fitting = {name: kind for name, kind in KINDS.items() if setup in kind.setups and effect in kind.effects}
        if other.startswith("fill"):
            del fitting[other]
        (name,) = rng.choices(list(fitting), [kind.weight for kind in fitting.values()])
        return Fault(name, rng.choice(KINDS[name].machines), rng.choice((-1, -1, 1)), rng.choice((0, 0, 1, 3)))

    # Replication is most at risk when the primary fails while a replica is behind, so such pairs get a larger share.
    is_aimed = setup in REPLICATED and rng.random() < 0.2
    first = fault(Effect.REPLICA if is_aimed else Effect.NONE)
    second = fault(Effect.PRIMARY if is_aimed else Effect.NONE, first.kind)
    is_cut = any(one.kind in ("cut primary machine", "cut both replicas") for one in (first, second))
    hold = rng.choice((1, 7, LONG, LONG) if is_cut else (0.5, 2, 7, 7, 12))
    gap = rng.choice((0, 0.3, 0.6, 1.5, LONG if first.kind == "cut both replicas" else 4))
    return Round(setup, (first, second), gap, hold)
