"""The hub of hub.py with peers that keep to the rules long enough to get deep: members of names who report on what they
were dealt, wills, last values, shortcuts and watchers. Now and then one field is anything."""

from __future__ import annotations

from collections import Counter
from typing import Any, Final

import orjson

from broker.config import GroupsConfig, HubConfig, LimitsConfig, RetentionConfig
from broker.protocol.codec import Message, decode, encode
from broker.protocol.groups.messages import GroupJoin, MemberReport
from broker.protocol.reconnect import RECONNECT_TIME
from broker.protocol.shortcuts import SHORTCUT
from broker.protocol.wire import BEGIN, DIRECT, HUB_TOPIC_PREFIXES
from tests.fuzz.hub import FEW, OPEN, RINGS, SCOPED, Play, Watch
from tests.fuzz.peers import ANY, EPOCHS, NODES, NUMBERS, Peers
from tests.fuzz.script import Script
from tests.unlogged import unlogged

__all__ = ["lasting"]

TOPICS: Final = ("a.x", "a.y", "b", "c")
PATTERNS: Final = (["a.*"], ["a.x", "b"], [">"], ["hub.dead.*"], ["hub.presence.*"], ["c"], ["a..b"])
NAMES: Final = ("w", "w", "w", "w", "v", "v", "u", "no name")
MEMBERS: Final = ("1", "1", "1", "2")
KEYS: Final = (None, "k", "l", "x" * 255)
LISTS: Final = ("names", "topics", "spokes", "operations", "hub", "departures", "x")
CHANGES: Final = ({"retryDead": True}, {"forget": True}, *({"rewind": to} for to in ("start", "now", 0, 1e308)))
USUAL: Final = LimitsConfig(subscriptions_per_node=FEW.subscriptions_per_node)
"""With lower limits on calls a hub gives no shortcuts."""
SETTINGS: Final = {
    "groups": GroupsConfig(max_groups=2, max_attempts=2, delay=0.005, grace=1),
    "topics": RINGS.model_copy(update={"retention": {"a.y": RetentionConfig(age=20, events=2), "c": None}}),
}


class Members(Peers):
    def __init__(self, script: Script) -> None:
        super().__init__(script)
        self.dealt: list[tuple[Any, int]] = [(["a.x", 0, 0], 0)]
        """Events, to whomever, with their failed tries."""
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
        place = {"author": node_id, "epoch": EPOCHS[0], "seq": self._next(node_id, topic)}
        return encode(topic, detail, place | {"key": one((*KEYS, [])), "ttl": one((None, None, 60, 1, 0, 1e308, "x"))})

    def _join(self) -> tuple[str, dict[str, Any]]:
        one = self.script.one
        how = {"since": one(("start", "last", None)), "inOrder": self.script.byte() > 200, "atOnce": one((1, 3))}
        name = one(NAMES)
        topics = PATTERNS[0] if name == "w" else one(PATTERNS)
        return "topic.join", {"member": one(MEMBERS), "name": name, "topics": topics, **how}

    def _report(self) -> tuple[str, dict[str, Any]]:
        one, many, dealt = self.script.one, self.script.many, self.dealt[-6:]
        return "topic.handled", {
            "member": one(MEMBERS),
            "ref": self._next(),
            "done": many(1, lambda: one(dealt)[0]),
            "failed": many(2, lambda: [*one(dealt), one(("why", "\0" * 200)), one((None, 0, 60))]),
            "holds": many(1, lambda: [one(dealt)[0], one(KEYS)]),
            "ahead": one((0, 4)),
            "only": self.script.flag(),
            **{flag: self.script.byte() > 232 for flag in ("drains", "leaves", "more")},
        }

    def _call(self) -> tuple[str, dict[str, Any]]:
        one = self.script.one
        asked: Any = (
            {"operationId": "hub.name", "input": {"name": one(NAMES), **one(CHANGES)}},
            {"operationId": "hub.watch", "input": {"list": one(LISTS)}, "stream": True, "credit": one((1, 8))},
            {"operationId": "hub.names", "input": None},
        )
        return "call.requested", {"requestId": str(self._next("calls")), **one(asked)}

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


class WatchMembers(Watch):
    """What a member is dealt is looked at like what a subscriber hears."""

    peers: Members

    def heard(self, conn: int, message: Message) -> None:
        type, detail, meta = message
        if type == "topic.work":
            for id, tries, _, text in detail.get("events", ()):
                self.peers.dealt.append((id, tries))
                if text.startswith('{"type"'):  # else the last of its parts
                    self.heard(conn, decode(text.encode()))
        elif type == "hub.introduce":
            self.peers.introductions[conn] = detail["ref"]
        elif type.startswith(HUB_TOPIC_PREFIXES):
            assert meta is not None
            assert meta["author"] == self.endpoint.node_id, "a forged author"
            assert not self.scoped or self.node_of[conn] == NODES[0], "it has no scope for the hub's topics"
        elif meta is not None and meta.get("author") == self.endpoint.node_id:
            super().heard(conn, Message(type, detail, {"author": meta["will"]}))
        else:
            super().heard(conn, message)


class Lasting(Play):
    CONFIGS: tuple[HubConfig, ...] = tuple(
        config.model_copy(update={**SETTINGS, "limits": limits}) for config in (OPEN, SCOPED) for limits in (FEW, USUAL)
    )
    PEERS, WATCH = Members, WatchMembers

    def connect(self, conn: int, node_id: str) -> None:
        super().connect(conn, node_id)
        offers = [{"id": "get", "kind": "query"}] if node_id == NODES[1] else []
        self.says(conn, encode("hub.register", {"operations": offers, "capabilities": [BEGIN, DIRECT, SHORTCUT]}))
        if self.script.flag():
            join = GroupJoin(MEMBERS[0], NAMES[0], PATTERNS[0]).frame()
            self.says(conn, join, *MemberReport(MEMBERS[0], 1, only=True).frames(FEW.max_frame_bytes))

    def settle(self) -> None:
        super().settle()
        self.clock.advance(self.script.one((0.002, 0.002, 0.0)))  # the time of a commit
        super().settle()
        for served in self.router.groups._groups.values():
            progress = served.group.progress
            assert progress.waiting == sum(one.settled.count_missing(0, one.end) for one in progress.tracks.values())

    def _ends(self) -> None:
        super()._ends()
        for _ in range(int(RECONNECT_TIME) + 5):  # the leaps of the clock were pauses, after which the hub waits
            self.clock.advance(1.0)
            self.settle()
        hub = self.router
        assert not any(
            served.group.dispatcher.members or served.group.dispatcher._open for served in hub.groups._groups.values()
        )
        left = (
            hub.groups._connections,
            hub.shortcuts._callers,
            hub.watch._watchers,
            hub.topics.store.records("presence"),
        )
        assert not any(left), left


def lasting(data: bytes) -> None:
    """All that holds of `hub`, of dealt events and wills too; and a name counts what waits."""
    with unlogged():
        Lasting(Script(data)).run()
