"""What each device of a fleet costs while it connects, idles, waits for its server and returns to it.

Run `python -m benchmarks.many.crowd SYSTEM PHASE...` as root. methods.md describes the method.
"""

from __future__ import annotations

import asyncio
import ctypes
import math
import os
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import AsyncIterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from enum import StrEnum
from pathlib import Path
from typing import Annotated, Any

import orjson
import psutil
import typer

from benchmarks.delivery import ERRORS, count_errors
from benchmarks.many.clients import TIMEOUT, WILL
from benchmarks.many.measure import OUTAGE_SECONDS, Case, Round, check
from benchmarks.many.server import Server
from benchmarks.many.throttle import throttled
from benchmarks.old.history import History
from benchmarks.servers import certificates

SETTLE_SECONDS = 15.0
IDLE_SECONDS = 60.0
"""The period of the rarest thing that an idle connection does: MQTT's keep-alive, and iroh's hole punching."""
DOWN_SECONDS = 400.0, 600.0
"""How long a server is down before the measurement, and in it. That holds one of a spoke's dials without a knock."""
BURST = 25, 4_000
"""The events of a burst, and the bytes of each."""
BURST_IDLE_TIMEOUT = 15.0
"""Gives gossip links the rarest keep-alive. With the default, 1,000 idle members can take two cores."""
DAY = 86_400
MOSQUITTO_BACKLOG = 100
MAX_BACKLOG = Path("/proc/sys/net/core/somaxconn")
"""The limit on the queue of a listening socket, in this network namespace."""
CLONE_NEWNET = 0x4000_0000
ABSENCE = b"has sent nothing for"
"""What a hub logs when it calls a spoke absent."""
DROP_ALL = "table inet outage { chain input { type filter hook input priority 0; policy drop; }; }"


class System(StrEnum):
    IROH = "iroh"
    WEBSOCKET = "websocket"
    MOSQUITTO = "mosquitto"


class Phase(StrEnum):
    IDLE = "idle"
    OUTAGE = "outage"
    DOWN = "down"
    RETURN = "return"
    BURST = "burst"


class Crowd(Round):
    """A round whose bytes are counted, in a network namespace of its own."""

    async def go_through(
        self, phases: Sequence[Phase], *, share: float, push_every: float, scale: float, wills: bool
    ) -> None:
        server, result = self._server, self.result
        self._stack.push_async_callback(server.kill)
        if Phase.BURST in phases:
            server.configure('topics.carriers = {"fleet.config" = "gossip"}')
        await server.start_old()
        job = await server.invite(self._case.clients)
        self._backend = await self._launch("backend", **server.job)
        await self._push()
        if Phase.BURST in phases:
            job |= {"options": {"idle_timeout": BURST_IDLE_TIMEOUT}}
        await self._launch_devices(job | {"wills": wills, "like_spoke": True, "keep_alive": int(IDLE_SECONDS)})
        async with self._measuring("connect", pings=False), self._counting("connect"):
            await self._ask(do="boot")
        for phase in phases:
            await asyncio.sleep(SETTLE_SECONDS * scale)
            match phase:
                case Phase.IDLE:
                    async with self._measuring(phase, pings=False), self._counting(phase):
                        await asyncio.sleep(IDLE_SECONDS * scale)
                case Phase.OUTAGE:
                    await self._cut_off(OUTAGE_SECONDS * scale)
                case Phase.DOWN:
                    await self._stay_down(*(seconds * scale for seconds in DOWN_SECONDS))
                case Phase.RETURN:
                    await self._return(share, push_every)
                case Phase.BURST:
                    await self._send_burst()
        inboxes = [ids for ids, *_ in await self._report()]
        result |= count_errors(inboxes, 1, self._pushes, 1)
        result["wills"] = (await self._backend.request({"do": "report"}))["ids"].count(WILL["id"])

    async def _cut_off(self, seconds: float) -> None:
        before = await self._count_connects()
        await asyncio.to_thread(subprocess.run, ["nft", DROP_ALL], check=True)
        await asyncio.sleep(seconds)
        await asyncio.to_thread(subprocess.run, ["nft", "delete table inet outage"], check=True)
        async with self._measuring("after_outage", pings=False):
            await self._push_to_all()
        self.result["outage_reconnects"] = await self._count_connects() - before

    async def _stay_down(self, unmeasured: float, measured: float) -> None:
        await self._server.stop()
        await asyncio.sleep(unmeasured)
        async with self._counting("down"):
            await asyncio.sleep(measured)
        await self._server.start()
        async with self._measuring("after_down", pings=False):
            await self._push_to_all()

    async def _return(self, share: float, push_every: float) -> None:
        """Restart the server. The devices are frozen until it has a new configuration, so that all begin together."""
        await self._server.stop()
        self._signal_devices(signal.SIGSTOP)
        if self._case.variant == System.MOSQUITTO:  # with a whole core, its queue would drain that much sooner
            await asyncio.to_thread(MAX_BACKLOG.write_text, str(math.ceil(MOSQUITTO_BACKLOG * share)))
        await self._server.start()
        await self._push()
        logged, first, pushed_at = self._log.stat().st_size, self._pushes - 1, time.monotonic()
        async with throttled(self._server.process, share), self._measuring("return", pings=False):
            self._signal_devices(signal.SIGCONT)
            deadline = time.monotonic() + TIMEOUT
            while lacking := sum(one["devices"] for one in await self._ask(do="lacking", id=first)):
                if time.monotonic() > deadline:
                    break
                await asyncio.sleep(1)
                if time.monotonic() >= pushed_at + push_every:
                    await self._push()
                    pushed_at = time.monotonic()
        self.result |= {"return_lacking": lacking, "return_absences": self._log.read_bytes()[logged:].count(ABSENCE)}
        await self._push_to_all()

    async def _send_burst(self) -> None:
        count, size = BURST
        async with self._measuring("burst"), self._counting("burst"):
            for _ in range(count):
                await self._backend.request({"do": "push", "id": self._pushes, "size": size}, TIMEOUT)
                self._pushes += 1
            await self._push_to_all()

    async def _count_connects(self) -> int:
        return sum(connects for _, connects, _ in await self._report())

    @asynccontextmanager
    async def _counting(self, phase: str) -> AsyncIterator[None]:
        """Record a phase's IP bytes for each device, in both directions."""
        before, began = _loopback_bytes(), time.monotonic()
        yield
        each = (_loopback_bytes() - before) / self._case.clients
        self.result |= {f"{phase}_kb": each / 1e3, f"{phase}_mb_a_day": each / 1e6 * DAY / (time.monotonic() - began)}


