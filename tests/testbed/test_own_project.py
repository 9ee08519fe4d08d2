"""The testbed in a user's project, from only a wheel and the commands of the manual."""

import json
import os
import shlex
import subprocess
import sys
from pathlib import Path

import pytest

from tests.docs.blocks import parse
from tests.install.environments import install, new_venv
from tests.testbed.testbed import BUILD_TIMEOUT, ROOT, Testbed, fresh_wheel

pytestmark = [pytest.mark.system, pytest.mark.alone, pytest.mark.extended, pytest.mark.timeout(1800)]

LOCK = """
from pathlib import Path
is_locked = Path("/tmp/lock").exists()
Path("/tmp/lock").touch()

@app.on("lab.broadcast")
async def store(event):
    assert not is_locked

"""
"""A bug for the example service: after a kill, it finds its old lock file and fails on every event."""


def _block(page, word):
    (text,) = [one.text for one in parse(page, (ROOT / page).read_text()) if word in one.text]
    return text


def _paste(bed, commands, status=0):
    script = commands.replace("docker compose", shlex.quote(bed.program))
    options = {"cwd": _folder(bed), "env": bed.env, "stdin": subprocess.DEVNULL, "timeout": BUILD_TIMEOUT}
    done = subprocess.run(
        ["bash", "-ec", script], stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, **options
    )
    sys.stdout.write(done.stdout)
    assert done.returncode == status
    return done.stdout


def _folder(bed):
    return Path(bed.env["COMPOSE_FILE"]).parent


@pytest.fixture(scope="module")
def project(tmp_path_factory):
    python = new_venv(tmp_path_factory.mktemp("environment"))
    with fresh_wheel(dist := tmp_path_factory.mktemp("dist")):
        install(python, next(dist.glob("*.whl")).as_uri())
    bed = Testbed(f"brokerown{os.getpid()}")
    bed.env |= {"PATH": f"{python.parent}:{bed.env['PATH']}", "PYTHONPATH": "", "SPOKES": "1"}
    bed.env["COMPOSE_FILE"] = str(tmp_path_factory.mktemp("project") / "docker-compose.yml")
    _paste(bed, _block("docs/uses/testbed.md", "include:"))
    yield bed
    bed.down()


def test_the_tutorials_file_reaches_ten_containers_with_fewer_copies_than_by_stream(project):
    try:
        output = _paste(project, _block("docs/start/tutorial.md", "--rm rollout") + " --json")
    finally:
        project.compose("--profile", "rollout", "down")
    stream, auto = (json.loads(line) for line in output.splitlines() if line.startswith("{"))
    assert (stream["receipts"], auto["receipts"]) == (10, 10)
    assert auto["hub_copies"] < 7 < 10 <= stream["hub_copies"]


def test_a_service_passes_a_strict_scenario_and_a_broken_one_fails_it(project):
    job = _block("docs/uses/testbed.md", "CHAOS_STRICT=1")
    job = job.replace("ROUNDS=3", "ROUNDS=1 GUEST_SCENARIOS=kill-guest")
    job = job.replace("--build -d", "--build -d hub2 spoke publisher observer prometheus mine")  # no Grafana or worker
    file, service = _folder(project) / "reports/mine.json", _folder(project) / "mine/service.py"

    assert "not checked: jobs" in _paste(project, job)
    report = json.loads(file.read_text())
    assert report["passed"]
    assert {text.partition(",")[0] for text in report["not_checked"]} - {"gossip"} == {"jobs"}

    service.write_text(service.read_text().replace("if __name__", f"{LOCK}if __name__"))
    output = _paste(project, job, status=1)
    assert "FAILED: the handlers of guest" in output.partition("all faults undone")[2]
    assert not json.loads(file.read_text())["passed"]
