"""Generates the plan of a storm from its seed: the hubs, the client processes and the faults.

The same seed gives the same plan, but the outcome depends on the machine's timing.
"""

from __future__ import annotations

import random
from dataclasses import dataclass, replace
from typing import Any, Final, Literal

__all__ = ["Fault", "Plan", "Program", "Rollback", "draw"]

TOPICS: Final = [f"storm.{letter}" for letter in "abcdefgh"]
IDLE_TIMEOUT: Final = 2.0
"""Idle timeout of hubs and spokes, in seconds."""
HUB_KILL_PHASE: Final = 0.6
"""Share of the run during which hubs are killed. Subscriptions that start later can end as complete."""
HUB_KILL_INTERVAL: Final = 12.0

FaultKind = Literal["kill", "freeze", "cut"]


@dataclass(frozen=True)
class Program:
    name: str
    module: str
    """The module that the process runs, relative to this package."""
    hub: int
    arguments: dict[str, Any]


@dataclass(frozen=True)
class Fault:
    """One fault: at time ``at``, a process is killed, frozen or cut off from its hub for ``seconds``."""

    at: float
    what: FaultKind
    target: str
    seconds: float


@dataclass(frozen=True)
class Rollback:
    """A restore from an unmarked copy that is made at ``copy_at``, and is ``loses`` seconds old by then."""

    copy_at: float
    loses: float
    down: float
    """Seconds for which no hub runs."""


@dataclass(frozen=True)
class Plan:
    seed: int
    seconds: float
    hubs: list[dict[str, Any]]
    """The config of each hub, keyed by the name of the environment variable without ``BROKER_``."""
    programs: list[Program]
    faults: list[Fault]
    rollback: Rollback | None = None

    @property
    def command(self) -> str:
        """Return the command that runs this plan again."""
        return f".venv/bin/python -m tests.faults.storm --seed {self.seed} --seconds {self.seconds:g}"

    @property
    def evicts_topics(self) -> bool:
        """Return whether the storm uses more topics than a hub's limit."""
        return bool(self.hubs[0]["topics_max_topics"] < len(TOPICS))

    @property
    def keeps_history(self) -> bool:
        """Return whether there is one hub, which has a store and evicts nothing from it."""
        return len(self.hubs) == 1 and self.hubs[0]["store_engine"] == "sqlite" and not self.evicts_topics

    @property
    def ring_events(self) -> int:
        """Return the capacity of a hub's ring for each topic, in events."""
        return int(self.hubs[0]["topics_ring_events"])


def draw(seed: int, seconds: float) -> Plan:
    rng = random.Random(seed)
    hubs = [_hub(rng)] * rng.choice((1, 1, 2))
    programs = [
        *(_publishers(rng, f"authors{n}", rng.randrange(len(hubs)), passing=0) for n in (1, 2)),
        _publishers(rng, "passing", rng.randrange(len(hubs)), passing=3),
        *(_subscribers(rng, f"readers{n}", rng.randrange(len(hubs))) for n in (1, 2, 3, 4)),
    ]
    faults = _draw_faults(rng, seconds, [f"hub{n}" for n in range(len(hubs))], [one.name for one in programs])
    hubs = [{**hub, "store_engine": "memory" if seed % 2 else "sqlite"} for hub in hubs]
    plan = Plan(seed, seconds, hubs, programs, faults)
    if not plan.keeps_history or seed % 4 == 0:  # a restore excuses much, so half of these storms have none
        return plan
    rollback = Rollback(rng.uniform(0.1, 0.35) * seconds, rng.uniform(0.1, 0.35) * seconds, rng.uniform(0, 3))
    return replace(plan, rollback=rollback)


def _hub(rng: random.Random) -> dict[str, Any]:
    return {
        "limits_idle_timeout": IDLE_TIMEOUT,
        "topics_ring_events": rng.choice((300, 5_000, 50_000)),
        "topics_max_block": rng.choice((0.2, 2.0)),
        "topics_cpu_deliveries": rng.choice((300, 3_000, 1_500_000)),
        "topics_max_topics": rng.choice((len(TOPICS) - 3, 1_000, 1_000, 1_000)),
    }


def _publishers(rng: random.Random, name: str, hub: int, *, passing: int) -> Program:
    keys = [] if passing else [rng.randbytes(32).hex() for _ in range(2)]
    arguments = {"topics": TOPICS[: rng.choice((2, 4, 8))], "keys": keys, "passing": passing, "rate": 100}
    return Program(name, "publisher", hub, arguments)


def _subscribers(rng: random.Random, name: str, hub: int) -> Program:
    """Plan a process with two spokes, each with one to three subscriptions whose patterns overlap."""
    letters = iter("abcdefghij")
    spokes = []
    for _ in range(2):
        gossip, capacity = rng.random() < 0.8, rng.choice((32, 4_096))
        readers = [_reader(rng, next(letters), gossip=gossip) for _ in range(rng.randint(1, 3))]
        spokes.append(({"subscription_events": capacity, "gossip": gossip}, readers))
    return Program(name, "subscriber", hub, {"spokes": spokes})


def _reader(rng: random.Random, name: str, *, gossip: bool) -> dict[str, Any]:
    one, other = rng.sample(TOPICS[:4], 2)
    return {
        "name": name,
        "patterns": rng.choice(([one], [one, other], ["storm.*"], [">"])),
        "topics": [one],  # used with gossip, which allows no wildcards
        "start": rng.choice(("start", None)),
        "policy": rng.choice(("block", "block", "block", "drop_oldest", "disconnect")),
        "carrier": rng.choice(("auto", "auto", "auto", "stream", "gossip" if gossip else "auto")),
        "pace": rng.choice((0.0, 0.0, 0.0, 0.002, 0.02)),
        "lasts": rng.choice((None, None, 5.0, 15.0)),
        "keeps": rng.random() < 0.5,
    }


def _draw_faults(rng: random.Random, seconds: float, hubs: list[str], programs: list[str]) -> list[Fault]:
    """Plan about one fault a second, and never two at once for the same process."""
    free = dict.fromkeys([*hubs, *programs], 4.0)
    faults: list[Fault] = []
    at, next_kill = 4.0, 4.0
    while (at := at + rng.expovariate(1.0)) < seconds:
        kinds: list[tuple[FaultKind, float]] = [
            ("kill", 0.5),
            ("freeze", 0.5),
            ("freeze", 1.6 * IDLE_TIMEOUT),
            ("cut", 1.6 * IDLE_TIMEOUT),
        ]
        what, length = rng.choice(kinds)
        target = rng.choice([*hubs, *programs])
        length *= rng.uniform(0.5, 1.5)
        if free[target] > at or (target in hubs and what == "cut"):
            continue
        if target in hubs and what == "kill":
            if at < next_kill or at > seconds * HUB_KILL_PHASE:
                continue
            next_kill = at + HUB_KILL_INTERVAL
        free[target] = at + length + 2.0
        faults.append(Fault(at, what, target, length))
    return faults
