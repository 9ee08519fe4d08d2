"""What happens in a storm, drawn from its seed: the hubs, the programs, and what becomes of them when. The same seed
draws the same; what the processes make of it depends on the machine. Not here: how it is done (weather.py)."""

from __future__ import annotations

import random
from dataclasses import dataclass
from typing import Any, Final, Literal

__all__ = ["Gust", "Plan", "Program", "draw"]

TOPICS: Final = [f"storm.{letter}" for letter in "abcdefgh"]
IDLE: Final = 2.0
"""Seconds: the idle timeout of hubs and spokes."""
CALM: Final = 0.6
"""The part of the time in which hubs are killed: who begins after it can be told that everything came."""
HUB_KILLS_APART: Final = 12.0

What = Literal["kill", "freeze", "cut"]


@dataclass(frozen=True)
class Program:
    name: str
    module: Literal["author", "subscriber"]
    hub: int
    arguments: dict[str, Any]


@dataclass(frozen=True)
class Gust:
    """What happens to one process: it is killed and started again, stands still, or its wire is cut."""

    at: float
    what: What
    whom: str
    seconds: float


@dataclass(frozen=True)
class Plan:
    seed: int
    seconds: float
    hubs: list[dict[str, Any]]
    """The config of each, by the variable's name without ``BROKER_``."""
    programs: list[Program]
    gusts: list[Gust]

    @property
    def command(self) -> str:
        """Runs it again."""
        return f".venv/bin/python -m tests.faults.storm --seed {self.seed} --seconds {self.seconds:g}"

    @property
    def forgets(self) -> bool:
        """Whether there are more topics than a hub keeps."""
        return bool(self.hubs[0]["topics_most_topics"] < len(TOPICS))

    @property
    def room(self) -> int:
        """Events that a hub keeps of each topic."""
        return int(self.hubs[0]["topics_ring_events"])


def draw(seed: int, seconds: float) -> Plan:
    rng = random.Random(seed)
    hubs = [_hub(rng)] * rng.choice((1, 1, 2))
    programs = [
        *(_authors(rng, f"authors{n}", rng.randrange(len(hubs)), passing=0) for n in (1, 2)),
        _authors(rng, "passing", rng.randrange(len(hubs)), passing=3),
        *(_subscribers(rng, f"readers{n}", rng.randrange(len(hubs))) for n in (1, 2, 3, 4)),
    ]
    gusts = _gusts(rng, seconds, [f"hub{n}" for n in range(len(hubs))], [one.name for one in programs])
    hubs = [{**hub, "store_engine": "memory" if seed % 2 else "sqlite"} for hub in hubs]
    return Plan(seed, seconds, hubs, programs, gusts)


def _hub(rng: random.Random) -> dict[str, Any]:
    return {
        "limits_idle_timeout": IDLE,
        "topics_ring_events": rng.choice((300, 5_000, 50_000)),
        "topics_patience": rng.choice((0.2, 2.0)),
        "topics_cpu_deliveries": rng.choice((300, 3_000, 1_500_000)),
        "topics_most_topics": rng.choice((len(TOPICS) - 3, 1_000, 1_000, 1_000)),
    }


def _authors(rng: random.Random, name: str, hub: int, *, passing: int) -> Program:
    keys = [] if passing else [rng.randbytes(32).hex() for _ in range(2)]
    arguments = {"topics": TOPICS[: rng.choice((2, 4, 8))], "keys": keys, "passing": passing, "rate": 100}
    return Program(name, "author", hub, arguments)


def _subscribers(rng: random.Random, name: str, hub: int) -> Program:
    """Spokes with one to three readers each, whose patterns overlap."""
    letters = iter("abcdefghij")
    spokes = []
    for _ in range(2):
        gossip, room = rng.random() < 0.8, rng.choice((32, 4_096))
        readers = [_reader(rng, next(letters), gossip=gossip) for _ in range(rng.randint(1, 3))]
        spokes.append(({"subscription_events": room, "gossip": gossip}, readers))
    return Program(name, "subscriber", hub, {"spokes": spokes})


def _reader(rng: random.Random, name: str, *, gossip: bool) -> dict[str, Any]:
    one, other = rng.sample(TOPICS[:4], 2)
    return {
        "name": name,
        "patterns": rng.choice(([one], [one, other], ["storm.*"], [">"])),
        "topics": [one],  # for a swarm, which has no patterns
        "start": rng.choice(("start", None)),
        "policy": rng.choice(("block", "block", "block", "drop_oldest", "disconnect")),
        "carrier": rng.choice(("auto", "auto", "auto", "stream", "gossip" if gossip else "auto")),
        "pace": rng.choice((0.0, 0.0, 0.0, 0.002, 0.02)),
        "lasts": rng.choice((None, None, 5.0, 15.0)),
        "keeps": rng.random() < 0.5,
    }


def _gusts(rng: random.Random, seconds: float, hubs: list[str], programs: list[str]) -> list[Gust]:
    """One after the other begins; nobody has two at once."""
    free = dict.fromkeys([*hubs, *programs], 4.0)
    gusts: list[Gust] = []
    at, next_kill = 4.0, 4.0
    while (at := at + rng.expovariate(1.0)) < seconds:
        kinds: list[tuple[What, float]] = [("kill", 0.5), ("freeze", 0.5), ("freeze", 1.6 * IDLE), ("cut", 1.6 * IDLE)]
        what, length = rng.choice(kinds)
        whom = rng.choice([*hubs, *programs])
        length *= rng.uniform(0.5, 1.5)
        if free[whom] > at or (whom in hubs and what == "cut"):
            continue
        if whom in hubs and what == "kill":
            if at < next_kill or at > seconds * CALM:
                continue
            next_kill = at + HUB_KILLS_APART
        free[whom] = at + length + 2.0
        gusts.append(Gust(at, what, whom, length))
    return gusts
