"""Runs the processes of a file storm on an emulated network, where a cut also parts neighbours and WebSockets."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping

from broker.lab.wan import Wan
from tests.faults.storm.runner import Client, HubProcess, StormProcess

__all__ = ["ClientHost", "Host", "HubHost"]


class Host(StormProcess):
    """A process with a line of its own. Call `attach` before it starts."""

    def attach(self, wan: Wan, number: int, mbit: float) -> None:
        self._wan = wan
        self.number = number
        wan.configure(number, up_mbit=mbit, down_mbit=mbit)

    async def launch(self, command: list[str], env: Mapping[str, str]) -> None:
        enter = ["nsenter", "--net", "--target", str(self._wan.router.pid)]
        await super().launch([*enter, *command], env)

    async def cut(self, seconds: float) -> None:
        self._wan.configure(self.number, loss=1)
        await asyncio.sleep(seconds)
        self._wan.configure(self.number, loss=0)


class HubHost(Host, HubProcess):
    pass


class ClientHost(Host, Client):
    async def _route_to_hub(self) -> str:
        return self._hub.ticket
