"""The fuzz target for the packets and messages of a file's exchange."""

from __future__ import annotations

from contextlib import suppress
from random import Random
from typing import Any

from broker.errors import FrameError
from broker.protocol.codec import decode
from broker.protocol.exchange import messages as m
from broker.protocol.exchange.download import Unpacked, WrongPiece
from broker.protocol.exchange.machine import HubExchange, ReceiverExchange
from broker.protocol.exchange.peer import MAX_TURNS, Peer
from broker.protocol.exchange.upload import Uploader
from tests.fuzz.script import MAX_STEPS, Script

ALLOWANCE = 20
ID = "0" * 64
TRANSFER = dict(sha256=ID, size=9, step=1, author="a", epoch="e", first=1, oldest=1, state="finished")  # noqa: C408
FIELDS = {"number": 1, "topic": "t", "is_on": True, "transfer": TRANSFER, "state": "ready", "data": "AAAA"}
VALUES: Any = (None, -1, 2**63, 0.5, True, "", "é", ID, [ID], {}, [[{"id": ID}, "parent"]], TRANSFER | {"step": 0})


class _Sink:
    def __init__(self, have: int) -> None:
        self.have = have

    def room(self) -> float:
        return m.SPAN

    def unpack(self, first: int, body: bytes) -> list[Unpacked]:
        return [Unpacked(one, one, m.hash_piece(index, one)) for index, one in enumerate(body.split(), first)]

    def write(self, pieces: dict[int, Unpacked]) -> None:
        for index, piece in pieces.items():
            assert piece.data == b"%d" % index
            self.have ^= 1 << index


def exchange(data: bytes) -> None:
    """Check that a node writes only right pieces and stays within its bounds, whatever its peers send."""
    script, uploads, now = Script(data), list[int](), 0.0

    def upload(peer: Peer, run: range) -> None:
        uploads.extend(run)
        peer.send(peer.data_packet(run, []))

    with suppress(FrameError):
        assert m.wrap_binary(*m.unwrap_binary(data))[1:] == data[1:]
    _check_message(script)
    is_hub, count = script.flag(), script.one((1, 8, 2 * m.SPAN))
    sink = _Sink(script.byte() % (1 << count))
    uploader = Uploader(count, upload, Random(0).random, now, is_hub=is_hub, allowance=ALLOWANCE)
    node: Any = HubExchange(uploader) if is_hub else ReceiverExchange(uploader, sink, sink.have, now)
    hashes = b"".join(m.hash_piece(index, b"%d" % index) for index in range(node.start, min(count, 40)))
    roles: Any = ["remote"] * 3 if is_hub else ["remote", "parent", "child"]
    peers = [Peer(m.Packet.decode, role, 0.1, m.MAX_RUN) for role in roles]
    if is_hub:
        node.publish(hashes, now)
    else:
        node.roles = roles
        node.add(hub := Peer(m.Packet.decode, "hub", 0.1), now)
        node.receive(hub, m.Packet(m.Kind.HASHES, node.start, hashes).encode(), now)
    for _ in range(MAX_STEPS):
        if not script:
            break
        if (peer := script.one(peers)) not in node.peers:
            node.add(peer, now)
        try:
            node.receive(peer, _packet(script, count), now)
        except (FrameError, WrongPiece):
            node.remove(peer, now)
            peers[peers.index(peer)] = Peer(peer.send, peer.role, 0.1)
        node.tick(now := now + script.one((0, 0.1, 5)))
        assert len(uploads) <= ALLOWANCE
        assert all(node.have >> index & 1 for index in uploads)
        assert is_hub or node.have == sink.have
        assert peer.turns <= MAX_TURNS


def _packet(script: Script, count: int) -> bytes:
    def index() -> int:
        return script.one((*range(10), count - 1, count, m.SPAN, 2**32 - 1))

    def run() -> range:
        first = index() % 2**24
        return range(first, first + script.one((1, 1, 2, m.MAX_RUN, m.MAX_RUN + 1)))

    if (kind := script.number(0, 7)) == 7:
        return script.take(200)
    start, clock = index(), script.one((0, 1, -9e12, 9e12))
    right = b" ".join(b"%d" % one for one in range(start, start + script.one((1, 2, m.MAX_RUN))))
    body = right if script.flag() else script.take(2) * script.one((1, 64, 65))
    return m.Packet(kind, start, body, tuple(script.many(2, run)), script.number(0, 5), clock).encode()


def _check_message(script: Script) -> None:
    schema: Any = script.one(
        (m.FollowMessage, m.JoinMessage, m.LeaveMessage, m.ContentMessage, m.NeighboursMessage, m.PacketMessage)
    )
    try:
        message = schema.read(FIELDS | {script.one(list(schema.__annotations__)): script.one(VALUES)})
    except FrameError:
        return
    assert schema.read(decode(message.frame()).detail) == message
    if schema is m.PacketMessage:
        with suppress(FrameError):
            m.Packet.decode(message.unwrap())
