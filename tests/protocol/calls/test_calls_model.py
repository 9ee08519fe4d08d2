"""The hub's call table with arbitrary JSON, and against a stateful model in which several peers act at random."""

from __future__ import annotations

from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from broker.errors import FrameError
from broker.protocol.calls.table import HUB
from tests.protocol.calls.calls_model_rig import VERBS, CallTableMachine
from tests.protocol.calls.rig import ANN, BOB, CARL, NOW_MS, TableRig

pytestmark = pytest.mark.slow

# Any JSON

json = st.recursive(
    st.none() | st.booleans() | st.integers() | st.floats() | st.text(max_size=9),
    lambda inner: st.lists(inner, max_size=4) | st.dictionaries(st.text(max_size=9), inner, max_size=4),
    max_leaves=8,
)
values = json | st.sampled_from(["get", "watch", "put", "hub.ls", "1", "w", "r", *(f"leg-{n}" for n in range(1, 9))])
keys = ["operationId", "input", "parentRequestId", "deadline", "timeoutMs", "identity", "all", "stream", "credit", "n"]
keys += ["output", "code", "message", "details", "reason", "from", "missing"]
details = json | st.builds(
    lambda rest, request_id: {**rest, "requestId": request_id},
    st.dictionaries(st.sampled_from(keys), values),
    values,
)


@settings(max_examples=400)
@given(st.lists(st.tuples(st.sampled_from(VERBS), st.sampled_from([HUB, ANN, BOB, CARL]), details), max_size=8))
def test_any_json_gives_effects_or_one_frame_error(said: list[tuple[str, int, Any]]) -> None:
    talk = TableRig(slack=2)
    talk.join(HUB, "hub.ls")
    talk.join(ANN, "get")
    talk.join(BOB, "get", "put", "watch")
    talk.request(ANN, "1", "get")
    talk.request(ANN, "w", "watch", credit=2)
    talk.request(BOB, "r", "get", all=True)
    codes: set[int] = set()
    for verb, peer, detail in said:
        try:
            if verb == "requested":
                talk.table.on_requested(peer, {}, detail, talk.now, NOW_MS)
            else:
                getattr(talk.table, f"on_{verb}")(peer, detail, talk.now)
        except FrameError as error:
            codes.add(error.close_code)
    assert codes <= {24}
    for peer in (ANN, BOB, HUB):
        talk.table.on_disconnected(peer, talk.now)
    assert talk.empty()
    assert talk.table.next_deadline() is None
    assert talk.table.operations() == []


# The stateful model


TestEverything = CallTableMachine.TestCase
TestEverything.settings = settings(max_examples=300, stateful_step_count=40, deadline=None)
