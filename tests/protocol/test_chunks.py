"""Splitting and reassembling large control messages: each chunk fits in a frame, and nothing is lost."""

from __future__ import annotations

from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from broker.protocol.chunks import MORE, ChunkAssembler, split_message
from broker.protocol.codec import decode, encode

SHORT = st.text(max_size=20)
DETAILS = st.fixed_dictionaries(
    {
        "base": st.integers(1, 9),
        "list": st.lists(SHORT, max_size=60),
        "other": st.lists(SHORT, max_size=10),
        "map": st.dictionaries(SHORT, st.integers(0, 9), max_size=60),
    }
)
CUT = ("list", "other", "map")


@pytest.mark.slow
@given(DETAILS, st.integers(256, 2_048))
def test_each_chunk_fits_and_reassembly_restores_the_message(detail: dict[str, Any], max_bytes: int) -> None:
    frames = split_message("x", detail, max_bytes, cut=CUT, first=MORE)
    assert all(len(frame) <= max_bytes for frame in frames)
    gathered = ChunkAssembler(1_000)
    *some, last = [gathered.add(decode(frame).detail) for frame in frames]
    assert not any(some)
    assert last == detail


@pytest.mark.slow
@given(DETAILS)
def test_a_message_that_fits_is_not_split(detail: dict[str, Any]) -> None:
    assert split_message("x", detail, 1 << 20, cut=CUT, first=MORE) == [encode("x", detail)]


@pytest.mark.slow
@given(DETAILS)
def test_a_message_that_can_never_fit_is_split_into_single_entries(detail: dict[str, Any]) -> None:
    frames = split_message("x", detail, 1, cut=CUT)
    assert all(sum(len(decode(frame).detail[key]) for key in CUT) <= 1 for frame in frames)


def test_the_rest_fields_apply_to_all_chunks_but_the_first() -> None:
    frames = split_message("x", {"list": ["a" * 20] * 50, "full": True}, 300, cut=("list",), rest={"full": False})
    assert [decode(frame).detail["full"] for frame in frames] == [True, *[False] * (len(frames) - 1)]
    assert len(frames) > 2


def test_reassembly_is_bounded() -> None:
    gathered = ChunkAssembler(10)
    assert gathered.add({"list": [1] * 6, **MORE}) is None
    with pytest.raises(ValueError, match="more than 10"):
        gathered.add({"list": [1] * 6, **MORE})
