"""The fuzz target ``groups``: the hub of hub.py with peers that mostly follow the protocol, so as to reach deep states.

They join consumer groups and report on their events, and use wills, last values, automatic direct connections and
``hub.watch``. Occasionally one field gets an arbitrary value.
"""

from __future__ import annotations

from collections import Counter
from typing import Any, Final

import orjson

from broker.config import GroupsConfig, HubConfig, LimitsConfig, RetentionConfig
from broker.hub.groups import stored_presence
from broker.protocol.codec import Message, decode, encode
from broker.protocol.groups.messages import GroupJoin, MemberReport
from broker.protocol.shortcuts import SHORTCUT
from broker.protocol.timeouts import RECONNECT_TIME
from broker.protocol.wire import BEGIN, DIRECT, HUB_TOPIC_PREFIXES
from tests.fuzz.hub import LOW_LIMITS, OPEN, SCOPED, SMALL_TOPICS, HubDriver, OutputChecker
from tests.fuzz.peers import ANY, EPOCHS, NODES, NUMBERS, Peers
from tests.fuzz.script import Script
from tests.unlogged import unlogged

__all__ = ["groups"]

TOPICS: Final = ("a.x", "a.y", "b", "c")
PATTERNS: Final = (["a.*"], ["a.x", "b"], [">"], ["hub.dead.*"], ["hub.presence.*"], ["c"], ["a..b"])
GROUPS: Final = ("w", "w", "w", "w", "v", "v", "u", "no name")
MEMBERS: Final = ("1", "1", "1", "2")
KEYS: Final = (None, "k", "l", "x" * 255)
LISTS: Final = ("names", "topics", "spokes", "operations", "hub", "departures", "x")
CHANGES: Final = ({"retryDead": True}, {"forget": True}, *({"rewind": to} for to in ("start", "now", 0, 1e308)))
DEFAULT_CALL_LIMITS: Final = LimitsConfig(subscriptions_per_node=LOW_LIMITS.subscriptions_per_node)
"""Limits that leave calls at their defaults. With lower ones, a hub sets up no automatic direct connections."""
SETTINGS: Final = {
    "groups": GroupsConfig(max_groups=2, max_attempts=2, delay=0.005, grace=1),
    "topics": SMALL_TOPICS.model_copy(update={"retention": {"a.y": RetentionConfig(age=20, events=2), "c": None}}),
}


class Members(Peers):
    """Generates mostly valid messages of consumer group members and other well-behaved peers."""

    def __init__(self, script: Script) -> None:
        super().__init__(script)
        self.dispatched: list[tuple[Any, int]] = [(["a.x", 0, 0], 0)]
        """The id and number of failed attempts of each event that the hub dispatched to any member."""
        self.introductions: dict[int, str] = {}
        self._numbers = Counter[Any]()

    def message(self, conn: int, node_id: str) -> bytes:
        script, kind = self.script, self.script.byte()
        if kind == 255:
            return super().message(conn, node_id)
        if conn in self.introductions:
            return encode("hub.introduced", {"ref": self.introductions.pop(conn), "addrs": [], "relays": []})
        if kind < 64:
            return self._event(node_id)
        type, detail = script.one((self._join, self._report, self._report, self._call, self._other, self._other))()
        if kind >= 250:
            detail[script.one(list(detail))] = script.one((*ANY, *NUMBERS))
        return orjson.dumps({"type": type, "detail": detail})

    def _next(self, *of: str) -> int:
        self._numbers[of] += 1
        return self._numbers[of]

    def _event(self, node_id: str) -> bytes:
        one = self.script.one
        topic, detail = one(TOPICS), one(({"by": node_id}, None, '"' * 1_800))
        origin = {"author": node_id, "epoch": EPOCHS[0], "seq": self._next(node_id, topic)}
        return encode(topic, detail, origin | {"key": one((*KEYS, [])), "ttl": one((None, None, 60, 1, 0, 1e308, "x"))})

    def _join(self) -> tuple[str, dict[str, Any]]:
        one = self.script.one
        options = {"since": one(("start", "last", None)), "inOrder": self.script.byte() > 200, "atOnce": one((1, 3))}
        name = one(GROUPS)
        topics = PATTERNS[0] if name == "w" else one(PATTERNS)
        return "topic.join", {"member": one(MEMBERS), "name": name, "topics": topics, **options}

    def _report(self) -> tuple[str, dict[str, Any]]:
        one, many, dispatched = self.script.one, self.script.many, self.dispatched[-6:]
        return "topic.handled", {
            "member": one(MEMBERS),
            "ref": self._next(),
            "done": many(1, lambda: one(dispatched)[0]),
            "failed": many(2, lambda: [*one(dispatched), one(("why", "\0" * 200)), one((None, 0, 60))]),
            "holds": many(1, lambda: [one(dispatched)[0], one(KEYS)]),
            "ahead": one((0, 4)),
            "only": self.script.flag(),
            **{flag: self.script.byte() > 232 for flag in ("drains", "leaves", "more")},
        }

    def _call(self) -> tuple[str, dict[str, Any]]:
        one = self.script.one
        requests: Any = (
            {"operationId": "hub.name", "input": {"name": one(GROUPS), **one(CHANGES)}},
            {"operationId": "hub.watch", "input": {"list": one(LISTS)}, "stream": True, "credit": one((1, 8))},
            {"operationId": "hub.names", "input": None},
        )
        return "call.requested", {"requestId": str(self._next("calls")), **one(requests)}

    def _other(self) -> tuple[str, dict[str, Any]]:
        one, last = self.script.one, str(self._numbers["calls",])
        will = one((None, *(encode(topic, "will").decode() for topic in (*TOPICS, "hub.dead.w", "a.*"))))
        return one((
            ("hub.presence", {"will": will, "after": one((0, 1, 60))}),
            ("hub.presence", {"online": False}),
            ("__subscribe", {"topics": one(PATTERNS), "since": one(("last", "start")), "tag": "t"}),
            ("hub.shortcut", {"ref": "r", "operation": "get", "addrs": [], "relays": []}),
            ("hub.called", {"open": 1, "operation": "get", "code": one(("", "X")), "last": last, "us": [0, 2**52]}),
            ("hub.ping", {"n": one(NUMBERS)}),
            ("call.credit", {"requestId": last, "n": 2}),
            ("call.aborted", {"requestId": last}),
        ))  # fmt: skip


