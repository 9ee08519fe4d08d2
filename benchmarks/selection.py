"""Resolves the names of benchmarks and systems on the command line."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence

from benchmarks.ordinary.rows import ORDINARY, Row
from benchmarks.ordinary.systems import PEERS, VARIANTS

__all__ = ["DEFAULT", "HEADLINE", "ON_REQUEST", "check_systems", "select", "systems_of"]

HEADLINE = "headline"
"""The ordinary rows, many and a shortened fleet."""
MANY = ("many-websocket", "many-iroh")
MANY_MORE = ("many-mosquitto", "many-jetstream", "many-year")
DEFAULT = ("ordinary", "many", "native", "transports", "instructions", "fleet")
ON_REQUEST = (HEADLINE, "thousand", "sweep", "files", "brokers", "transfer")
"""thousand and sweep need 4 GB, files writes gigabytes, and the rest need root."""
TUNED = ("native", "transports")
SYSTEMS = (*VARIANTS, *PEERS, "threaded", "threaded-asyncio")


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
    }
    known = dict.fromkeys([*DEFAULT, *ON_REQUEST, *rows, *MANY, *MANY_MORE, *groups])
    chosen: set[str] = set()
    for name in names:
        if name not in known:
            raise ValueError(f"unknown benchmark {name!r}; choose from {', '.join(known)}")
        chosen.update(groups.get(name, (name,)))
    return chosen


def check_systems(names: Iterable[str]) -> None:
    """Raise ValueError for an unknown name in ``--systems``."""
    if unknown := [name for name in names if name not in SYSTEMS]:
        raise ValueError(f"unknown system {unknown[0]!r}; choose from {', '.join(SYSTEMS)}")


def systems_of(row: Row, names: Sequence[str]) -> list[str]:
    """Return the systems that run ``row`` if ``--systems`` has ``names``."""
    possible = (*row.peers, *VARIANTS) if row.table == ORDINARY else row.peers
    return list(dict.fromkeys([*row.always, *(name for name in names if name in possible)]))
