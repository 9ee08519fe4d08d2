"""Lists a banned NodeId's *leftovers*: the topics whose last value or newest file it published.

A ban does not hide them, because that would erase configuration whenever a back end's token is replaced. Every hub of a
cluster searches its own topics, since even on a shared log each has those that are not stored. A hub must answer a
query at once, so the first query starts its search, and the asking hub repeats the query until it has the result.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Generator, Iterable, Mapping
from concurrent.futures import Future
from dataclasses import dataclass, field
from functools import partial
from itertools import islice
from random import Random
from typing import Any, Final

import orjson

from broker.hub.access.admission import Admission
from broker.hub.cluster_queries import Answers, ClusterQueries, KeyedRows, Row
from broker.hub.cluster_state import Cluster
from broker.hub.files import FileSearch
from broker.hub.store import BLOCK_BYTES, StoredRun
from broker.hub.store.topic_store import TopicStore
from broker.hub.store.worker import STEP_ITEMS
from broker.hub.topics.state import TopicState
from broker.protocol.codec import decode
from broker.protocol.wire import HUB_TOPIC_PREFIXES
from broker.runtime.clock import Clock

__all__ = ["Leftovers"]

log = logging.getLogger("broker.hub")

QUERY: Final = "leftovers"
MAX_ROWS: Final = 1_000
MAX_BYTES: Final = 262_144
"""The size of a list as JSON, unless half of the frame limit is less."""
MAX_SEARCHES: Final = 16
"""The most searches that run at a hub, and the most of them that it holds for other hubs."""
STEP_WORK: Final = 2_000
"""The topics and sequences that a search looks at in one turn of the event loop."""
COMMIT_TIMEOUT: Final = 2.0
"""Seconds after which a search goes on without the store, with what the hub has in memory."""
SEARCH_TIMEOUT: Final = 5.0
"""Seconds after which a search ends with what it has found."""
CLUSTER_TIMEOUT: Final = 8.0
"""Seconds that the other hubs have to learn of the ban and to search."""
POLL_INTERVAL: Final = 0.05

_Wait = Callable[[Callable[..., Any]], object]
"""Starts something for which a search waits. It takes the callback that continues the search with the result."""
_Steps = Generator[_Wait, Any, None]


@dataclass(slots=True)
class _Search:
    """What one hub has found so far, and the reasons why that may not be all."""

    node_id: str
    rows: dict[str, Row] = field(default_factory=dict)
    incomplete: set[str] = field(default_factory=set)
    result: Future[Row] = field(default_factory=Future)


class Leftovers:
    """Finds a banned NodeId's leftovers at all hubs."""

    def __init__(
        self,
        topics: Mapping[str, TopicState],
        store: TopicStore,
        files: FileSearch,
        admission: Admission,
        cluster: Cluster,
        queries: ClusterQueries,
        clock: Clock,
        rng: Random,
    ) -> None:
        self._topics = topics
        self._store = store
        self._files = files
        self._admission = admission
        self._cluster = cluster
        self._queries = queries
        self._clock = clock
        self._rng = rng
        self._running = 0
        self._for_hubs: dict[str, Future[Row]] = {}
        """The searches whose result another hub has yet to fetch, by that hub's id for them."""
        queries.serve(QUERY, self._answer_hub)

    # The cluster.

    def find(self, node_id: str) -> Future[Row]:
        """Return the field ``leftovers`` of the output of ``hub.ban``. It never fails, and is there within
        `CLUSTER_TIMEOUT`."""
        result = Future[Row]()
        waiting = set(self._queries.other_hubs())
        query = {"id": self._rng.randbytes(8).hex(), "node_id": node_id}
        parts: list[Row] = []
        unanswered: list[Row] = []

        def ask() -> None:
            if waiting:
                self._queries.ask(QUERY, query | {"hubs": sorted(waiting)}, on_answers, always=True)

        def on_answers(answers: Answers) -> None:
            done = {hub: one.info for hub, one in answers.by_hub.items() if hub in waiting and one.info}
            parts.extend(done.values())
            unanswered.extend(hub for hub in answers.unanswered if hub["node_id"] in waiting)
            waiting.intersection_update(answers.by_hub.keys() - done.keys())
            if waiting:
                self._clock.call_later(POLL_INTERVAL, ask)
            finish_if_done()

        def give_up() -> None:
            name_of = self._queries.name_of
            unanswered.extend({"node_id": hub, "name": name_of(hub), "reason": "timeout"} for hub in sorted(waiting))
            waiting.clear()
            finish_if_done()

        def finish_if_done(_: object = None) -> None:
            if own.done() and not waiting and not result.done():
                deadline.cancel()
                result.set_result({"leftovers": self._merge([own.result(), *parts], unanswered)})

        deadline = self._clock.call_later(CLUSTER_TIMEOUT, give_up)
        own = self._search(node_id)
        own.add_done_callback(finish_if_done)
        ask()
        return result

    def _answer_hub(self, input: Any, _after: str) -> tuple[Row, KeyedRows]:
        """Answer with this hub's list, or with an empty object while it has none."""
        id, node_id = input["id"], input["node_id"]
        # Until this hub has learnt of the ban, the NodeId can still publish here.
        if self._cluster.hub not in input["hubs"] or node_id not in self._admission.policy.deny:
            return {}, ()
        if id not in self._for_hubs and len(self._for_hubs) < MAX_SEARCHES:
            self._for_hubs[id] = self._search(node_id)
            self._clock.call_later(CLUSTER_TIMEOUT, self._for_hubs.pop, id, None)
        is_done = id in self._for_hubs and self._for_hubs[id].done()
        return self._for_hubs.pop(id).result() if is_done else {}, ()

    def _merge(self, parts: list[Row], unanswered: list[Row]) -> Row:
        """Join the lists of some hubs, as far as they fit into one answer."""
        incomplete = {reason for part in parts for reason in part["incomplete"]} | (
            {"cluster"} if unanswered else set()
        )
        merged: dict[str, Row] = {}
        for row in (row for part in parts for row in part["topics"]):
            same = merged.setdefault(row["topic"], row)
            same |= {"value": same["value"] or row["value"], "file": same["file"] or row["file"]}
        room = min(MAX_BYTES, self._store.max_frame_bytes // 2) - len(orjson.dumps(unanswered))
        rows: list[Row] = []
        for _, row in sorted(merged.items()):
            room -= len(orjson.dumps(row)) + 1
            if room < 0 or len(rows) == MAX_ROWS:
                incomplete.add("limit")
                break
            rows.append(row)
        return {"topics": rows, "incomplete": sorted(incomplete), "unanswered": unanswered}

    # This hub.

    def _search(self, node_id: str) -> Future[Row]:
        """Search this hub's topics in steps, between which the event loop goes on."""
        search = _Search(node_id)
        steps = self._steps(search)

        def finish(*reasons: str) -> None:
            self._running -= 1
            deadline.cancel()
            search.incomplete.update(reasons)
            part = {"topics": search.rows.values(), "incomplete": search.incomplete}
            search.result.set_result(self._merge([part], []))

        def resume(value: object = None) -> None:
            if search.result.done():
                return
            try:
                wait = steps.send(value)
                wait(partial(self._clock.call_soon, resume))
            except StopIteration:
                finish()
            except Exception:  # the ban is in force, so its answer must not be an error
                log.exception("the search for the last values and files of %s failed", node_id[:10])
                finish("failed")

        self._running += 1
        deadline = self._clock.call_later(SEARCH_TIMEOUT, finish, "timeout")
        if self._running > MAX_SEARCHES:
            finish("busy")
        else:
            self._clock.call_soon(resume)
        return search.result

    def _steps(self, search: _Search) -> _Steps:
        # Files are sought only among committed events, and a commit also reads what other hubs have stored.
        if self._store.failure or (self._store.is_committing and not (yield self._wait_for_commit)):
            search.incomplete.add("store")
        by_hubs: list[TopicState] = []
        by_node: list[TopicState] = []
        # What needs no read comes first, so that a slow store does not hide it.
        yield from self._find_values(search, by_hubs, by_node)
        yield from self._find_wills(search, by_hubs)
        for state in by_node:
            is_wanted = state.topic in search.rows or "limit" not in search.incomplete
            if is_wanted and not (state.stored and "store" in search.incomplete):
                yield from self._find_file(search, state)

    def _wait_for_commit(self, then: Callable[[bool], None]) -> None:
        """Tell ``then``, once, whether the store has committed within `COMMIT_TIMEOUT`."""
        waiting = [then]

        def end(is_committed: bool) -> None:
            if waiting:
                waiting.pop()(is_committed)

        self._store.when_stored(partial(end, True))
        self._clock.call_later(COMMIT_TIMEOUT, end, False)

    def _find_values(self, search: _Search, by_hubs: list[TopicState], by_node: list[TopicState]) -> _Steps:
        """List the NodeId's last values. Add the topics whose last value a hub has published to ``by_hubs``, and those
        that retain any event of the NodeId to ``by_node``."""
        hubs = {self._cluster.hub, *self._cluster.others, *self._cluster.departed}
        work = 0
        for name in list(self._topics):
            if work >= STEP_WORK:
                work = 0
                yield _next_turn
            work += 1
            if (state := self._topics.get(name)) is None or name.startswith(HUB_TOPIC_PREFIXES):
                continue
            if any(publisher == search.node_id for publisher, _ in state.awaited()):
                search.incomplete.add("pending")
            ring = state.ring
            first = state.stored.first if state.stored else ring.first_index
            work += len(ring.sequences)
            retained = [one for one in ring.sequences.all() if one.newest_index >= first]
            if any(one.publisher == search.node_id for one in retained):
                by_node.append(state)
            last = next((one.publisher for one in retained if one.newest_index == ring.next_index - 1), None)
            if last == search.node_id and state.has_last(self._store.now()):
                self._add(search, state, "value")
            elif last in hubs and state.has_last(self._store.now()):
                by_hubs.append(state)

    def _find_wills(self, search: _Search, states: Iterable[TopicState]) -> _Steps:
        """List the last values that are the NodeId's will. A hub publishes a will, so only the event tells whose."""
        unread: dict[str, int] = {}

        def check(name: str, frame: bytes) -> None:
            is_will = search.node_id.encode() in frame and (decode(frame).meta or {}).get("will") == search.node_id
            if is_will and (state := self._topics.get(name)):
                self._add(search, state, "value")

        for number, state in enumerate(states, 1):
            if state.ring.first_index < state.ring.next_index:
                check(state.topic, state.ring.newest_frame())
            elif state.stored:
                unread[state.topic] = state.ring.next_index - 1
            if number % STEP_ITEMS == 0:
                yield _next_turn
        while unread and "store" not in search.incomplete:
            some = dict(islice(unread.items(), STEP_ITEMS))
            rows: dict[str, StoredRun | None] = yield partial(self._read_rows, some)
            for name, run in rows.items():
                index = unread.pop(name)
                if run and run.frames and run.start <= index:
                    check(name, run.frames[index - run.start])

    def _read_rows(self, indexes: Mapping[str, int], then: Callable[[dict[str, StoredRun | None]], None]) -> None:
        self._store.query(lambda store: store.rows_at(indexes, BLOCK_BYTES), then)

    def _find_file(self, search: _Search, state: TopicState) -> _Steps:
        """List a topic if the file that a receiver would get is the NodeId's."""
        had_files = state.file_search.has_files
        yield partial(self._files.search, state.topic)
        found = state.file_search
        if not (had_files or found.file or found.is_sending):
            # That search is a receiver's, after which receipts would take a cleared topic for one of files.
            found.has_files = False
        newest = self._files.newest(state.topic)
        if newest and newest.sha256 and newest.author == search.node_id and not newest.is_deleted:
            self._add(search, state, "file")

    def _add(self, search: _Search, state: TopicState, kind: str) -> None:
        if state.topic not in search.rows and len(search.rows) >= MAX_ROWS:
            search.incomplete.add("limit")
            return
        row = {"topic": state.topic, "value": False, "file": False, "stored": state.stored is not None}
        search.rows.setdefault(state.topic, row)[kind] = True


def _next_turn(then: Callable[[], None]) -> None:
    """Wait for nothing, since a search always continues in a later turn of the event loop."""
    then()
