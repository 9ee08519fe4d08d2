"""Prometheus and Alertmanager watch 60 devices on two hubs in real time, with the rules as they are shipped.

With ``RECORD_SCRAPES=1``, a run that passes replaces the scrapes that test_fleet.py replays.
"""

import asyncio
import json
import os
import signal
import sys
import time
from contextlib import AsyncExitStack
from functools import partial
from pathlib import Path

import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer

from broker import connect
from tests.cli.processes import Running, broker
from tests.hub.reports.rig import slow_line
from tests.monitoring.alerts import replay
from tests.monitoring.alerts.rig import INTERVAL, RECORDING
from tests.ports import free_port
from tests.redis.rig import server  # noqa: F401 - a fixture

pytestmark = [pytest.mark.system, pytest.mark.extended, pytest.mark.timeout(1_500)]

SITES = {"north": 24, "south": 24, "slow": 10, "dead": 2}
TIME_TO_PAGE = 190
"""Seconds within which an outage pages. A harmless event must last that long to prove anything."""
LINE_RATE = 4_000
"""Bytes a second for each device of the slow site."""


class Installation:
    """The processes, the notifications that Alertmanager has sent, and a recording of the hubs' metrics."""

    def __init__(self, folder, stack, redis_url):
        self.redis_url = redis_url
        self.folder, self.stack, self.running, self.tickets = folder, stack, {}, {}
        self.ports = {name: free_port() for name in ("a", "b", "line", "prometheus", "alertmanager")}
        self.address = {name: f"127.0.0.1:{port}" for name, port in self.ports.items()}
        self.notified, self.scrapes, self.phases, self.began = [], {"a": [], "b": []}, {}, time.time()

    def run(self, name, *args, **options):
        self.running[name] = Running(*args, cwd=self.folder, errors=self.folder / f"{name}.log", **options)
        return self.stack.enter_context(self.running[name])

    async def stop(self, name, number):
        await asyncio.to_thread(self.running[name].end, number)

    async def start_hub(self, name, *flags, **env):
        env["BROKER_STORE_ENGINE"] = self.redis_url
        hub = self.run(name, "hub", "--open", "--json", "--data", name, "--http", self.address[name], *flags, **env)
        self.tickets[name] = (await asyncio.to_thread(hub.row))["ticket"]

    def start_site(self, name, *tickets):
        program = [sys.executable, Path(__file__).with_name("fleet_site.py")]
        self.run(name, name, SITES[name], *(tickets or self.tickets.values()), command=program)

    async def start(self):
        await self.start_hub("a", BROKER_WEB_ORIGINS=f"http://{self.address['line']}")
        invite = broker("invite", self.tickets["a"], "--key", "a/admin.key", "--scopes", "realm", cwd=self.folder)
        await self.start_hub("b", "--join", invite.stdout.strip())
        await self.stack.enter_async_context(slow_line(self.ports["line"], self.ports["a"], LINE_RATE))
        self.start_site("slow", f"ws://{self.address['line']}/ws")
        self.start_site("dead", self.tickets["b"])
        self.start_site("north")
        self.start_site("south")
        await self.start_monitoring()
        self.stack.callback(asyncio.create_task(self.record()).cancel)

    async def start_monitoring(self):
        async def notify(request):
            self.notified += [one["labels"] | {"status": one["status"]} for one in (await request.json())["alerts"]]
            return web.Response()

        pager = await self.stack.enter_async_context(RawTestServer(notify))
        assert broker("monitoring", "rules", cwd=self.folder).returncode == 0
        targets = [{"targets": [self.address[hub]], "labels": {"team": "shop", "pod": hub}} for hub in self.scrapes]
        configs = {
            "prometheus": {
                "global": {"scrape_interval": f"{INTERVAL}s", "evaluation_interval": f"{INTERVAL}s"},
                "rule_files": ["rules/rules.yml", "rules/alerts.yml"],
                "scrape_configs": [{"job_name": "hubs", "static_configs": targets}],
                "alerting": {"alertmanagers": [{"static_configs": [{"targets": [self.address["alertmanager"]]}]}]},
            },
            "alertmanager": {  # without grouping or inhibition, which could hide a second page
                "route": {"receiver": "pager", "group_by": ["..."], "group_wait": "1s", "group_interval": "2s"},
                "receivers": [{"name": "pager", "webhook_configs": [{"url": str(pager.make_url("/"))}]}],
            },
        }
        commands = {
            "prometheus": ["prometheus", "--storage.tsdb.path=series"],
            "alertmanager": ["prometheus-alertmanager", "--storage.path=alerts", "--cluster.listen-address="],
        }
        for name, command in commands.items():
            (self.folder / f"{name}.yml").write_text(json.dumps(configs[name]))
            self.run(name, f"--config.file={name}.yml", f"--web.listen-address={self.address[name]}", command=command)

    async def record(self):
        self.began = time.time()
        while True:
            for hub, scrapes in self.scrapes.items():
                try:
                    scrape = replay.parse(await asyncio.to_thread(replay.fetch, self.address[hub]))
                    scrape["process_start_time_seconds", ()] -= self.began  # a replay begins at the time 0
                except OSError:
                    scrape = replay.FAILED
                scrapes.append(replay.without_lag(scrape))
            await asyncio.sleep(INTERVAL - (time.time() - self.began) % INTERVAL)

    def begin(self, phase):
        self.phases[phase] = len(self.scrapes["a"])

    def coverage(self, topic):
        found = {}
        for scrape in (one[-1] for one in self.scrapes.values() if one):
            for (name, labels), value in scrape.items():
                if (
                    name in ("broker_coverage_subscribers", "broker_coverage_states")
                    and labels[1][1] == topic
                    and value
                ):
                    found[labels[0][1]] = found.get(labels[0][1], 0) + value
        return found

    def notifications(self, **labels):
        return [(one["alertname"], one["status"]) for one in self.notified if labels.items() <= one.items()]

    async def reaches(self, topic, **counts):
        await becomes(partial(self.coverage, topic), counts)

    async def pages(self, *statuses):
        await becomes(partial(self.notifications, severity="page"), [("FleetOutage", one) for one in statuses])


