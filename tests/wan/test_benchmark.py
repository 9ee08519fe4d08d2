"""The fleet benchmarks run at a small size, and their NAT routers behave like real ones."""

import socket
from contextlib import ExitStack

import pytest

from benchmarks import fleet, fleet_report, report
from benchmarks.delivery import describe_errors
from benchmarks.fleet_rows import BURST
from benchmarks.thousand import deployment
from benchmarks.thousand import measure as thousand
from broker.lab.sites import add_routers
from broker.lab.wan import HUB, Wan, address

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
async def test_json_is_measured_with_and_without_compression_and_a_file_arrives(tmp_path, monkeypatch):
    monkeypatch.setattr(thousand, "IDLE_SECONDS", 2)
    figures = []
    for row, systems, scale in (("json", ["ours", "uncompressed"], 1), ("file", ["ours"], 0.002)):
        await thousand.measure(fleet.Plan("thousand", [row], [20], systems, 1, scale), tmp_path, figures.append, print)
    assert [describe_errors(one) for one in figures] == ["", "", ""]
    compressed, uncompressed, file = (one["copies_down"] for one in figures)
    assert compressed < 0.7 < 1 < min(uncompressed, file)
    tables = report.markdown([report.machine(), *figures])
    assert [title in tables for title in ("random text", "compressible JSON", "a random file")] == [False, True, True]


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
