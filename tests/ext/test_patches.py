"""The extension's Zstandard functions."""

import random

import pytest

from broker._gossip_ext import compress, decompress


@pytest.mark.parametrize("data", [b"", b"a", b"text " * 1000], ids=len)
def test_data_comes_back(data):
    assert decompress(compress(data), len(data)) == data


def test_a_patch_finds_bytes_that_moved_far():
    old = random.Random(0).randbytes(12_000_000)
    new = old[6_000_000:] + b"inserted" + old[:6_000_000]
    patch = compress(new, old)
    assert len(patch) < len(new) / 1000
    assert decompress(patch, len(new), old) == new


@pytest.mark.parametrize("data", [b"not zstd", compress(bytes(101)), compress(bytes(100))[:-1]], ids=len)
def test_invalid_or_oversized_data_is_refused(data):
    with pytest.raises(ValueError, match="zstd"):
        decompress(data, 100)