async def becomes(read, wanted):
    deadline = time.monotonic() + 1.5 * TIME_TO_PAGE
    while read() != wanted and time.monotonic() < deadline:  # noqa: ASYNC110
        await asyncio.sleep(1)
    assert read() == wanted


async def test_each_of_two_outages_pages_once_and_nothing_else_does(tmp_path, server):  # noqa: F811
    async with AsyncExitStack() as stack:
        await (fleet := Installation(tmp_path, stack, server.url)).start()
        sender = await stack.enter_async_context(connect(fleet.tickets["a"]))
        publish = partial(sender.publish, confirm=True)
        await publish("fleet.config", 1)
        await fleet.reaches("fleet.config", received=60)
        await fleet.stop("dead", signal.SIGKILL)
        await publish("fleet.config", 2)
        await fleet.reaches("fleet.config", received=58, offline=2)

        fleet.begin("night and transfer")
        for site in ("north", "south"):
            await fleet.stop(site, signal.SIGTERM)
        await publish("fleet.offer", 1, ttl=30)
        (tmp_path / "firmware").write_bytes(os.urandom(LINE_RATE * (TIME_TO_PAGE + 20)))
        await sender.send_file("files.firmware", tmp_path / "firmware")
        await asyncio.sleep(TIME_TO_PAGE)
        assert fleet.coverage("files.firmware") == {"behind": 10}
        assert fleet.coverage("fleet.offer") == {"received": 10, "offline": 2, "shut_down": 48}

        fleet.begin("morning and hub restart")
        for site in ("north", "south"):
            fleet.start_site(site)
        await fleet.reaches("fleet.offer", received=10, offline=2, late=48)
        await fleet.stop("b", signal.SIGTERM)
        await fleet.start_hub("b")
        await asyncio.sleep(TIME_TO_PAGE)
        assert len(list(tmp_path.glob("slow-?"))) == 10
        await fleet.pages()

        fleet.begin("bad configuration")
        await publish("fleet.config", "north")
        await fleet.reaches("fleet.config", received=58, offline=2, gone=24)
        await fleet.pages("firing")
        await publish("fleet.config", 3)
        fleet.start_site("north", fleet.tickets["b"])
        await fleet.pages("firing", "resolved")

        fleet.begin("power cut")
        await fleet.stop("north", signal.SIGKILL)
        for topic in ("fleet.config", "fleet.offer"):
            await publish(topic, 4)
        await fleet.pages("firing", "resolved", "firing")

        fleet.begin("loss of the hub that counts the missing")
        await fleet.stop("b", signal.SIGKILL)
        await asyncio.sleep(6 * INTERVAL)
        assert fleet.coverage("fleet.config") == {"received": 34}
        await fleet.start_hub("b")
        await fleet.reaches("fleet.config", received=34, offline=26)
        await fleet.pages("firing", "resolved", "firing")

        fleet.begin("recovery")
        fleet.start_site("north")
        await fleet.pages("firing", "resolved", "firing", "resolved")
        await asyncio.sleep(2 * INTERVAL)

    assert {one["team"] for one in fleet.notified} == {"shop"}
    assert fleet.notifications(alertname="BroadcastIncomplete") == [("BroadcastIncomplete", "firing")] * 2
    assert fleet.notifications(alertname="SlowConsumer") == []
    if os.environ.get("RECORD_SCRAPES"):
        replay.save(RECORDING, fleet.phases, fleet.scrapes)
