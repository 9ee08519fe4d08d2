"""Generates the messages that peers send to the hub in the fuzz target ``hub``.

Most are well-formed messages with boundary or invalid values, and some are arbitrary bytes.
"""

from __future__ import annotations

from typing import Any, Final

import orjson

from broker.config import GossipConfig
from broker.spoke.runtime import GOSSIP_CAPABILITIES
from tests.fuzz.script import Script

__all__ = ["EPOCHS", "NODES", "SEQS", "TOPICS", "Peers", "event"]

NODES: Final = tuple(letter * 64 for letter in "abcd")
"""NodeIds of the peers. The first is the hub's administrator."""
IDS: Final = ("1", "2", "3", "", "x" * 128, "x" * 129)
OPERATIONS: Final = ("get", "watch", "put", "hub.spokes", "hub.topics", "hub.operations", "hub.kick", "hub.ban")
TOPICS: Final = ("a.x", "a.y", "b", "c.d.e", "a.>", "*", ">", "a.*", "hub.x", "a..b", "__x", "x" * 256)
EPOCHS: Final = ("0" * 16, "1" * 16, "short", "")
SEQS: Final = (0, 1, 2, 3, 4, 5, 6, 20, 2**53 - 1, 2**53, -1, True)
KINDS: Final = ("query", "subscription", "mutation", "x")
NUMBERS: Final = (0, 1, 2, 60, 0.5, -1, 2**63, 1e308, True)
ANY: Final[tuple[Any, ...]] = (
    None,
    True,
    False,
    0,
    1.5,
    2**64 - 1,
    "",
    "1",
    "a.x",
    [],
    {},
    [[]],
    {"a": None},
    ["a.x"],
    "\u2028\U0001f980",
)
KEYS: Final[dict[str, tuple[Any, ...]]] = {
    "requestId": IDS,
    "operationId": OPERATIONS,
    "input": (*ANY, *({"node_id": node} for node in NODES), {"ttl": 5}),
    "output": (*ANY, "x" * 3_548),
    "parentRequestId": IDS,
    "timeoutMs": NUMBERS,
    "deadline": (*NUMBERS, 1.7e12, 1_700_000_001_000_000),
    "all": (True, False),
    "stream": (True, False),
    "credit": NUMBERS,
    "n": NUMBERS,
    "code": ("X", "x" * 65, "TIMEOUT"),
    "message": ("m", "x" * 1_500),
    "reason": ("r", "x" * 1_025),
    "name": ("ann", "x" * 129, "\x1b"),
    "policy": ("block", "drop_oldest", "disconnect", "x"),
    "patience": (0, 0.5, 2, 60, 61, -1),
    "tag": ("t", "x" * 65),
    "topic": TOPICS,
    "author": NODES,
    "epoch": EPOCHS,
    "seq": SEQS,
    "acked": SEQS,
    "from": SEQS,
    "to": SEQS,
    "invite": ("x", "0" * 64),
    "generation": (0, 1, 2, 3, 2**53, 2**53 + 1, -1, True),
    "joined": (True, False),
    "want": (True, False),
    "data": ("", "AAAA", "x", "A" * 400),
    "first": SEQS,
    "gossiped": SEQS,
    "subscription": ("t", "x" * 65),
    "had": ([], *([[node, EPOCHS[0], seq]] for node in NODES for seq in (1, 2, 2**53))),
    "anyway": (True, False),
}
TYPES: Final[dict[str, tuple[str, ...]]] = {
    "hub.register": ("name", "invite"),
    "call.requested": (
        *("requestId", "operationId", "input", "parentRequestId"),
        *("timeoutMs", "deadline", "all", "stream", "credit"),
    ),
    "call.responded": ("requestId", "output"),
    "call.completed": ("requestId",),
    "call.aborted": ("requestId", "reason"),
    "call.error": ("requestId", "code", "message"),
    "call.credit": ("requestId", "n"),
    "__subscribe": ("policy", "patience", "tag"),
    "__unsubscribe": (),
    "topic.pause": (),
    "topic.resume": (),
    "topic.repair": ("topic", "author", "epoch", "from", "to"),
    "topic.head": ("topic", "author", "epoch", "seq", "acked", "first", "gossiped"),
    "topic.swarm": ("topic", "generation", "joined", "want"),
    "topic.batch": ("topic", "data"),
    "topic.lost": ("topic", "author", "epoch", "from", "to"),
    "hub.error": ("code", "message"),
    "topic.x": (),
    "topic.last": ("topic", "subscription", "had", "anyway"),
}
REQUIRED: Final = {
    "requestId",
    "operationId",
    "topic",
    "epoch",
    "seq",
    "from",
    "to",
    "generation",
    "joined",
    "data",
    "subscription",
}
SWARM_STATE: Final = {
    "linked": True,
    "pin": True,
    "parent": NODES[1],
    "place": {"number": 1, "parent": NODES[1], "children": NODES[2:], "spares": NODES[:1]},
    "mode": "standby",
    "parent_ms": 5,
}
"""The optional fields of a member's ``topic.swarm``."""
GOSSIP_ADDRESSES: Final = (
    {"addrs": ["127.0.0.1:1"], "relays": [], "max": GossipConfig().message_bytes},
    {"addrs": [], "max": 512},
    {"addrs": ["no address"]},
)


