"""A topic finds the index of an old watermark exactly, in little memory."""

import pickle
import random
from itertools import accumulate

import pytest

from broker.protocol.topics.ring import Ring
from broker.protocol.topics.watermark_table import MAX_WATERMARKS


@pytest.mark.parametrize("steps", [(2, 3, 4), (2, 10_000, 2**32)])
def test_compressed_watermarks_keep_their_indexes(steps):
    ring, numbers = Ring(capacity_events=1), list(accumulate(random.Random(0).choices(steps, k=2 * MAX_WATERMARKS)))
    for seq, number in enumerate(numbers, 1):
        ring.append("a", "e", seq, b"x")
        ring.add_watermark(number)
    for index, number in list(enumerate(numbers, 1))[-MAX_WATERMARKS:]:
        assert [ring.index_after_watermark(number + offset) for offset in (-1, 0, 1)] == [index - 1, index, index]
    assert ring.index_after_watermark(numbers[100]) == 0
    assert len(pickle.dumps(ring.watermarks)) < 3 * MAX_WATERMARKS
