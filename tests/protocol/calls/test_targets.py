"""The call table's rules for calls with a ``target``, in the cases that real hubs cannot be made to show reliably."""

from __future__ import annotations

import pytest

from broker.protocol.calls.remote import OffersMessage
from broker.protocol.liveness import Liveness
from tests.protocol.calls.rig import ANN, BOB, CARL, LINK, TableRig, code_of, messages, offering, with_link

FAR = "f" * 64


def test_the_newest_responsive_connection_of_a_node_id_gets_the_call():
    rig = with_link(TableRig(), id=FAR, name="k1")
    rig.table.register(BOB, FAR, "k1", offering("get"))
    rig.table.register(CARL, FAR, "tool", offering("put"))
    assert messages(rig.request(ANN, "1", "get", target="k1")) == [(BOB, "call.requested")]
    assert messages(rig.request(ANN, "2", "put", target="k1")) == [(CARL, "call.requested")]
    rig.table.on_liveness_changed(BOB, Liveness.SILENT, rig.now)
    assert messages(rig.request(ANN, "3", "get", target="k1")) == [(LINK, "call.requested")]


def test_an_absent_spoke_is_offline_and_still_makes_its_name_ambiguous():
    rig = with_link(TableRig(), id=FAR, name="bob", liveness=Liveness.ABSENT)
    offline = ("OPERATION_NOT_FOUND", {"reason": "offline", "retryable": True})
    assert code_of(rig.request(ANN, "1", "get", target="bob")) == offline
    rig.join(BOB, "get")
    assert code_of(rig.request(ANN, "2", "get", target="bob")) == ("VALIDATION_ERROR", {"reason": "ambiguous"})
    rig.table.on_disconnected(LINK, rig.now)
    assert messages(rig.request(ANN, "3", "get", target="bob")) == [(BOB, "call.requested")]


def test_a_spoke_that_registers_again_gives_up_its_former_name():
    rig = with_link(TableRig())
    rig.join(BOB, "get")
    rig.table.register(BOB, "id-bob", "robert", offering("put"))
    assert code_of(rig.request(ANN, "1", "put", target="bob"))[1] == {"reason": "unknown", "retryable": True}
    assert code_of(rig.request(ANN, "2", "get", target="robert"))[1] == {"reason": "not_offered", "retryable": False}


def test_a_returned_call_follows_its_target_to_another_hub():
    rig = with_link(TableRig(), id=FAR, name="k1")
    (sent,) = rig.request(ANN, "1", "get", target="k1")
    rig.join(BOB, "get")
    rig.table.register(CARL, FAR, "k1", offering("get"))
    rig.table.on_offers(LINK, OffersMessage(spoke=7, id=FAR, name="k1"), rig.now)
    assert messages(rig.table.on_returned(LINK, sent.detail, rig.now)) == [(CARL, "call.requested")]


def test_a_returned_call_does_not_go_to_another_provider():
    rig = with_link(TableRig(), name="k1")
    rig.join(BOB, "get")
    (sent,) = rig.request(ANN, "1", "get", target="k1")
    rig.table.on_offers(LINK, OffersMessage(spoke=7, gone=True), rig.now)
    rig.table.register(CARL, "id-carl", "k1", offering("get"))
    assert code_of(rig.table.on_returned(LINK, sent.detail, rig.now)) == ("EXECUTION_ERROR", {"retryable": True})
    assert rig.empty()


@pytest.mark.parametrize(
    "fields",
    [
        {"target": None},
        {"target": ""},
        {"target": ["bob"]},
        {"operationId": "hub.ls"},
        {"all": True},
        {"again": {"id": "id-bob", "connection": "c", "requestId": "1", "heard": 0}},
    ],
)
def test_an_invalid_request_is_refused(fields):
    rig = with_link(TableRig())
    rig.join(BOB, "get")
    assert code_of(rig.request(ANN, "1", "get", **{"target": "bob", **fields})) == ("VALIDATION_ERROR", None)
