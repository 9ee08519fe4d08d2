"""Follows docs/uses/firmware.md with a real hub, and devices that run the command of its systemd unit."""

import random
import signal
import sys
import urllib.request
from contextlib import ExitStack
from pathlib import Path

import pytest
from prometheus_client.parser import text_string_to_metric_families

from tests.cli.processes import Running, eventually, rows
from tests.cli.rig import start  # noqa: F401 - a fixture
from tests.docs.device import DAY, NIGHT, Device
from tests.docs.rig import ALTERED, FAILED, FELL_BACK, GUIDES, OUTSIDE, PROMOTED, REPLAYED, UNSIGNED, Office
from tests.ports import free_port

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]


class Fleet:
    """Devices, and the updaters of those that are on."""

    def __init__(self, office, stack):
        self._office = office
        self._stack = stack
        self.updaters = {}

    def make(self, name, time, firmware="good 1", *, is_canary=False):
        device = Device(self._office.folder / name, self._office.image, firmware)
        device.set_clock(time)
        if is_canary:
            (device.state / "kiosk.env").write_text(GUIDES.program("/var/lib/kiosk/kiosk.env"))
        return device

    def boot(self, device):
        self.updaters[device] = self._stack.enter_context(device.boot())
        return device

    def shut_down(self, device):
        assert self.updaters.pop(device).end(signal.SIGTERM) == int(device.service["SuccessExitStatus"])

    def reboot(self, device):
        """Wait until the installer asks for a reboot, and do it."""
        eventually(lambda: device.is_rebooting)
        self.shut_down(device)
        self.boot(device)

    def release(self, firmware):
        """Start the guide's pipeline."""
        folder = self._office.folder
        (folder / "v2.img").write_text(firmware)
        variables = {"PATH": f"{Path(sys.executable).parent}:/usr/bin:/bin", "BROKER_KEY": "hub-data/admin.key"}
        line = ["sh", "-c", GUIDES.program("release.sh")]
        return self._stack.enter_context(Running(command=line, cwd=folder, errors=folder / "log", **variables))


@pytest.fixture
def office(tmp_path, start):  # noqa: F811
    (tmp_path / "v1.img").write_text("good 1")
    return Office(tmp_path, start)


@pytest.fixture
def fleet(office):
    with ExitStack() as stack:
        yield Fleet(office, stack)


def send_factory_version(office, stage):
    """Sign and send ``v1.img``, and return what the factory puts into ``accepted``."""
    assert office.run(GUIDES.block("sh sign.sh stable 1.0").replace("stable", stage)).returncode == 0
    return (office.folder / "accepted").read_bytes()


def wait_for_runs(device, count):
    """Wait until an installer that postpones has run this often."""
    glances = device.glances
    eventually(lambda: device.glances >= glances + count)


def test_an_image_goes_to_a_canary_and_then_to_a_fleet_that_installs_only_in_its_window(office, fleet):
    canary = fleet.make("kiosk-1", DAY, is_canary=True)
    kiosk = fleet.make("kiosk-2", DAY)
    for device, stage in (canary, "canary"), (kiosk, "stable"):
        (device.state / "accepted").write_bytes(send_factory_version(office, stage))
        fleet.boot(device)
    office.wait_for("installed", stage="canary")
    office.wait_for("installed")

    pipeline = fleet.release("good 2")
    fleet.reboot(canary)
    assert pipeline.end() == 0, pipeline.errors
    office.wait_for("postponed", OUTSIDE)
    hashings = kiosk.hashings
    wait_for_runs(kiosk, 2)
    assert (canary.firmware, kiosk.flashes, kiosk.hashings) == ("good 2", 0, hashings)
    assert office.run(GUIDES.task("See who lacks it")).returncode == 1

    kiosk.set_clock(NIGHT)
    eventually(lambda: kiosk.is_rebooting)
    kiosk.set_clock(DAY)
    fleet.reboot(kiosk)
    assert office.run(GUIDES.task("Wait a day")).returncode == 0
    kiosk.reset()
    assert (kiosk.firmware, kiosk.flashes) == ("good 2", 1)


