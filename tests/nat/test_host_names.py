"""Hubs change their addresses in network namespaces, and are found again through the system's real resolver.

The namespaces share a hosts file of their own, and have no name server.
"""

from __future__ import annotations

import shlex
import signal
import sys

import pytest

from broker.lab.network import run_command
from broker.protocol.ticket import Ticket
from tests.cli.processes import COMMAND
from tests.faults.gossip_rig import START_TIMEOUT, Program, a_network, until
from tests.redis.servers import DURABLE, PASSWORD, RedisServer

pytestmark = [pytest.mark.system, pytest.mark.timeout(240)]  # up to eight processes start one after another

SUBSCRIBER = """
import asyncio, json, sys
from broker import SpokeOptions, connect

async def report_connections(spoke):
    for count in (1, 2):
        while spoke.counts()["connects"] < count:
            await asyncio.sleep(0.02)
        await spoke.call("hub.topics")  # the hub has processed the subscription by then
        print(count, flush=True)

async def main():
    options = SpokeOptions(idle_timeout=2.0, dial_timeout=2.0, backoff_most=0.5)
    async with connect(sys.argv[1], options=options, timeout=60) as spoke, spoke.subscribe("news") as events:
        reporting = asyncio.create_task(report_connections(spoke))
        async for event in events:
            print(json.dumps(event.detail), flush=True)

asyncio.run(main())
"""


class Site:
    """The hosts ``one``, ``two`` and ``user``. The first two have a name."""

    def __init__(self, network, folder):
        self.network, self.folder, self.programs = network, folder, []
        self.addresses = {host: network.address(host) for host in ("one", "two")}
        (folder / "nsswitch.conf").write_text("hosts: files\n")
        self._write_hosts()

    def move(self, **addresses):
        """Give hosts new addresses, and update their names."""
        for host, address in addresses.items():
            self._ip(host, "address", "flush", "dev", "eth0")
            self._ip(host, "address", "add", f"{address}/24", "dev", "eth0")
        for host in self.network.hosts:
            self._ip(host, "neighbour", "flush", "all")
        self.addresses |= addresses
        self._write_hosts()

    def start(self, host, *command):
        mounts = [["mount", "--bind", str(self.folder / name), f"/etc/{name}"] for name in ("hosts", "nsswitch.conf")]
        script = " && ".join(map(shlex.join, (*mounts, ["exec", *map(str, command)])))
        wrapped = self.network.command(host, "unshare", "--mount", "sh", "-c", script)
        self.programs.append(Program(wrapped, self.folder, f"{len(self.programs)}-{host}", "", {}))
        return self.programs[-1]

    def run(self, host, *args):
        program = self.start(host, *COMMAND, *args)
        assert program.status(START_TIMEOUT) == 0, program.errors
        return program.out.read_text().strip()

    def hub(self, host, *options):
        hub = self.start(
            host, *COMMAND, "hub", "--open", "--json", "--http", "off", "--name", host, "--data", self.folder / host,
            "--bind", "0.0.0.0:4433", "--advertise", f"{host}.lab:4433",
            "--ticket-file", self.folder / f"{host}.ticket", *options,
        )  # fmt: skip
        until(hub.rows, START_TIMEOUT, lambda: hub.errors)
        return hub

    def ticket(self, host):
        return Ticket.decode((self.folder / f"{host}.ticket").read_text())

    def subscriber(self, ticket):
        program = self.start("user", sys.executable, "-c", SUBSCRIBER, ticket.encode())
        until(program.rows, START_TIMEOUT, lambda: program.errors)
        return program

    def _ip(self, host, *args):
        run_command(*self.network.command(host, "ip", *args))

    def _write_hosts(self):
        (self.folder / "hosts").write_text("".join(f"{ip} {host}.lab\n" for host, ip in self.addresses.items()))


@pytest.fixture
def site(tmp_path):
    with a_network("h", "one", "two", "user") as network:
        site = Site(network, tmp_path)
        try:
            yield site
        finally:
            for program in site.programs:
                program.kill()


@pytest.mark.extended
def test_a_running_hub_changes_its_address_and_deployed_tickets_keep_working(site):
    hub = site.hub("one")
    deployed = site.ticket("one")
    subscriber = site.subscriber(deployed)

    site.move(one=(new := f"{site.network.subnet}.77"))
    site.run("user", "pub", deployed.encode(), "news", '"moved"')
    until(lambda: "moved" in subscriber.rows(), START_TIMEOUT, lambda: subscriber.errors)
    until(lambda: site.ticket("one").addrs == (f"{new}:4433",), START_TIMEOUT, lambda: hub.errors)


@pytest.fixture
def on_redis(tmp_path):
    """The options of a hub that stores in a Redis, whose Unix socket can be reached from every network namespace."""
    with RedisServer(tmp_path / "redis", *DURABLE, "unixsocket socket") as server:
        config = tmp_path / "hub.toml"
        config.write_text(f'[store]\nengine = "unix://:{PASSWORD}@{server.folder}/socket"\n')
        yield "--config", config


@pytest.mark.extended
def test_two_hubs_swap_addresses_while_a_spoke_keeps_running(site, on_redis):
    hubs = [site.hub("one", *on_redis)]
    invite = site.run(
        "one", "invite", site.ticket("one").encode(), "--key", site.folder / "one/admin.key", "--scopes", "realm"
    )
    subscriber = site.subscriber(site.ticket("one"))
    hubs.append(site.hub("two", "--join", invite, *on_redis))
    only_two = Ticket.at(site.ticket("two").place())

    for hub in hubs:
        hub.send(signal.SIGTERM)
    assert [hub.status(START_TIMEOUT) for hub in hubs] == [0, 0]
    site.move(one=site.addresses["two"], two=site.addresses["one"])
    hubs = [site.hub("two", "--join", invite, *on_redis), site.hub("one", *on_redis)]

    until(lambda: 2 in subscriber.rows(), START_TIMEOUT, lambda: subscriber.errors)
    site.run("user", "pub", only_two.encode(), "news", '"swapped"')
    until(lambda: "swapped" in subscriber.rows(), START_TIMEOUT, lambda: subscriber.errors)
    only_one = Ticket.at(site.ticket("one").place())
    assert "swapped" in site.run("user", "sub", only_one.encode(), "news", "--since", "start", "--count", "1")
