"""Errors and ``broker doctor`` name what is wrong, and relays are reached through proxies, on an emulated internet."""

from __future__ import annotations

import json
from dataclasses import replace
from urllib.parse import quote

import pytest

from broker import _gossip_ext as ext
from broker.lab.authority import Authority
from broker.lab.network import run_command
from broker.protocol.ticket import Ticket
from tests.faults.gossip_rig import START_TIMEOUT, until
from tests.nat import proxy_server as proxies
from tests.nat.rig import RELAY, nat_network

pytestmark = [pytest.mark.system, pytest.mark.timeout(180)]

CONNECT = """
import asyncio, json, os, sys
from broker import SpokeOptions, connect
from broker.errors import ConnectError

async def attempt(ticket, timeout, variables):
    for name in [name for name in os.environ if name.lower().endswith("_proxy")]:
        del os.environ[name]
    os.environ.update(variables)
    try:
        async with connect(ticket, options=SpokeOptions(relay_ca=os.environ["BROKER_RELAY_CA"]), timeout=timeout):
            return "connected"
    except ConnectError as error:
        return str(error)

async def main():
    for case in json.loads(sys.argv[1]):
        print(json.dumps(await attempt(*case)), flush=True)

asyncio.run(main())
"""
WATCH_DESTINATIONS = (
    "add table inet watch",
    "add set inet watch seen { type ipv4_addr; flags dynamic; }",
    "add chain inet watch leaving { type filter hook output priority 0; }",
    "add rule inet watch leaving add @seen { ip daddr }",
)


@pytest.fixture(scope="module")
def wan(tmp_path_factory):
    """A hub behind NAT with one relay. ``near`` has a NAT that keeps ports, and ``far`` a symmetric one."""
    with nat_network(tmp_path_factory.mktemp("diagnosis")) as wan:
        wan.lans["far"].set_nat("symmetric")
        wan.internet.add_lan("nat-office", "udp-blocked", "office")
        wan.internet.add("server")
        wan.hub_program.wait_for_log("is reachable")
        until(lambda: len(_ticket(wan).addrs) > 1, START_TIMEOUT)  # the hub has learned its public address
        yield wan


def _ticket(wan):
    return Ticket.decode((wan.folder / "hub.ticket").read_text())


def _connect(wan, host, *cases, **env):
    """Start connecting once for each (ticket, timeout, proxy variables)."""
    cases = json.dumps([(ticket.encode(), *rest) for ticket, *rest in cases])
    return wan.start(host, cases, script=("-c", CONNECT), BROKER_RELAY_CA=str(wan.folder / "ca.pem"), **env)


def _results(program):
    assert program.status(120) == 0, program.errors
    return program.rows()


def _findings(program, status):
    assert program.status(START_TIMEOUT) == status, (program.rows(), program.errors)
    return {row["check"]: row for row in reversed(program.rows())}


@pytest.mark.extended
def test_each_cause_is_named_before_the_callers_timeout(wan):
    ticket, server = _ticket(wan), wan.internet.address("server")
    relay = f"the relay {wan.url('relay1')}/"
    causes = {
        f"nothing listens on its TCP port {RELAY}": replace(ticket, relays=(f"https://{server}:{RELAY}",)),
        f"{server}:4433 (port closed)": replace(ticket, addrs=(f"{server}:4433",), relays=()),
        f"{relay} works, but the peer is not connected": Ticket(ext.node_id(bytes(32)), relays=ticket.relays),
    }
    near = _connect(wan, "near", *((one, 3, {}) for one in causes.values()))
    offline = _connect(
        wan, "server", (Ticket(ticket.node_id, ("198.51.100.1:4433",), ("https://198.51.100.1",)), 2, {})
    )
    relay_down, hub_down, hub_away = _results(near)
    for cause, error in zip(causes, (relay_down, hub_down, hub_away), strict=True):
        assert cause in error
    assert all(f"{address} (no reply)" in relay_down for address in ticket.addrs)
    assert ["is it running" in error for error in (relay_down, hub_down, hub_away)] == [False, True, True]
    (no_route,) = _results(offline)
    assert "198.51.100.1:4433 (no route)" in no_route
    assert no_route.endswith("there is no route to it; is this machine's network up?")


