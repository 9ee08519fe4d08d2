"""Writes a fleet's past readings straight into a store, which is much faster than sending them to a hub."""

from __future__ import annotations

import hashlib
import math
import random
import secrets
import sqlite3
import time
from collections.abc import Iterator
from contextlib import closing
from functools import cache
from itertools import islice
from pathlib import Path
from typing import Any, NamedTuple

import orjson

from benchmarks.ordinary.client import random_text
from broker._gossip_ext import node_id
from broker.hub.store import BLOCK_OFFSETS, INCARNATION_RECORD, SequenceRow, StoredRun, TopicRow, WriteBatch, pack
from broker.hub.store.redis import RedisStore
from broker.hub.store.shared_log import LogChange
from broker.hub.store.sqlite import SqliteStore
from broker.hub.store.sqlite_format import SCHEMA

__all__ = [
    "DEEP_EVERY",
    "DEEP_TOPIC",
    "Batch",
    "History",
    "device_name",
    "device_secret",
    "moment",
    "payload",
    "reading",
]

BOOTS = 7
"""The runs of each device that a store holds: a week of daily reboots."""
DEEP_DEVICE = "deep"
DEEP_TOPIC = f"sales.{DEEP_DEVICE}"
DEEP_EVERY = 100
"""The other devices' readings for each one on `DEEP_TOPIC`. With a million of them, that topic has a whole week."""
BULK_SETTINGS = """
    PRAGMA auto_vacuum = INCREMENTAL;
    PRAGMA journal_mode = OFF;
    PRAGMA cache_size = -500000;
"""


def device_name(number: int) -> str:
    return f"kiosk-{number}"


def device_secret(name: str) -> bytes:
    return hashlib.sha256(name.encode()).digest()


def moment(number: int) -> float:
    """Return when in each period a device sends its reading, from 0 to 1."""
    return random.Random(number).random()


def reading(id: int) -> dict[str, Any]:
    return {"id": id, "text": random_text(id, 100)}


class Batch(NamedTuple):
    """What a device sends for one confirmation: a number of ``events``, with a number of ``readings`` in each."""

    events: int = 1
    readings: int = 1


SINGLE = Batch()


def payload(id: int, readings: int) -> dict[str, Any]:
    """Return the payload of an event that holds a number of ``readings``."""
    return reading(id) if readings == 1 else {"id": id, "readings": _readings(readings)}


@cache
def _readings(count: int) -> list[dict[str, Any]]:
    """Return the readings that all batches share, because drawing millions would take minutes."""
    return [reading(id) for id in range(count)]


class _Device:
    """A publisher of past readings. The id of each is its topic index."""

    def __init__(self, name: str, batch: Batch = SINGLE) -> None:
        self._topic = f"sales.{name}"
        self._batch = batch
        self._author = node_id(device_secret(name))
        self._index = 0
        self.reboot()

    def reboot(self) -> None:
        self._epoch = secrets.token_hex(8)
        self._seq = 0

    def publish(self, at: float, watermark: int, offset: int) -> StoredRun:
        origin = self._topic, self._index, self._author, self._epoch, self._seq + 1
        frames = [self._next_frame(at) for _ in range(self._batch.events)]
        offsets = range(offset, offset + len(frames))
        return StoredRun(*origin, len(frames), sum(map(len, frames)), watermark, at, 0.0, frames, offsets)

    def _next_frame(self, at: float) -> bytes:
        detail = payload(self._index, self._batch.readings)
        self._index += 1
        self._seq += 1
        meta = {"author": self._author, "epoch": self._epoch, "seq": self._seq, "ts": int(at * 1e3), "id": "0" * 32}
        return orjson.dumps({"type": self._topic, "detail": detail, "meta": meta})


class History:
    """``depth`` readings of each device, which arrived singly at ``rate`` a second until now.

    If the devices sent a ``batch`` at a time, every number of readings here is one of batches.

    Attributes:
        topics: The devices' topics, in the order in which they get their readings.
        began: The time of the oldest reading.
        size: The bytes on ``topics``, once they have been written.
    """

    def __init__(self, devices: int, depth: int, rate: float, batch: Batch = SINGLE) -> None:
        self._names = [device_name(number) for number in sorted(range(devices), key=moment)]
        self.topics = [f"sales.{name}" for name in self._names]
        self.depth = depth
        self.rate = rate
        self.batch = batch
        self.readings = devices * depth
        self.began = time.time() - self.readings / rate
        self.size = 0

    def _runs(self, *, has_deep_topic: bool = False) -> Iterator[StoredRun]:
        devices = [_Device(name, self.batch) for name in self._names]
        deep = _Device(DEEP_DEVICE)
        reboots = {self.depth * boot // BOOTS for boot in range(BOOTS)}
        self.size = 0
        for number in range(self.readings):
            turn, position = divmod(number, len(devices))
            if turn in reboots:
                devices[position].reboot()
            seconds = number / self.rate
            watermark = 2 + int(seconds)
            offset = (number + 1) * BLOCK_OFFSETS
            run = devices[position].publish(self.began + seconds, watermark, offset)
            self.size += run.size
            yield run
            if has_deep_topic and (number + 1) % DEEP_EVERY == 0:
                yield deep.publish(run.at, watermark, offset + 1)

    def write_sqlite(self, path: Path, *, has_deep_topic: bool = False) -> None:
        """Create an SQLite store. Its indexes grow with the rows, so their pages are spread through the file."""
        newest: dict[tuple[str, str, str], StoredRun] = {}
        sizes = dict.fromkeys([*self.topics, DEEP_TOPIC], 0)

        def rows() -> Iterator[tuple[Any, ...]]:
            for run in self._runs(has_deep_topic=has_deep_topic):
                newest[run.topic, run.publisher, run.epoch] = run
                sizes[run.topic] += run.size
                keys = run.offsets[0], run.topic, run.end, run.publisher, run.epoch, run.first
                yield *keys, run.events, run.size, run.watermark, run.at, bytearray(pack(run))

        path.touch(0o600)
        with closing(sqlite3.connect(path)) as db, db:
            db.executescript(BULK_SETTINGS + SCHEMA)
            db.executemany("INSERT INTO run VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?, ?, 0.0, '', ?)", rows())

        # Without this record, the hub would take the store for a restored backup.
        incarnation = {"life": secrets.token_hex(8), "number": 1, "forgot": -1, "eras": [[{}, -1]]}
        batch = WriteBatch(records={INCARNATION_RECORD: orjson.dumps(incarnation)})
        for key, run in newest.items():
            batch.sequences[key] = SequenceRow(1, run.last, 0, run.start, run.watermark)
            batch.topics[run.topic] = TopicRow(next=run.end, size=sizes[run.topic], last_offset=run.offsets[-1])
        with closing(SqliteStore(path)) as store:
            store.write(batch)

    def write_redis(self, url: str) -> None:
        """Fill an empty Redis, with one commit for the readings of each second."""
        runs = self._runs()
        with closing(RedisStore(url, hub="0" * 64)) as store:
            store.load()
            while some := list(islice(runs, math.ceil(self.rate))):
                placed = [run._replace(offsets=[block * BLOCK_OFFSETS]) for block, run in enumerate(some)]
                store.commit(LogChange(placed, at=some[-1].at))