@pytest.mark.extended
def test_a_canary_that_falls_back_stops_the_pipeline_at_once(office, fleet):
    send_factory_version(office, "canary")
    send_factory_version(office, "stable")
    canary = fleet.boot(fleet.make("kiosk-1", DAY, is_canary=True))
    office.wait_for("installed", stage="canary")
    pipeline = fleet.release("bad")
    fleet.reboot(canary)
    assert pipeline.end() == 1
    assert office.steps("canary") == [("failed", FAILED + FELL_BACK)]
    assert rows(office.run(GUIDES.task("See who lacks it")).stdout)[0]["newest"]["label"] == "1.0"


def withdraw(office, purges):
    assert office.run(GUIDES.task("Stop a build" if purges else "Roll a stage back")).returncode == 0


def assert_none_flashes(office, fleet, purges):
    """Wait until all devices have heard of the withdrawal, and have ended on the factory's version."""
    if purges:
        eventually(lambda: all("no longer has a whole file" in one.errors for one in fleet.updaters.values()))
        withdraw(office, purges=False)
    office.wait_for("installed", devices=len(fleet.updaters))
    assert not any(device.flashes for device in fleet.updaters)


@pytest.mark.parametrize("purges", [False, pytest.param(True, marks=pytest.mark.extended)])
def test_a_build_that_is_withdrawn_before_the_window_is_never_flashed(office, fleet, purges):
    on, off = (fleet.boot(fleet.make(name, DAY)) for name in ("kiosk-1", "kiosk-2"))
    office.release("good 2")
    office.wait_for("postponed", OUTSIDE, devices=2)
    fleet.shut_down(off)
    withdraw(office, purges)
    eventually(lambda: any(step in ("installed", "unavailable") for step, _ in office.steps()))
    on.set_clock(NIGHT)
    off.set_clock(NIGHT)
    fleet.boot(off)
    assert_none_flashes(office, fleet, purges)


@pytest.mark.extended
@pytest.mark.parametrize("purges", [False, True])
def test_a_device_whose_window_opens_while_it_is_offline_does_not_flash_a_withdrawn_build(tmp_path, start, purges):  # noqa: F811
    def move_hub(address):
        assert office.hub.end(signal.SIGTERM) == 0
        office.start_hub("--bind", address)

    known, unknown = (f"127.0.0.1:{free_port()}" for _ in range(2))
    (tmp_path / "v1.img").write_text("good 1")
    office = Office(tmp_path, start, "--bind", known)
    with ExitStack() as stack:
        fleet = Fleet(office, stack)
        device = fleet.boot(fleet.make("kiosk-1", DAY))
        office.release("good 2")
        office.wait_for("postponed", OUTSIDE)
        move_hub(unknown)
        withdraw(office, purges)
        device.set_clock(NIGHT)
        # A device that reaches the hub shows when the other's retries have been due.
        office.invite()
        witness = fleet.make("kiosk-2", DAY)
        (witness.state / "kiosk.env").write_text("STAGE=other")
        office.send(office.sign("good 2", "other"), topic="firmware.other")
        wait_for_runs(fleet.boot(witness), 3)
        fleet.shut_down(witness)
        move_hub(known)
        assert_none_flashes(office, fleet, purges)


@pytest.mark.extended
def test_the_receipts_say_at_once_why_a_file_was_refused(office, fleet):
    device = fleet.boot(fleet.make("kiosk-2", DAY))
    older = office.sign("good 0")
    office.release("good 1")
    office.wait_for("installed")
    for file, reason in [
        (office.sign("good 2").replace(b"good 2", b"good 3"), ALTERED),
        (b"good 2", UNSIGNED),
        (older, REPLAYED),
        (office.sign("good 2", "canary"), PROMOTED),
    ]:
        assert office.send(file, "--receipts 600 --fail-fast").returncode == 1
        assert office.steps() == [("failed", FAILED + reason)]
    assert device.flashes == 0


