"""Hands the coverage of an offline subscriber over to its successor, so that a device is counted once.

The successor is the same NodeId at a hub that has heard it later, or a program without a key that has restarted under
its name. Each hub fetches the offline subscribers of the others (the query ``offline``), and takes those for which it
has a successor (``take``). Their hub then stops counting them, and answers with their standings.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from functools import partial
from itertools import chain, islice, pairwise, product
from typing import Any, Final

from broker.hub.cluster_queries import UNLIMITED, Answers, ClusterQueries, KeyedRows, Row
from broker.hub.reports.receipts import ReceiptService
from broker.protocol.reports.coverage import Listing, Standing
from broker.protocol.reports.departures import Visit
from broker.protocol.schema import validator
from broker.protocol.topics.patterns import matches
from broker.runtime.clock import Clock

__all__ = ["Handover"]

POLL_INTERVAL: Final = 5.0
"""The least seconds between two searches for successors."""
MAX_TAKEN: Final = 40
"""The most NodeIds in one ``take``, which must fit into the smallest frame limit."""
MAX_PATTERNS: Final = 200
"""The most patterns whose number of subscribers a hub tells the others."""
SILENCE_ERROR: Final = 1.0
"""Seconds by which the hub may overstate when it last heard a spoke."""
_ALL_ROWS: Final[Row] = {"max_rows": UNLIMITED, "max_bytes": UNLIMITED}


class Handover:
    """Finds the successors of the offline subscribers of all hubs among the subscribers of this one."""

    def __init__(self, receipts: ReceiptService, queries: ClusterQueries, clock: Clock) -> None:
        self._receipts, self._table, self._queries = receipts, receipts.coverage, queries
        self._due = clock.monotonic()
        self.patterns = Counter[str]()
        """The number of subscribers that the other hubs count, by pattern."""
        queries.serve("offline", self._list_offline)
        queries.serve("take", self._give)

    def tick(self, now: float) -> None:
        """Search for successors, if that is due."""
        if now >= self._due:
            self._due = now + POLL_INTERVAL
            self._queries.ask("offline", None, self._on_offline, **_ALL_ROWS)

    def _offline(self) -> dict[str, Listing]:
        away = ((node_id, found) for node_id, found in self._table.listings.items() if not found[-1].is_connected)
        return {node_id: next(one for one in reversed(found) if one.status == "offline") for node_id, found in away}

    def _list_offline(self, input: Any, after: str) -> tuple[Row, KeyedRows]:
        offline = sorted(one for one in self._offline().items() if one[0] > after)
        rows = ((node_id, listing._asdict()) for node_id, listing in offline)
        return {"patterns": dict(self._table.patterns.most_common(MAX_PATTERNS))}, rows

    def _on_offline(self, answers: Answers) -> None:
        own = self._queries.own_id
        self.patterns = sum((Counter(one.info["patterns"]) for one in answers.by_hub.values()), Counter())
        offline = {own: self._offline()}
        for hub, answer in answers.by_hub.items():
            offline[hub] = {node_id: Listing(**row | {"visit": Visit(**row["visit"])}) for node_id, row in answer.rows}
        namesakes = self._namesakes({node_id: one for found in offline.values() for node_id, one in found.items()})
        for hub, found in offline.items():
            heirs = {node_id: namesakes[node_id] for node_id in found.keys() & namesakes.keys()}
            if hub == own:
                self._inherit(heirs, self._give({"hub": own, "nodes": heirs}, "")[1])
                continue
            heirs |= {node_id: node_id for node_id, one in found.items() if self._has_seen_later(node_id, one, hub)}
            nodes = sorted(heirs)
            for start in range(0, len(nodes), MAX_TAKEN):
                request = {"hub": hub, "nodes": nodes[start : start + MAX_TAKEN]}
                self._queries.ask("take", request, partial(self._on_given, heirs), **_ALL_ROWS)

    def _has_seen_later(self, node_id: str, other: Listing, hub: str) -> bool:
        """Return whether this hub has heard a subscriber later than another. Their NodeIds decide between copies."""
        return any(
            _overlap(one, other) and (one.heard, self._queries.own_id) > (other.heard, hub)
            for one in self._receipts.listings(node_id)
        )

    def _namesakes(self, offline: Mapping[str, Listing]) -> dict[str, str]:
        """Return, for offline NodeIds, the subscriber of this hub that has since appeared under their name.

        A name proves nothing if several subscribers have had it at the same time.
        """
        by_name: dict[str, dict[str, Listing]] = {}
        own = ((node_id, listings[-1]) for node_id, listings in self._table.listings.items())
        for node_id, listing in chain(offline.items(), own) if offline else ():
            by_name.setdefault(listing.name, {})[node_id] = listing
        heirs: dict[str, str] = {}
        for found in (found for found in by_name.values() if len(found) > 1):
            *earlier, (heir, last) = runs = sorted(found.items(), key=lambda one: one[1].visit.began)
            in_turn = all(a.heard < b.visit.began + SILENCE_ERROR for (_, a), (_, b) in pairwise(runs))
            if in_turn and heir in self._table.listings:
                heirs |= {node_id: heir for node_id, one in earlier if _overlap(one, last)}
        return heirs

    def _give(self, input: Any, after: str) -> tuple[Row, KeyedRows]:
        nodes = [node_id for node_id in input["nodes"] if node_id > after and input["hub"] == self._queries.own_id]
        return {}, [(node_id, self._receipts.stop_counting(node_id)) for node_id in nodes]

    def _on_given(self, heirs: Mapping[str, str], answers: Answers) -> None:
        for answer in answers.by_hub.values():
            self._inherit(heirs, validator(list[tuple[str, dict[str, Standing]]]).validate_python(answer.rows))

    def _inherit(self, heirs: Mapping[str, str], rows: KeyedRows) -> None:
        for node_id, standings in rows:
            self._table.adopt(heirs[node_id], standings)


def _overlap(a: Listing, b: Listing) -> bool:
    """Return whether two listings have a pattern in common, or one that covers another."""
    return bool({*a.patterns} & {*b.patterns}) or any(
        matches(x, y) or matches(y, x) for x, y in islice(product(a.patterns, b.patterns), MAX_PATTERNS)
    )
