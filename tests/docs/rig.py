"""The text of docs/uses/fleet.md and firmware.md, and the build pipeline and the administrator that follow them."""

import re
import shlex
import subprocess
import time

from tests.cli.processes import ROOT, broker, cli, rows
from tests.docs.blocks import parse

PATIENCE = 120
FAILED = "install.sh ended with status 1: "
"""The beginning of a receipt's error when the installer has refused a file."""
FELL_BACK = "the image did not boot, and the device fell back"
OUTSIDE = "outside the maintenance window 0200-0400"
UNSIGNED = "the file has no valid signature"
ALTERED = "the image is not the one that was signed"
REPLAYED = "this device has accepted a later bundle; sign 2.0 again"
PROMOTED = "2.0 is signed for canary, not for stable"


class Guides:
    """The two guides of a checkout."""

    def __init__(self, root):
        self.fleet = (root / "docs/uses/fleet.md").read_text()
        self.firmware = (root / "docs/uses/firmware.md").read_text()
        self.hub_config = re.search(r"hub.toml <<'END'\n(.*?)^END", self.fleet, re.S | re.M)[1]

    def command(self, beginning):
        """Return the arguments of the fleet guide's first command that begins like this."""
        return shlex.split(re.search(rf"broker ({re.escape(beginning)}[^>&)\n]*)", self.fleet)[1])

    def block(self, beginning):
        """Return the block of either guide that begins like this."""
        blocks = parse("the guides", self.fleet + self.firmware)
        return next(one.text for one in blocks if one.text.startswith(beginning))

    def program(self, name):
        return self.block(f"# {name}\n")

    def task(self, name):
        """Return the command in a row of the firmware guide's table of tasks."""
        return re.search(rf"\| {name}[^|]*\| `(.*?)`", self.firmware)[1]


GUIDES = Guides(ROOT)


class Pipeline:
    """A folder in which the firmware guide's shell blocks have made the keys, the scripts and ``image``."""

    def __init__(self, folder, guides=GUIDES):
        self.folder = folder
        self.guides = guides
        self.image = folder / "image"
        self.image.mkdir(parents=True)
        self.shell("\n".join(one.text for one in parse("firmware.md", guides.firmware) if one.tag == "bash"))
        for name in "kiosk.py", "updater.py":
            (self.image / name).write_text(guides.program(name))

    def shell(self, text):
        subprocess.run(["sh", "-ec", text], cwd=self.folder, check=True)

    def sign(self, firmware, stage="stable"):
        """Return the bundle of an image with this text, as version 2.0."""
        (self.folder / "signed.img").write_text(firmware)
        self.shell(f"sh sign.sh {stage} 2.0 signed.img")
        return (self.folder / f"{stage}-2.0.bundle").read_bytes()


class Office(Pipeline):
    """A pipeline with the fleet guide's hub, and an administrator who types the guides' commands."""

    def __init__(self, folder, start, *options, guides=GUIDES, release=None):
        super().__init__(folder, guides)
        (folder / "hub.toml").write_text(guides.hub_config)
        self.release_variables = release or {}
        """The variables with which commands run a release instead of the current code."""
        self._start = start
        self.start_hub(*options)
        self.invite()

    def invite(self):
        """Put an invite with the hub's present address into the image."""
        (self.image / "fleet.invite").write_text(self.broker(*self.guides.command("invite @")).stdout)

    def start_hub(self, *options):
        line = *self.guides.command("hub "), *options, "--json"
        self.hub = self._start(*line, cwd=self.folder, **self.release_variables)
        self.hub.ready = self.hub.row()

    def broker(self, *args):
        run = broker if self.release_variables else cli
        return run(*args, cwd=self.folder, BROKER_KEY="hub-data/admin.key", **self.release_variables)

    def run(self, text):
        """Run lines of commands until a ``broker`` command fails, and return the last of those."""
        done = None
        for line in re.split(r"\n| && ", text):
            if not line.startswith("broker "):
                self.shell(line)
            elif (done := self.broker(*shlex.split(line)[1:])).returncode:
                break
        return done

    def send(self, content, options="", topic="firmware.stable"):
        (self.folder / "sent").write_bytes(content)
        return self.run(f"broker send @hub.ticket {topic} sent {options}")

    def release(self, firmware):
        assert self.send(self.sign(firmware)).returncode == 0

    def steps(self, stage="stable"):
        """Return the step and the error of each device."""
        done = self.run(self.guides.task("See who lacks it").replace("stable", stage))
        (receipts,) = rows(done.stdout)
        installed = [("installed", None)] * receipts["counts"].get("received", 0)
        return installed + [(one["step"], one["error"]) for one in receipts["missing"]]

    def wait_for(self, step, error=None, *, devices=1, stage="stable"):
        deadline = time.monotonic() + PATIENCE
        while (found := self.steps(stage)) != [(step, error)] * devices:  # each turn waits for a command
            assert time.monotonic() < deadline, found
