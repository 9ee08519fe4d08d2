"""Real installers fail, and Prometheus and Alertmanager notify with the rules as they are shipped."""

import asyncio
import json
import re
import shlex
import signal
from contextlib import AsyncExitStack

import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer

from tests.cli.processes import Running, broker, rows
from tests.ports import free_port
from tests.rig import until

pytestmark = [pytest.mark.system, pytest.mark.extended, pytest.mark.timeout(600)]

FULL_DISK = "echo 'No space left on device' >&2; exit 28"
ENDLESS = "while kill -0 $PPID; do sleep 1; done"
FLEETS = {
    "shop": [FULL_DISK, ENDLESS] + ["true"] * 9,
    "depot": [FULL_DISK] * 5 + ["true"],
    "canary": [FULL_DISK],
    "healthy": ["true"] * 3,
}
"""The installer of each device, by the job of its hub."""
DEPEND_ON_LOAD = ("LoopLag", "StoreSlow")
TIME_TO_PAGE = 360


class Installation:
    """The processes, and the notifications that Alertmanager has sent."""

    def __init__(self, folder, stack):
        self.folder, self.stack = folder, stack
        self.running, self.tickets, self.addresses, self.notified = {}, {}, {}, []

    def run(self, name, *args, **options):
        self.running[name] = Running(*args, cwd=self.folder, errors=self.folder / f"{name}.log", **options)
        return self.stack.enter_context(self.running[name])

    def follow(self, command, job, **words):
        """Run a command as a notification or the runbook has it, with its placeholders filled in."""
        for word, value in {"TICKET": self.tickets[job], "DATA": job, **words}.items():
            command = command.replace(word, value)
        return broker(*shlex.split(command)[1:], cwd=self.folder)

    def start_fleet(self, job):
        self.addresses[job] = f"127.0.0.1:{free_port()}"
        hub = self.run(job, "hub", "--open", "--json", "--data", job, "--http", self.addresses[job])
        ticket = self.tickets[job] = hub.row()["ticket"]
        for number, installer in enumerate(FLEETS[job]):
            name = f"{job}-{number}"
            flags = "--follow", "--exec", shlex.join(["sh", "-c", installer]), "--spoke-name", name
            self.run(name, "receive", ticket, "firmware", f"{name}.bin", *flags)
        (self.folder / "release").write_bytes(b"2.0")
        assert self.follow("broker send TICKET firmware release", job).returncode == 0

    async def start_monitoring(self):
        async def notify(request):
            alerts = (await request.json())["alerts"]
            self.notified += [one for one in alerts if one["labels"]["alertname"] not in DEPEND_ON_LOAD]
            return web.Response()

        pager = await self.stack.enter_async_context(RawTestServer(notify))
        assert broker("monitoring", "rules", "--selector", 'team="it"', cwd=self.folder).returncode == 0
        prometheus, alertmanager = (f"127.0.0.1:{free_port()}" for _ in range(2))
        server = {
            "global": {"scrape_interval": "15s", "evaluation_interval": "15s"},
            "rule_files": ["rules/rules.yml", "rules/alerts.yml"],
            "scrape_configs": [
                {"job_name": job, "static_configs": [{"targets": [address], "labels": {"team": "it"}}]}
                for job, address in self.addresses.items()
            ],
            "alerting": {"alertmanagers": [{"static_configs": [{"targets": [alertmanager]}]}]},
        }
        routing = {  # without grouping or inhibition, which could hide a second notification
            "route": {"receiver": "pager", "group_by": ["..."], "group_wait": "1s", "group_interval": "2s"},
            "receivers": [{"name": "pager", "webhook_configs": [{"url": str(pager.make_url("/"))}]}],
        }
        for name, address, config, *flags in (
            ("prometheus", prometheus, server, "--storage.tsdb.path=series"),
            ("prometheus-alertmanager", alertmanager, routing, "--storage.path=alerts", "--cluster.listen-address="),
        ):
            (self.folder / f"{name}.yml").write_text(json.dumps(config))
            self.run(name, f"--config.file={name}.yml", f"--web.listen-address={address}", *flags, command=[name])

    def notifications(self, job):
        return [(one["labels"]["alertname"], one["status"]) for one in self.notified if one["labels"]["job"] == job]

    def annotations(self, job, name):
        wanted = {"job": job, "alertname": name}.items()
        return next((one["annotations"] for one in self.notified if wanted <= one["labels"].items()), None)


async def test_a_failed_installer_gives_one_notification_that_names_its_device_and_leads_to_its_error(tmp_path):
    async with AsyncExitStack() as stack:
        site = Installation(tmp_path, stack)
        for job in FLEETS:
            site.start_fleet(job)
        await site.start_monitoring()
        # The page comes over a minute after the warnings, which is time for any second notification.
        await until(lambda: site.annotations("depot", "FleetOutage"), TIME_TO_PAGE)
        await until(lambda: site.annotations("canary", "RolloutFailed"), TIME_TO_PAGE)
        assert site.notifications("shop") == [("BroadcastIncomplete", "firing")]
        assert site.notifications("depot") == [("BroadcastIncomplete", "firing"), ("FleetOutage", "firing")]
        assert site.notifications("canary") == [("BroadcastIncomplete", "firing"), ("RolloutFailed", "firing")]
        assert 'has failed on "canary-0"' in site.annotations("canary", "RolloutFailed")["summary"]
        assert site.notifications("healthy") == []

        page = site.annotations("depot", "FleetOutage")
        names = ", ".join([r'"depot-[0-4]" \(\w{10}\)'] * 3)
        assert re.fullmatch(
            f"5 devices .*; the broadcast of topic firmware has failed on {names} and 2 more", page["summary"]
        )

        warning = site.annotations("shop", "BroadcastIncomplete")
        assert warning["description"] == page["description"]
        receipts = site.follow(warning["description"].split("`")[1], "shop")
        (failed,) = (one for one in rows(receipts.stdout)[-1]["missing"] if one["step"] == "failed")
        assert failed["error"] == "sh ended with status 28: No space left on device"
        assert warning["summary"] == (
            "the newest event or file of topic firmware is not confirmed by 1 subscriber; "
            f'the broadcast has failed on "shop-0" ({failed["node_id"][:10]})'
        )

        await asyncio.to_thread(site.running["shop-0"].end, signal.SIGTERM)
        (forget,) = set(re.findall(r"`(broker forget[^`]*)`", (tmp_path / "rules/runbook.md").read_text()))
        assert site.follow(forget, "shop", NODE_ID=failed["node_id"]).returncode == 0
        await until(lambda: ("BroadcastIncomplete", "resolved") in site.notifications("shop"), TIME_TO_PAGE)
