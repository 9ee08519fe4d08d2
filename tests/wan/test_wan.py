"""Each setting of the emulated network acts on real sockets, and the network leaves nothing behind."""

import os
import select
import socket
import subprocess
import sys
import threading
import time
from contextlib import ExitStack

import psutil
import pytest

from broker.lab.wan import HUB, MAX_SPOKE_HOSTS, RELAY, Firewall, Wan, address, spoke_hosts

pytestmark = pytest.mark.system

A, B, C = spoke_hosts(3)
PORT = 5000
UDP_SEGMENT = 103  # from linux/udp.h
HEADERS = 28  # IPv4 and UDP
PACKET = bytes(1250 - HEADERS)  # 10,000 bits on the wire


class Hosts:
    """One UDP socket for each host that a test uses."""

    def __init__(self, wan, stack):
        self.wan, self._stack, self._sockets = wan, stack, {}

    def __getitem__(self, host):
        if host not in self._sockets:
            self._sockets[host] = opened = self._stack.enter_context(self.wan.open_socket(host, port=PORT))
            opened.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4 << 20)
            opened.settimeout(10)
        return self._sockets[host]

    def send(self, source, target, payloads):
        destination = self[target].getsockname()
        for payload in payloads:
            self[source].sendto(payload, destination)

    def receive(self, host, count):
        return [self[host].recv(2048) for _ in range(count)]

    def reaches(self, source, target):
        """Send one packet, and wait until it has arrived or the router has counted it as blocked."""
        meter = self.wan.meter()
        self.send(source, target, [b"probe"])
        until(lambda: meter(source).blocked or select.select([self[target]], [], [], 0)[0])
        return not meter(source).blocked and self.receive(target, 1) == [b"probe"]


def until(condition):
    deadline = time.monotonic() + 10
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.005)


@pytest.fixture
def wan(tmp_path):
    with Wan(tmp_path) as wan:
        wan.configure([HUB, RELAY, A, B, C], delay=0, jitter=0)
        yield wan
        assert wan.overruns() == 0


@pytest.fixture
def hosts(wan):
    with ExitStack() as stack:
        yield Hosts(wan, stack)


def test_the_delays_of_both_hosts_add_up(wan, hosts):
    def fastest():
        times = []
        for _ in range(5):
            start = time.monotonic()
            hosts.send(A, B, [b"x"])
            hosts.receive(B, 1)
            times.append(time.monotonic() - start)
        return min(times)

    assert fastest() < 0.03
    wan.configure(A, delay=0.03)
    wan.configure(B, delay=0.05)
    assert 0.08 <= fastest() < 0.11


def test_jitter_delays_packets_but_keeps_their_order(wan, hosts):
    wan.configure(A, jitter=0.2)
    payloads, start = [bytes([number]) for number in range(100)], time.monotonic()
    hosts.send(A, B, payloads)
    assert hosts.receive(B, 100) == payloads
    assert time.monotonic() - start > 0.15


@pytest.mark.parametrize("lossy", [A, B], ids=["sender", "receiver"])
def test_loss_removes_its_share_and_all_packets_are_counted(wan, hosts, lossy):
    wan.configure(lossy, loss=0.25)
    meter = wan.meter()
    hosts.send(A, B, [b"x"] * 400)
    until(lambda: meter(A).lost + meter(B).received_packets == 400)
    assert 70 < meter(A).lost < 130
    assert len(hosts.receive(B, meter(B).received_packets)) * (1 + HEADERS) == meter(B).received_bytes
    assert (meter(A).sent_packets, meter(A).sent_bytes) == (400, 400 * (1 + HEADERS))
    assert meter(A).bytes_to == {B: meter(A).sent_bytes}


@pytest.mark.parametrize(("host", "limit"), [(A, "up_mbit"), (B, "down_mbit")])
def test_a_rate_limit_paces_packets_and_drops_those_beyond_its_queue(wan, hosts, host, limit):
    wan.configure(host, queue=0.5, **{limit: 1})  # 100 packets a second, 50 in the queue
    meter, start = wan.meter(), time.monotonic()
    hosts.send(A, B, [PACKET] * 200)
    hosts.receive(B, 50)
    assert 0.49 <= time.monotonic() - start < 0.95
    until(lambda: meter(B).received_packets + meter(host).queue_drops == 200)
    assert meter(host).queue_drops > 100


def test_hosts_on_one_uplink_share_its_rate_but_not_between_themselves(wan, hosts):
    wan.configure(HUB, up_mbit=1, queue=1)
    wan.configure(RELAY, uplink=HUB)
    start = time.monotonic()
    hosts.send(HUB, A, [PACKET] * 25)
    hosts.send(RELAY, A, [PACKET] * 25)
    hosts.receive(A, 50)
    assert time.monotonic() - start >= 0.49
    meter = wan.meter()
    assert hosts.reaches(HUB, RELAY)
    assert meter(HUB).sent_bytes == 0


