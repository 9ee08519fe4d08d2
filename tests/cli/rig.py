"""Runs commands as processes or on a terminal, and reaches the internals that their tests need."""

from __future__ import annotations

import contextlib
import os
import pty
import subprocess
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from itertools import count
from pathlib import Path

import pytest

from broker import Hub, Spoke
from broker.cli import hub as hub_command
from broker.cli import relay as relay_command
from broker.cli.output import LineWriter
from broker.relay import RelayServer
from tests.cli.processes import COMMAND, TIMEOUT, Running

Start = Callable[..., Running]


def offered_descriptions(spoke: Spoke) -> list[str]:
    """Return the description of each operation that a spoke offers."""
    return [offer.operation.description for offer in spoke._offers.values()]


async def announce_hub(hub: Hub, writer: LineWriter) -> None:
    """Write the start-up text of `broker hub`."""
    await hub_command._announce(hub, writer, False)


async def announce_relay(relay: RelayServer, writer: LineWriter) -> None:
    """Write the start-up text of `broker relay`."""
    await relay_command._announce(relay, writer, False)


@pytest.fixture
def start(tmp_path: Path) -> Iterator[Start]:
    """Start long-running commands, and kill them after the test."""
    numbers = count()
    with ExitStack() as stack:

        def start(*args: object, cwd: Path | None = None, output: Path | None = None, **env: str) -> Running:
            errors = tmp_path / f"stderr-{next(numbers)}"
            return stack.enter_context(Running(*args, errors=errors, cwd=cwd, output=output, **env))

        yield start


def on_terminal(*args: object, env: dict[str, str]) -> tuple[int, str]:
    """What a command shows on a terminal of its own."""
    controller, terminal = pty.openpty()
    with subprocess.Popen(
        [*COMMAND, *map(str, args)],
        stdin=terminal,
        stdout=terminal,
        stderr=terminal,
        env={**env, "TERM": "xterm-256color"},
    ) as process:
        os.close(terminal)
        shown = b""
        with contextlib.suppress(OSError):  # EIO: nobody has the other end any more
            while chunk := os.read(controller, 65_536):
                shown += chunk
        os.close(controller)
        return process.wait(TIMEOUT), shown.decode()


def until(condition: Callable[[], bool]) -> None:
    deadline = time.monotonic() + TIMEOUT
    while not condition():
        assert time.monotonic() < deadline, "it never came true"
        time.sleep(0.05)


def subscribe(start: Start, hub: Running, *args: object, output: Path | None = None) -> Running:
    """Start `broker sub` and wait until it has subscribed, so that it gets everything published from now on."""
    running = start("sub", hub.ticket, *args, "--log-level", "info", output=output)
    while "subscribed to" not in running.errors:
        assert running.process.poll() is None, running.errors
        time.sleep(0.01)
    return running
