"""``broker lab supervise`` restarts a killed command, and otherwise behaves like the command itself."""

from __future__ import annotations

import os
import signal
from pathlib import Path

import pytest

from tests.cli.processes import Running, broker, eventually

pytestmark = pytest.mark.slow

SUPERVISE = ("lab", "supervise", "--")


def _is_running(pid: int) -> bool:
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] != "Z"
    except OSError:
        return False


def test_a_killed_command_is_restarted_without_its_children_and_receives_sigterm(tmp_path: Path) -> None:
    script = 'sleep 600 & trap "kill $!; exit 7" TERM; echo "[$$, $!]"; wait'
    with Running(*SUPERVISE, "sh", "-c", script, errors=tmp_path / "errors") as supervisor:
        first, its_child = supervisor.row()
        os.kill(first, signal.SIGKILL)
        second, _ = supervisor.row()
        eventually(lambda: not _is_running(its_child))
        os.kill(second, signal.SIGSTOP)
        assert supervisor.end(signal.SIGTERM) == 7
        assert supervisor.errors.count("sh was killed; restarting") == 1


@pytest.mark.parametrize(("script", "status"), [("exit 3", 3), ("kill -TERM $$", 143)])
def test_any_other_end_is_final(script: str, status: int) -> None:
    assert broker(*SUPERVISE, "sh", "-c", script).returncode == status


def test_a_missing_program_is_named() -> None:
    done = broker(*SUPERVISE, "no-such-program")
    assert done.returncode == 2
    assert "no-such-program cannot be started" in done.stderr
