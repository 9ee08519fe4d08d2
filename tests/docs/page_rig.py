"""Types the commands of a page whose ``text`` blocks need clients, faults or a network between them."""

import os
import signal
import sys
from contextlib import suppress
from pathlib import Path

from tests.cli.processes import ROOT
from tests.docs.blocks import parse
from tests.faults.gossip_rig import START_TIMEOUT, Program


class Page:
    """A page of the manual, and a folder in which its commands run. As a context manager, it ends them on exit."""

    def __init__(self, name, folder):
        self.text = (ROOT / name).read_text()
        self.folder = folder
        self.replacements = {}
        """The test's own values for those of the page, such as a free port for a fixed one."""
        self._blocks = [block.text for block in parse(name, self.text)]
        self._programs = []

    def __enter__(self):
        return self

    def __exit__(self, *_exception):
        for program in self._programs:
            if program.running:
                with suppress(ProcessLookupError):
                    os.killpg(program.process.pid, signal.SIGKILL)
                program.process.wait()

    def block(self, words):
        """Return the only block that contains these words."""
        (found,) = [block for block in self._blocks if words in block]
        return found

    def start(self, commands):
        """Start shell commands. The last one replaces the shell, so that it gets the signals."""
        for old, new in self.replacements.items():
            commands = commands.replace(old, new)
        *earlier, last = commands.strip().removesuffix("&").splitlines()
        script = "\n".join([f"cd {self.folder}", *earlier, f"exec env {last}"])
        path = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
        name = f"command-{len(self._programs)}"
        self._programs.append(Program(["bash", "-ec", script], self.folder, name, "", {"PATH": path}))
        return self._programs[-1]

    def run(self, commands):
        """Run shell commands, which must succeed, and return their output."""
        program = self.start(f"{commands}\ntrue")
        assert program.status(START_TIMEOUT) == 0, program.errors
        return program.out.read_text().strip()


def stop(program):
    program.send(signal.SIGTERM)
    program.status(START_TIMEOUT)
