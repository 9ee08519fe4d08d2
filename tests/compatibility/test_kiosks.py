"""Kiosks that follow the last release's fleet and firmware guides outlive the upgrade of their hub, and get an update.

This is the promise to devices in the field, and the only test of CI that runs a release.
"""

import hashlib
import json
import random
import shutil
import signal
import time
import urllib.request
from contextlib import ExitStack

import pytest
from prometheus_client.parser import text_string_to_metric_families

from tests import releases
from tests.cli.processes import rows
from tests.cli.rig import start, until  # noqa: F401 - a fixture
from tests.docs.device import DAY, NIGHT, Device
from tests.docs.rig import OUTSIDE, PATIENCE, Guides, Office
from tests.ports import free_port

pytestmark = [pytest.mark.system, pytest.mark.timeout(releases.BUILD_TIMEOUT)]

FIRST_IMAGE = "good 1 " + random.Random(1).randbytes(150_000).hex()
SECOND_IMAGE = "good 2 " + random.Random(2).randbytes(50_000).hex() + FIRST_IMAGE[100_000:]
BY_GOSSIP = """
async def follow_config() -> None:
    async with app.subscribe("fleet.config", since="last", carrier="gossip") as events:
        async for event in events:
            await configure(event)
"""


def subscribe_by_gossip(device):
    """Replace the guide's decorator, which has no such carrier, with a subscription."""
    device.edit("kiosk.py", '@app.on("fleet.config", since="last")\n', BY_GOSSIP)
    device.edit("updater.py", "import app", "import app, follow_config")
    device.edit("updater.py", "while True:", "task = asyncio.create_task(follow_config())\n        while True:")


def push(office, version, folders):
    """Publish a configuration, and wait until each kiosk has applied it."""
    done = office.broker("pub", "@hub.ticket", "fleet.config", json.dumps({"version": version}))
    assert done.returncode == 0, done.stderr
    files = [folder / "config.json" for folder in folders]
    until(lambda: all(file.exists() and json.loads(file.read_text()) == {"version": version} for file in files))


def receipts(office, topic):
    """Wait until the hub says that every subscriber has the topic's newest event or file."""
    done = office.broker("receipts", "@hub.ticket", topic, "--wait", PATIENCE)
    assert done.returncode == 0, done.stdout + done.stderr
    return rows(done.stdout)[-1]


def samples(hub, metric):
    with urllib.request.urlopen(f"http://{hub.ready['http']}/metrics") as response:
        families = text_string_to_metric_families(response.read().decode())
    return [one for family in families for one in family.samples if one.name == metric]


def version_of(hub):
    (sample,) = samples(hub, "broker_build_info")
    return sample.labels["version"]


def received_by_gossip(hub):
    """Return how many configurations the kiosks have reported as received by gossip, and not by their stream."""
    found = samples(hub, "broker_subscriber_received_events_total")
    return sum(one.value for one in found if one.labels == {"topic": "fleet.config", "carrier": "gossip"})


@pytest.mark.parametrize("package", ["released", pytest.param("current", marks=pytest.mark.extended)])
def test_kiosks_keep_running_at_the_new_hub_and_install_an_update(package, tmp_path, start, request):  # noqa: F811
    """``package`` is the one on the kiosks. Their programs are always those of the release's guides."""

    def boot(device):
        running[device.folder.name] = stack.enter_context(device.boot(**on_kiosks))

    def reboot(device):
        until(lambda: device.is_rebooting)
        assert running[device.folder.name].end(signal.SIGTERM) == int(device.service["SuccessExitStatus"])
        boot(device)

    release = releases.environment(releases.LAST)
    # PYTHONSAFEPATH would hide kiosk.py from the updater.
    on_kiosks = {"PYTHONPATH": release["PYTHONPATH"]} if package == "released" else {}
    releases.extract(releases.LAST, tmp_path / "release", "docs/uses")
    guides, running, stack = Guides(tmp_path / "release"), {}, ExitStack()
    request.addfinalizer(stack.close)

    office = Office(tmp_path, start, "--bind", f"127.0.0.1:{free_port()}", guides=guides, release=release)
    shutil.copytree(office.image, served := tmp_path / "served")
    running["served"] = start(*guides.command("serve "), cwd=served, KIOSK="served", **on_kiosks)
    updater = Device(tmp_path / "updater", office.image, FIRST_IMAGE, guides)
    gossiper = Device(tmp_path / "gossiper", office.image, FIRST_IMAGE, guides)
    subscribe_by_gossip(gossiper)
    gossiper.set_clock(DAY)
    boot(updater)
    boot(gossiper)
    folders = served, updater.state, gossiper.state
    office.release(FIRST_IMAGE)
    push(office, 1, folders)
    office.wait_for("installed", devices=2)
    versions = {"released": version_of(office.hub)}

    assert office.hub.end(signal.SIGTERM) == 0
    office.release_variables = {}
    office.start_hub()
    versions["current"] = version_of(office.hub)
    assert versions["current"] != versions["released"]
    # Events go by stream until the swarm has formed, and always to the release, which has another version of gossip.
    version, deadline = 1, time.monotonic() + PATIENCE
    while version < 3 or (package == "current" and received_by_gossip(office.hub) < 2):
        assert time.monotonic() < deadline, "gossip does not carry the events"
        version += 1
        push(office, version, folders)
        receipts(office, "fleet.config")
    listed = rows(office.broker("ls", "@hub.ticket", "spokes", "--json").stdout)
    assert {one["release"] for one in listed if one["name"] in running} == {versions[package]}
    assert receipts(office, "fleet.config")["counts"] == {"received": 3}
    for name in running:
        status = office.broker("call", "@hub.ticket", "kiosk.status", "--to", name).stdout
        assert json.loads(status) == {"name": name, "config": {"version": version}}
    assert {name: one.process.poll() for name, one in running.items()} == dict.fromkeys(running)

    assert office.send(bundle := office.sign(SECOND_IMAGE)).returncode == 0
    until(lambda: set(office.steps()) == {("rebooting", None), ("postponed", OUTSIDE)})
    assert (updater.flashes, gossiper.flashes) == (1, 0)
    reboot(updater)
    gossiper.set_clock(NIGHT)
    reboot(gossiper)
    final = receipts(office, "firmware.stable")
    assert (final["counts"], final["newest"]["sha256"]) == ({"received": 2}, hashlib.sha256(bundle).hexdigest())
    assert [(one.firmware == SECOND_IMAGE, one.flashes) for one in (updater, gossiper)] == [(True, 1)] * 2
    push(office, version + 1, folders)
    assert [one.errors for one in (office.hub, *running.values()) if "Traceback" in one.errors] == []
