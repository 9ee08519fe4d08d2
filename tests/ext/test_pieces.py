"""The extension's functions for many pieces of a file."""

from base64 import b64encode
from random import Random

import pytest

from broker import _gossip_ext as ext
from broker.protocol.exchange.messages import hash_piece

STEP = 1_000
PIECES = [Random(0).randbytes(STEP), bytes(STEP), b"last" * 30, b""]


def test_hashes_are_those_of_the_protocol():
    assert ext.hash_pieces(7, PIECES) == b"".join(hash_piece(index, one) for index, one in enumerate(PIECES, 7))


def test_base64_is_decoded_only_in_its_canonical_form():
    assert ext.decode_pieces([*(b64encode(one).decode() for one in PIECES), "AAAA\n", "é"]) == [*PIECES, None, None]


def test_joined_pieces_are_split_within_their_limits():
    packed = ext.pack_pieces(PIECES)
    body = b"".join(packed)
    assert ext.unpack_pieces(body, STEP, 4) == list(zip(PIECES, packed, strict=True))
    assert ext.unpack_pieces(body, STEP, 3) is None
    assert ext.unpack_pieces(body[:-1], STEP, 4) is None
    assert ext.unpack_pieces(packed[1], STEP - 1, 4) is None


def test_damaged_pieces_stay_within_the_limits():
    rng = Random(1)
    accepted = 0
    for _ in range(3_000):
        body = bytearray(b"".join(ext.pack_pieces(rng.choices(PIECES[1:], k=3))))
        body[rng.randrange(len(body))] = rng.randrange(256)
        if pieces := ext.unpack_pieces(bytes(body), STEP, 3):
            accepted += 1
            assert b"".join(frame for _, frame in pieces) == body
            assert all(len(data) <= STEP for data, _ in pieces)
    assert 0 < accepted < 3_000


def test_fingerprints_do_not_depend_on_the_place_and_are_few():
    data = Random(2).randbytes(200_000)
    found = ext.fingerprints(data, 10)
    assert 140 < len(found) < 240
    assert len(set(found) ^ set(ext.fingerprints(b"shifted" + data, 10))) <= 2
    assert all(len(ext.fingerprints(bytes([byte]) * 10_000, 4)) <= 1 for byte in range(256))
    with pytest.raises(ValueError, match="at most 24"):
        ext.fingerprints(data, 64)