@pytest.mark.extended
def test_an_image_that_changes_on_the_disk_before_the_window_is_not_flashed(office, fleet):
    device = fleet.boot(fleet.make("kiosk-2", DAY))
    office.release("good 2")
    office.wait_for("postponed", OUTSIDE)
    with (device.state / "firmware.bin").open("r+b") as file:
        file.seek(-1, 2)
        file.write(b"3")
    device.set_clock(NIGHT)
    # The receiver may notice the change first, and fetch the bundle again.
    eventually(lambda: device.is_rebooting or office.steps() == [("failed", FAILED + ALTERED)])
    device.reset()
    assert (device.firmware, device.flashes) in [("good 1", 0), ("good 2", 1)]


@pytest.mark.extended
def test_a_fallback_is_reported_and_the_image_is_tried_again_when_asked(office, fleet):
    device = fleet.boot(fleet.make("kiosk-2", NIGHT))
    office.send(bundle := office.sign("good 2"))
    office.wait_for("rebooting")
    fleet.shut_down(device)
    device.reset()  # the power fails during this boot
    fleet.boot(device)
    office.wait_for("failed", FAILED + FELL_BACK)
    assert office.run(GUIDES.task("Try an image again")).returncode == 0
    office.send(bundle)
    fleet.reboot(device)
    office.wait_for("installed")
    assert (device.firmware, device.flashes) == ("good 2", 2)


def bytes_sent(office):
    with urllib.request.urlopen(f"http://{office.hub.ready['http']}/metrics") as answer:
        families = text_string_to_metric_families(answer.read().decode())
    (family,) = (one for one in families if one.name == "broker_transport_bytes")
    return sum(one.value for one in family.samples if one.labels["direction"] == "out")


@pytest.mark.extended
def test_a_new_device_does_not_download_its_own_image_and_its_first_update_is_a_patch(office, fleet):
    def first_boot(device):
        """Return the bytes that the hub sends until a new device's installer runs."""
        before = bytes_sent(office)
        fleet.boot(device)
        eventually((device.run / "manifest").exists)
        sent = bytes_sent(office) - before
        assert (device.state / "firmware.bin").read_bytes() == newest.read_bytes()
        fleet.shut_down(device)
        return sent

    content = random.Random(1).randbytes(4_000_000).hex()
    (office.folder / "v1.img").write_text(first := f"good 1 {content}")
    accepted = send_factory_version(office, "stable")
    early, late, unprepared = (fleet.make(f"kiosk-{number}", DAY, first) for number in (1, 2, 3))
    for device in early, late:
        (device.state / "accepted").write_bytes(accepted)
    newest = office.folder / "stable-1.0.bundle"
    costs = [first_boot(early)]
    office.release(f"good 2, which is longer {content}")
    newest = office.folder / "stable-2.0.bundle"
    costs += first_boot(late), first_boot(unprepared)
    assert max(costs[:2]) < 100_000
    assert costs[2] > 4_000_000


@pytest.mark.extended
def test_a_device_moves_to_a_new_key_through_a_new_topic(office, fleet):
    device = fleet.boot(fleet.make("kiosk-2", NIGHT))
    old = office.sign("good 2")
    office.shell("openssl genpkey -algorithm ed25519 -out firmware.key")
    office.send(office.sign("good 2"), topic="firmware.stable-signed")
    office.send(old)
    eventually(lambda: device.is_rebooting)
    office.shell(f"openssl pkey -in firmware.key -pubout -out {device.image}/firmware.pub")
    device.edit("updater.py", "firmware.{stage}", "firmware.{stage}-signed")
    fleet.reboot(device)
    office.wait_for("installed", stage="stable-signed")
    device.reset()
    assert (device.firmware, device.flashes) == ("good 2", 1)
