"""Turns a hub's changes into the steps of the scripts in redis_scripts.py, and their replies into updates."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Any

import orjson

from broker.hub.store import SequenceRow, StoredRun, TopicRow, pack
from broker.hub.store.log_history import TOMBSTONE_RECORDS
from broker.hub.store.redis_history import encode_slots, parse_topic
from broker.hub.store.redis_scripts import PREFIX
from broker.hub.store.shared_log import Era, LogChange, LogHead, LogSnapshot, LogUpdate
from broker.hub.store.topic_store import LOSS_RECORD
from broker.redis.server import Argument, Command

__all__ = [
    "commit_steps",
    "encode_era",
    "encode_topic",
    "flatten",
    "parse_eras",
    "parse_news",
    "place_runs",
    "position_in",
    "restore_steps",
]


def flatten(steps: Iterable[Command]) -> list[Argument]:
    """Return the arguments by which a script gets its steps."""
    return [word for step in steps for word in (len(step), *step)]


def commit_steps(change: LogChange, era: str) -> list[Command]:
    """Return the steps of a commit. ``era`` is the id for a new era, in case the rules differ from the log's."""
    dumps = orjson.dumps
    steps = list[Command]()
    if change.rules is not None:
        steps.append(("rules", era, dumps(change.rules, option=orjson.OPT_SORT_KEYS)))
    for run in change.runs:
        numbers = run.first, run.events, run.size, run.expires, run.offsets[-1]
        content = encode_slots(run), pack(run._replace(start=0) if run.start else run)
        steps.append(("add", run.topic, dumps(run[2:4]), *numbers, *content, int(run.topic in change.adopted)))
    steps += (("trim", topic, *trim) for topic, trim in change.trims.items())
    steps += (("removed", key[0], dumps(key[1:]), seq) for key, seq in change.removed.items())
    steps += (("forget", key[0], dumps(key[1:]), index) for key, index in change.forgotten.items())
    steps += (("expire", topic, *expiry) for topic, expiry in change.expiries.items())
    steps += (("delete", topic, *expected) for topic, expected in change.deletions.items())
    steps += (("gap", topic) for topic in change.gaps)
    steps += (("missed", topic) for topic in change.missed)
    steps += (("put", dumps(key), value or b"") for key, value in change.records.items())
    return [*steps, ("loss",)] if change.is_loss else steps


def restore_steps(snapshot: LogSnapshot, head: LogHead, eras: Sequence[Era]) -> list[Command]:
    """Return the steps that give the log a hub's state."""
    state = snapshot.state
    dumps = orjson.dumps
    records = state.records | ({LOSS_RECORD: dumps(snapshot.loss)} if snapshot.loss else {})
    fields = head._replace(lost=head.version + 1, lost_offset=head.offset + 1) if snapshot.loss else head
    commands: list[Command] = [("HSET", f"{PREFIX}:head", *one) for one in fields._asdict().items() if one[1]]
    commands += (("RPUSH", f"{PREFIX}:eras", encode_era(era)) for era in eras)
    for (topic, *key), row in state.sequences.items():
        commands.append(("HSET", f"{PREFIX}:sequences:{topic}", dumps(key), dumps(list(row))))
    for pair, value in records.items():
        commands.append(("HSET", f"{PREFIX}:records", dumps(pair), value))
        if pair[0] == TOMBSTONE_RECORDS:
            commands.append(("ZADD", f"{PREFIX}:tombstones", head.version, dumps(pair)))
    topics = (("topic", name, encode_topic(row, head.version)) for name, row in state.topics.items())
    return [("restore", head.version), *topics, *(("command", *one) for one in commands)]


def encode_topic(row: TopicRow, watermark: int) -> bytes:
    """Return a topic's entry in the hash ``topics``, given a watermark that no event of it follows."""
    return orjson.dumps([*row, watermark])


def encode_era(era: Era) -> bytes:
    rules = orjson.dumps(era.rules, option=orjson.OPT_SORT_KEYS)
    return b"%b %d %d %b" % (era.id.encode(), era.version, era.offset, rules)


def parse_eras(entries: Iterable[bytes]) -> list[Era]:
    fields = (entry.split(b" ", 3) for entry in entries)
    return [Era(id.decode(), int(version), int(offset), orjson.loads(rules)) for id, version, offset, rules in fields]


def position_in(news: Any) -> tuple[str, int]:
    """Return the log's era and version in a script's reply."""
    era, _, version, *_ = news[0]
    return era.decode(), int(version)


def parse_news(news: Any) -> LogUpdate:
    """Return the changes in a script's reply as an update, without events or eras."""
    (_, _, *numbers), text, _ = news
    head = LogHead._make(default if one is None else int(one) for one, default in zip(numbers, LogHead(), strict=True))
    update = LogUpdate(head, ())
    lines = iter(text.split(b"\n"))
    for name, value in zip(lines, lines, strict=False):
        topic, _, field = name[1:].partition(b" ")
        if name.startswith(b"t"):
            update.topics[topic.decode()] = parse_topic(value) if value else None
        elif name.startswith(b"r"):
            update.records[tuple(orjson.loads(field))] = value or None
        elif value:
            rows = update.sequences.setdefault(topic.decode(), {})
            rows[tuple(orjson.loads(field))] = SequenceRow._make(orjson.loads(value))
    return update


def place_runs(runs: Iterable[StoredRun], starts: bytes, base: int, watermark: int, at: float) -> list[StoredRun]:
    """Return the runs that a commit has added whole, with the places that it gave them."""
    placed = []
    for run, start in zip(runs, map(int, starts.split()), strict=True):
        if start >= 0:
            old = run.offsets
            offsets = range(base + old[0], base + old[-1] + 1) if type(old) is range else [base + one for one in old]
            placed.append(tuple.__new__(StoredRun, (run[0], start, *run[2:7], watermark, at, *run[9:11], offsets)))
    return placed
