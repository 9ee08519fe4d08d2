"""The makers of patches, without a hub. Segments are scaled down, so that small files have many."""

import zlib
from io import BytesIO
from random import Random

import pytest

from broker import _gossip_ext as ext
from broker.hub.exchange import makers
from broker.protocol.exchange.segments import MAGIC, Segment
from tests.hub.exchange.rig import SEGMENT, scale_down, transfer_of
from tests.spoke.files.rig import STEP, content

SIZE = 1_000_000
OLD = content(1, SIZE)
NOISE = content(2, SIZE)


@pytest.fixture(autouse=True)
def small_segments(monkeypatch):
    scale_down(monkeypatch)


def extract(data, extents):
    return b"".join(data[one.offset : one.end] for one in extents)


class Making:
    """Runs a maker to its end, while the new file arrives in so many ``portions``."""

    def __init__(self, old, new, *, portions=1, base_step=STEP):
        self.old = old
        self.new = new
        self.patch = b""
        self.old_reads = []
        self.new_reads = []
        self.verdicts = []
        """The verdict after each portion."""
        self._maker = maker = makers.choose_maker(transfer_of(old, base_step), transfer_of(new))
        for portion in range(1, portions + 1):
            arrived = len(new) * portion // portions
            while maker.verdict not in ("made", "useless") and (turn := maker.next_turn(arrived)):
                self.patch += self._run(turn, arrived)
            self.verdicts.append(maker.verdict)

    def _run(self, turn, arrived):
        data = None
        while True:
            try:
                read = turn.send(data)
            except StopIteration as end:
                return end.value
            is_old = read.file is self._maker.base
            assert all(one.end <= (len(self.old) if is_old else arrived) for one in read.extents)
            data = extract(self.old if is_old else self.new, read.extents)
            (self.old_reads if is_old else self.new_reads).append(len(data))

    def applied(self):
        patch = BytesIO(self.patch)
        assert patch.read(len(MAGIC)) == MAGIC
        result = b""
        while patch.tell() < len(self.patch):
            segment = Segment.read(patch.read, len(self.old), len(self.new) - len(result))
            base = extract(self.old, segment.extents)
            result += ext.decompress(segment.frame, segment.size, base) if segment.frame else base
        return result


def shuffled(data, size):
    parts = [data[at : at + size] for at in range(0, len(data), size)]
    Random(0).shuffle(parts)
    return b"".join(parts)


UPDATES = {
    "overwritten": OLD[:500_000] + NOISE[:5_000] + OLD[505_000:],
    "shifted": b"abc" + OLD,
    "shuffled": shuffled(OLD, 7_777),
    "cut": OLD[:700_001],
    "doubled": OLD + OLD,
    "zeros first": bytes(SIZE) + OLD,
}


@pytest.mark.parametrize("name", UPDATES)
def test_a_patch_is_small_and_needs_little_of_either_file_at_once(name):
    making = Making(OLD, UPDATES[name], portions=20)
    assert making.applied() == UPDATES[name]
    assert len(making.patch) < SIZE / 50
    assert making.verdicts == ["likely"] * 19 + ["made"]
    assert max(making.new_reads) <= SEGMENT
    assert max(making.old_reads) <= 2 * SEGMENT


def test_a_segment_that_resembles_all_of_the_old_file_reads_only_its_limit():
    making = Making(OLD, shuffled(OLD, 500)[:SEGMENT] + OLD)
    assert max(making.old_reads) == 2 * SEGMENT


@pytest.mark.parametrize("seed", range(20))
def test_a_patch_is_right_and_the_same_however_the_file_arrives(seed):
    rng = Random(seed)
    old = OLD[: rng.randrange(100_000, 200_000)]
    new = bytearray(old)
    for _ in range(rng.randrange(1, 8)):
        at = rng.randrange(len(new))
        new[at : at + rng.randrange(5_000)] = rng.choice([NOISE, bytes(5_000), old])[: rng.randrange(5_000)]
    step = rng.choice([STEP, 777, 4_096])
    making = Making(old, bytes(new), base_step=step)
    assert making.applied() == new
    assert making.patch == Making(old, bytes(new), base_step=step, portions=rng.randrange(2, 50)).patch


