"""The embedded hub of the tuned rows, and the scenarios in which it carries no events."""

from __future__ import annotations

from functools import partial
from typing import Any

import psutil

from benchmarks.delivery import count_errors
from benchmarks.ordinary import roles
from benchmarks.ordinary.client import order_message
from benchmarks.ordinary.participant import Context
from benchmarks.ordinary.scenarios import Result, result
from benchmarks.ordinary.turn import Turn
from broker import Hub, HubConfig

__all__ = ["first_response", "memory", "serve"]

WARM_UP_SPOKES = 20
"""Spokes that connect before memory is measured, so that one-time allocations do not count."""


async def serve(context: Context, *, config: dict[str, Any]) -> None:
    async with Hub(HubConfig.model_validate({"open": True, "bind": "127.0.0.1:0", **config})) as hub:
        await context.serve_at(hub.ticket)


async def _stay_idle(context: Context, *, connections: int) -> None:
    for _ in range(connections):
        await context.connect()
    context.report_ready()


def _add_idle_spokes(turn: Turn, count: int) -> None:
    turn.spawn("spoke", partial(_stay_idle, connections=count))
    turn.wait_until_ready()


def memory(turn: Turn, spokes: int) -> Result:
    """Measure how much the hub's resident set grows for each idle spoke."""
    turn.start_server(durable=False)
    _add_idle_spokes(turn, WARM_UP_SPOKES)
    hub = psutil.Process(turn.server.pid)
    before = hub.memory_info().rss
    _add_idle_spokes(turn, spokes)
    return {"kib": (hub.memory_info().rss - before) / spokes / 1024}


def first_response(turn: Turn, messages: int) -> Result:
    """Time new connections, each until the response to its first call."""

    async def connect_and_call(context: Context) -> None:
        record = context.open_inbox(timed=True)
        await context.wait_for_start()
        for id in range(-1, messages):
            message = order_message(id)
            record(await (await context.connect(direct=False)).call(message))

    turn.start_server(durable=False)
    turn.spawn("service", roles.serve)
    caller = turn.spawn("caller", connect_and_call)
    measured = turn.measure([caller], [caller], messages)
    return result(measured, count_errors(measured.inboxes["service"], 1, messages, 1))
