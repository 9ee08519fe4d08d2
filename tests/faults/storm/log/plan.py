"""Generates the plan of a log storm from its seed: one hub with a data directory, its clients and the faults.

The storm has two rounds of faults, and the store is restored in the second: for even seeds from a backup, and for odd
ones from an unmarked copy. After each round the publishers pause and every consumer reports its verdict, so that the
first round's loss counts can be checked exactly.
"""

from __future__ import annotations

import json
import random
from dataclasses import dataclass
from typing import Any, Final

from tests.faults.storm.plan import IDLE_TIMEOUT, Fault, FaultKind, Program, Rollback

__all__ = ["JOB_AGE", "Plan", "draw"]

TOPICS: Final = {"orders": 200, "jobs": 100, "metrics": 8}
"""The number of topics in each family. Retention keeps orders, trims metrics, and trims acknowledged jobs."""
JOB_AGE: Final = 1.0
"""Seconds after which retention would delete a job, were it not for ``until_acked``."""
GROUPS: Final = {"jobs": ["jobs.*"], "everything": ["orders.*", "jobs.*", "metrics.*"]}
LONG: Final = 1.5 * IDLE_TIMEOUT
"""The length of a freeze or cut that ends the connection."""
SHORT_STORM: Final = 20.0
"""Seconds below which a storm kills workers only between its rounds, and freezes the hub only briefly. A hub that
restarts or resumes without one of its group members holds that member's keys for 45 s."""


@dataclass(frozen=True)
class Plan:
    seed: int
    seconds: float
    hub: dict[str, Any]
    """The hub's config, keyed by the name of the environment variable without ``BROKER_``."""
    publishers: list[Program]
    cron: Program
    """A publisher process that sends one burst and exits."""
    workers: list[Program]
    readers: list[Program]
    rounds: tuple[list[Fault], list[Fault]]
    """The faults before the backup and after it, with times from the start of their round."""
    worker_kills: list[Fault]
    """Faults that follow the first round, once every worker has rejoined its groups."""
    rollback: Rollback
    is_marked: bool
    """Whether the restore is from a backup that ``broker store --copy`` has made."""

    @property
    def command(self) -> str:
        """Return the command that runs this plan again."""
        return f".venv/bin/python -m tests.faults.storm.log --seed {self.seed} --seconds {self.seconds:g}"


def draw(seed: int, seconds: float) -> Plan:
    rng = random.Random(seed)
    retention = {"jobs.*": {"until_acked": True, "age": JOB_AGE}, "metrics.*": {"events": rng.choice((2, 5))}}
    hub = {
        "limits_idle_timeout": IDLE_TIMEOUT,
        "topics_ring_events": rng.choice((16, 16, 5_000)),
        "topics_max_block": 0.2,
        "topics_retention": json.dumps(retention),
        "groups_max_attempts": 1_000,  # so that no event becomes a dead letter
        "groups_delay": 0.01,
        "groups_grace": 1.0,
        "groups_session_timeout": 3.0,
    }
    publishers = [Program(f"publisher{n}", "log.publisher", 0, {"topics": TOPICS, "once": False}) for n in (1, 2)]
    cron = Program("cron", "log.publisher", 0, {"topics": TOPICS, "once": True})
    workers = [
        Program(f"worker{n}", "log.worker", 0, {"groups": GROUPS, "concurrency": rng.choice((2, 8, 32))})
        for n in (1, 2, 3)
    ]
    subscriptions = {
        f"{carrier}-{name}": {"carrier": carrier, "patterns": patterns}
        for carrier in ("log", "stream")
        for name, patterns in (("orders", ["orders.*"]), ("everything", GROUPS["everything"]))
    }
    readers = [Program(f"reader{n}", "log.reader", 0, {"subscriptions": subscriptions}) for n in (1, 2)]
    names = [one.name for one in (*publishers, *workers, *readers)]
    certain: list[tuple[FaultKind, str, float]] = [
        ("kill", "hub", 0.2),
        ("kill", "publisher1", 0.2),
        ("cut", "publisher2", LONG),
        ("freeze", "worker2", LONG + 1),
        ("kill", "reader1", 1.0),
        ("freeze", "reader2", LONG),
    ]
    first = _draw_faults(rng, seconds / 2, certain, names)
    second = _draw_faults(rng, seconds / 2, [("kill", "reader1", 2.0)], names)
    if seconds < SHORT_STORM:
        first, second = ([fault for fault in faults if not _stalls_groups(fault)] for faults in (first, second))
    kills = [Fault(rng.uniform(0, 0.3), "kill", one.name, 0.2) for one in rng.sample(workers, 2)]
    rollback = Rollback(rng.uniform(0, seconds / 8), rng.uniform(0, seconds / 4), rng.uniform(0, seconds / 30))
    return Plan(seed, seconds, hub, publishers, cron, workers, readers, (first, second), kills, rollback, not seed % 2)


def _stalls_groups(fault: Fault) -> bool:
    if fault.target == "hub":
        return fault.what == "freeze" and fault.seconds > 1
    return fault.what == "kill" and fault.target.startswith("worker")


def _draw_faults(
    rng: random.Random, seconds: float, certain: list[tuple[FaultKind, str, float]], programs: list[str]
) -> list[Fault]:
    """Plan the ``certain`` faults, and a random one about every two seconds."""
    chosen = list(certain)
    kinds: list[tuple[FaultKind, float]] = [("kill", 0.5), ("freeze", 0.5), ("freeze", LONG), ("cut", LONG)]
    for _ in range(int(seconds / 2)):
        what, length = rng.choice(kinds)
        target = rng.choice(programs if what == "cut" else [*programs, "hub"])
        chosen.append((what, target, length * rng.uniform(0.5, 1.5)))
    faults = [
        Fault(rng.uniform(0, max(seconds - length, 0.5)), what, target, length) for what, target, length in chosen
    ]
    return sorted(faults, key=lambda fault: fault.at)
