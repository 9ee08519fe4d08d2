"""Prometheus and the web console alone tell what is wrong with each device behind NAT.

The hub, Prometheus and Chromium run on this machine, which is on the public side of each device's router.
"""

import os
import re
import secrets
import shutil
import time
from contextlib import ExitStack

import pytest
from playwright.async_api import expect

from broker.lab.internet import Internet
from broker.lab.network import GATEWAY, check_privileges, run_command
from grafana.stage import new_token, run_prometheus
from scripts.chromium import chromium
from tests.browser.rig import rows
from tests.cli.processes import broker
from tests.faults.gossip_rig import ProcessLauncher, Program, until
from tests.grafana.reader import Reader, eventually
from tests.ports import free_port

pytestmark = [pytest.mark.system, pytest.mark.extended, pytest.mark.timeout(600)]

WITHIN = 120
KIOSKS = WELL, BAD_HANDLER, FULL_DISK, BAD_INSTALLER, OFF = [f"kiosk-{number}" for number in range(1, 6)]
EXPORTER = "127.0.0.1:9100"
DISK_BYTES = 2_000_000
CONFIG = """
web = {{cert = "{folder}/cert.pem", key = "{folder}/key.pem"}}
admission.allow = ["{token}"]
access.nodes.{token} = ["prometheus"]
access.scopes.prometheus.call = ["broker.scrape.*", "hub.spokes"]
access.scopes.kiosk = {{subscribe = ["fleet.config", "firmware.*"], offer = ["broker.scrape.*"]}}
"""


class Fleet:
    """A closed hub with TLS, and kiosks behind a router each."""

    def __init__(self, folder, stack):
        self.folder = folder
        self._stack = stack
        self.http = f"127.0.0.1:{free_port()}"
        self.metrics = f"127.0.0.1:{free_port()}"
        self.internet = Internet(f"ov{secrets.token_hex(2)}", f"198.18.{secrets.randbelow(256)}")
        stack.callback(self.internet.down)
        self.internet.up()
        self.hub = self._start_hub()

    def _start_hub(self):
        folder = self.folder
        run_command(
            "openssl", "req", "-x509", "-newkey", "rsa:2048", "-nodes", "-subj", "/CN=hub",
            "-addext", "subjectAltName=IP:127.0.0.1", "-keyout", f"{folder}/key.pem", "-out", f"{folder}/cert.pem",
        )  # fmt: skip
        (folder / "hub.toml").write_text(CONFIG.format(folder=folder, token=new_token(folder / "token")))
        hub = self._stack.enter_context(ProcessLauncher(folder)).start(
            "hub", "hub", "--config", folder / "hub.toml", "--data", folder / "hub", "--ticket-file", folder / "ticket",
            "--bind", f"{self.internet.subnet}.{GATEWAY}:0", "--http", self.http, BROKER_METRICS_HTTP=self.metrics,
        )  # fmt: skip
        until((folder / "ticket").exists, WITHIN, lambda: hub.errors)
        return hub

    def admin(self, command, *arguments):
        done = broker(command, f"@{self.folder}/ticket", *arguments, "--key", self.folder / "hub/admin.key")
        assert done.returncode == 0, done.stderr
        return done.stdout.strip()

    def send(self, label, *options):
        (file := self.folder / "firmware").write_bytes(os.urandom(300_000))
        self.admin("send", "firmware.stable", file, "--label", label, *options)

    def start_kiosks(self):
        invite = self.admin("invite", "--uses", len(KIOSKS), "--scopes", "kiosk")
        for name in KIOSKS:
            self.internet.add_lan(f"nat-{name}", "symmetric", name)
            for part in ("etc", "boot", "data"):
                (self.folder / name / part).mkdir(parents=True)
        disk = str(self.folder / FULL_DISK / "data")
        run_command("mount", "-t", "tmpfs", "-o", f"size={DISK_BYTES}", "tmpfs", disk)
        self._stack.callback(run_command, "umount", "--lazy", disk)
        command = self.internet.command(FULL_DISK, "prometheus-node-exporter", f"--web.listen-address={EXPORTER}")
        self._stack.callback(Program(command, self.folder, "exporter", "", {}).kill)
        launcher = self._stack.enter_context(ProcessLauncher(self.folder, self.internet))
        for name in KIOSKS:
            exporters = [f"http://{EXPORTER}/metrics"] if name == FULL_DISK else []
            launcher.start(name, invite, self.folder / name, *exporters, script=["-m", "tests.nat.kiosk"])

    def start_prometheus(self):
        """Run the rules and the job of ``broker monitoring``. Only the job's intervals are changed."""
        written = self.folder / "monitoring"
        options = "--hub-url", f"https://{self.http}", "--token-file", self.folder / "token"
        assert broker("monitoring", written, *options).returncode == 0
        job = (written / "jobs/devices.yml").read_text().partition("scrape_configs:\n")[2]
        job = job.replace("interval: 1m", "interval: 10s")
        targets = [(self.metrics, {"job": "hub"})]
        return self._stack.enter_context(run_prometheus(self.folder / "tsdb", targets, written.glob("*.yml"), job))


