"""A broken connection or a subscribe costs the hub as much work in a large fleet as in a small one."""

import pytest

from broker.config import HubConfig
from broker.protocol.codec import encode
from tests.clock import ManualClock
from tests.counting import functions_in
from tests.fuzz.endpoint import FakeEndpoint, FakeGroup
from tests.fuzz.hub import router_on


def calls_for_the_last_break(devices, patterns):
    """Give each device a topic of its own and one for all, and break their connections one after the other."""
    endpoint, clock = FakeEndpoint(), ManualClock()
    router = router_on(endpoint, HubConfig(open=True, http=""), clock)

    def cut(conn):
        endpoint.disconnect(conn)
        router.closed(conn, None, "timed out", False)
        router.batch_done(1)

    try:
        for conn in range(1, devices + 1):
            meta = {"author": f"{conn:064x}", "epoch": "0" * 16, "seq": 1}
            endpoint.opened(conn, meta["author"])
            router.opened(conn, meta["author"], True, 0)
            topics = ["all", *(f"device.{conn}.{number}.>" for number in range(patterns))]
            router.frames(conn, [encode("__subscribe", {"topics": topics}), encode(f"device.{conn}.0.a", 1, meta)])
            router.batch_done(1)
        router.frames(devices, [encode("all", 1, meta)])
        router.batch_done(1)
        clock.advance(0.01)
        for conn in range(1, devices):
            cut(conn)
        calls = functions_in(lambda: cut(devices))
        assert len(router.reservations) == devices
        return calls
    finally:
        router.stop()


@pytest.mark.parametrize("patterns", [1, 20])
async def test_a_broken_connection_does_not_visit_other_devices_or_their_topics(patterns):
    assert calls_for_the_last_break(50, patterns) == calls_for_the_last_break(5, patterns)


async def test_a_subscribe_does_not_visit_the_members_of_a_busy_topic(monkeypatch):
    endpoint, clock, visited = FakeEndpoint(), ManualClock(), []
    router = router_on(endpoint, HubConfig(open=True, http=""), clock)
    monkeypatch.setattr(FakeGroup, "members", lambda group: visited.extend(group.conns) or list(group.conns))
    register = encode("hub.register", {"name": "a", "operations": [], "protocol": 1, "capabilities": ["topic.begin"]})
    try:
        for conn in range(1, 51):
            endpoint.opened(conn, f"{conn:064x}")
            router.opened(conn, f"{conn:064x}", True, 0)
            router.frames(conn, [register, encode("__subscribe", {"topics": ["all"], "tag": "1"})])
            router.frames(1, [encode("all", 1, {"author": f"{1:064x}", "epoch": "0" * 16, "seq": conn})])
            router.batch_done(2)
        assert len(visited) == 0
        router.watermarks.broadcast(swarms=False, idle=False)
        assert len(visited) == 50
    finally:
        router.stop()