class Peers:
    """Builds peers' messages from a script. ``legs`` holds the ids of the calls that each connection may answer."""

    def __init__(self, script: Script) -> None:
        self.script = script
        self.legs: dict[int, list[str]] = {}

    def message(self, conn: int, node_id: str) -> bytes:
        """Return the next frame that a peer sends: usually a well-formed message, and sometimes arbitrary bytes."""
        script, kind = self.script, self.script.byte()
        if kind < 8:
            return script.take(64)
        if kind < 96:
            return self._event(node_id)
        type = script.one(tuple(TYPES))
        detail = self._fields(TYPES[type])
        if type.startswith("call.") and self.legs.get(conn) and script.flag():
            detail["requestId"] = script.one(self.legs[conn][-8:])
        if type == "call.requested" and script.flag():
            detail |= {"input": {"by": node_id}, "identity": {"id": "forged"}}
        if type in ("__subscribe", "__unsubscribe", "topic.pause", "topic.resume"):
            detail["topics"] = script.many(3, lambda: script.one(TOPICS)) or script.one(ANY)
        if type == "__subscribe":
            detail["since"] = self._since()
            detail["last"] = bool(kind & 1)
        if type == "hub.register":
            detail["operations"] = [
                {"id": id, "kind": "subscription" if id == "watch" else script.one(KINDS)}
                for id in script.some(OPERATIONS[:4])
            ]
            if script.flag():
                choice = script.byte()
                detail["capabilities"] = GOSSIP_CAPABILITIES[: choice % 8 or None]  # mostly all of them
                detail["gossip"] = GOSSIP_ADDRESSES[max(0, choice - 253)]
        if type == "topic.swarm":
            detail |= {name: value for bit, (name, value) in enumerate(SWARM_STATE.items()) if kind >> bit & 1}
        return orjson.dumps({"type": type, "detail": detail if kind < 250 else script.one(ANY)})

    def _event(self, node_id: str) -> bytes:
        script, topic = self.script, self.script.one(TOPICS)
        detail = {"by": node_id} if script.flag() else script.one(ANY)
        if script.flag():
            publisher = node_id if script.byte() < 240 else script.one(NODES)
            return event(topic, detail, publisher, script.one(EPOCHS), script.one(SEQS))
        return orjson.dumps({"type": topic, "detail": detail})

    def _fields(self, names: tuple[str, ...]) -> dict[str, Any]:
        script, detail = self.script, dict[str, Any]()
        for name in names:
            choice = script.byte()
            if choice < 8:
                detail[name] = script.one(ANY)
            elif choice < 96 or name in REQUIRED:
                detail[name] = KEYS[name][choice % len(KEYS[name])]
        return detail

    def _since(self) -> Any:
        script = self.script
        form: Any = script.one((None, "start", 0, 3, "x", {}))
        if form != {}:
            return form
        return {topic: {node: [script.one(EPOCHS), script.one(SEQS)] for node in script.some(NODES)}
                for topic in script.some(TOPICS[:4])}  # fmt: skip


def event(topic: str, detail: Any, publisher: str, epoch: str, seq: int) -> bytes:
    """Encode an event with its publisher, epoch and sequence number."""
    return orjson.dumps({"type": topic, "detail": detail, "meta": {"author": publisher, "epoch": epoch, "seq": seq}})