def test_tcp_is_limited_too_and_survives_loss(wan):
    wan.configure(A, up_mbit=8, delay=0.01, loss=0.01)
    data = os.urandom(500_000)
    with wan.open_socket(B, socket.SOCK_STREAM, PORT) as server, wan.open_socket(A, socket.SOCK_STREAM) as client:
        server.listen()
        client.connect((address(B), PORT))
        accepted, (peer, _) = server.accept()
        sender, start = threading.Thread(target=client.sendall, args=[data]), time.monotonic()
        sender.start()
        with accepted:
            assert accepted.recv(len(data), socket.MSG_WAITALL) == data
        sender.join()
    assert time.monotonic() - start >= 0.5
    assert peer == address(A)


def test_a_stateful_firewall_admits_only_replies(wan, hosts):
    wan.configure(B, firewall=Firewall.STATEFUL)
    assert not hosts.reaches(A, B)
    assert hosts.reaches(B, A)
    assert hosts.reaches(A, B)
    assert not hosts.reaches(C, B)
    assert not hosts.reaches(HUB, B)


def test_two_stateful_firewalls_allow_gap_punching(wan, hosts):
    wan.configure([A, B], firewall=Firewall.STATEFUL)
    assert [hosts.reaches(A, B), hosts.reaches(B, A), hosts.reaches(A, B)] == [False, True, True]


def test_the_strict_firewall_admits_only_hub_and_relay(wan, hosts):
    wan.configure(B, firewall=Firewall.SERVERS_ONLY)
    assert hosts.reaches(B, A)
    assert [hosts.reaches(source, B) for source in (A, HUB, RELAY)] == [False, True, True]


def test_a_partition_separates_its_groups_until_it_heals(wan, hosts):
    wan.partition([A, B])
    assert [hosts.reaches(A, B), hosts.reaches(A, C), hosts.reaches(C, A)] == [True, False, False]
    wan.heal()
    assert hosts.reaches(A, C)


def test_every_spoke_host_is_reachable(hosts):
    assert MAX_SPOKE_HOSTS >= 240
    for host in spoke_hosts(MAX_SPOKE_HOSTS):
        hosts.send(host, HUB, [bytes([host])])
    assert sorted(b"".join(hosts.receive(HUB, MAX_SPOKE_HOSTS))) == spoke_hosts(MAX_SPOKE_HOSTS)


def test_networks_are_independent_and_the_caller_stays_outside(wan, hosts, tmp_path):
    assert "wan" not in dict(socket.if_nameindex()).values()
    wan.partition(A)
    with Wan(tmp_path / "other") as other, ExitStack() as stack:
        assert Hosts(other, stack).reaches(A, B)
        assert not hosts.reaches(A, B)


@pytest.mark.parametrize(
    ("host", "settings"), [(0, {}), (255, {}), (A, {"loss": 5}), (A, {"delay": -1}), (A, {"uplink": 300})]
)
def test_values_out_of_range_are_refused(wan, host, settings):
    with pytest.raises(ValueError, match="must be"):
        wan.configure(host, **settings)


OWNER = """
import pathlib, sys
from broker.lab.wan import Wan
with Wan(pathlib.Path(sys.argv[1])) as wan:
    child = wan.namespace.start(["sh", "-c", "echo started; exec sleep 60"], log="child", stdout=-1)
    child.stdout.readline()
    print(wan.router.pid, child.pid, flush=True)
    input()
"""


def test_killing_the_owner_ends_all_its_processes(tmp_path):
    with subprocess.Popen(
        [sys.executable, "-c", OWNER, tmp_path], stdin=subprocess.PIPE, stdout=subprocess.PIPE
    ) as owner:
        children = [psutil.Process(int(pid)) for pid in owner.stdout.readline().split()]
        owner.kill()

    def ended(process):
        try:
            return process.status() == psutil.STATUS_ZOMBIE
        except psutil.NoSuchProcess:
            return True

    assert len(children) == 2
    until(lambda: all(map(ended, children)))


@pytest.mark.parametrize(("offload", "packets"), [(False, 10), (True, 1)])
def test_offload_passes_segments_together_and_counts_the_same_bytes(tmp_path, offload, packets):
    with Wan(tmp_path, offload=offload) as wan, ExitStack() as stack:
        hosts = Hosts(wan, stack)
        hosts[A].setsockopt(socket.SOL_UDP, UDP_SEGMENT, len(PACKET))
        meter = wan.meter()
        hosts.send(A, B, [10 * PACKET])
        assert hosts.receive(B, 10) == 10 * [PACKET]
        assert meter(A).sent_packets == packets
        assert meter(A).sent_bytes == meter(B).received_bytes == 10 * (len(PACKET) + HEADERS)
