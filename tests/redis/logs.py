"""Writes to the log in Redis as another hub would, and plants keys that only an earlier release or damage would."""

import time
from contextlib import closing

import orjson

from broker.hub.store import SequenceRow, StoredRun, pack
from broker.hub.store.blocks import assign_offsets
from broker.hub.store.redis import RedisStore
from broker.hub.store.redis_history import encode_slots, log_member
from broker.hub.store.redis_scripts import LEASE_KEY
from broker.hub.store.shared_log import LogChange
from broker.protocol.codec import encode
from tests.hub.store.contract import ALL, EPOCH, batch_of

NO_HUB = " nobody"
"""A lease token without a NodeId. It keeps a hub from leading, and is not taken for another cluster's."""


def leader(server):
    """Return the NodeId of the hub that holds the lease, or an empty string."""
    return (server.client.get(LEASE_KEY) or b"").decode().partition(" ")[0]


def appending(*runs, **more):
    """Return the change that appends some runs in this order."""
    numbered = [one._replace(offsets=range(1000 * at, 1000 * at + one.events)) for at, one in enumerate(runs)]
    return LogChange(assign_offsets(numbered, 0)[0] if runs else [], time.time(), **more)


def frames(runs):
    return [frame for one in runs for frame in one.frames]


def stored_frames(store, topic="t"):
    found, index = [], 0
    while runs := store.read(topic, index, ALL):
        found, index = found + frames(runs), runs[-1].end
    return found


def event(topic, publisher, seq, *, ago=0.0):
    """Return a run of one event, whose detail is its number and whose ttl is an hour."""
    frame = encode(topic, seq, {"author": publisher, "epoch": EPOCH, "seq": seq, "ttl": 3600})
    at = time.time() - ago
    return StoredRun(topic, 0, publisher, EPOCH, seq, 1, len(frame), 1, at, at + 3600, [frame], [0])


def commit_elsewhere(server, *changes):
    """Commit changes as a hub that stops without forwarding anything."""
    with closing(RedisStore(server.url, hub="elsewhere")) as store:
        store.load()
        for change in changes:
            store.commit(change)


def plant(server, prefix, batch, *, has_offsets=True):
    """Write a batch's runs, rows and records as they are."""
    with server.client.pipeline() as pipe:
        for one in batch.runs:
            member = b"%b%020d %d" % (orjson.dumps([one.publisher, one.epoch]), one.last, one.end)
            fields = {"run": orjson.dumps(one[1:10]), "index": member, "frames": pack(one)}
            if has_offsets:
                fields["slots"] = encode_slots(one)
                pipe.zadd(f"{prefix}:log", {log_member(one): one.offsets[-1]})
            pipe.xadd(f"{prefix}:runs:{one.topic}", fields, id=f"{one.end}-0")
            pipe.zadd(f"{prefix}:index:{one.topic}", {member: 0})
        for name, row in batch.topics.items():
            pipe.hset(f"{prefix}:topics", name, orjson.dumps([*row, 1] if has_offsets else row[:6]))
        for (topic, *key), row in batch.sequences.items():
            pipe.hset(f"{prefix}:sequences:{topic}", orjson.dumps(key), orjson.dumps(list(row)))
        for key, value in batch.records.items():
            pipe.hset(f"{prefix}:records", orjson.dumps(key), value)
        pipe.execute()


def write_history(server, hub, runs, *, topics=(), sequences=(), records=()):
    """Write a hub's own history, in format 1."""
    batch = batch_of(*runs, records={key: orjson.dumps(value) for key, value in dict(records).items()})
    batch.topics |= dict(topics)
    batch.sequences = {(one.topic, *one[2:4]): SequenceRow(1, one.last, 0, one.end - 1, one.watermark) for one in runs}
    batch.sequences |= dict(sequences)
    plant(server, f"broker:hub:{hub}", batch, has_offsets=False)
    server.client.hset(f"broker:hub:{hub}:head", mapping={"format": 1, "life": 1, "commit": 1})
    server.client.sadd("broker:hubs", hub)
