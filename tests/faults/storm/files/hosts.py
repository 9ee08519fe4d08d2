"""Runs the processes of a file storm on an emulated network, where a cut also parts neighbours and WebSockets."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Mapping
from pathlib import Path

from broker.lab.wan import Wan
from tests import releases
from tests.cli.processes import ROOT
from tests.faults.storm.runner import Client, HubProcess, StormProcess

__all__ = ["ClientHost", "Host", "HubHost"]


class Host(StormProcess):
    """A process with a line of its own. Call `attach` before it starts."""

    def attach(self, wan: Wan, number: int, mbit: float, release: str | None = None) -> None:
        self._wan = wan
        self.number = number
        self._variables = _release_variables(release, self.folder) if release else {}
        wan.configure(number, up_mbit=mbit, down_mbit=mbit)

    async def launch(self, command: list[str], env: Mapping[str, str]) -> None:
        enter = ["nsenter", "--net", "--target", str(self._wan.router.pid)]
        await super().launch([*enter, *command], {**env, **self._variables})

    async def cut(self, seconds: float) -> None:
        self._wan.configure(self.number, loss=1)
        await asyncio.sleep(seconds)
        self._wan.configure(self.number, loss=0)


class HubHost(Host, HubProcess):
    pass


class ClientHost(Host, Client):
    async def _route_to_hub(self) -> str:
        return self._hub.ticket


def _release_variables(commit: str, folder: Path) -> dict[str, str]:
    """Return the variables with which a process imports a release's ``broker``, but this checkout's ``tests``."""
    variables = releases.environment(commit)
    packages = folder / commit
    packages.mkdir()
    (packages / "broker").symlink_to(Path(variables["PYTHONPATH"], "broker"))
    return variables | {"PYTHONPATH": f"{packages}{os.pathsep}{ROOT}"}
