"""Admission of incoming connections at a spoke, and the dispatch of each non-hub connection to one handler."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from random import Random
from typing import Any

import orjson
import pytest

from broker.protocol.wire import CloseCode
from broker.runtime.clock import SystemClock
from broker.spoke.link import connections as connections_module
from broker.spoke.link.connections import AdmissionCheck, HubAdmission, PeerConnections
from tests.rig import until

HUB, MEMBER = "a" * 64, "b" * 64


class Endpoint:
    """A fake endpoint with the methods that PeerConnections uses."""

    def __init__(self) -> None:
        self.ended: list[tuple[int, int]] = []
        self.dialled: list[int] = []

    def close_connection(self, conn: int, code: int, reason: str) -> None:
        self.ended.append((conn, code))

    def dial(self, token: int, *_args: Any, **_options: Any) -> None:
        self.dialled.append(token)


class RecordingHandler:
    """A connection handler that records its events."""

    def __init__(self) -> None:
        self.told: list[Any] = []

    def on_opened(self, conn: int, node_id: str, token: int) -> None:
        self.told.append(("opened", conn, node_id, token))

    def on_frames(self, conn: int, frames: list[bytes]) -> None:
        self.told.append(("frames", conn, frames))

    def on_drained(self, conn: int) -> None:
        self.told.append(("drained", conn))

    def on_closed(self, conn: int, code: int | None, reason: str, remote: bool) -> None:
        self.told.append(("closed", conn, code))

    def on_dial_failed(self, token: int, kind: str, code: int | None, message: str) -> None:
        self.told.append(("failed", token, kind))


def hello(**detail: Any) -> bytes:
    return orjson.dumps({"type": "hub.register", "detail": detail})


def with_admission(reason: AdmissionCheck = lambda _node_id, _said: None) -> tuple[Endpoint, PeerConnections]:
    endpoint = Endpoint()
    return endpoint, PeerConnections(lambda: endpoint, reason, SystemClock(), Random(1))


async def test_the_first_check_that_admits_decides_and_its_handler_gets_all_events() -> None:
    hub, members = RecordingHandler(), RecordingHandler()

    def member(node_id: str, said: Mapping[str, Any] | None) -> Any:
        return others.acceptor_for(members) if said is not None and "asks" in said and node_id == MEMBER else None

    endpoint, others = with_admission(lambda *who: hubs(*who) or member(*who))
    hubs = HubAdmission(b"1" * 32, (HUB.upper(),), others.acceptor_for(hub))
    others.on_incoming(1, HUB)
    assert hub.told == [("opened", 1, HUB, 0)], "a NodeId that was given needs no word"
    others.on_incoming(2, MEMBER)
    assert members.told == [], "a stranger so far"
    others.on_frames(2, [hello(asks=True), b"more"])
    others.on_drained(2)
    others.on_closed(2, 0, "", True)
    others.on_frames(2, [b"late"])
    assert members.told == [
        ("opened", 2, MEMBER, 0),
        ("frames", 2, [hello(asks=True), b"more"]),
        ("drained", 2),
        ("closed", 2, 0),
    ]
    others.on_incoming(3, MEMBER)
    others.on_frames(3, [hello(asks=True, invite=hubs.secret)])
    assert hub.told[1][:2] == ("opened", 3)
    assert endpoint.ended == []


@pytest.mark.parametrize("said", [b"nonsense", b'{"type":"topic.repair"}', hello(invite="guess"), hello(invite=7)])
async def test_a_peer_that_no_check_admits_is_closed(said: bytes) -> None:
    hub = RecordingHandler()
    endpoint, others = with_admission(HubAdmission(b"1" * 32, (), lambda *who: others.acceptor_for(hub)(*who)))
    others.on_incoming(1, MEMBER)
    others.on_frames(1, [said, b'{"type":"a"}'])
    assert (endpoint.ended, hub.told) == ([(1, CloseCode.NOT_ADMITTED)], [])


async def test_a_silent_peer_is_closed_after_a_timeout(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(connections_module, "FIRST_MESSAGE_TIMEOUT", 0.01)
    endpoint, others = with_admission()
    others.on_incoming(1, MEMBER)
    await until(lambda: endpoint.ended == [(1, CloseCode.NOT_ADMITTED)])
    others.on_incoming(2, MEMBER)
    others.on_closed(2, None, "", True)
    await asyncio.sleep(0.02)
    assert len(endpoint.ended) == 1, "it had gone by itself"


async def test_a_dialled_connection_reports_to_its_handler() -> None:
    one, other = RecordingHandler(), RecordingHandler()
    endpoint, others = with_admission()
    first = others.dial(one, MEMBER, [], timeout=1)
    second = others.dial(other, MEMBER, [], timeout=1)
    assert endpoint.dialled == [first, second]
    assert 0 not in (first, second)
    assert others.on_dialled(7, MEMBER, first)
    others.on_dial_failed(second, "unreachable", None, "")
    assert not others.on_dialled(8, MEMBER, second), "over"
    others.on_closed(7, None, "", False)
    assert one.told == [("opened", 7, MEMBER, first), ("closed", 7, None)]
    assert other.told == [("failed", second, "unreachable")]


def test_a_hub_that_is_no_node_id_is_refused() -> None:
    with pytest.raises(ValueError, match="not a NodeId"):
        HubAdmission(b"1" * 32, ("me",), lambda _conn, _node_id: None)
