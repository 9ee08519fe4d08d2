"""A spoke's reaction to a stalled hub connection, with a fake endpoint that reports its paths' packet counts."""

from __future__ import annotations

from typing import Any

import orjson

from broker.protocol.stall import POLL_INTERVAL
from broker.spoke.link.link import Link
from broker.spoke.link.stall import StallWatch
from tests.spoke.link.rig import listener_of, poll_for_stall
from tests.spoke.link.test_link import TICKET, FakeEndpoint, link_to_a_hub

STALL_TIMEOUT = 6.0
HELLO = b'{"type": "hub.register", "detail": {"operations": []}}'


class Paths(FakeEndpoint):
    """A fake endpoint with an active direct path and a silent relay path."""

    count = 0

    def paths(self, conn: int) -> list[tuple[str, bool, int]]:
        self.count += 1
        return [("0", True, 7), ("1", False, self.count)] if conn in (1, 2) else []


class Stuck:
    def __init__(self) -> None:
        self.endpoint = Paths()
        self.link: Link = link_to_a_hub(self.endpoint, idle_timeout=STALL_TIMEOUT)
        self.link.frames(1, [HELLO])
        (self.watch,) = (one for one in listener_of(self.link).components if isinstance(one, StallWatch))
        self.now = 0.0
        self.endpoint.sent.clear()

    def run(self, seconds: float) -> None:
        end = self.now + seconds
        while self.now < end:
            self.now += POLL_INTERVAL
            poll_for_stall(self.watch, self.now)

    def asked(self) -> list[Any]:
        return [message["detail"] for message in map(orjson.loads, self.endpoint.sent)]

    def says(self, type: str, **detail: Any) -> None:
        self.link.frames(1, [orjson.dumps({"type": type, "detail": detail})])


async def test_an_unanswered_probe_disconnects() -> None:
    stuck = Stuck()
    stuck.run(STALL_TIMEOUT / 2 + 2 * POLL_INTERVAL)
    (question,) = stuck.asked()
    assert (question["operationId"], stuck.link.up) == ("hub.topics", True)
    stuck.says("call.responded", requestId="of another call", output=1)
    stuck.run(STALL_TIMEOUT / 2 + POLL_INTERVAL)
    assert (stuck.endpoint.ended, stuck.link.up, stuck.link.conn) == ([(1, 0)], False, None)
    assert "the connection stalled" in str(stuck.link.failure_summary())


async def test_any_reply_answers_the_probe() -> None:
    for type, rest in (("call.responded", {"output": []}), ("call.error", {"code": "OPERATION_NOT_FOUND"})):
        stuck = Stuck()
        stuck.run(STALL_TIMEOUT / 2 + 2 * POLL_INTERVAL)
        (question,) = stuck.asked()
        stuck.says(type, requestId=question["requestId"], **rest)
        stuck.run(STALL_TIMEOUT - 2 * POLL_INTERVAL)
        assert (stuck.endpoint.ended, len(stuck.asked())) == ([], 1)


async def test_a_probe_that_did_not_fit_the_queue_is_sent_again() -> None:
    stuck = Stuck()
    stuck.endpoint.room = False
    stuck.run(STALL_TIMEOUT)
    assert (stuck.asked(), stuck.endpoint.ended) == ([], [])
    stuck.endpoint.room = True
    stuck.run(2 * POLL_INTERVAL)
    (question,) = stuck.asked()
    stuck.says("call.responded", requestId=question["requestId"], output=[])
    stuck.run(STALL_TIMEOUT - 2 * POLL_INTERVAL)
    assert stuck.endpoint.ended == []


async def test_a_new_connection_resets_the_detection() -> None:
    stuck = Stuck()
    stuck.run(STALL_TIMEOUT / 2 + 2 * POLL_INTERVAL)
    stuck.link.closed(1, None, "gone", True)
    stuck.run(POLL_INTERVAL)
    stuck.link.opened(2, TICKET.node_id, True, 0)
    stuck.link.frames(2, [HELLO])
    stuck.run(STALL_TIMEOUT / 2 - 2 * POLL_INTERVAL)
    assert (stuck.link.conn, stuck.endpoint.ended) == (2, [])
