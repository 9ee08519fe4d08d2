"""Old import paths of internal modules: importing one gives the module that replaced it.

That module may lack names that the old one had, and an internal module that moves needs no new entry. Public modules
(tests/public_api.py lists them) are never redirected here: type checkers and the API check see only real files.
"""

from __future__ import annotations

import sys
from collections.abc import Sequence
from importlib import import_module
from importlib.abc import Loader, MetaPathFinder
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import Final

__all__ = ["MOVED"]

FOLDERS: Final = {
    ("broker.lab", "broker.lab"): "hands:faults",
    ("broker.hub", "broker.hub.calls"): "call_messages:messages operations listings later:operations",
    ("broker.hub", "broker.hub.topics"): (
        "channel fan_out marks readers places:reservations topic_messages:messages datagrams"
    ),
    ("broker.hub", "broker.hub.gossip"): (
        "swarms swarm swarm_members:members swarm_messages:messages holes:repairs forwards peers"
    ),
    ("broker.hub", "broker.hub.realm"): "realm_links:links joining",
    ("broker.hub", "broker.hub.access"): "admission administration guests:gate limits",
    ("broker.hub", "broker.hub.spokes"): "registrations introductions dialling",
    ("broker.hub", "broker.hub.metrics"): "exposition extension_metrics:extension swarm_metrics:gossip",
    ("broker.protocol", "broker.protocol.calls"): "call_records:table caller answering choosing outcomes",
    ("broker.protocol", "broker.protocol.topics"): (
        "routing:names name_index:index ring cursor entries authors "
        "patience publication sequence tracker verdict place:positions"
    ),
    ("broker.protocol", "broker.protocol.gossip"): (
        "membership overlay carrier pacing holding announcing:heartbeat beats:heartbeat named:references"
    ),
    ("broker.protocol", "broker.protocol.access"): "bans grants",
    ("broker.protocol", "broker.protocol"): "parts:chunks",
    ("broker.spoke", "broker.spoke"): "session:spoke registering:life complaints:part",
    ("broker.spoke", "broker.spoke.link"): "hubs door:incoming connections refusals:link stall draining",
    ("broker.spoke", "broker.spoke.calls"): "answers handlers arguments operations offering threads",
    ("broker.spoke", "broker.spoke.topics"): (
        "publisher outbox subscription subscriptions unread listeners datagrams ways:publisher"
    ),
    ("broker.spoke", "broker.spoke.gossip"): "swarms swarm members repairs",
    ("broker.spoke", "broker.protocol"): "swarm_messages:messages",
    ("broker.spoke", "broker.spoke.direct"): "directs peers:introduced introductions resuming",
}
"""From where, and to where: the names that moved, with their present ones if these are others."""
MOVED: Final = {
    f"{before}.{name.partition(':')[0]}": f"{now}.{name.rpartition(':')[2]}"
    for (before, now), names in FOLDERS.items()
    for name in names.split()
}
RENAMED: Final = {
    "broker.protocol.named": {"Named": "References"},
    "broker.protocol.parts": {"parts": "chunks"},
    "broker.lab.hands": {"LabHands": "LabFaults"},
    "broker.protocol.announcing": {"Announcing": "HeadSchedule"},
    "broker.protocol.beats": {"Beats": "Heartbeat"},
    "broker.hub.holes": {"Holes": "Repairs"},
    "broker.hub.places": {"Places": "Reservations"},
}
"""What such a module had under another name, which it has again for whoever imports it so."""


class _Finder(MetaPathFinder, Loader):
    def find_spec(
        self, fullname: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        return ModuleSpec(fullname, self) if fullname in MOVED else None

    def exec_module(self, module: ModuleType) -> None:
        present = sys.modules[module.__name__] = import_module(MOVED[module.__name__])
        for before, now in RENAMED.get(module.__name__, {}).items():
            setattr(present, before, getattr(present, now))


sys.meta_path.append(_Finder())
