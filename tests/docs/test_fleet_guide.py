"""Follows docs/uses/fleet.md with 30 kiosks, using its own config, programs and commands."""

import asyncio
import json
import shutil
import signal
from pathlib import Path

import pytest

from broker import Spoke, connect, keys
from broker.errors import AccessDenied
from tests.cli.processes import ROOT, broker, eventually, rows
from tests.cli.rig import start  # noqa: F401 - a fixture
from tests.docs.blocks import parse
from tests.docs.rig import GUIDES, PATIENCE
from tests.docs.runner import run
from tests.rig import details, take

NAMES = [f"kiosk-{number}" for number in range(1, 31)]


class Fleet:
    def __init__(self, folder: Path, start):  # noqa: F811
        self.folder, self._start, self.kiosks = folder, start, {}

    def start_hub(self):
        self.hub = self._start(*GUIDES.command("hub "), "--json", cwd=self.folder)
        self.hub.row()

    def administer(self, *args):
        return broker(*args, cwd=self.folder, timeout=2 * PATIENCE, BROKER_KEY="hub-data/admin.key")

    def boot(self, *names):
        for name in names:
            if not (self.folder / name).exists():
                shutil.copytree(self.folder / "image", self.folder / name)
            self.kiosks[name] = self._start(*GUIDES.command("serve "), cwd=self.folder / name, KIOSK=name)

    def signal(self, number, *names):
        for name in names:
            self.kiosks[name].process.send_signal(number)

    def push(self, version, *options):
        """Publish a configuration, each time as a new publisher."""
        return self.administer("pub", "@hub.ticket", "fleet.config", json.dumps({"version": version}), *options)

    def wait_for(self, version, names):
        files = [self.folder / name / "config.json" for name in names]
        eventually(lambda: all(file.exists() and json.loads(file.read_text())["version"] == version for file in files))

    def as_kiosk(self, name, claimed):
        key = keys.load(self.folder / name / "device.key")
        return connect(f"@{self.folder}/image/fleet.invite", name=claimed, secret=key, timeout=PATIENCE)


async def use_own_and_neighbours_topics(fleet):
    for name, other in zip(NAMES, NAMES[1:] + NAMES[:1], strict=True):
        async with fleet.as_kiosk(name, claimed=other) as spoke:
            await spoke.publish(f"sales.{name}", 1, confirm=True)
            async with spoke.subscribe(f"config.{name}") as own:
                assert await own.settle(PATIENCE) == "complete"
            for topic in f"sales.{other}", "fleet.config":
                with pytest.raises(AccessDenied):
                    await spoke.publish(topic, 1, confirm=True)
            with pytest.raises(AccessDenied):
                async with spoke.subscribe(f"config.{other}") as events:
                    await take(events, 1)


async def fill_outbox(fleet, name):
    kiosk = Spoke(name, secret=keys.load(fleet.folder / name / "device.key"))
    async with kiosk.outbox(fleet.folder / name / "outbox.db") as outbox:
        outbox.add("sales.other", "refused")
        for sale in range(25):
            outbox.add(f"sales.{name}", sale)


async def send_outbox(fleet, name):
    admin = connect(f"@{fleet.folder}/hub.ticket", secret=keys.load(fleet.folder / "hub-data/admin.key"))
    async with admin as office, office.subscribe(f"sales.{name}") as sales, fleet.as_kiosk(name, name) as spoke:
        await sales.settle(PATIENCE)
        async with spoke.outbox(fleet.folder / name / "outbox.db") as outbox:
            with pytest.raises(AccessDenied, match=r"sales\.other"):
                await outbox.flush(PATIENCE)
        assert details(await take(sales, 25)) == list(range(25))
    assert outbox.backlog().events == 1


@pytest.mark.system
@pytest.mark.timeout(900)
@pytest.mark.extended
def test_thirty_kiosks_enrol_and_end_on_the_last_configuration(start, tmp_path):  # noqa: F811
    (tmp_path / "hub.toml").write_text(GUIDES.hub_config)
    (fleet := Fleet(tmp_path, start)).start_hub()
    (tmp_path / "image").mkdir()
    (tmp_path / "image/kiosk.py").write_text(GUIDES.program("kiosk.py"))
    (tmp_path / "image/fleet.invite").write_text(fleet.administer(*GUIDES.command("invite ")).stdout)
    fleet.push(1)
    fleet.boot(*NAMES)
    fleet.wait_for(1, NAMES)
    assert fleet.push(2, "--receipts", PATIENCE).returncode == 0

    off, *on = NAMES
    silent, rebooted = on[:10], on[10:20]
    fleet.signal(signal.SIGKILL, off, *rebooted)
    fleet.signal(signal.SIGSTOP, *silent)
    assert fleet.push(3, "--receipts", 8).returncode == 1  # long enough for the hub to notice the silence
    fleet.push(4)
    fleet.push(5)
    fleet.signal(signal.SIGCONT, *silent)
    fleet.boot(*rebooted)
    fleet.wait_for(5, on)

    fleet.signal(signal.SIGSTOP, *silent)
    fleet.push(6)
    assert fleet.hub.end(signal.SIGTERM) == 0
    asyncio.run(fill_outbox(fleet, off))
    fleet.start_hub()
    fleet.push(7)
    fleet.signal(signal.SIGCONT, *silent)
    fleet.wait_for(7, on)

    def receipts_name_only_the_one_that_is_off():
        (result,) = rows((done := fleet.push(8, "--receipts", 3, "--max-offline", "30d", "--json")).stdout)[-1:]
        assert done.returncode == 1
        return [(one["name"], one["status"]) for one in result["missing"]] == [(off, "offline")]

    eventually(receipts_name_only_the_one_that_is_off)
    fleet.wait_for(8, on)
    call = "call", "@hub.ticket", "kiosk.status", "--to"
    assert json.loads(fleet.administer(*call, on[0]).stdout) == {"name": on[0], "config": {"version": 8}}
    assert fleet.administer(*call, off).returncode != 0
    fleet.signal(signal.SIGKILL, *on)
    asyncio.run(use_own_and_neighbours_topics(fleet))
    asyncio.run(send_outbox(fleet, off))
    assert not any("Traceback" in one.errors for one in (fleet.hub, *fleet.kiosks.values()))


@pytest.mark.slow
@pytest.mark.timeout(300)
def test_the_readmes_commands_work_when_pasted_twice(tmp_path, unused_tcp_port):
    readme = (ROOT / "README.md").read_text().replace("9464", str(unused_tcp_port))
    blocks = [block.text for block in parse("README.md", readme) if block.text.startswith("broker hub")]
    assert len(blocks) == 2
    run("README.md", "".join(f"\n```bash\n{text}\n```\n" * 2 for text in blocks), tmp_path)
