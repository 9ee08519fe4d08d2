"""A device with two slots for firmware, on which the installer and the unit of docs/uses/fleet.md run."""

import configparser
import re
import shutil
import uuid
from pathlib import Path

from tests.docs.test_fleet_guide import GUIDE, program

INSTALLER = re.search(r"install.sh <<'END'\n(.*?)^END", GUIDE, re.S | re.M)[1]
UNIT = program("/etc/systemd/system/kiosk.service")

SLOT_COMMANDS = {
    "slot-hash": 'sha256sum < "$board/$running" | cut -c1-64',
    "slot-write": """
        echo torn > "$board/$other"
        step
        if [ -e "$board/worn" ]; then echo "write error at block 7" >&2; exit 5; fi
        cp "$1" "$board/$other"
        echo >> "$board/flashes" """,
    "slot-try": 'echo $other > "$board/once"',
    "slot-keep": 'echo $running > "$board/default"; rm -f "$board/once"',
}
OTHER_COMMANDS = {
    "reboot": 'touch "$board/rebooting"',
    "sync": ":",
    **{name: f'{name} "$@"' for name in ("rm", "mv")},
}
PREAMBLE = """#!/bin/sh
PATH=/usr/bin:/bin
board={board}
read running < "$board/running"
if [ $running = a ]; then other=b; else other=a; fi
step() {{
    read left < "$board/steps"
    echo $((left - 1)) > "$board/steps"
    if [ $left = 0 ]; then kill -KILL $PPID $$; fi
}}
step
"""


class Device:
    """The board, image and state of one device. Firmware boots if its text begins with "good"."""

    def __init__(self, folder: Path):
        self.board = folder / "board"
        self.image = folder / "image"
        self.state = folder / "state"
        self.bin = folder / "bin"
        """The device's whole PATH, so that the installer cannot find this machine's ``reboot``."""
        for one in self.board, self.image, self.state, self.bin:
            one.mkdir(parents=True)
        for name, body in (SLOT_COMMANDS | OTHER_COMMANDS).items():
            (self.bin / name).write_text(PREAMBLE.format(board=self.board) + body)
            (self.bin / name).chmod(0o755)
        for name in "sh", "cat", "grep", "sha256sum", "flock", "timeout":
            (self.bin / name).symlink_to(shutil.which(name))
        for name in "kiosk.py", "updater.py":
            (self.image / name).write_text(program(name))
        (self.image / "install.sh").write_text(INSTALLER.replace("/proc/sys/kernel/random", str(self.board)))
        for name, text in {"a": "good 1", "default": "a", "flashes": ""}.items():
            (self.board / name).write_text(text)
        self.reset()

    def _read(self, name):
        return (self.board / name).read_text().strip()

    @property
    def firmware(self):
        return self._read(self._read("running"))

    @property
    def flashes(self):
        return (self.board / "flashes").read_text().count("\n")

    @property
    def is_rebooting(self):
        return (self.board / "rebooting").exists()

    def interrupt_after(self, steps):
        """Have the installer killed after this many steps, or never if the number is negative."""
        (self.board / "steps").write_text(f"{steps}\n")

    def reset(self):
        """Do what the boot loader does."""
        slots = [self._read(name) for name in ("once", "default") if (self.board / name).exists()]
        assert "torn" not in map(self._read, slots)
        running = next(slot for slot in slots if self._read(slot).startswith("good"))
        (self.board / "running").write_text(f"{running}\n")
        (self.board / "boot_id").write_text(str(uuid.uuid4()))
        for name in "once", "rebooting":
            (self.board / name).unlink(missing_ok=True)
        self.interrupt_after(-1)

    def unit(self, python):
        """Return the text of the unit, with this device's paths."""
        text = UNIT.replace("/opt/broker/bin/python", python)
        return text.replace("/opt/kiosk", str(self.image)).replace("/var/lib/kiosk", str(self.state))

    def service(self, python):
        """Return the unit's section ``Service``."""
        unit = configparser.ConfigParser(interpolation=None)
        unit.read_string(self.unit(python))
        return unit["Service"]
