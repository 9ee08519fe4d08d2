"""The embedded hub of the tuned rows, and the scenarios in which it carries no events."""

from __future__ import annotations

import asyncio
import gzip
import time
from contextlib import closing
from functools import partial
from http.client import HTTPConnection
from statistics import median
from typing import Any

import psutil

from benchmarks.delivery import count_errors
from benchmarks.ordinary import roles
from benchmarks.ordinary.client import order_message
from benchmarks.ordinary.participant import Context
from benchmarks.ordinary.scenarios import Result, result
from benchmarks.ordinary.turn import Turn
from benchmarks.processes import CpuMeter, split_evenly
from broker import Hub, HubConfig
from broker.monitoring.exposition import encode

__all__ = ["Probe", "first_response", "memory", "scrape", "serve"]

LAG_INTERVAL = 0.002
WARM_UP_SPOKES = 20
"""Spokes that connect before memory is measured, so that one-time allocations do not count."""
PROMETHEUS_HEADERS = {"Accept": "application/openmetrics-text;version=1.0.0", "Accept-Encoding": "gzip"}
SCRAPE_PAUSE = 0.05
"""The seconds between scrapes, so that each finds the event loop idle, as a scrape by Prometheus does."""


class Probe:
    """The questions that a scenario can put to the embedded hub with ``Turn.ask_hub``."""

    def __init__(self, hub: Hub) -> None:
        self._router = hub.router
        self._lags: list[float] = []

    def counters(self) -> dict[str, float]:
        router = self._router
        return {
            "bytes": router.endpoint.counters()["direct_bytes_out"],
            "by_gossip": router.metrics.topic("t.0", "gossip").published,
            "repairs": router.swarms.totals.repairs_served,
            "merged": router.swarms.totals.repairs_merged,
        }

    def watch_lag(self) -> None:
        due = time.monotonic() + LAG_INTERVAL

        def on_timer() -> None:
            self._lags.append(time.monotonic() - due)
            self.watch_lag()

        asyncio.get_running_loop().call_later(LAG_INTERVAL, on_timer)

    def lags(self) -> list[float]:
        return self._lags

    def use_all_labels(self) -> None:
        for number in range(1_000):
            for carrier in ("stream", "gossip"):
                self._router.metrics.topic(f"invented.topic.{number}", carrier).published += number
            for code in ("OK", "TIMEOUT", "EXECUTION_ERROR"):
                self._router.metrics.call_ended(f"invented.operation.{number}", code, number / 1e4, f"{number:032x}-1")

    def time_encoding(self) -> float:
        began = time.monotonic()
        encode(self._router.metrics.registry, openmetrics=True)
        return time.monotonic() - began


async def serve(context: Context, *, config: dict[str, Any]) -> None:
    async with Hub(HubConfig.model_validate({"open": True, "bind": "127.0.0.1:0", **config})) as hub:
        context.probe = Probe(hub)
        await context.serve_at(hub.ticket)


async def _stay_idle(context: Context, *, connections: int) -> None:
    for _ in range(connections):
        await context.connect()
    context.report_ready()


def _add_idle_spokes(turn: Turn, count: int, processes: int = 1) -> None:
    for share in split_evenly(count, processes):
        turn.spawn("spoke", partial(_stay_idle, connections=share))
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


def scrape(turn: Turn, scrapes: int, *, spokes: int, labels: str) -> Result:
    """Measure how long a metrics scrape blocks the hub's event loop, and how long its client waits."""
    turn.start_server(durable=False)
    _add_idle_spokes(turn, spokes, processes=4)
    if labels == "all":
        turn.ask_hub(Probe.use_all_labels)
    held = [turn.ask_hub(Probe.time_encoding) for _ in range(scrapes)]
    cpu, answers, text = CpuMeter(turn.server.pid), [], b""
    with closing(HTTPConnection("127.0.0.1", turn.port, timeout=turn.seconds_left)) as connection:
        for _ in range(scrapes):
            began = time.monotonic()
            connection.request("GET", "/metrics", headers=PROMETHEUS_HEADERS)
            text = gzip.decompress(connection.getresponse().read())
            answers.append(time.monotonic() - began)
            time.sleep(SCRAPE_PAUSE)
    return {
        "held_ms": median(held) * 1e3,
        "held_most_ms": max(held) * 1e3,
        "answer_ms": median(answers) * 1e3,
        "answer_most_ms": max(answers) * 1e3,
        "hub_cpu_ms": cpu.lap()["all"] / scrapes * 1e3,
        "series": sum(not line.startswith(b"#") for line in text.splitlines()),
    }
