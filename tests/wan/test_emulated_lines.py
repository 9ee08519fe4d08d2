"""The network of the emulated clock carries TCP, branches and calls over its lines, and has token buckets."""

import asyncio
import socket
from contextlib import AsyncExitStack, ExitStack, closing

import pytest

from benchmarks.fleet import Case
from benchmarks.thousand.deployment import POOL, LockstepDeployment
from benchmarks.thousand.lines import Bucket, Line, Nat
from benchmarks.thousand.lockstep import Lockstep, address
from broker.lab.namespace import Namespace
from broker.lab.wan import FIRST_SPOKE, HUB, RELAY

pytestmark = [pytest.mark.system, pytest.mark.timeout(120)]

SERVER = Line(0, 0, 2)
SHOP = Line(10, 0.4, 10, 5_000, nat=Nat.KEEPS_PORT, devices=2)
BRANCH = Line(10, 0.08, 10, 5_000, nat=Nat.KEEPS_PORT, carrier=1, is_branch=True)
ONE, OTHER = FIRST_SPOKE, FIRST_SPOKE + 1


@pytest.fixture
def network(tmp_path):
    with closing(Namespace(tmp_path)) as namespace:
        yield Lockstep(namespace, tick=8_000_000)


@pytest.fixture
def bind(network):
    with ExitStack() as cleanup:

        def bind(host, kind=socket.SOCK_DGRAM):
            opened = cleanup.enter_context(network.namespace.call(lambda: socket.socket(type=kind)))
            opened.bind((address(host), 5_000 + host))
            opened.settimeout(20)
            return opened

        yield bind


def test_tcp_is_counted_on_a_line_and_delays_its_other_packets(network, bind):
    network.prepare_tcp()
    network.connect(RELAY, SERVER)
    network.connect(ONE, SHOP)
    listener, client = bind(RELAY, socket.SOCK_STREAM), bind(ONE, socket.SOCK_STREAM)
    server, neighbour = bind(RELAY), bind(OTHER)
    listener.listen()
    client.connect(listener.getsockname())
    with listener.accept()[0] as accepted:
        began = network.now
        client.sendall(bytes(10_000))  # within the first window, so all of it enters the queue at once
        neighbour.sendto(b"behind", server.getsockname())
        assert server.recv(99) == b"behind"
        assert network.now - began >= 10_000 * 8 / (SHOP.up * 1e6)
        assert len(accepted.recv(10_000, socket.MSG_WAITALL)) == 10_000
        assert 10_000 < network.hosts[ONE].tcp_sent == network.hosts[RELAY].tcp_received < 11_000
    assert network.hosts[ONE].tcp_received > 0
    assert network.hosts[ONE].sent == network.hosts[OTHER].tcp_sent == 0


def test_branches_share_an_address_and_reach_each_other_over_their_lines(network, bind):
    network.connect(HUB, SERVER)
    for host in (ONE, OTHER):
        network.connect(host, BRANCH)
    hub, one, other = map(bind, (HUB, ONE, OTHER))

    began = network.now
    one.sendto(bytes(972), other.getsockname())
    assert other.recvfrom(999)[1] == one.getsockname()
    assert network.now - began >= 1_000 * 8 / (BRANCH.up * 1e6)
    assert network.hosts[ONE].sent == network.hosts[OTHER].received == 1_000

    for branch in (one, other):
        branch.sendto(b"out", hub.getsockname())
    (public,) = {hub.recvfrom(99)[1][0] for _ in range(2)}
    assert public not in (address(ONE), address(OTHER))


def test_the_customers_of_a_carrier_do_not_reach_each_other(network, bind):
    network.connect(HUB, SERVER)
    for host in (ONE, OTHER):
        network.connect(host, BRANCH._replace(is_branch=False))
    hub, one, other = map(bind, (HUB, ONE, OTHER))
    one.sendto(b"private", other.getsockname())
    one.sendto(b"later", hub.getsockname())
    other.sendto(b"out", hub.getsockname())
    sources = dict(hub.recvfrom(99) for _ in range(2))
    hub.sendto(b"reply", sources[b"out"])
    assert other.recv(99) == b"reply"


@pytest.mark.parametrize(
    ("line", "route"),
    [
        pytest.param(Line(8, 0.08, 2, 5_000, bucket=Bucket(20, 80, 0.8)), (ONE, HUB), id="up"),
        pytest.param(Line(0.08, 8, 2, 5_000, bucket=Bucket(20, 0.8, 80)), (HUB, ONE), id="down"),
    ],
)
async def test_a_token_bucket_passes_its_bytes_at_the_peak_rate_and_refills_to_its_size(network, bind, line, route):
    network.connect(HUB, SERVER)
    network.connect(ONE, line)
    sender, receiver = map(bind, route)

    def arrivals():
        """Send 40 packets of 1 kB. Each takes 0.1 s at the line's rate, and 0.01 s at its peak rate."""
        began = network.now
        for _ in range(40):
            sender.sendto(bytes(972), receiver.getsockname())
        return [network.now - began for _ in range(40) if receiver.recv(999)]

    new = arrivals()
    drained = arrivals()
    await network.sleep(5)  # the bucket is full after 2 s
    rested = arrivals()
    for times in (new, rested):
        assert 0.19 < times[19] < 1.2
        assert 1.99 < times[39] < 3
    assert drained[19] > 1.2


@pytest.mark.extended
async def test_a_slow_line_carries_its_connections_to_a_real_relay_and_its_calls_fail_without_it(network):
    async with AsyncExitStack() as cleanup, asyncio.TaskGroup() as group:
        watching = group.create_task(network.watch())
        lines = [SHOP, Line(50, 10, 10, nat=Nat.KEEPS_PORT)]
        case = Case("text", 3, "stream")
        lab = LockstepDeployment(network, cleanup, case, Line(0, 100, 2), lines, has_relay=True, has_calls=True)
        await lab.connect()
        await lab.start_calls()
        await network.sleep(6)
        for host in (ONE, POOL, HUB):
            assert min(network.hosts[host].tcp_sent, network.hosts[host].tcp_received) > 1_000
        calls = await lab.calls()
        assert calls["calls"] >= 3
        assert calls["failed_calls"] == 0
        assert calls["slowest_call"] >= 2 * SHOP.delay / 1_000

        network.hosts[network.hosts[ONE].router].up = 10  # bytes a second
        await network.sleep(2)
        await lab.stop_calls()
        assert (await lab.calls())["failed_calls"] >= 1
        watching.cancel()
