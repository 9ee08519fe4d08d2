"""Batches of events, signed or forged, and swarms that carry them."""

from __future__ import annotations

from base64 import b64encode
from collections.abc import Iterator
from contextlib import contextmanager
from typing import NamedTuple

from broker import _gossip_ext as ext
from broker.monitoring.swarms import BAD_BATCH_REASONS
from broker.protocol.codec import encode
from broker.protocol.gossip.batches import Frame
from broker.protocol.topics.publication import Publication, PublicationLimits
from tests.ext.pair import Node, node, wait_until
from tests.ext.swarms import ID, introduce_peers, join

TOPIC = "plant.line-3.temperature"
EPOCH = "0123456789abcdef"
AUTHOR, HUB, OTHER = (bytes([number]) * 32 for number in (1, 2, 3))
MAX_SEQ = (1 << 53) - 1
MESSAGE = encode("files.image", {"note": "." * 250, "data": b64encode(bytes(23_040)).decode()})


def link(nodes, swarms, parents, spares=()):
    """Assign each node the parent with this index, and wait until all have exactly their links."""
    ids, expected = [node.node_id for node in nodes], []
    for index, (swarm, parent) in enumerate(zip(swarms, parents, strict=True)):
        above = None if parent is None else ids[parent]
        children = [ids[child] for child, its in enumerate(parents) if its == index]
        beside = [ids[other] for other in spares if index in spares and other != index]
        swarm.assign(above, children, beside, 10.0)
        expected.append({above, *children, *beside} - {None})
    wait_until(lambda: [set(swarm.neighbours()) for swarm in swarms] == expected)


class Event(NamedTuple):
    """An event as Python should receive it, and its encoding in one of a batch's three forms."""

    message: Frame
    item: bytes


def u(size: int, number: int) -> bytes:
    return number.to_bytes(size, "big")


def raw(message: bytes) -> Event:
    return Event(message, u(1, 0) + u(4, len(message)) + message)


def templated(message: bytes, seq: int, topic: str = TOPIC) -> Event:
    before = b'{"type":"%s","detail":' % topic.encode()
    between = b',"meta":{"author":"%s","epoch":"%s","seq":%d' % (ext.node_id(AUTHOR).encode(), EPOCH.encode(), seq)
    rest, tail = message.rsplit(between, 1)
    assert rest.startswith(before)
    detail = rest.removeprefix(before)
    return Event(message, u(1, 1) + u(4, len(detail)) + detail + u(2, len(tail)) + tail)


def publication(first: int = 1) -> Publication:
    limits = PublicationLimits(unacked_events=1 << 60, unacked_bytes=1 << 30)
    author = Publication(TOPIC, ext.node_id(AUTHOR), EPOCH, limits)
    author.next_seq = first
    return author


def batch(
    *events: Event, first: int = 1, topic: str = TOPIC, signer: bytes = AUTHOR, kind: int = 0, author: bytes = AUTHOR
) -> bytes:
    keys = bytes.fromhex(ext.node_id(signer)) + bytes.fromhex(ext.node_id(author))
    numbers = bytes.fromhex(EPOCH) + u(8, first) + u(8, 1_790_000_000_000)
    name = topic.encode()
    items = b"".join(event.item for event in events)
    body = u(1, 1) + u(1, kind) + keys + numbers + bytes(32) + u(1, len(name)) + name + u(2, len(events)) + items
    return signed(body, signer)


def signed(body: bytes, signer: bytes = AUTHOR) -> bytes:
    return body + ext.sign(signer, b"iroh-broker batch v1\0" + body)


HONEST = ext.node_id(AUTHOR)


@contextmanager
def swarm_with_forger() -> Iterator[tuple[Node, ext.Swarm, ext.Swarm]]:
    """Yield an honest node, its swarm, and the forger's swarm."""
    options = {"accept": True, "open": True, "gossip_message_bytes": 65_536}
    with node(**options) as a, node(secret=OTHER, **options) as forger:
        introduce_peers([a, forger])
        at_a, at_forger = join([a, forger], TOPIC, ID)
        yield a, at_a, at_forger


def valid_batch(first: int, count: int = 3) -> bytes:
    """Build a valid batch of the honest publisher."""
    author = publication(first)
    return batch(*(templated(author.publish(seq), seq) for seq in range(first, first + count)), first=first)


def delivered(a: Node, at_a: ext.Swarm) -> list[int]:
    """Return the sequence numbers delivered from the honest publisher, in order of arrival."""
    a.collect(0)
    batches = [item for item in a.items if item[0] == ext.BATCH and item[1] == at_a.id]
    assert {item[2] for item in batches} <= {HONEST}
    return [seq for item in batches for seq in range(item[4], item[4] + len(item[5]))]


def assert_rejected(a: Node, at_a: ext.Swarm, forger: ext.Swarm, message: bytes, counter: str) -> None:
    """Broadcast a message, and assert that only this fault counter rises and nothing is delivered."""
    before, had = at_a.counters(), delivered(a, at_a)
    forger.relay(message)
    wait_until(lambda: at_a.counters()[counter] == before[counter] + 1)
    after = at_a.counters()
    assert {name for name in BAD_BATCH_REASONS if after[name] != before[name]} == {counter}
    assert (after["batches_in"], delivered(a, at_a)) == (before["batches_in"], had)


UPLOAD = ext.compress_upload(MESSAGE)
