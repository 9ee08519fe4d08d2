"""The call table's rules for providers at other hubs, in the cases that real hubs cannot be made to show reliably."""

from __future__ import annotations

from broker.protocol.calls.table import MAX_RETURNS
from broker.protocol.liveness import Liveness
from tests.protocol.calls.rig import ANN, BOB, LINK, SECOND_LINK, TableRig, completed, messages, offering, with_link


def test_two_links_to_one_hub_do_not_call_a_provider_twice():
    rig = with_link(with_link(TableRig()), SECOND_LINK, is_preferred=False)
    assert messages(rig.request(ANN, "1", "get", all=True)) == [(LINK, "call.requested")]
    rig.table.on_disconnected(LINK, rig.now)
    assert messages(rig.request(ANN, "2", "get", all=True)) == [(SECOND_LINK, "call.requested")]


def test_an_absent_link_fails_its_calls_in_both_directions_and_works_again_when_heard():
    rig = with_link(TableRig())
    rig.join(BOB, "put")
    rig.leg(ANN, "1", "watch")
    rig.table.on_requested(LINK, {}, {"requestId": "2", "operationId": "put"}, rig.now, 0, None, BOB)
    assert rig.table.on_liveness_changed(LINK, Liveness.SILENT, rig.now) == []
    assert sorted(messages(rig.table.on_liveness_changed(LINK, Liveness.ABSENT, rig.now))) == [
        *((ANN, "call.error"), (BOB, "call.aborted"), (LINK, "call.aborted"), (LINK, "call.error"))
    ]
    assert rig.empty()
    rig.table.on_liveness_changed(LINK, Liveness.RESPONSIVE, rig.now)
    assert messages(rig.request(ANN, "3", "get")) == [(LINK, "call.requested")]


def test_a_spoke_that_has_failed_over_is_not_awaited_at_its_former_hub():
    rig = with_link(TableRig(), id="id-bob", liveness=Liveness.SILENT)
    rig.join(BOB, "get")
    assert messages(rig.request(ANN, "1", "get", all=True)) == [(BOB, "call.requested")]


def test_a_timeout_that_the_other_hub_reports_first_still_lists_the_provider_as_missing():
    rig = with_link(TableRig())
    leg = rig.leg(ANN, "1", "get", all=True, timeoutMs=1_000)
    rig.now += 1
    assert rig.send(LINK, "error", leg, code="TIMEOUT", message="late") == []
    assert rig.table.tick(rig.now)[0] == completed(ANN, "1", missing=[{"id": "id-far", "name": None}])


def test_a_returned_call_keeps_its_deadline_and_credit_and_is_not_sent_for_ever():
    rig = with_link(TableRig())
    (sent,) = rig.request(ANN, "1", "watch", timeoutMs=10_000, credit=5)
    rig.send(ANN, "credit", "1", n=2)
    for number in range(1, MAX_RETURNS + 1):
        rig.now += 1
        (sent,) = rig.table.on_returned(LINK, sent.detail, rig.now)
        assert (sent.detail["timeoutMs"], sent.detail["credit"]) == (10_000 - 1_000 * number, 7)
    assert rig.table.on_returned(LINK, sent.detail, rig.now)[0].detail["details"] == {"retryable": True}
    assert rig.empty()


def test_a_resumed_call_goes_only_to_its_original_provider():
    rig = with_link(TableRig())
    rig.join(BOB, "get")
    (sent,) = rig.request(ANN, "1", "get", again={"id": "id-far", "connection": "c", "requestId": "1", "heard": 0})
    assert sent.peer == LINK
    assert messages(rig.table.on_returned(LINK, sent.detail, rig.now)) == [(ANN, "call.error")]


def test_a_missing_operation_is_retryable_for_15_seconds_after_its_last_provider_left():
    rig = TableRig()
    rig.join(ANN)
    rig.join(BOB, "get")
    rig.table.register(BOB, "id-bob", "bob", offering(), rig.now)
    assert "details" not in rig.request(ANN, "1", "put")[0].detail
    rig.now += 14.5
    assert rig.request(ANN, "1", "get")[0].detail["details"] == {"retryable": True}
    rig.now += 0.5
    assert "details" not in rig.request(ANN, "1", "get")[0].detail
