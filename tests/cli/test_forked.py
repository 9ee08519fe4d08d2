"""The rig that forks commands: a test must see what it would see of a new Python."""

import subprocess
from pathlib import Path

import psutil
import pytest

from tests.cli.forked import COMMAND, environment, popen

pytestmark = pytest.mark.slow

PROBE = """
import atexit, json, os, signal, sys

def describe(stream):
    buffering = type(stream.buffer).__name__, stream.line_buffering, stream.write_through
    return stream.name, stream.mode, stream.encoding, stream.errors, stream.seekable(), *buffering

facts = {
    "streams": [describe(stream) for stream in (sys.stdin, sys.stdout, sys.stderr)],
    "descriptors": len(os.listdir("/dev/fd")),
    "family": [os.getppid(), os.getpgrp()],
    "signals": [repr(signal.getsignal(number)).partition(" at ")[0] for number in signal.Signals],
    "start": [sys.argv, sys.path, os.getcwd(), sys.stdin.read()],
    "variables": {name: value for name, value in os.environ.items() if name.startswith(("BROKER_", "PYTHON"))},
}
print(json.dumps(facts, indent=1))
atexit.register(print, "at the exit", file=sys.stderr)
sys.exit(7)
"""


def run_probe(start, folder):
    command = [*COMMAND, "serve", "--listen", "probe:app"]
    pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE, "text": True}
    with (
        (folder / "probe.py").open() as file,
        start(command, cwd=folder, env=environment(BROKER_LOG_LEVEL="error"), stdin=file, **pipes) as process,
    ):
        return *process.communicate(), process.returncode


def test_a_forked_command_has_the_surroundings_of_a_new_python(tmp_path: Path):
    (tmp_path / "probe.py").write_text(PROBE)
    out, err, status = run_probe(popen, tmp_path)
    assert '"streams"' in out
    assert err.endswith("at the exit\n")
    assert (out, err, status) == run_probe(subprocess.Popen, tmp_path)


@pytest.mark.parametrize(("variable", "is_forked"), [("BROKER_NAME", True), ("PYTHONSAFEPATH", False)])
def test_a_variable_that_python_may_read_gets_a_new_python(variable, is_forked):
    command = [*COMMAND, "hub", "--http", "off", "--json"]
    with popen(command, env=environment(**{variable: "x"}), stdout=subprocess.PIPE) as process:
        try:
            assert b'"ready"' in process.stdout.readline()
            assert (psutil.Process(process.pid).cmdline() != command) == is_forked
        finally:
            process.kill()
