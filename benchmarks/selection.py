"""Resolves the names of benchmarks and systems on the command line, including their older names."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import chain

from benchmarks.ordinary.rows import ORDINARY, Row
from benchmarks.ordinary.systems import PEERS, VARIANTS

__all__ = ["DEFAULT", "HEADLINE", "ON_REQUEST", "describe_retired", "ordinary_systems", "select", "systems_of"]

HEADLINE = "headline"
"""The ordinary rows, many and a shortened fleet."""
MANY = ("many-websocket", "many-iroh")
MANY_MORE = ("many-mosquitto", "many-jetstream", "many-year")
DEFAULT = ("ordinary", "many", "native", "transports", "instructions", "fleet")
ON_REQUEST = (HEADLINE, "thousand", "sweep", "files", "brokers", "transfer")
"""thousand and sweep need 4 GB, files writes gigabytes, and the rest need root."""
TUNED = ("native", "transports")
RETIRED = {
    r"cost(10|100|1000)?": ("native",),
    r"store(-delay|-lag|-start)?": ("one-paced", "replay"),
    r"gossip(-(flat|latency|cost|auto|repair).*)?": ("broadcast", "broadcast-paced"),
    r"scrape(-few|-all)?|console": (),
}
"""Patterns for the benchmarks and rows that only earlier releases have, each with what runs in their place."""
SYSTEMS = (*VARIANTS, *PEERS)
SYSTEM_ALIASES = {
    "driven": "ours",
    "threaded": "ours",
    "threaded-asyncio": "ours",
    "nats-asyncio": "nats",
    "redis-asyncio": "redis",
}
"""Names that also choose an event loop. That applies only to native."""


def select(names: Iterable[str], rows: Mapping[str, Row]) -> set[str]:
    """Return the benchmarks and ``rows`` that ``names`` stand for. Raise ValueError for an unknown name."""

    def starting(prefix: str) -> list[str]:
        return [row for row in rows if row.startswith(prefix)]

    ordinary = [name for name, row in rows.items() if row.table == ORDINARY]
    groups: dict[str, Iterable[str]] = {
        HEADLINE: (HEADLINE, *ordinary, *MANY),
        ORDINARY: ordinary,
        **{name: starting(name) for name in TUNED},
        "many": (*MANY, *MANY_MORE),
        "calls": starting("routed"),
        "direct": starting("call"),
        "fanout": starting("fanout"),
        "memory": ("many-iroh",),
        "kept": (*_replace_retired("store"), *starting("ack")),
    }
    known = dict.fromkeys([*DEFAULT, *ON_REQUEST, *rows, *MANY, *MANY_MORE, *groups])
    chosen: set[str] = set()
    for name in chain.from_iterable(map(_replace_retired, names)):
        if name not in known:
            raise ValueError(f"unknown benchmark {name!r}; choose from {', '.join(known)}")
        chosen.update(groups.get(name, (name,)))
    return chosen


def _replace_retired(name: str) -> tuple[str, ...]:
    for pattern, replacements in RETIRED.items():
        if re.fullmatch(pattern, name):
            return replacements
    return (name,)


def describe_retired(names: Iterable[str]) -> Iterator[str]:
    """Yield a warning for each of ``names`` that only earlier releases have."""
    for name in names:
        replacements = _replace_retired(name)
        if name not in replacements:
            action = f"Running {' and '.join(replacements)} instead" if replacements else "Skipping it"
            yield f"The benchmark {name} needs a checkout of 0.5.0. {action}."


def ordinary_systems(names: Sequence[str]) -> list[str]:
    """Return the systems of the ordinary rows. Raise ValueError for an unknown name."""
    systems = list(dict.fromkeys(SYSTEM_ALIASES.get(name, name) for name in names))
    if unknown := [name for name in systems if name not in SYSTEMS]:
        raise ValueError(f"unknown system {unknown[0]!r}; choose from {', '.join([*SYSTEMS, *SYSTEM_ALIASES])}")
    return systems


def systems_of(row: Row, names: Sequence[str]) -> list[str]:
    """Return the systems that run ``row`` if ``--systems`` has ``names``."""
    if row.table == ORDINARY:
        return [name for name in ordinary_systems(names) if name in (*row.peers, *VARIANTS)]
    named = ("ours" if name == "driven" else name for name in names)
    return list(dict.fromkeys([*row.always, *(name for name in named if name in row.peers)]))
