"""A spoke's reaction to a stalled hub connection, with a fake endpoint that reports its stream's progress."""

from __future__ import annotations

import orjson

from broker.protocol.stall import POLL_INTERVAL, PROBE_PADDING, Progress
from broker.spoke.link.health import HealthWatch
from broker.spoke.link.link import Link
from tests.spoke.link.link_rig import TICKET, FakeEndpoint, link_to_a_hub
from tests.spoke.link.rig import listener_of, poll_for_stall

STALL_TIMEOUT = 6.0
HELLO = b'{"type": "hub.register", "detail": {"operations": []}}'


class Unacknowledged(FakeEndpoint):
    """A fake endpoint that receives packets, but no acknowledgement of its stream."""

    count = 0

    def progress(self, conn: int) -> Progress:
        self.count += 1
        return Progress(awaits_acknowledgement=True, packets=self.count, packet_acks=self.count)


class Stuck:
    def __init__(self) -> None:
        self.endpoint = Unacknowledged()
        self.link: Link = link_to_a_hub(self.endpoint, idle_timeout=STALL_TIMEOUT)
        self.link.frames(1, [HELLO])
        (self.watch,) = (one for one in listener_of(self.link).components if isinstance(one, HealthWatch))
        self.now = 0.0
        self.endpoint.sent.clear()
        poll_for_stall(self.watch, self.now)

    def run(self, seconds: float) -> None:
        end = self.now + seconds
        while self.now < end:
            self.now += POLL_INTERVAL
            poll_for_stall(self.watch, self.now)


async def test_a_stalled_connection_is_probed_and_then_closed() -> None:
    stuck = Stuck()
    stuck.run(STALL_TIMEOUT / 2)
    (probe,) = stuck.endpoint.sent
    assert (orjson.loads(probe)["detail"]["operationId"], stuck.link.up) == ("hub.topics", True)
    assert len(probe) > len(PROBE_PADDING)
    stuck.run(STALL_TIMEOUT / 2)
    assert (stuck.endpoint.ended, stuck.link.up, stuck.link.conn) == ([(1, 0)], False, None)
    assert "the connection stalled" in str(stuck.link.failure_summary())


async def test_a_full_send_queue_does_not_hide_a_stall() -> None:
    stuck = Stuck()
    stuck.endpoint.room = False
    stuck.run(STALL_TIMEOUT)
    assert (stuck.endpoint.sent, stuck.endpoint.ended) == ([], [(1, 0)])


async def test_a_new_connection_resets_the_detection() -> None:
    stuck = Stuck()
    stuck.run(STALL_TIMEOUT - POLL_INTERVAL)
    stuck.link.closed(1, None, "gone", True)
    stuck.link.opened(2, TICKET.node_id, True, 0)
    stuck.link.frames(2, [HELLO])
    stuck.run(STALL_TIMEOUT - POLL_INTERVAL)
    assert (stuck.link.conn, stuck.endpoint.ended) == (2, [])
