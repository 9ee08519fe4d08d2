"""Runs ``broker`` commands for black-box tests, as real processes or in the test's own.

A test waits for a process's output, such as its ready line, and never for a fixed time. Each process is stopped through
its own handle. The processes are forked where possible (see forked.py).
"""

from __future__ import annotations

import contextlib
import json
import logging
import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from tempfile import TemporaryFile
from types import TracebackType
from typing import IO, Any, Self
from unittest.mock import patch

from broker.cli import main
from tests.cli.forked import COMMAND, ROOT, environment, popen

__all__ = ["COMMAND", "ROOT", "TIMEOUT", "Running", "broker", "cli", "environment", "eventually", "rows"]

TIMEOUT = 40.0
"""Seconds after which a process that should have ended is a failure."""


def broker(
    *args: object, input: str | None = None, cwd: Path | None = None, timeout: float = TIMEOUT, **env: str
) -> subprocess.CompletedProcess[str]:
    """Run a command to its end. Without ``input`` its stdin is /dev/null, and not a pipe."""
    with popen(
        [*COMMAND, *map(str, args)],
        stdin=subprocess.DEVNULL if input is None else subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
        cwd=cwd,
        env=environment(**env),
    ) as process:
        try:
            out, err = process.communicate(input, timeout)
        finally:
            process.kill()
    return subprocess.CompletedProcess(process.args, process.returncode, out, err)


def cli(*args: object, cwd: Path | None = None, **env: str) -> subprocess.CompletedProcess[str]:
    """Run a command in this process, which is cheaper still than a forked one.

    Use `broker` for stdin, signals and the exit of the process, and beside a running event loop.
    """
    line = list(map(str, args))
    with (
        TemporaryFile("a+", encoding="utf-8") as out,
        TemporaryFile("a+", encoding="utf-8") as err,
        patch.multiple(sys, stdout=out, stderr=err),
        patch.object(logging.root, "handlers", []),
        patch.dict(os.environ, environment(**env), clear=True),
        contextlib.chdir(cwd or "."),
    ):
        status = main(line)
        out.seek(0)
        err.seek(0)
        done = subprocess.CompletedProcess(line, status, out.read(), err.read())
    assert "this is a bug in broker" not in done.stderr, done.stderr  # `main` also catches the test's timeout
    return done


def rows(text: str) -> list[Any]:
    """Parse lines of JSON."""
    return [json.loads(line) for line in text.splitlines()]


class Running:
    """A long-running command. As a context manager, it kills the process at the end if it still runs."""

    def __init__(
        self,
        *args: object,
        errors: Path,
        command: Sequence[str] = COMMAND,
        cwd: Path | None = None,
        output: Path | None = None,
        **env: str,
    ) -> None:
        self._errors = errors
        self.ready: dict[str, Any] = {}
        with errors.open("wb") as stderr, (output or Path(os.devnull)).open("wb") as file:
            self.process = popen(
                [*command, *map(str, args)],
                stdin=subprocess.PIPE,
                stdout=file if output else subprocess.PIPE,
                stderr=stderr,
                cwd=cwd,
                env=environment(**env),
            )

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.process.kill()
        self.process.wait()
        for pipe in (self.process.stdin, self.process.stdout):
            if pipe is not None:
                with contextlib.suppress(BrokenPipeError):
                    pipe.close()

    @property
    def ticket(self) -> str:
        return str(self.ready["ticket"])

    @property
    def stdout(self) -> IO[bytes]:
        assert self.process.stdout is not None
        return self.process.stdout

    @property
    def errors(self) -> str:
        return self._errors.read_text()

    def row(self) -> Any:
        """Read the next line of JSON from stdout."""
        line = self.stdout.readline()
        assert line, f"ended with {self.process.wait()}: {self.errors}"
        return json.loads(line)

    def rest(self) -> list[Any]:
        """Read all remaining lines of JSON, until the process closes stdout."""
        return rows(self.stdout.read().decode())

    def end(self, number: signal.Signals | None = None) -> int:
        """Send the signal, if one is given, and wait for the exit status."""
        if number is not None:
            self.process.send_signal(number)
        return self.process.wait(TIMEOUT)


def eventually(check: Callable[[], bool]) -> None:
    """Poll until ``check`` is true. The test's own timeout bounds the wait."""
    while not check():
        time.sleep(0.01)
