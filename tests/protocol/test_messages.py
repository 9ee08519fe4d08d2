"""A control message is accepted whole or refused, and the refusal names the field."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from broker.errors import FrameError
from broker.protocol import messages as m
from broker.protocol.codec import decode

NODE, EPOCH = "a" * 64, "0" * 16
RANGE = {"topic": "t", "author": NODE, "epoch": EPOCH, "from": 1, "to": 4}
RIGHT = {
    m.HubError: {"code": "LIMIT", "message": "no room", "about": "t", "action": "publish"},
    m.SubscribeMessage: {
        "topics": ["t"],
        "policy": "block",
        "patience": 1,
        "since": 3,
        "again": True,
        "tag": "1",
        "settle": True,
        "last": True,
        "missing": [["t", NODE, EPOCH, 2]],
    },
    m.RepairedMessage: {"topic": "t", "author": "a", "epoch": "e", "from": 2, "to": 3, "after": ["b", "e", 1]},
    m.FollowsMessage: {"topic": "t", "after": ["b", "e", 1]},
    m.LastMessage: {"topic": "t", "subscription": "1", "had": [["b", "e", 1]], "anyway": True},
    m.UnsubscribeMessage: {"topics": ["t"], "stays": True},
    m.PauseMessage: {"topics": ["t"]},
    m.ResumeMessage: {"topics": ["t"], "tag": "1"},
    m.BeginMessage: {
        "at": [["t", NODE, EPOCH, 1, 0]],
        "mark": ["x", 1],
        "tag": "1",
        "asked": False,
        "more": True,
        "restored": False,
        "released": False,
        "unlisted": False,
    },
    m.HeadMessage: {"topic": "t", "author": NODE, "epoch": EPOCH, "seq": 0, "baseline": True},
    m.ProgressMessage: {"topic": "t", "epoch": EPOCH, "seq": 4, "first": 2, "acked": 3, "gossip": 1, "outbox": True},
    m.AckMessage: {"topic": "t", "epoch": EPOCH, "seq": 4, "storeless": True},
    m.FlushMessage: {"own": ["t"]},
    m.RepairMessage: RANGE,
    m.LostMessage: RANGE,
    m.PeerList: {"add": [NODE], "remove": [], "full": True},
    m.InvitationMessage: {"topic": "t", "generation": 1, "id": NODE, "bootstrap": [], "hubs": [NODE], "authors": []}
    | {"mode": "hub", "reserve": True},
    m.SwarmStateMessage: {
        "topic": "t",
        "generation": 0,
        "joined": False,
        "neighbours": 0,
        "want": True,
    }
    | {"linked": True, "pin": False},
    m.SignedBatch: {"topic": "t", "data": "AA==", "more": False},
}
WRONG = {
    m.SubscribeMessage: {"topics": [[], "t", [1], {"t": 1}], "tag": [1, "x" * 65]},
    m.BeginMessage: {"at": [7, [["t", NODE, EPOCH, 1]], [["t", NODE, EPOCH, 1, "2"]]], "mark": ["x", [1, 1]]},
    m.ProgressMessage: {"epoch": ["", EPOCH + "\n", "é" * 16], "seq": [-1, True, 1.0, "1", 2**53]},
    m.RepairMessage: {"from": [0, 5], "to": [2**53], "author": [1], "epoch": ["e" * 200]},
    m.PeerList: {"add": [[1], ["A" * 64]], "remove": ["x"]},
    m.InvitationMessage: {
        "topic": [None],
        "generation": ["1"],
        "id": ["short", "Z" * 64, 7],
        "bootstrap": [
            {"id": NODE},
            [{}],
            [{"id": NODE, "addrs": "127.0.0.1:1"}],
            [{"id": NODE, "addrs": [1]}],
            [{"id": NODE}] * 65,
        ],
        "hubs": [["x"], NODE],
        "authors": [[1]],
    },
}
JSON = st.recursive(
    st.none() | st.booleans() | st.integers(-(2**63), 2**64 - 1) | st.floats(-9, 9) | st.text(max_size=3),
    lambda inner: st.lists(inner, max_size=5) | st.dictionaries(st.text(max_size=2), inner, max_size=2),
    max_leaves=6,
)


@pytest.mark.parametrize("shape", RIGHT)
def test_a_message_round_trips_without_its_unknown_keys(shape):
    assert decode(shape.read({**RIGHT[shape], "later": 1}).frame()) == (shape.TYPE, RIGHT[shape], None)


@pytest.mark.parametrize(
    ("shape", "key", "value"),
    [(shape, key, value) for shape, keys in WRONG.items() for key, values in keys.items() for value in values],
)
def test_a_refusal_names_message_and_field(shape, key, value):
    with pytest.raises(FrameError, match=f"^{shape.TYPE}: .*{key}") as error:
        shape.read({**RIGHT[shape], key: value})
    assert error.value.close_code == 24


@pytest.mark.parametrize("detail", [None, 7, [], "x"])
def test_a_detail_is_an_object(detail):
    with pytest.raises(FrameError, match="detail must be an object"):
        m.PeerList.read(detail)


def test_too_many_patterns_are_over_a_limit():
    with pytest.raises(FrameError) as error:
        m.PauseMessage.read({"topics": ["t"] * (m.MAX_PATTERNS_PER_MESSAGE + 1)})
    assert error.value.close_code == 40


def test_an_invalid_lenient_field_gets_its_default():
    said = m.ProgressMessage.read({**RIGHT[m.ProgressMessage], "first": 0, "acked": "all", "gossip": None, "author": 1})
    assert said == m.ProgressMessage("t", EPOCH, 4, outbox=True)


@given(st.sampled_from([(shape, key) for shape in RIGHT for key in RIGHT[shape]]), JSON)
def test_any_value_is_refused_or_survives_being_passed_on(field, value):
    shape, key = field
    try:
        said = shape.read({**RIGHT[shape], key: value})
    except FrameError:
        return
    assert value is None or shape.read(decode(said.frame()).detail) == said
