"""Runs the processes of a file storm on an emulated network, where a cut also parts neighbours and WebSockets."""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Callable, Mapping

from broker.hub.files import WITNESS_WAIT
from broker.lab.wan import Wan
from tests.faults.rig import faked
from tests.faults.storm.cluster.campaign import OWN_SHARED_MEMORY
from tests.faults.storm.runner import Client, HubProcess, StormProcess

__all__ = ["ClientHost", "Host", "HubHost", "until"]

POLL_INTERVAL = 0.01


class Host(StormProcess):
    """A process with a line of its own. Call `attach` before it starts."""

    days_ahead = 0
    """How far its clock is ahead from its next start on."""

    def attach(self, wan: Wan, number: int, mbit: float, release: Mapping[str, str]) -> None:
        """Give it its line, and the variables that select another release of the product, if any."""
        self._wan = wan
        self.release = release
        self.number = number
        wan.configure(number, up_mbit=mbit, down_mbit=mbit)

    async def launch(self, command: list[str], env: Mapping[str, str]) -> None:
        enter = ["nsenter", "--net", "--target", str(self._wan.router.pid)]
        if self.days_ahead:
            clock = [f"{name}={value}" for name, value in faked(f"+{self.days_ahead}d").items()]
            enter += [*OWN_SHARED_MEMORY, "env", *clock]
        await super().launch([*enter, *command], env)

    async def cut(self, seconds: float) -> None:
        self._wan.configure(self.number, loss=1)
        await asyncio.sleep(seconds)
        self._wan.configure(self.number, loss=0)


class HubHost(Host, HubProcess):
    def hurry(self, *, is_long: bool) -> None:
        """Shorten the current release's waits after a start. A long storm's restores need that of installers."""
        if not self.release:
            wait = WITNESS_WAIT if is_long else 1
            self.command = (sys.executable, "-m", "tests.faults.storm.files.hasty_hub", str(wait))


class ClientHost(Host, Client):
    async def _route_to_hub(self) -> str:
        return self._hub.ticket


async def until(condition: Callable[[], bool]) -> None:
    while not condition():  # noqa: ASYNC110 - disks and the router's counters give no events
        await asyncio.sleep(POLL_INTERVAL)
