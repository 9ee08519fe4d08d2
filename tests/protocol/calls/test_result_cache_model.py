"""Calls and streams on a connection that is cut at any point in either direction, and then resumed: each call runs once
and every item arrives once and in order, or the caller is told that the result is unknown."""

from __future__ import annotations

from typing import Any

import pytest
from hypothesis import settings

from broker.protocol.calls import result_cache as module
from broker.protocol.calls.result_cache import FRAME_OVERHEAD_BYTES
from tests.protocol.calls.result_cache_model_rig import Calling

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("most_bytes", [1_000_000, 4 * FRAME_OVERHEAD_BYTES])
@pytest.mark.parametrize("bound", [2, 3])
def test_a_call_runs_once_and_a_stream_goes_on_wherever_the_connection_is_cut(
    monkeypatch: pytest.MonkeyPatch, bound: int, most_bytes: int
) -> None:
    monkeypatch.setattr(module, "MAX_FINISHED_CALLS", bound)
    monkeypatch.setattr(module, "MAX_BYTES", most_bytes)
    case: Any = Calling.TestCase
    case.settings = settings(max_examples=100, stateful_step_count=50, deadline=None)
    case("runTest").runTest()