@pytest.fixture
def fleet(tmp_path, monkeypatch):
    check_privileges()
    with ExitStack() as stack:
        fleet = Fleet(tmp_path, stack)
        monkeypatch.setenv("SSL_CERT_FILE", str(tmp_path / "cert.pem"))  # for Prometheus
        fleet.start_kiosks()
        yield fleet


async def test_the_operator_sees_each_devices_fault_and_version(fleet, tmp_path):
    start = int(time.time())
    prometheus = fleet.start_prometheus()

    def labels(query, *names):
        return sorted(tuple(found[name] for name in names) for found, _ in prometheus.now(query))

    def steps():
        table = Reader(prometheus, start).rows("Devices by step")
        return {step: count for row in table for step, count in row.items() if count and step != "Topic"}

    await eventually(lambda: len(prometheus.now('up{job="broker-devices"} == 1')), len(KIOSKS) + 1, WITHIN)
    fleet.send("v1.0")
    await eventually(steps, {"Installed": len(KIOSKS)}, WITHIN)
    assert labels('broker:device:fault{fault!="disk"}', "instance") == []  # this machine's own disk may be full

    fleet.internet.remove(OFF)
    shutil.rmtree(tmp_path / BAD_HANDLER / "etc")
    shutil.rmtree(tmp_path / BAD_INSTALLER / "boot")
    with pytest.raises(OSError, match="No space left"):
        (tmp_path / FULL_DISK / "data/log").write_bytes(bytes(DISK_BYTES))
    fleet.send("v2.0")
    fleet.admin("pub", "fleet.config", '{"volume": 3}')

    # Prometheus, and the dashboard's queries.
    faults = [(BAD_HANDLER, "handlers"), (FULL_DISK, "disk"), (OFF, "down")]
    await eventually(lambda: labels("broker:device:fault", "instance", "fault"), faults, WITHIN)
    warnings = [("DeviceDiskFull",), ("DeviceHandlersFailing",)]
    await eventually(lambda: labels('ALERTS{job="broker-devices",alertstate="firing"}', "alertname"), warnings)
    await eventually(steps, {"Installed": 2, "Failed": 2, "Waiting": 1}, WITHIN)
    shown = Reader(prometheus, start, int(time.time()) + 1)
    assert [row["Device"] for row in shown.rows("Off or unreachable")] == [OFF]
    assert [row["Device"] for row in shown.rows("Failing handlers")] == [BAD_HANDLER]
    full = [(row["Device"], row["Mount point"], row["Free"]) for row in shown.rows("Full disks")]
    assert (FULL_DISK, str(tmp_path / FULL_DISK / "data"), 0) in full

    # The console.
    expected = {
        WELL: r"received.*installed.*v2\.0",
        BAD_HANDLER: r"received.*installed.*v2\.0",
        FULL_DISK: r"failed.*v1\.0.*(space|free)",
        BAD_INSTALLER: r"behind.*failed.*100 %.*v1\.0.*cp ended with status 1.*boot/image.*No such file",
        OFF: r"offline.*waiting.*v1\.0",
    }
    async with chromium() as browser:
        page = await browser.new_page(ignore_https_errors=True)
        await page.goto(fleet.admin("invite", "--scopes", "admin", "--web", f"https://{fleet.http}"))
        await page.get_by_role("link", name="Rollouts").click()
        for name, text in expected.items():
            row = rows(page, "Devices").filter(has_text=name)
            await expect(row).to_have_text(re.compile(text), timeout=WITHIN * 1000)

    # The hub takes every device's scrapes with it, and pages once.
    fleet.hub.kill()
    await eventually(lambda: labels("up == 1", "instance"), [], WITHIN)
    await eventually(lambda: labels('ALERTS{severity="page",alertstate="firing"}', "alertname"), [("HubDown",)], WITHIN)
    assert labels('ALERTS{instance=~"kiosk.*"}', "alertname") == []