def _loopback_bytes() -> int:
    return int(psutil.net_io_counters(pernic=True)["lo"].bytes_sent)


async def _measure(case: Case, phases: Sequence[Phase], **options: Any) -> dict[str, Any]:
    async with AsyncExitStack() as stack:
        data = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        log = data / "log"
        server = Server(case.variant, History(case.clients, 1, case.clients), data, certificates(data), log)
        crowd = Crowd(case, server, log, stack)
        try:
            await crowd.go_through(phases, **options)
        except Exception as error:
            error.add_note(log.read_text(errors="replace")[-4_000:])
            raise
        return case._asdict() | {name: round(value, 2) for name, value in crowd.result.items()}


def main(
    system: System,
    phases: list[Phase],
    devices: Annotated[int, typer.Option(min=2)] = 300,
    share: Annotated[float, typer.Option(min=0.01, max=1, help="The server's share of a core in a return.")] = 0.03,
    push_every: Annotated[float, typer.Option(help="Seconds between further events in a return.")] = math.inf,
    wills: Annotated[bool, typer.Option(help="Give each spoke a will with the default delay.")] = False,
    scale: Annotated[float, typer.Option(min=0.001, help="Factor for the length of the waits.")] = 1.0,
) -> None:
    """Take a fleet through some phases, and print its figures as JSON. Fails if a spoke misses an event or has a will
    published."""
    if Phase.BURST in phases and system != System.IROH:
        raise typer.BadParameter("only iroh devices gossip a burst")
    check(case := Case(system.value, devices))
    # Only this process and its children are in the new namespace, whose rules and counters nobody else has.
    libc = ctypes.CDLL(None, use_errno=True)
    if libc.unshare(CLONE_NEWNET):
        raise SystemExit(f"cannot make a network namespace, which needs root: {os.strerror(ctypes.get_errno())}")
    subprocess.run(["ip", "link", "set", "lo", "up", "mtu", "1500"], check=True)
    result = asyncio.run(_measure(case, phases, share=share, push_every=push_every, scale=scale, wills=wills))
    print(orjson.dumps(result).decode())
    sys.exit(system != System.MOSQUITTO and any(result[name] for name in (*ERRORS, "wills")))


if __name__ == "__main__":
    typer.run(main)
