"""Runs the unit of docs/uses/firmware.md under systemd, in a container whose restart is the device's reboot."""

import subprocess
import sys
import tarfile
import uuid
from contextlib import ExitStack

import pytest

from tests.cli.processes import ROOT, eventually
from tests.cli.rig import start  # noqa: F401 - a fixture
from tests.docs.device import DAY, NIGHT, Device
from tests.docs.rig import FAILED, FELL_BACK, GUIDES, OUTSIDE, Office

pytestmark = [pytest.mark.system, pytest.mark.extended, pytest.mark.timeout(300)]

# The container has only these units, so that systemd sets up nothing of this machine's.
TARGETS = "multi-user.target", "basic.target", "sysinit.target", "shutdown.target"
POWER_OFF = """[Unit]
DefaultDependencies=no
Requires=shutdown.target
After=shutdown.target
SuccessAction=exit-force
"""
INIT = """
if [ -e /sys/fs/cgroup/cgroup.controllers ]; then own=/sys/fs/cgroup; else own=/sys/fs/cgroup/systemd; fi
mount -o remount,bind,rw $own && systemctl --root=/ enable kiosk && exec /lib/systemd/systemd --unit=multi-user.target
"""


def docker(*args):
    return subprocess.run(["docker", *map(str, args)], stdout=subprocess.PIPE, text=True, check=True).stdout.strip()


def write_root(device, root):
    """Write the container's files, and return their archive. The programs are mounted from this machine."""
    units = root / "etc/systemd/system"
    units.mkdir(parents=True)
    for name in TARGETS:
        (units / name).write_text("[Unit]\nDefaultDependencies=no\n")
    (units / "test-power-off.service").write_text(POWER_OFF)
    (units / "kiosk.service").write_text(device.unit(sys.executable))
    for name in "bin", "lib", "lib64":
        (root / name).symlink_to(f"usr/{name}")
    with tarfile.open(root.with_suffix(".tar"), "w") as archive:
        archive.add(root, ".")
    return archive.name


def test_systemd_restarts_the_updater_and_no_reboot_is_a_failure(tmp_path, start):  # noqa: F811
    def reboot():
        docker("wait", name)
        assert office.steps() in ([("rebooting", None)], [("installing", None)])
        device.reset()
        docker("start", name)

    name = f"kiosk-{uuid.uuid4().hex[:12]}"
    with ExitStack() as cleanup:
        docker("network", "create", "--internal", name)
        cleanup.callback(docker, "network", "rm", name)
        gateway = docker("network", "inspect", "--format", "{{(index .IPAM.Config 0).Gateway}}", name)
        office = Office(tmp_path, start, "--bind", f"{gateway}:0")
        device = Device(tmp_path / "device", office.image)
        (device.bin / "reboot").write_text("#!/bin/sh\n/usr/bin/systemctl --no-block start test-power-off")
        (device.state / "kiosk.env").write_text(f"PATH={device.bin}\nPYTHONPATH={ROOT}\n")
        docker("import", write_root(device, tmp_path / "root"), name)
        cleanup.callback(docker, "rmi", name)

        options = [f"--volume={path}:{path}:ro" for path in {"/usr", sys.base_prefix, sys.prefix, ROOT}]
        options += [f"--volume={tmp_path}/device:{tmp_path}/device", "--tmpfs=/run", "--tty"]
        options += ["--cgroupns=private", "--cap-add=SYS_ADMIN", f"--network={name}", "--hostname=kiosk-2"]
        options += ["--env=container=docker", "--env=SYSTEMD_UNIT_PATH=/etc/systemd/system"]
        docker("create", "--name", name, *options, name, "sh", "-c", INIT)
        cleanup.callback(docker, "rm", "--force", name)
        cleanup.callback(subprocess.run, ["docker", "logs", name])
        docker("start", name)

        office.release("bad")
        reboot()
        office.wait_for("failed", FAILED + FELL_BACK)

        docker("exec", name, "systemctl", "kill", "--signal=KILL", "kiosk")
        eventually(lambda: docker("exec", name, "systemctl", "show", "--property=NRestarts", "kiosk") == "NRestarts=1")
        device.set_clock(DAY)
        office.release("good 2")
        office.wait_for("postponed", OUTSIDE)
        device.set_clock(NIGHT)
        reboot()
        office.wait_for("installed")

        with (device.state / "kiosk.env").open("a") as file:
            file.write(GUIDES.program("/var/lib/kiosk/kiosk.env"))
        docker("exec", name, "systemctl", "restart", "kiosk")
        device.set_clock(DAY)
        office.send(office.sign("good 3", "canary"), topic="firmware.canary")
        docker("wait", name)
    assert (device.firmware, device.flashes) == ("good 2", 3)
