"""Runs a container's main command and restarts it after SIGKILL, for ``broker lab supervise``.

A container ends with its main process, and takes along the containers that share its PID namespace. Under this
supervisor, a fault scenario can kill the command while the container, its address and the fault injector survive.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
from collections.abc import Callable, Sequence

from broker.errors import UsageError
from broker.runtime.signals import listening

__all__ = ["supervise"]

RESTART_DELAY = 0.2
"""Seconds between the death of the command and its restart, so that a command that is always killed does not spin."""


async def supervise(command: Sequence[str], report: Callable[[str], None]) -> int:
    """Run a command until it ends in any other way than by SIGKILL, and return its exit status as a shell would.

    SIGINT and SIGTERM are passed on to the command, which is not restarted after them. SIGHUP is passed on too.

    Raises:
        UsageError: The command cannot be started.
    """
    child: asyncio.subprocess.Process | None = None
    stopping: list[signal.Signals] = []

    def on_signal(number: signal.Signals) -> None:
        stopping.append(number)
        if child is not None:
            with contextlib.suppress(ProcessLookupError):
                child.send_signal(number)
                child.send_signal(signal.SIGCONT)  # a paused process handles no signal

    def on_hangup() -> None:
        if child is not None:
            with contextlib.suppress(ProcessLookupError):
                child.send_signal(signal.SIGHUP)

    loop = asyncio.get_running_loop()
    signal.signal(signal.SIGHUP, lambda *_: loop.call_soon_threadsafe(on_hangup))
    with listening(lambda number: loop.call_soon_threadsafe(on_signal, number)):
        while True:
            try:
                child = await asyncio.create_subprocess_exec(*command, start_new_session=True)
            except OSError as error:
                raise UsageError(f"{command[0]} cannot be started: {error.strerror}") from None
            if stopping:  # the signal arrived while the command was being started
                on_signal(stopping[0])
            status = await child.wait()
            if status == -signal.SIGKILL:
                with contextlib.suppress(ProcessLookupError):
                    os.killpg(child.pid, signal.SIGKILL)  # its children would hold on to its ports
                await asyncio.sleep(RESTART_DELAY)
            if status != -signal.SIGKILL or stopping:
                return status if status >= 0 else 128 - status
            report(f"{command[0]} was killed; restarting")
