"""A device with two slots for firmware, on which the scripts and the unit of docs/uses/firmware.md run."""

import configparser
import hashlib
import shlex
import shutil
import subprocess
import sys
import uuid
from pathlib import Path

from tests.cli.processes import Running
from tests.docs.rig import GUIDES

NIGHT = "0300"
DAY = "1200"

STEPS = {
    "slot-hash": 'sha256sum < "$board/$running" | cut -c1-64',
    "slot-read": 'cat "$board/$running" /dev/zero',
    "slot-write": """
        echo torn > "$board/$other"
        step
        if [ -e "$board/worn" ]; then echo "write error at block 7" >&2; exit 5; fi
        tee "$board/$other" | sha256sum | cut -c1-64
        echo >> "$board/flashes" """,
    "slot-try": 'echo $other > "$board/once"',
    "slot-keep": 'echo $running > "$board/default"; rm -f "$board/once"',
    "reboot": 'touch "$board/rebooting"',
    "sync": ":",
    **{name: f'{name} "$@"' for name in ("rm", "mv")},
}
"""The commands before which a script can be interrupted."""
WATCHED = {
    "date": 'cat "$board/clock"; echo >> "$board/glances"',
    "sha256sum": 'echo >> "$board/hashings"; exec sha256sum',
}
PREAMBLE = """#!/bin/sh
PATH=/usr/bin:/bin
board={board}
read running < "$board/running"
if [ $running = a ]; then other=b; else other=a; fi
step() {{
    read left < "$board/steps"
    echo $((left - 1)) > "$board/steps"
    if [ $left = 0 ]; then kill -KILL $SCRIPT_PID $$; fi
}}
"""


class Device:
    """The board, image and state of one device. Its clock stands still. Firmware boots if it begins with "good"."""

    def __init__(self, folder: Path, image: Path, firmware="good 1", guides=GUIDES):
        self._unit = guides.program("/etc/systemd/system/kiosk.service")
        self.folder = folder
        self.board = folder / "board"
        self.image = folder / "image"
        self.state = folder / "state"
        self.run = folder / "run"
        self.bin = folder / "bin"
        """The device's whole PATH, so that the installer cannot find this machine's ``reboot``."""
        for one in self.board, self.state, self.run, self.bin:
            one.mkdir(parents=True)
        for name, body in ({name: f"step\n{body}" for name, body in STEPS.items()} | WATCHED).items():
            (self.bin / name).write_text(PREAMBLE.format(board=self.board) + body)
            (self.bin / name).chmod(0o755)
        for name in "sh", "cat", "grep", "head", "tail", "openssl", "flock", "timeout":
            (self.bin / name).symlink_to(shutil.which(name))
        shutil.copytree(image, self.image)
        self.edit("install.sh", "/proc/sys/kernel/random", str(self.board))
        self.edit("updater.py", "Postpone(60,", "Postpone(1,")
        for name, text in {"a": firmware, "default": "a", "flashes": "", "hashings": "", "glances": ""}.items():
            (self.board / name).write_text(text)
        self.set_clock(NIGHT)
        self.reset()

    def edit(self, name, old, new):
        """Change a file of the image."""
        text = (self.image / name).read_text()
        assert old in text
        (self.image / name).write_text(text.replace(old, new))

    def before(self, name, line):
        """Have a line of shell run before each use of a command."""
        (self.bin / name).write_text((self.bin / name).read_text().replace("\nstep\n", f"\n{line}\nstep\n"))

    def _read(self, name):
        return (self.board / name).read_text().strip()

    def _count(self, name):
        return (self.board / name).read_text().count("\n")

    @property
    def firmware(self):
        return self._read(self._read("running"))

    @property
    def flashes(self):
        return self._count("flashes")

    @property
    def hashings(self):
        """How often a script has hashed an image."""
        return self._count("hashings")

    @property
    def glances(self):
        """How often a script has read the clock."""
        return self._count("glances")

    @property
    def is_rebooting(self):
        return (self.board / "rebooting").exists()

    def set_clock(self, time):
        (self.board / "clock.new").write_text(f"{time}\n")
        (self.board / "clock.new").replace(self.board / "clock")

    def interrupt_after(self, steps):
        """Have the `script` killed after this many steps, or never if the number is negative."""
        (self.board / "steps").write_text(f"{steps}\n")

    def reset(self):
        """Do what the boot loader does."""
        slots = [self._read(name) for name in ("once", "default") if (self.board / name).exists()]
        assert "torn" not in map(self._read, slots)
        running = next(slot for slot in slots if self._read(slot).startswith("good"))
        (self.board / "running").write_text(f"{running}\n")
        (self.board / "boot_id").write_text(str(uuid.uuid4()))
        for path in self.board / "once", self.board / "rebooting", *self.run.iterdir():
            path.unlink(missing_ok=True)
        self.interrupt_after(-1)

    def unit(self, python):
        """Return the text of the unit, with this device's paths."""
        text = self._unit.replace("/opt/broker/bin/python", python)
        return text.replace("/opt/kiosk", str(self.image)).replace("/var/lib/kiosk", str(self.state))

    @property
    def service(self):
        """The unit's section ``Service``."""
        unit = configparser.ConfigParser(interpolation=None)
        unit.read_string(self.unit(sys.executable))
        return unit["Service"]

    def _variables(self):
        """Return the variables that systemd would set."""
        service = self.service
        assert service["RuntimeDirectory"]
        file = Path(service["EnvironmentFile"].removeprefix("-"))
        settings = service["Environment"].split() + (file.read_text().splitlines() if file.exists() else [])
        variables = dict(one.split("=") for one in settings if not one.startswith("#"))
        return variables | {"KIOSK": self.folder.name, "PATH": str(self.bin), "RUNTIME_DIRECTORY": str(self.run)}

    def script(self, name, *args, **variables):
        """Run a script of the image without the updater."""
        line = ["sh", "-c", 'SCRIPT_PID=$$ exec sh "$@"', "sh", self.image / name, *args]
        env = self._variables() | variables
        return subprocess.run(line, cwd=self.state, env=env, stderr=subprocess.PIPE, text=True, check=False)

    def install(self, bundle, **variables):
        (self.state / "firmware.bin").write_bytes(bundle)
        return self.script("install.sh", "firmware.bin", hashlib.sha256(bundle).hexdigest(), **variables)

    def boot(self, **variables):
        """Reset the device, and start the command of its unit."""
        self.reset()
        line = shlex.split(self.service["ExecStart"])
        folder = self.service["WorkingDirectory"]
        return Running(command=line, cwd=folder, errors=self.folder / "log", **self._variables(), **variables)
