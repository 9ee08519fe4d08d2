"""Applying patches on a disk, including damaged ones."""

import struct
from concurrent.futures import Executor, Future
from contextlib import closing
from io import BytesIO
from random import Random

import pytest

from broker import _gossip_ext as ext
from broker.protocol.exchange.segments import (
    MAGIC,
    MAX_BASE_BYTES,
    MAX_EXTENTS,
    MAX_FRAME_BYTES,
    MAX_SEGMENT_BYTES,
    Extent,
    Segment,
)
from broker.spoke.files.patching import Patching
from broker.spoke.files.target import Target
from tests.hub.exchange.rig import transfer_of
from tests.spoke.files.rig import content

OLD = content(1, 3_000)
MIDDLE = OLD[2_000:] + b"new" + OLD[:500]
NEW = OLD[:1_000] + MIDDLE + bytes(700)
FILE = transfer_of(NEW)
NAME = f"{FILE.sha256}.patch"
SEGMENTS = [
    Segment(1_000, [Extent(0, 1_000)]),
    Segment(len(MIDDLE), [Extent(0, 500), Extent(2_000, 1_000)], ext.compress(MIDDLE, OLD[:500] + OLD[2_000:])),
    Segment(700, [], ext.compress(bytes(700))),
]
PATCHES = {"segments": MAGIC + b"".join(one.encode() for one in SEGMENTS), "frame": ext.compress(NEW, OLD)}


@pytest.fixture
def target(tmp_path):
    (tmp_path / "file").write_bytes(OLD)
    with closing(Target(tmp_path / "file")) as target:
        target.open(to_write=True)
        target.refresh()
        yield target


def apply(target, patch):
    """Return the part that a patch gives, or None if it is rejected."""
    target.append(NAME, len(patch), patch, "")
    patching = Patching(target, FILE, target.sha256, NAME)
    while (is_applied := patching.step()) is None:
        assert not target.has(FILE)
    if not is_applied:
        return None
    with target.reader(FILE.sha256) as part:
        return part.read()


def test_the_encoding_is_as_documented():
    expected = "00000009 00000001 0001 0000000100000000 00000003 ff"
    assert Segment(9, [Extent(2**32, 3)], b"\xff").encode() == bytes.fromhex(expected)


@pytest.mark.parametrize("kind", PATCHES)
@pytest.mark.parametrize("part", [b"", NEW[:1_000], NEW[:1_500], NEW[:-1], bytes(1_700)], ids=len)
def test_a_part_is_continued_or_else_written_again(target, kind, part):
    target.append(FILE.sha256, FILE.size, part, "")
    assert apply(target, PATCHES[kind]) == NEW


class InlineExecutor(Executor):
    """An executor that runs each job in its caller's thread."""

    def submit(self, job):
        (future := Future()).set_result(job())
        return future


@pytest.fixture
def cheap_steps(monkeypatch):
    """Spare each step its new thread and its look at the free memory.

    They cost nothing beside a real segment. But a thousand tiny steps would wait for the scheduler thousands of times.
    """
    monkeypatch.setattr("broker.spoke.files.patching.ThreadPoolExecutor", lambda *_: InlineExecutor())
    monkeypatch.setattr("broker.spoke.files.patching.has_memory_for", lambda _: True)


@pytest.mark.usefixtures("cheap_steps")
@pytest.mark.parametrize("kind", PATCHES)
def test_a_damaged_patch_gives_the_right_file_or_leaves_nothing(target, kind):
    for seed in range(300):
        rng = Random(seed)
        patch = bytearray(PATCHES[kind])
        at = rng.randrange(len(patch))
        removed = rng.choice([0, 1, 1, 4, len(patch)])
        patch[at : at + removed] = rng.choice([b"", bytes(4), b"\xff" * 4, rng.randbytes(1), patch[:at]])
        result = apply(target, bytes(patch))
        assert result == NEW or (result is None and not target.parts), seed
        target.discard(FILE.sha256)


def test_a_single_frame_for_large_files_is_rejected(target, monkeypatch):
    monkeypatch.setattr("broker.spoke.files.patching.MAX_PATCHED_BYTES", len(NEW) - 1)
    assert apply(target, PATCHES["frame"]) is None


@pytest.mark.parametrize(
    ("encoded", "missing"),
    [
        pytest.param(Segment(0, [], b"x").encode(), 9, id="no progress"),
        pytest.param(Segment(10, [], b"x").encode(), 9, id="beyond the new file"),
        pytest.param(Segment(MAX_SEGMENT_BYTES + 1, [], b"x").encode(), 2**32, id="size"),
        pytest.param(struct.pack("!IIH", 1, MAX_FRAME_BYTES + 1, 0), 9, id="frame"),
        pytest.param(Segment(1, [Extent(0, 1)] * (MAX_EXTENTS + 1), b"x").encode(), 9, id="extents"),
        pytest.param(Segment(1, [Extent(2**32, 1)], b"x").encode(), 9, id="beyond the old file"),
        pytest.param(Segment(1, [Extent(0, MAX_BASE_BYTES), Extent(0, 1)], b"x").encode(), 9, id="base"),
        pytest.param(Segment(1, [Extent(0, 2)]).encode(), 9, id="copy"),
    ],
)
def test_a_segment_beyond_a_limit_is_rejected(encoded, missing):
    with pytest.raises(ValueError, match="a segment"):
        Segment.read(BytesIO(encoded).read, 2**32, missing)
