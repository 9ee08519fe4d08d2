"""The caller, call table and callee state machines joined in memory: single calls, and streams at arbitrary speeds."""

from __future__ import annotations

import pytest
from hypothesis import settings

from broker.protocol.calls.caller import (
    CallFailed,
    CallResolved,
)
from tests.protocol.calls.streams_rig import ANN, Link, Streams


def test_a_call_through_a_hub() -> None:
    link = Link()
    link.send(ANN, "call.requested", link.caller.start("1", "get", {"x": 1}, 0.0, 3))
    link.quiet()
    (start,) = link.started
    assert (start.operation, start.input, start.identity, start.timeout) == ("get", {"x": 1}, {"id": ANN}, 3.0)
    link.at_bob(link.answering.respond(start.request_id, "yes"))
    link.quiet()
    assert link.heard == [CallResolved("1", "yes")]
    assert (len(link.table), len(link.caller), len(link.answering)) == (0, 0, 0)


def test_a_timeout_through_a_hub_comes_before_the_local_one() -> None:
    link = Link()
    link.send(ANN, "call.requested", link.caller.start("1", "get", None, 0.0, 3))
    link.quiet()
    due, local = link.table.next_deadline(), link.caller.next_deadline()
    assert due is not None
    assert local is not None
    assert due < local
    link.perform(link.table.tick(due))
    link.quiet()
    assert [effect.code for effect in link.heard if isinstance(effect, CallFailed)] == ["TIMEOUT"]
    assert link.cancelled == [link.started[0].request_id]
    assert len(link.answering) == 0


def test_a_subscription_called_once_stops() -> None:
    link = Link()
    link.send(ANN, "call.requested", link.caller.start("1", "watch", None, 0.0))
    link.quiet()
    (start,) = link.started
    assert start.window == 1
    link.at_bob(link.answering.send_item(start.request_id, "first") or [])
    assert link.answering.send_item(start.request_id, "second") is None
    link.quiet()
    assert link.heard == [CallResolved("1", "first")]
    assert link.cancelled == [start.request_id]


TestStreams = pytest.mark.slow(Streams.TestCase)
TestStreams.settings = settings(max_examples=200, stateful_step_count=40, deadline=None)
