"""A till records sales in an outbox through kills, power cuts and outages. The log has each once, and in order."""

# ruff: noqa: F811 - fixtures of a rig
import asyncio
import signal
import sys
from contextlib import ExitStack
from random import Random

import pytest

from broker import keys
from tests.cli.processes import Running, eventually
from tests.cli.rig import start  # noqa: F401 - a fixture
from tests.disks import until_power_cut
from tests.faults import till
from tests.redis.failover_rig import (
    replicas,  # noqa: F401 - fixtures
    sentinel,  # noqa: F401 - fixtures
    url_of,
)
from tests.redis.rig import server  # noqa: F401 - a fixture
from tests.rig import details
from tests.spoke.outboxes.rig import logged, online

pytestmark = [pytest.mark.system, pytest.mark.extended, pytest.mark.timeout(1200)]

FAULTS = 50


class Shop:
    def __init__(self, folder, start, hubs, **hub_environment):
        self.folder = folder
        self.rng = Random(1)
        self.added = []
        self.interrupted = set()
        """The sales whose ``add`` may have been under way at a kill."""
        self._start = start
        self._hub_environment = hub_environment
        self._power = ExitStack()
        self._program = ExitStack()
        self.hubs = {name: self._start_hub(name) for name in hubs}
        self.ticket = self.hubs[hubs[-1]].ticket

    def _start_hub(self, name):
        flags = "--open", "--http", "off", "--json", "--data", self.folder / name
        hub = self._start("hub", *flags, **self._hub_environment)
        hub.ready = hub.row()
        return hub

    def _switch_on(self):
        self.disk = self._power.enter_context(until_power_cut(self.folder / "disk"))

    def _boot(self):
        first = len(self.interrupted) * till.MAX_SALES
        command = sys.executable, "-P", till.__file__
        self.till = Running(self.ticket, first, errors=self.folder / f"till-{first}", command=command, cwd=self.disk)
        self._program.enter_context(self.till)

    def _stop(self):
        assert self.till.end(signal.SIGKILL) == -signal.SIGKILL, self.till.errors
        assert "Traceback" not in self.till.errors
        self.added += self.till.rest()
        self.interrupted.add(self.added[-1] + 1)
        self._program.close()

    def sell(self):
        self.added += [self.till.row() for _ in range(self.rng.randint(1, 120))]

    def kill(self):
        self._stop()
        self._boot()

    def power_cut(self):
        self._stop()
        self._power.close()
        self._switch_on()
        self._boot()

    def hub_outage(self):
        """Kill a hub, and perhaps the till while that is down."""
        name = self.rng.choice(list(self.hubs))
        self.hubs[name].end(signal.SIGKILL)
        self.sell()
        self.rng.choice([self.sell, self.kill, self.power_cut])()
        self.hubs[name] = self._start_hub(name)

    def run(self, *further_faults):
        faults = self.rng.choices([self.kill, self.power_cut, self.hub_outage], k=FAULTS)
        faults[FAULTS // 2 : FAULTS // 2] = further_faults
        with self._power, self._program:
            self._switch_on()
            self._boot()
            for fault in faults:
                self.sell()
                fault()
            self.sell()
            self._stop()
            stored = asyncio.run(self._send_the_rest())
        assert stored == sorted(set(stored))
        assert [sale for sale in stored if sale not in self.interrupted] == self.added

    async def _send_the_rest(self):
        early = len(await logged(self.ticket))
        print(f"{len(self.added)} sales in {len(self.interrupted)} runs, {early} sent meanwhile")  # noqa: T201
        assert early > len(self.added) / 4, "the faults must hit a till that is sending"
        async with online(self.ticket, self.disk / "outbox.db", keys.load(self.disk / "till.key")) as (_, outbox):
            await outbox.flush()
        return details(await logged(self.ticket))


def test_on_one_hub(tmp_path, start):
    Shop(tmp_path, start, ["hub"]).run()


def test_on_redis_with_a_failover(tmp_path, start, server, sentinel):
    def fail_over():
        server.kill()
        eventually(lambda: sentinel.client.sentinel_master("m")["port"] != server.port)

    environment = {"BROKER_STORE_ENGINE": url_of(sentinel), "BROKER_CLUSTER_SECRET": bytes(range(32)).hex()}
    Shop(tmp_path, start, ["first", "second"], **environment).run(fail_over)
