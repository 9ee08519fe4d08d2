"""Runs the installer, the updater and the systemd unit of docs/uses/fleet.md, from the guide's own text."""

import re
import shlex
import signal
import subprocess
import sys
import time
from itertools import count

import pytest

from tests.cli.conftest import start  # noqa: F401 - a fixture
from tests.cli.processes import Running, cli, rows
from tests.docs.device import Device
from tests.docs.test_fleet_guide import GUIDE, PATIENCE, command

pytestmark = pytest.mark.slow

REBOOTING = 75
FELL_BACK = "install.sh ended with status 1: the image did not boot, and the device fell back"


@pytest.fixture
def device(tmp_path):
    return Device(tmp_path)


def install(device, firmware):
    (device.state / "firmware.bin").write_text(firmware)
    line = ["sh", device.image / "install.sh", "firmware.bin"]
    return subprocess.run(line, cwd=device.state, env={"PATH": str(device.bin)}, check=False).returncode


def boots(device, firmware):
    """Boot three times, and return the installer's status in each boot."""
    statuses = []
    for _ in range(3):
        statuses.append(install(device, firmware))
        assert device.is_rebooting == (statuses[-1] == REBOOTING)
        device.reset()
    return statuses


def test_a_good_image_is_flashed_once_and_stays(device):
    assert boots(device, "good 2") == [REBOOTING, 0, 0]
    assert (device.firmware, device.flashes) == ("good 2", 1)
    assert boots(device, "good 1") == [REBOOTING, 0, 0]


def test_a_bad_image_is_flashed_once_and_does_not_block_the_next(device):
    assert boots(device, "bad") == [REBOOTING, 1, 1]
    assert (device.firmware, device.flashes) == ("good 1", 1)
    assert boots(device, "good 2") == [REBOOTING, 0, 0]


def test_a_failed_flash_does_not_reboot_and_is_tried_again(device):
    (device.board / "worn").touch()
    assert boots(device, "good 2") == [5, 5, 5]
    (device.board / "worn").unlink()
    assert boots(device, "good 2") == [REBOOTING, 0, 0]


def test_an_attempt_that_cannot_be_recorded_is_not_booted(device):
    (device.state / "tried.new").symlink_to("/dev/full")
    assert boots(device, "good 2") == [1, 1, 1]
    assert device.firmware == "good 1"


def test_a_bad_image_that_is_sent_during_a_reboot_leaves_a_slot_that_boots(device):
    install(device, "good 2")
    device.reset()
    assert boots(device, "bad") == [REBOOTING, 1, 1]
    assert device.firmware == "good 2"


def test_a_power_cut_during_the_first_boot_counts_as_a_bad_image(device):
    install(device, "good 2")
    device.reset()
    device.reset()
    assert boots(device, "good 2") == [1, 1, 1]


@pytest.mark.parametrize("loses_power", [True, False])
@pytest.mark.parametrize(("firmware", "status", "running"), [("good 2", 0, "good 2"), ("bad", 1, "good 1")])
def test_a_power_cut_or_a_kill_at_any_step_changes_no_outcome(tmp_path, loses_power, firmware, status, running):
    for steps in count():
        device = Device(tmp_path / str(steps))
        device.interrupt_after(steps)
        if install(device, firmware) != -signal.SIGKILL:
            break
        if loses_power:
            device.reset()
        assert boots(device, firmware)[1:] == [status, status], steps
        assert device.firmware == running
        assert device.flashes <= 2
    assert steps == 10


@pytest.mark.system
def test_systemd_accepts_the_unit(device, tmp_path):
    unit = tmp_path / "kiosk.service"
    unit.write_text(device.unit(sys.executable))
    verified = subprocess.run(["systemd-analyze", "verify", unit], capture_output=True, text=True, check=False)
    assert verified.returncode == 0
    assert unit.name not in verified.stderr


class Office:
    """The guide's hub, and an administrator who types the commands of the guide's table."""

    def __init__(self, folder, start, *options):  # noqa: F811
        self.folder = folder
        (folder / "hub.toml").write_text(re.search(r"hub.toml <<'END'\n(.*?)^END", GUIDE, re.S | re.M)[1])
        start(*command("hub "), *options, "--json", cwd=folder).row()
        self.invite = cli(*command("invite @"), cwd=folder).stdout

    def run(self, step):
        line = re.search(rf"\| {step}[^|]*\| `broker (.*?)( --receipts.*?)?`", GUIDE)[1]
        return cli(*shlex.split(line), "--key", "hub-data/admin.key", cwd=self.folder)

    def release(self, firmware):
        (self.folder / "v2.bin").write_text(firmware)
        assert self.run("If that exits with 0").returncode == 0

    def steps(self):
        """Return the step and the error of each device."""
        (receipts,) = rows(self.run("See who lacks it").stdout)
        installed = [("installed", None)] * receipts["counts"].get("received", 0)
        return installed + [(one["step"], one["error"]) for one in receipts["missing"]]

    def wait_for(self, step, error=None):
        deadline = time.monotonic() + PATIENCE
        while (found := self.steps()) != [(step, error)]:  # each turn waits for a command
            assert time.monotonic() < deadline, found


@pytest.mark.timeout(300)
def test_the_command_of_the_unit_reports_a_fallback_and_tries_again_when_asked(device, tmp_path, start):  # noqa: F811
    office = Office(tmp_path, start)
    (device.image / "fleet.invite").write_text(office.invite)
    service = device.service(sys.executable)
    variables = dict([service["Environment"].split("=")], KIOSK="kiosk-2", PATH=str(device.bin))

    def boot():
        device.reset()
        line = shlex.split(service["ExecStart"])
        return Running(command=line, cwd=service["WorkingDirectory"], errors=tmp_path / "log", **variables)

    with boot() as updater:
        office.release("good 2")
        office.wait_for("rebooting")
        assert updater.end(signal.SIGTERM) == int(service["SuccessExitStatus"])
    device.reset()  # the power fails during this boot
    with boot():
        office.wait_for("failed", FELL_BACK)
        assert office.run("Try an image again").returncode == 0
        office.release("good 2")
        office.wait_for("rebooting")
    with boot():
        office.wait_for("installed")
    assert (device.firmware, device.flashes) == ("good 2", 2)
