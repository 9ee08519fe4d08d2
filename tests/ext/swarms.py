"""Helpers for tests of gossip swarms on loopback."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from itertools import groupby
from typing import Any

from broker import _gossip_ext as ext
from broker.protocol.gossip.batches import Frame
from tests.ext.pair import TIMEOUT, Node, hub, wait_until

MESSAGE_BYTES = 4096
MAX_EVENT_BYTES = 8 * 1024 * 1024
"""The largest event that travels in chunks (gossip_ext/src/wire/chunk.rs)."""
EPOCH = f"{7:016x}"
TOPIC = "orders.created"
ID = b"\x07" * 32

Swarms = list[ext.Swarm]


@contextmanager
def peers(count: int, message_bytes: int = MESSAGE_BYTES, **options: Any) -> Iterator[list[Node]]:
    """Yield endpoints that know each other's addresses and admit each other for gossip."""
    with ExitStack() as stack:
        nodes = [stack.enter_context(hub(gossip_message_bytes=message_bytes, **options)) for _ in range(count)]
        introduce_peers(nodes)
        yield nodes


def introduce_peers(nodes: Sequence[Node]) -> None:
    for one in nodes:
        for other in nodes:
            if one is not other:
                one.endpoint.admit_peers([other.node_id])
                one.endpoint.learn(other.node_id, other.endpoint.addrs())


def join_through(node: Node, peers: Sequence[str], topic: str = TOPIC, id_: bytes = ID, **options: Any) -> ext.Swarm:
    """Join a swarm through these members, as a spoke without a hub does. With none, wait for others to join."""
    swarm = node.endpoint.join(topic, id_, **options)
    swarm.unassign()
    swarm.join_peers(peers)
    return swarm


def join(nodes: Sequence[Node], topic: str = TOPIC, id_: bytes = ID, **options: Any) -> Swarms:
    """Join every node to the swarm through the first, and wait until each has a neighbour."""
    swarms = [
        join_through(node, [nodes[0].node_id] if index else [], topic, id_, **options)
        for index, node in enumerate(nodes)
    ]
    wait_until(lambda: all(swarm.neighbours() for swarm in swarms))
    return swarms


def event(author: str, seq: int, detail: Any = "x", *, topic: str = TOPIC, epoch: str = EPOCH) -> bytes:
    message = {"type": topic, "detail": detail, "meta": {"author": author, "epoch": epoch, "seq": seq}}
    return json.dumps(message, separators=(",", ":")).encode()


def sized(author: str, seq: int, size: int) -> bytes:
    """Return an event of exactly ``size`` bytes, spaced so that a batch cannot omit any of its fields."""
    message = {"type": TOPIC, "detail": "", "meta": {"author": author, "epoch": EPOCH, "seq": seq}}
    message["detail"] = "x" * (size - len(json.dumps(message)))
    return json.dumps(message).encode()


def events(author: str, first: int, count: int, detail: Any = "x") -> list[bytes]:
    return [event(author, seq, detail) for seq in range(first, first + count)]


def reference_to(frame: bytes) -> Frame:
    """Return the size and hash by which a batch refers to an event that it does not hold."""
    return len(frame), ext.event_hash(frame)


def compressed(message: bytes, size: int | None = None) -> bytes:
    """Build a compressed message that states this ``size``, with a Zstandard block for each run of equal bytes."""
    frame = b"\x28\xb5\x2f\xfd\x00\x38"  # the magic number, no flags, and a window of 128 KiB
    for byte, run in groupby(message):
        frame += (len(list(run)) << 3 | 2).to_bytes(3, "little") + bytes([byte])
    last_block = b"\x01\x00\x00"
    return b"\x01\x03" + (len(message) if size is None else size).to_bytes(4, "big") + frame + last_block


def publish(node: Node, swarm: ext.Swarm, first: int, frames: Sequence[bytes]) -> None:
    """Publish the frames in steps, waiting whenever the queue is full."""
    step = 100
    for start in range(0, len(frames), step):
        while not swarm.publish(EPOCH, first + start, frames[start : start + step]):
            node.wait(ext.SWARM_DRAINED, conn=swarm.id)


def receive_events(node: Node, swarm: ext.Swarm, last: int, author: str | None = None) -> dict[int, Frame]:
    """Wait for ``last`` events, and return them by sequence number. Asserts that there are no duplicates."""
    got: dict[int, Frame] = {}
    while len(got) < last:
        item = node.wait(ext.BATCH, ext.HUB_BATCH, conn=swarm.id)
        assert author in (None, item[2])
        assert item[3] == EPOCH
        for seq, frame in enumerate(item[5], item[4]):
            assert seq not in got
            got[seq] = frame
    return got


def wait_for_neighbour(node: Node, swarm: ext.Swarm, peer: str, up: bool, timeout: float = 20.0) -> None:
    """Wait for the NEIGHBOUR item that reports this peer as up or down."""
    while True:
        item = node.wait(ext.NEIGHBOUR, conn=swarm.id, timeout=timeout)
        if item[2:] == (peer, up):
            return


def dial_until(swarm: ext.Swarm, peer: str, condition: Callable[[], object]) -> None:
    """Ask to join a peer until a condition holds. A request is lost if it meets a connection that is being closed."""
    for _ in range(int(TIMEOUT)):
        swarm.join_peers([peer])
        with suppress(AssertionError):
            return wait_until(condition, 1.0)
    raise AssertionError(f"the condition did not become true; the neighbours are {swarm.neighbours()}")
