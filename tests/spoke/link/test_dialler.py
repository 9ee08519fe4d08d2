"""Which hub a spoke dials, when, and for how long."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace

import pytest

from broker import Spoke, SpokeOptions
from broker import _gossip_ext as ext
from broker.discovery.routes import NetworkState
from broker.discovery.ticket_file import TicketFile
from broker.errors import Unreachable
from broker.protocol.dial_findings import ADDRESS_WORDING, Fact
from broker.protocol.ticket import Ticket
from broker.protocol.timeouts import StepTimeout
from broker.spoke.link.network import BoundTransport
from tests.rig import TIMEOUT, until
from tests.spoke.link.rig import hub_link

ONE, TWO = (Ticket(ext.node_id(bytes([number]) * 32), (f"127.0.0.1:{number}",)) for number in (1, 2))
BOTH = Ticket(ONE.node_id, ONE.addrs, others=(TWO,))
REGISTER = b'{"type":"hub.register","detail":{"operations":[]}}'


class FakeNetwork:
    """A transport whose dials the test answers, on a machine whose routes the test sets."""

    node_id = "0" * 64

    def __init__(self):
        self.dials, self.ended, self.readings = [], [], 0
        self.state = NetworkState(frozenset({"eth0"}), 0.0)
        self.progress = {}
        self.carried = self.bytes_per_check = self.checks = 0

    def start(self, ticket, file=None, **options):
        bound = BoundTransport(
            self, lambda: None, lambda _: None, read_network=self.read, dial_progress=self.progress.get
        )
        link = hub_link(Spoke(options=SpokeOptions(gossip=False, **options), network=lambda *_: bound))
        link.bind(ticket)
        link.start(ticket, file)
        return link

    def read(self, _addrs):
        self.readings += 1
        return self.state

    async def change(self, *routes, suspended=0.0):
        self.state, before = NetworkState(frozenset(routes), suspended), self.readings
        await until(lambda: self.readings > before + 2)

    async def dial_number(self, number):
        await until(lambda: len(self.dials) >= number)
        return self.dials[number - 1]

    def dial(self, token, node_id, _addrs, _relays, timeout):
        self.dials.append(SimpleNamespace(token=token, node_id=node_id, timeout=timeout))

    def send(self, *_):
        return True

    def close_connection(self, conn, _code, _reason):
        self.ended.append(conn)

    def stats(self, _conn):
        self.carried += self.bytes_per_check
        self.checks += 1
        return SimpleNamespace(path="relay", bytes_sent=self.carried, bytes_received=0)


async def test_a_slow_hub_may_answer_after_the_next_has_been_dialled(monkeypatch):
    monkeypatch.setattr("broker.spoke.link.dialler.FAILOVER_DELAY", 0.01)
    network = FakeNetwork()
    link = network.start(BOTH, backoff_first=0.01)
    first, second = await network.dial_number(1), await network.dial_number(2)
    await network.change("eth0")  # many rounds pass
    assert [(one.node_id, one.timeout) for one in network.dials] == [(ONE.node_id, 10.0), (TWO.node_id, 10.0)]
    link.opened(1, ONE.node_id, False, first.token)
    link.frames(1, [REGISTER])
    link.opened(2, TWO.node_id, False, second.token)
    assert (link.up, link.hub_node_id, network.ended) == (True, ONE.node_id, [2])
    await asyncio.sleep(0)
    link.closed(1, None, "gone", False)
    assert (await network.dial_number(3)).node_id == TWO.node_id, "the hub that was lost comes last"
    await link.close()


@pytest.mark.parametrize(("fact", "dials"), [("port_closed", 2), ("no_reply", 1)])
async def test_failover_follows_the_facts_of_a_dial_and_not_their_wording(monkeypatch, fact, dials):
    monkeypatch.setattr("broker.spoke.link.dialler.FAILOVER_DELAY", 1e6)
    monkeypatch.setattr("broker.discovery.routes.POLL_INTERVAL", 0.01)
    monkeypatch.setitem(ADDRESS_WORDING, Fact.PORT_CLOSED, "no reply")
    monkeypatch.setitem(ADDRESS_WORDING, Fact.NO_REPLY, "port closed")
    network = FakeNetwork()
    network.progress[ONE.node_id] = [("unanswered", "", ""), (fact, ONE.addrs[0], "")], False
    link = network.start(BOTH, dial_timeout=1e6)
    await network.dial_number(dials)
    await network.change("eth0")  # many polls pass
    assert [one.node_id for one in network.dials] == [ONE.node_id, TWO.node_id][:dials]
    await link.close()


@pytest.mark.slow
async def test_a_long_dial_gets_through_a_slow_link_and_delays_no_other_dial():
    network = FakeNetwork()
    link = network.start(ONE, dial_timeout=0.05, backoff_first=0.001)
    link.dial_failed((await network.dial_number(1)).token, "unreachable", None, "nobody")
    long, beside = await network.dial_number(2), await network.dial_number(3)
    assert (long.timeout, beside.timeout) == (30.0, 0.05)
    link.dial_failed(beside.token, "unreachable", None, "nobody")
    link.opened(1, ONE.node_id, False, long.token)
    link.frames(1, [REGISTER])
    assert link.up
    link.closed(1, None, "gone", False)
    await link.close()


async def test_only_a_new_route_or_sleep_ends_the_backoff():
    network = FakeNetwork()
    link = network.start(ONE, backoff_first=1e9, backoff_most=1e9)
    link.dial_failed((await network.dial_number(1)).token, "unreachable", None, "nobody")
    await network.change("eth0")
    await network.change()
    assert len(network.dials) == 1
    await network.change("eth0")
    stale = await network.dial_number(2)
    await network.change("eth0", suspended=60.0)
    fresh = await network.dial_number(3)
    link.dial_failed(stale.token, "unreachable", None, "nobody")
    link.opened(1, ONE.node_id, False, fresh.token)
    link.frames(1, [REGISTER])
    assert link.up
    readings = network.readings
    await asyncio.sleep(0.6)
    assert network.readings == readings, "a connected spoke does not poll"
    link.closed(1, None, "gone", False)
    await link.close()


@pytest.mark.parametrize("during", ["a dial", "the backoff"])
async def test_another_ticket_in_the_file_is_dialled_immediately(tmp_path, monkeypatch, during):
    monkeypatch.setattr("broker.spoke.link.dialler.POLL_INTERVAL", 0.001)
    monkeypatch.setattr("broker.discovery.routes.POLL_INTERVAL", 0.01)
    network, file = FakeNetwork(), tmp_path / "hub.ticket"
    file.write_text(ONE.encode())
    link = network.start(ONE, TicketFile(f"@{file}"), dial_timeout=1e6, backoff_first=1e9, backoff_most=1e9)
    first = await network.dial_number(1)
    if during == "the backoff":
        link.dial_failed(first.token, "unreachable", None, "nobody")
    for no_news in ("", f"{ONE.encode()}\n"):
        file.write_text(no_news)
        await network.change("eth0")  # many polls pass
    assert len(network.dials) == 1
    file.write_text(TWO.encode())
    assert (await network.dial_number(2)).node_id == TWO.node_id
    await link.close()


async def test_spokes_of_one_process_share_their_readings_of_the_network():
    network = FakeNetwork()
    links = [network.start(ONE, backoff_first=1e9, backoff_most=1e9) for _ in range(20)]
    await network.dial_number(20)
    assert network.readings < 10
    await links.pop(0).close()  # the one that began to read
    await network.change("eth0", "wlan0")
    await network.dial_number(20 + 19)
    for link in links:
        await link.close()


@pytest.mark.slow
async def test_a_registration_lasts_while_it_advances(monkeypatch):
    monkeypatch.setattr("broker.spoke.link.link.REGISTER_TIMEOUT", 0.01)
    network = FakeNetwork()
    network.bytes_per_check = 10_000
    link = network.start(ONE, backoff_first=1e9, backoff_most=1e9)
    link.opened(1, ONE.node_id, False, (await network.dial_number(1)).token)
    await until(lambda: network.checks > 5)
    assert network.ended == []
    network.bytes_per_check = 500
    await until(lambda: network.ended == [1])
    assert "sent no hub.register" in link.failure_summary()
    await link.close()


@pytest.mark.slow
async def test_only_the_default_timeout_starts_again_when_the_hub_answers():
    network = FakeNetwork()
    link = network.start(ONE)
    token = (await network.dial_number(1)).token
    hard, by_steps = (asyncio.create_task(link.wait_up(seconds)) for seconds in (1.0, StepTimeout(1.0)))
    await asyncio.sleep(0.5)
    link.opened(1, ONE.node_id, False, token)
    with pytest.raises(Unreachable):
        await hard
    await asyncio.sleep(0.1)
    assert not by_steps.done()
    with pytest.raises(Unreachable):
        await asyncio.wait_for(by_steps, TIMEOUT)
    link.closed(1, None, "gone", False)
    await link.close()
