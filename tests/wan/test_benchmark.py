"""The fleet benchmarks run at a small size, and their NAT routers behave like real ones."""

import socket
from contextlib import ExitStack

import pytest

from benchmarks import fleet, fleet_report, report
from benchmarks.delivery import describe_errors
from benchmarks.fleet_rows import BURST
from benchmarks.thousand import deployment
from benchmarks.thousand import measure as thousand
from benchmarks.thousand.lines import Line, Nat
from benchmarks.transfer import measure as transfer
from benchmarks.transfer.spoke_worker import path_of
from benchmarks.transfer.systems import Spokes
from benchmarks.wan_lines import connect_lines
from broker.lab.sites import add_routers
from broker.lab.wan import HUB, RELAY, Wan, address

UDP_SEGMENT = 103  # from linux/udp.h

pytestmark = [pytest.mark.system, pytest.mark.timeout(120)]


@pytest.mark.extended
async def test_every_system_delivers_a_small_burst(tmp_path, monkeypatch):
    monkeypatch.setattr(fleet, "IDLE_SECONDS", 0)
    monkeypatch.setattr(fleet, "LINGER_SECONDS", 0)
    plan, figures = fleet.Plan("fleet", ["mixed"], [5], fleet.SYSTEMS, rounds=1, scale=0.1, parallel=2), []
    fleet.check(plan)
    await fleet.measure(plan, tmp_path, figures.append, print)
    assert [(one["system"], one["burst"]) for one in figures] == [
        ("ours", "first"),
        ("ours", "second"),
        ("stream", "first"),
        ("nats", "first"),
    ]
    assert fleet_report.all_delivered(figures)
    copies = 5 * 0.75  # both systems compress
    for figure in figures[2:]:
        assert figure["hub_copies"] >= copies
        assert figure["seconds"] >= copies * figure["events"] * figure["size"] * 8 / (BURST.hub_mbit * 1e6)
    assert figures[3]["hub_copies"] < 5


@pytest.mark.extended
async def test_a_burst_and_a_restart_are_measured_on_the_shared_clock(tmp_path, monkeypatch):
    monkeypatch.setattr(thousand, "IDLE_SECONDS", 0)
    monkeypatch.setattr(deployment, "SETTLE_SECONDS", 0)
    plan, figures = fleet.Plan("thousand", ["warm", "restart"], [3], ["stream"], rounds=1, scale=0.2), []
    await thousand.measure(plan, tmp_path, figures.append, print)
    warm, restart = figures
    assert [describe_errors(one) for one in figures] == ["", ""]
    assert (warm["disconnects"], restart["disconnects"]) == (0, 3)
    saved = [report.machine(), *figures]
    assert "| restart | 3 | ours, stream |" in report.markdown(saved)
    assert "row restart" in report.details(saved)
    payload = 3 * 0.75 * warm["events"] * warm["size"]  # after compression
    assert warm["hub_bytes"] >= payload
    assert warm["seconds"] >= payload * 8 / (BURST.hub_mbit * 1e6)


@pytest.mark.extended
async def test_json_is_compressed_and_a_random_file_is_not(tmp_path, monkeypatch):
    monkeypatch.setattr(thousand, "IDLE_SECONDS", 2)
    figures = []
    for row, scale in (("json", 1), ("file", 0.002)):
        await thousand.measure(fleet.Plan("thousand", [row], [20], ["ours"], 1, scale), tmp_path, figures.append, print)
    assert [describe_errors(one) for one in figures] == ["", ""]
    compressed, file = (one["copies_down"] for one in figures)
    assert compressed < 0.7 < 1 < file
    tables = report.markdown([report.machine(), *figures])
    assert [title in tables for title in ("random text", "compressible JSON", "a random file")] == [False, True, True]


@pytest.mark.extended
async def test_three_brokers_deliver_on_realistic_lines(tmp_path):
    systems = ["ours", "nats", "nats-cubic", "mosquitto"]
    plan, figures = fleet.Plan("brokers", ["slow-hub"], [5], systems, 1, 0.4, parallel=3), []
    fleet.check(plan)
    await fleet.measure(plan, tmp_path, figures.append, print)
    assert [describe_errors(one) for one in figures] == [""] * 4
    assert all(0 < one["finished"][0] <= one["p50"] <= one["finished"][4] == one["seconds"] for one in figures)
    assert all(5 * 0.75 <= one["hub_copies"] < 5 for one in figures[1:])  # their clients compress
    assert all(one["copies_down"] >= 0.75 for one in figures)  # each client is on its own line
    machine = report.machine()
    default = machine["tcp_congestion_control"]
    assert [one.get("congestion_control") for one in figures] == [None, default, "cubic", default]
    tables = report.markdown([machine, *figures])
    assert "| 5 | 5 | core NATS, Cubic |" in tables
    assert "| 5 | 5 | Mosquitto, " in tables