def test_unchanged_blocks_are_not_read_twice():
    assert sum(Making(OLD, UPDATES["overwritten"]).old_reads) < 1.3 * SIZE


def test_a_patch_has_a_changed_record_that_ends_with_its_own_crc():
    """The block around such a record has the same CRC whatever the record holds."""

    def with_record(record):
        return OLD[:500_100] + record + zlib.crc32(record).to_bytes(4, "little") + OLD[500_100:]

    old, new = with_record(b"price=10"), with_record(b"price=25")
    assert zlib.crc32(old) == zlib.crc32(new)
    assert transfer_of(Making(old, new).applied()) == transfer_of(new)


def test_a_change_in_every_row_of_a_table_gets_a_patch():
    new = bytearray(OLD)
    new[::40] = NOISE[::40]
    assert Making(OLD, bytes(new)).verdicts == ["made"]


def test_another_file_is_given_up_after_samples():
    making = Making(OLD, NOISE)
    assert making.verdicts == ["useless"]
    assert sum(making.new_reads) < SIZE / 10


@pytest.mark.parametrize("zeros", [0, 10])
def test_another_file_is_unlikely_soon_after_its_content_begins(zeros):
    padding = bytes(zeros * SIZE // 10)
    verdicts = Making(padding + OLD, padding + NOISE, portions=zeros + 10).verdicts
    assert verdicts[: zeros + 2] == ["likely"] * zeros + ["unlikely"] * 2
    assert verdicts[-1] == "useless"


def test_a_patch_that_saves_a_fifth_is_useless():
    assert Making(OLD, OLD[:200_000] + NOISE[200_000:]).verdicts == ["useless"]


def test_a_short_new_beginning_leaves_a_patch_likely():
    assert "unlikely" not in Making(OLD, NOISE[:30_000] + OLD[30_000:], portions=100).verdicts


def test_a_patch_is_likely_again_after_a_long_new_beginning():
    verdicts = Making(OLD, NOISE[:200_000] + OLD[200_000:], portions=5).verdicts
    assert verdicts == ["unlikely", "likely", "likely", "likely", "made"]


def test_a_sparse_file_gets_a_patch_although_its_only_sample_with_content_is_new():
    old = OLD[:30_000] + bytes(SIZE)
    new = old[:24_000] + NOISE[:6_000] + old[30_000:]
    assert Making(old, new, portions=2).verdicts == ["unlikely", "made"]


def test_a_small_file_gets_a_single_frame_and_is_not_misled_by_zeros(monkeypatch):
    monkeypatch.setattr(makers, "MAX_BASE_BYTES", 2 * SIZE)
    monkeypatch.setattr(makers, "MAX_SEGMENT_BYTES", 2 * SIZE)
    making = Making(OLD, UPDATES["zeros first"], portions=2)
    assert making.patch == ext.compress(making.new, OLD)
    assert making.verdicts == ["likely", "made"]


@pytest.mark.parametrize(
    ("old", "new", "step"),
    [
        pytest.param(b"", NOISE, STEP, id="empty base"),
        pytest.param(OLD[:100_000], b"", STEP, id="empty file"),
        pytest.param(OLD, OLD[:50_000], STEP, id="much smaller file"),
        pytest.param(OLD, NOISE, 100_000, id="huge pieces"),
    ],
)
def test_some_pairs_have_no_maker(monkeypatch, old, new, step):
    monkeypatch.setattr(makers, "MAX_PATCHED_BYTES", SIZE - 1)
    assert makers.choose_maker(transfer_of(old, step), transfer_of(new)) is None
