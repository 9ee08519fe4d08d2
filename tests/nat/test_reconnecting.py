"""Spokes find their hub although its ticket is misleading or out of date, and as soon as their network returns."""

from __future__ import annotations

import json
import signal
import time
from dataclasses import replace

import pytest

from broker.lab.network import GATEWAY, TABLE, run_command
from broker.protocol.link_health import MAX_AWAITED_OUTAGE
from broker.protocol.ticket import Ticket
from tests.faults.gossip_rig import START_TIMEOUT, until
from tests.nat.rig import change_host_address, nat_network

pytestmark = [pytest.mark.system, pytest.mark.timeout(180)]  # several processes start one after another

SPOKE = """
import asyncio, json, sys
from broker import Spoke, SpokeOptions

async def main():
    spoke, last = Spoke(options=SpokeOptions(**json.loads(sys.argv[2]))), None
    running = asyncio.create_task(spoke.run(sys.argv[1]))
    while not running.done():
        state = {"connects": spoke.connected and spoke.counts()["connects"], "trouble": spoke.trouble() or ""}
        if state != last:
            print(json.dumps(last := state), flush=True)
        await asyncio.sleep(0.02)
    await running

asyncio.run(main())
"""


class Device:
    """A spoke on the host ``near``."""

    def __init__(self, wan, ticket, **options):
        options["relay_ca"] = str(wan.folder / "ca.pem")
        self.program = wan.start("near", ticket.encode(), json.dumps(options), script=("-c", SPOKE))

    def wait(self, *, connects=0, trouble=""):
        def is_so():
            assert self.program.running, self.program.errors
            return any(row["connects"] == connects and trouble in row["trouble"] for row in self.program.rows()[-1:])

        until(is_so, START_TIMEOUT, lambda: (self.program.rows(), self.program.errors))


def ticket_of(wan):
    return Ticket.decode((wan.folder / "hub.ticket").read_text())


def ip(wan, host, *args):
    run_command(*wan.internet.command(host, "ip", *args))


def stop_hub(wan):
    wan.hub_program.send(signal.SIGTERM)
    wan.hub_program.status(START_TIMEOUT)


@pytest.mark.extended
def test_a_hub_is_reached_by_relay_although_another_has_its_private_address(tmp_path):
    with nat_network(tmp_path) as wan:
        ticket, private = ticket_of(wan), wan.internet.address("hub")
        address = next(one for one in ticket.addrs if one.startswith(f"{private}:"))
        ip(wan, "near", "address", "add", f"{private}/32", "dev", "eth0")
        local = wan.start("near", "hub", "--open", "--json", "--http", "off", "--bind", address)
        until(local.lines, START_TIMEOUT, lambda: local.errors)
        stop_hub(wan)

        device = Device(wan, ticket, dial_timeout=3.0)
        device.wait(trouble=f"another node answers at {address}")
        wan.start_hub()
        device.wait(connects=1)
        stop_hub(wan)
        wan.start_hub()  # it has announced the same private address again
        device.wait(connects=2)


@pytest.mark.extended
def test_a_relay_that_is_not_in_the_ticket_leads_to_a_hub_that_has_moved(tmp_path):
    with nat_network(tmp_path) as wan:
        hub = wan.internet.address("hub")
        ip(wan, "nat-near", "route", "add", hub, "via", wan.internet.address("nat-hub"))
        forward = ("nft", "insert", "rule", *TABLE.split(), "strange", "ip", "daddr", hub, "accept")
        run_command(*wan.internet.command("nat-hub", *forward))
        ticket, book = replace(ticket_of(wan), relays=()), str(tmp_path / "peers.json")
        device = Device(wan, ticket, address_book=book)
        device.wait(connects=1)

        change_host_address(wan.lans["hub"], "hub")
        wan.lans["hub"].set_nat("udp-blocked")
        device.wait(connects=2)
        device.program.kill()
        Device(wan, ticket, address_book=book).wait(connects=1)


def test_a_spoke_in_a_long_backoff_dials_when_its_interface_comes_up(tmp_path):
    with nat_network(tmp_path) as wan:
        ip(wan, "near", "link", "set", "eth0", "down")
        device = Device(wan, ticket_of(wan), dial_timeout=4.0, backoff_first=1e9, backoff_most=1e9)
        device.wait(trouble="did not answer")
        ip(wan, "near", "link", "set", "eth0", "up")
        ip(wan, "near", "route", "add", "default", "via", f"{wan.lans['near'].subnet}.{GATEWAY}")
        device.wait(connects=1)


@pytest.mark.extended
def test_a_connection_that_does_not_resume_when_the_network_returns_is_replaced(tmp_path):
    with nat_network(tmp_path) as wan:
        device = Device(wan, ticket_of(wan))
        device.wait(connects=1)
        ip(wan, "near", "link", "set", "eth0", "down")
        wan.hub_program.send(signal.SIGSTOP)
        time.sleep(MAX_AWAITED_OUTAGE + 4)  # the outage
        ip(wan, "near", "link", "set", "eth0", "up")
        ip(wan, "near", "route", "add", "default", "via", f"{wan.lans['near'].subnet}.{GATEWAY}")
        device.wait(trouble="the network is back")
        wan.hub_program.send(signal.SIGCONT)
        device.wait(connects=2)
