"""The entries of a signed gossip batch."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from broker.protocol.gossip.batches import Frame, split_runs


@pytest.mark.slow
@given(st.integers(1, 2**53), st.lists(st.binary(max_size=3) | st.just((900, b"hash")), max_size=8))
def test_a_batch_splits_into_runs_and_references(first: int, frames: list[Frame]) -> None:
    back: list[Frame] = []
    for seq, run in split_runs(first, frames):
        assert seq == first + len(back)
        back += run or [(900, b"hash")]
    assert back == frames
    lone = [frame if isinstance(frame, bytes) else None for frame in frames]
    assert sum(1 for _, run in split_runs(first, frames) if run) == sum(
        one is not None and (at == 0 or lone[at - 1] is None) for at, one in enumerate(lone)
    )
