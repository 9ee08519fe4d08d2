"""Devices with only one IP family reach one hub, and a hub reaches a device behind a forwarded port."""

from __future__ import annotations

import shlex

import pytest

from broker.lab.internet import Internet, sweep
from broker.lab.network import TABLE, check_privileges, run_command
from broker.protocol.ticket import Ticket
from tests.cli.processes import COMMAND
from tests.faults.gossip_rig import START_TIMEOUT, ProcessLauncher, Program, until

pytestmark = [pytest.mark.system, pytest.mark.timeout(180)]


@pytest.fixture
def internet():
    check_privileges()
    sweep()
    internet = Internet()
    try:
        internet.up()
        yield internet
    finally:
        internet.down()


def wait_for(program, event):
    until(lambda: any(row["event"] == event for row in program.rows()), START_TIMEOUT, lambda: program.errors)
    return next(row for row in program.rows() if row["event"] == event)


def output_of(program):
    assert program.status(START_TIMEOUT) == 0, program.errors
    return program.rows()


def test_an_ipv4_device_calls_an_ipv6_device_through_one_hub(internet, tmp_path):
    for host in ("hub", "v4", "v6"):
        internet.add(host)
    run_command(*internet.command("v6", "ip", "-4", "address", "flush", "dev", "eth0"))
    for host, address in (("hub", "2001:db8::1/64"), ("v6", "2001:db8::2/64")):
        run_command(*internet.command(host, "sysctl", "-qw", "net.ipv6.conf.eth0.disable_ipv6=0"))
        run_command(*internet.command(host, "ip", "address", "add", address, "dev", "eth0", "nodad"))
    with ProcessLauncher(tmp_path, internet) as lab:
        hub = lab.start("hub", "hub", "--open", "--http", "off", "--json", "--bind", "0.0.0.0:0", "--bind", "[::]:0")
        ticket = wait_for(hub, "ready")["ticket"]
        wait_for(lab.start("v6", "serve", ticket, "--json", "--exec", "echo=cat"), "ready")
        assert output_of(lab.start("v4", "call", ticket, "echo", "7", "--json")) == [7]


@pytest.mark.parametrize("by_name", [False, True], ids=["address", "host name"])
def test_a_hub_dials_a_device_behind_a_forwarded_port(internet, tmp_path, by_name):
    internet.add("hub")
    internet.add_lan("router", "symmetric", "device")
    public = internet.address("router")
    for rule in (
        "add table ip ports",
        "add chain ip ports arriving { type nat hook prerouting priority -100; }",
        f"add rule ip ports arriving iifname eth0 udp dport 5000 dnat to {internet.address('device')}:4433",
        f"insert rule {TABLE} strange udp dport 4433 accept",
    ):
        run_command(*internet.command("router", "nft", rule))
    (tmp_path / "hosts").write_text(f"{public} device.lab\n")
    with ProcessLauncher(tmp_path, internet) as lab:
        device = lab.start(
            "device", "serve", "--listen", "--json", "--exec", "echo=cat",
            "--bind", "0.0.0.0:4433", "--advertise", f"{'device.lab' if by_name else public}:5000",
        )  # fmt: skip
        ticket = wait_for(device, "listening")["ticket"]
        assert (f"{public}:5000" in Ticket.decode(ticket).addrs) != by_name
        mount = ["mount", "--bind", str(tmp_path / "hosts"), "/etc/hosts"]
        run = ["exec", *COMMAND, "hub", "--open", "--http", "off", "--json", "--bind", "0.0.0.0:0", "--dial", ticket]
        script = f"{shlex.join(mount)} && {shlex.join(run)}"
        hub = Program(internet.command("hub", "unshare", "--mount", "sh", "-c", script), tmp_path, "hub", "", {})
        try:
            wait_for(device, "ready")
            assert output_of(lab.start("hub", "call", wait_for(hub, "ready")["ticket"], "echo", "7", "--json")) == [7]
        finally:
            hub.kill()
