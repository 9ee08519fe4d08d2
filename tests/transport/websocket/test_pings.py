"""Which end of a WebSocket pings, and when each notices a dead connection. Sockets are real, and clocks are manual."""

import asyncio

import pytest

from broker.protocol.codec import encode
from broker.transport.websocket import server
from broker.transport.websocket.framing import FRAGMENT_BYTES, MAX_CONTROL_FRAMES
from tests.clock import ManualClock
from tests.rig import until
from tests.transport.websocket.rig import a_client, a_server

STEP = 0.5
MESSAGE = encode("hub.pong", {})


class End:
    """One end of the connection, with a clock of its own."""

    def __init__(self, transport):
        (self.socket,) = transport.sockets
        self.transport = transport
        self.clock = transport.clock
        self.wire = self.socket.ws.underlying_transport
        self.timers_run = True
        self.closed_at = None

    def send(self):
        self.transport.send(self.socket.number, [MESSAGE])
        self.socket.flush()

    def step(self):
        self.clock.now += STEP
        if self.timers_run:
            self.clock.advance()
        if self.closed_at is None and self.wire.is_closing():
            self.closed_at = self.clock.now


class Link:
    def __init__(self, hub, spoke):
        self.hub = End(hub)
        self.spoke = End(spoke)
        self.round_trips = []
        """The seconds since the login at which the hub has had an answer to its ping."""
        self.began = hub.clock.now

    @property
    def age(self):
        return self.hub.clock.now - self.began

    async def run(self, seconds):
        stats = self.hub.socket.stats
        for _ in range(int(seconds / STEP)):
            stats.rtt = None
            self.hub.step()
            self.spoke.step()
            await deliver()
            if stats.rtt is not None:
                self.round_trips.append(self.age)

    async def seconds_until_noticed(self, *, by):
        """Freeze the other end, and return how long ``by`` keeps the connection."""
        other = self.spoke if by is self.hub else self.hub
        other.wire.pause_reading()
        other.timers_run = False
        frozen_at = by.clock.now
        await self.run(45)
        return by.closed_at - frozen_at

    def is_open(self):
        return not (self.hub.wire.is_closing() or self.spoke.wire.is_closing())


async def deliver():
    """Let a frame and its answer cross loopback, which takes a turn of the event loop each."""
    for _ in range(4):
        await asyncio.sleep(0)


@pytest.fixture
async def link():
    async with a_server(clock=ManualClock()) as (hub, url):
        spoke = a_client(ManualClock())
        spoke.dial(1, hub.node_id, [url])
        await until(lambda: spoke.connections)
        link = Link(hub, spoke)
        spoke.send(link.spoke.socket.number, [encode("hub.register", {})])
        link.spoke.socket.flush()
        await until(lambda: link.spoke.socket.logged_in)
        await deliver()
        yield link
        spoke.close()
        hub.close()


async def test_the_hub_pings_an_idle_spoke_only_to_renew_the_round_trip_time(link):
    await link.run(700)
    assert link.round_trips == [20, 321, 641]
    assert link.is_open()


async def test_the_hub_pings_a_client_that_never_pings_as_a_browser(link):
    link.spoke.timers_run = False
    await link.run(100)
    assert link.round_trips == [20, 40, 60, 80, 100]


@pytest.mark.parametrize("sender", ["hub", "spoke"])
async def test_a_message_renews_the_round_trip_time(link, sender):
    await link.run(65)
    getattr(link, sender).send()
    await link.run(100)
    assert link.round_trips == [20, 81]


@pytest.mark.parametrize("age", [0, 19.5, 20, 60, 60.5, 61, 79.5, 320, 321])
@pytest.mark.parametrize("peer", ["spoke", "busy spoke", "browser"])
async def test_the_hub_notices_a_dead_peer_within_40_seconds(link, peer, age):
    link.spoke.timers_run = peer != "browser"
    await link.run(age)
    if peer == "busy spoke":
        link.spoke.send()
        link.spoke.socket.ping()
        await deliver()
    assert 20 <= await link.seconds_until_noticed(by=link.hub) <= 40


@pytest.mark.parametrize("age", [0, 19.5, 20, 60, 61, 79.5, 321])
@pytest.mark.parametrize("hub_always_pings", [False, True], ids=["this hub", "as earlier hubs"])
async def test_a_spoke_notices_a_dead_hub_within_40_seconds(link, monkeypatch, hub_always_pings, age):
    if hub_always_pings:
        monkeypatch.setattr(server, "ROUND_TRIP_SECONDS", 0)
    await link.run(age)
    assert 20 <= await link.seconds_until_noticed(by=link.spoke) <= 40


@pytest.mark.parametrize("age", [60, 70, 79.5, 319.5, 320.5])
async def test_a_connection_outlasts_an_outage_of_20_seconds(link, age):
    await link.run(age)
    link.hub.wire.pause_reading()
    link.spoke.wire.pause_reading()
    await link.run(20)
    link.hub.wire.resume_reading()
    link.spoke.wire.resume_reading()
    await deliver()
    await link.run(60)
    assert link.is_open()


async def test_a_spoke_whose_fragments_hold_up_its_pings_stays_although_the_hubs_pings_jitter(link):
    link.hub.timers_run = False
    await link.run(5)
    link.hub.wire.pause_reading()
    link.spoke.transport.send(link.spoke.socket.number, [b" " * 2 * FRAGMENT_BYTES])
    link.spoke.socket.flush()
    for seconds in (14.5, 21, 19, 21):  # just before and just after the spoke's own intervals end
        await link.run(seconds)
        link.hub.socket.ping()
        await deliver()
    assert link.is_open()
    assert 20 <= await link.seconds_until_noticed(by=link.spoke) <= 40


async def test_the_hub_takes_over_when_a_client_stops_pinging(link):
    await link.run(60)
    link.spoke.timers_run = False
    await link.run(60)
    assert link.round_trips == [20, 81, 100, 120]


async def test_the_limit_on_pings_applies_to_each_interval_although_the_hub_sends_none(link):
    async def ping_often():
        for _ in range(MAX_CONTROL_FRAMES * 2 // 3):
            link.spoke.socket.ping()
        await link.run(5)

    await link.run(25)
    for _ in range(3):
        await link.run(15)
        await ping_often()
    assert link.is_open()
    await ping_often()
    await until(lambda: link.hub.socket.ws.close_handshake)
    assert link.hub.socket.ws.close_handshake.sent.code == 1008