class GroupOutputChecker(OutputChecker):
    """Applies the checks for published events also to dispatched events, wills and the hub's own topics."""

    peers: Members

    def on_sent(self, conn: int, message: Message) -> None:
        type, detail, meta = message
        if type == "topic.work":
            for id, tries, _, text in detail.get("events", ()):
                self.peers.dispatched.append((id, tries))
                if text.startswith('{"type"'):  # otherwise it is the last chunk of a long event
                    self.on_sent(conn, decode(text.encode()))
        elif type == "hub.introduce":
            self.peers.introductions[conn] = detail["ref"]
        elif type.startswith(HUB_TOPIC_PREFIXES):
            assert meta is not None
            assert meta["author"] == self.endpoint.node_id, "a forged publisher"
            assert not self.scoped or self.node_of[conn] == NODES[0], "it has no scope for the hub's topics"
        elif meta is not None and meta.get("author") == self.endpoint.node_id:
            super().on_sent(conn, Message(type, detail, {"author": meta["will"]}))
        else:
            super().on_sent(conn, message)


class GroupDriver(HubDriver):
    """A `HubDriver` whose peers register and may join a consumer group as soon as they connect."""

    CONFIGS: tuple[HubConfig, ...] = tuple(
        config.model_copy(update={**SETTINGS, "limits": limits})
        for config in (OPEN, SCOPED)
        for limits in (LOW_LIMITS, DEFAULT_CALL_LIMITS)
    )
    PEERS, CHECKER = Members, GroupOutputChecker

    def connect(self, conn: int, node_id: str) -> None:
        super().connect(conn, node_id)
        offers = [{"id": "get", "kind": "query"}] if node_id == NODES[1] else []
        self.send(conn, encode("hub.register", {"operations": offers, "capabilities": [BEGIN, DIRECT, SHORTCUT]}))
        if self.script.flag():
            join = GroupJoin(MEMBERS[0], GROUPS[0], PATTERNS[0]).frame()
            self.send(conn, join, *MemberReport(MEMBERS[0], 1, only=True).frames(LOW_LIMITS.max_frame_bytes))

    def finish_batch(self) -> None:
        super().finish_batch()
        self.clock.advance(self.script.one((0.002, 0.002, 0.0)))  # the time of a commit
        super().finish_batch()
        for served in self.router.groups._groups.values():
            progress = served.group.progress
            assert progress.waiting == sum(one.settled.count_missing(0, one.end) for one in progress.tracks.values())

    def _disconnect_all(self) -> None:
        super()._disconnect_all()
        for _ in range(int(RECONNECT_TIME) + 5):  # after a jump of the clock, the hub waits for reconnects
            self.clock.advance(1.0)
            self.finish_batch()
        hub = self.router
        assert not any(
            served.group.dispatcher.members or served.group.dispatcher._open for served in hub.groups._groups.values()
        )
        left = (
            hub.groups._connections,
            hub.shortcuts._callers,
            hub.watch._watchers,
            hub.store.records(stored_presence.RECORDS),
        )
        assert not any(left), left


def groups(data: bytes) -> None:
    """Check the invariants of `hub` also for dispatched events and wills, and each group's count of waiting events."""
    with unlogged():
        GroupDriver(Script(data)).run()