@pytest.mark.extended
@pytest.mark.parametrize(("row", "receivers"), [("late", 4), ("shops", 8)])
async def test_a_file_is_timed_beside_libtorrent(tmp_path, row, receivers):
    plan, figures = fleet.Plan("transfer", [row], [receivers], ["ours", "libtorrent"], 1, 0.2), []
    transfer.check(plan)
    await transfer.measure(plan, tmp_path, figures.append, print)
    assert [describe_errors(one) for one in figures] == ["", ""]
    for figure in figures:
        assert figure["seconds"] >= figure["size"] * 8 / 10e6
        assert figure["copies_down"] >= 1
        assert figure["event_p95"] >= 0.04
    assert figures[1]["copies_down"] < 2  # a shop's devices share their pieces
    assert f"| {row} | {receivers} | libtorrent |" in report.markdown([report.machine(), *figures])


@pytest.mark.extended
async def test_a_wrong_file_counts_as_missing(tmp_path, monkeypatch):
    async def wait_and_damage(self, hosts, until):
        times = await wait(self, hosts, until)
        next(tmp_path.glob(f"*/{path_of(hosts[0])}")).write_bytes(b"wrong")
        return times

    wait, figures = Spokes.wait, []
    monkeypatch.setattr(Spokes, "wait", wait_and_damage)
    await transfer.measure(fleet.Plan("transfer", ["changed"], [2], ["ours"], 1, 0.05), tmp_path, figures.append, print)
    assert [(one["seconds"], describe_errors(one)) for one in figures] == [(None, "1 missing")]


@pytest.mark.parametrize("nat", Nat)
def test_a_router_chooses_ports_by_its_kind(tmp_path, nat):
    with Wan(tmp_path) as wan, wan.namespace.call(lambda: socket.socket(type=socket.SOCK_DGRAM)) as device:
        device.bind((connect_lines(wan, [Line(10, 10, 1, nat=nat)]).addresses[10], 40_000))
        sources = set()
        for host in (HUB, RELAY, HUB):
            with wan.open_socket(host) as server:
                server.settimeout(10)
                device.sendto(b"hello", server.getsockname())
                sources.add(server.recvfrom(99)[1])
    assert {ip for ip, _ in sources} == {address(10)}
    assert (len(sources) > 1) == (nat is Nat.SYMMETRIC)
    assert ((address(10), 40_000) in sources) == (nat in (Nat.NONE, Nat.KEEPS_PORT))


def test_a_site_has_one_public_address_and_admits_only_replies(tmp_path):
    with Wan(tmp_path) as wan, ExitStack() as cleanup:

        def bind(ip, port):
            opened = cleanup.enter_context(wan.namespace.call(lambda: socket.socket(type=socket.SOCK_DGRAM)))
            opened.bind((ip, port))
            opened.settimeout(10)
            return opened

        addresses = add_routers(wan, {20: 10, 21: 10, 22: 11})
        one, neighbour, distant = (bind(ip, 5000 + device) for device, ip in addresses.items())
        server = bind(address(HUB), 5000)
        wan.configure([HUB, 10, 11], delay=0, jitter=0)  # so that all packets stay in order

        distant.sendto(b"private", one.getsockname())
        distant.sendto(b"unsolicited", (address(10), 5020))
        neighbour.sendto(b"out", server.getsockname())
        assert server.recvfrom(99) == (b"out", (address(10), 5021))
        neighbour.sendto(b"local", one.getsockname())
        assert one.recvfrom(99) == (b"local", neighbour.getsockname())
        one.sendto(b"punched", (address(11), 5022))
        assert distant.recvfrom(99) == (b"punched", (address(10), 5020))

        one.setsockopt(socket.SOL_UDP, UDP_SEGMENT, 4)  # QUIC writes several packets at once
        one.sendto(b"one two ", server.getsockname())
        assert [server.recv(99), server.recv(99)] == [b"one ", b"two "]