@pytest.mark.extended
def test_the_doctor_says_why_a_path_stays_relayed_and_contacts_only_what_the_ticket_names(wan):
    run_command(*wan.internet.command("near", "nft", "; ".join(WATCH_DESTINATIONS)))
    near, far, office = (wan.spoke(host, "doctor", "--json") for host in ("near", "far", "office"))

    absent = replace(_ticket(wan), node_id=ext.node_id(bytes(32)), addrs=()).encode()
    lonely = wan.start("hub", "doctor", absent, "--json", "--relay-ca", wan.folder / "ca.pem", "--connect-timeout", 5)

    found = _findings(near, 0)
    assert found["public address"]["text"].startswith(f"{wan.internet.address('nat-near')}:")
    assert found["path"]["text"].startswith(f"direct to {wan.internet.address('nat-hub')}:")
    for check in ("udp", "nat", "proxy", "clock", "relay", "certificate", "admission", "discovery", "hub"):
        assert found[check]["status"] == "ok", found[check]
    listing = json.loads(run_command(*wan.internet.command("near", "nft", "-j", "list set inet watch seen")))
    named = {address.rpartition(":")[0] for address in _ticket(wan).addrs} | {wan.internet.address("relay1")}
    assert set(listing["nftables"][-1]["set"]["elem"]) == named

    found = _findings(far, 0)
    assert found["nat"]["status"] == "unknown"
    assert "this network's NAT changes ports" in found["path"]["text"]
    assert "--advertise" in found["path"]["advice"]

    found = _findings(office, 0)
    assert found["udp"]["status"] == "warning"
    assert "UDP seems blocked" in found["path"]["text"]

    found = _findings(lonely, 3)
    assert (found["discovery"]["status"], found["hub"]["status"]) == ("ok", "failed")


@pytest.mark.extended
def test_relays_are_reached_through_the_proxy_or_else_directly(wan):
    internet, ticket = wan.internet, replace(_ticket(wan), addrs=())
    server, relay = internet.address("server"), internet.address("relay1")
    authority = Authority(wan.folder / "proxy")
    issued = authority.issue("proxy", [server, relay])
    proxy = wan.start("server", f"{relay}:{RELAY}", issued.cert, issued.key, script=("-m", "tests.nat.proxy_server"))
    until(proxy.lines, START_TIMEOUT, lambda: proxy.errors)
    internet.add_lan("nat-closed", "udp-blocked", "closed")
    run_command(*internet.command("closed", "ip", "route", "add", "blackhole", relay))

    def url(port, scheme="http", password=proxies.PASSWORD):
        return f"{scheme}://{proxies.USER}:{quote(password, safe='')}@{server}:{port}"

    # From "near" the relay can be reached directly, as before the variables were followed.
    useless = (proxies.FORBIDDING, proxies.SILENT, proxies.INTERCEPTING, proxies.CLOSED)
    variables = [{"https_proxy": url(port)} for port in useless]
    variables += [{"https_proxy": url(proxies.HTTP), "no_proxy": f"example.org,{relay}/24"}]
    variables += [{"http_proxy": url(proxies.HTTP)}, {"https_proxy": "ftp://nonsense"}]
    assert _results(_connect(wan, "near", *((ticket, 30, one) for one in variables))) == ["connected"] * len(variables)
    assert proxy.rows() == [0]

    closed = _connect(
        wan,
        "closed",
        (ticket, 30, {"HTTPS_PROXY": url(proxies.HTTP)}),
        (ticket, 30, {"https_proxy": url(proxies.HTTPS, "https")}),
        (ticket, 30, {"all_proxy": url(proxies.SOCKS, "socks5h")}),
        (ticket, 2, {"https_proxy": url(proxies.HTTP, password="wrong-s3cret")}),
        SSL_CERT_FILE=str(authority.file),
    )
    doctor = wan.start(
        "closed",
        "doctor",
        ticket.encode(),
        "--json",
        "--relay-ca",
        wan.folder / "ca.pem",
        https_proxy=url(proxies.HTTP),
    )
    *through, refused = _results(closed)
    assert through == ["connected"] * 3
    assert set(proxy.rows()) == {0, proxies.HTTP, proxies.HTTPS, proxies.SOCKS}
    assert f"the proxy http://{server}:{proxies.HTTP} refuses the user name and password (HTTP 407)" in refused
    assert _findings(doctor, 0)["proxy"]["text"].startswith(f"http://{server}:{proxies.HTTP} (from https_proxy) leads")
    assert "s3cret" not in refused + doctor.out.read_text() + doctor.errors
