"""Ages a hub with an SQLite store, and measures the memory of its topics.

A real year would be half a million readings for each device. So a few devices publish straight into the hub, retention
counts a week in events, and the hub-wide limits are these devices' share of a fleet of 10,000.
"""

from __future__ import annotations

import asyncio
import gc
import sys
import tempfile
from collections.abc import Callable
from pathlib import Path
from typing import Any
from unittest.mock import patch

from benchmarks.ordinary.client import random_text
from broker import Hub, HubConfig
from broker.hub.topics import expired
from broker.protocol.codec import compact, encode

__all__ = ["measure"]

DEVICES, FLEET = 5, 10_000
RING_BYTES = 64 << 20
"""``topics.log_bytes_total`` for the whole fleet."""
RUNS = (24, (30, 180, 365)), (1_440, (10, 15))
"""Each run's readings a day, and the days after which it measures."""
READINGS_PER_COMMIT = 24
NO_CONNECTION = 2**40


async def measure(scale: float, directory: Path, emit: Callable[[dict[str, Any]], None]) -> None:
    """Emit the kB for each device at several ages. ``scale`` lowers the number of readings a day."""
    for readings, days in RUNS:
        readings = max(1, round(readings * min(scale, 1)))
        with (
            tempfile.TemporaryDirectory(dir=directory) as data,
            patch.object(expired, "MAX_EXPIRED_SEQUENCES", expired.MAX_EXPIRED_SEQUENCES * DEVICES // FLEET),
        ):
            config = {"data": data, "http": "", "topics": {"retention": {"sales.*": {"events": 7 * readings}}}}
            async with Hub(HubConfig.model_validate(config)) as hub:
                hub.router.topics._registry.max_bytes = RING_BYTES * DEVICES // FLEET  # below the config's minimum
                for day in range(1, days[-1] + 1):
                    await _live_one_day(hub, day, readings)
                    if day in days:
                        figure = {"figure": "many-year", "system": "ours", "readings": readings, "day": day}
                        emit(figure | {"kb": _topic_bytes(hub) / DEVICES / 1e3})


async def _live_one_day(hub: Hub, day: int, readings: int) -> None:
    router, detail = hub.router, {"id": day, "text": random_text(day, 100)}
    for seq in range(1, readings + 1):
        for number in range(DEVICES):
            topic, author, epoch = f"sales.kiosk-{number}", f"{number:064x}", f"{day:016x}"
            meta = {"author": author, "epoch": epoch, "seq": seq, "ts": 2**41, "id": "0" * 32}
            router.topics.publish(NO_CONNECTION, topic, author, epoch, seq, compact(encode(topic, detail, meta)))
        router.flush_all()
        router.watermarks.advance()
        if seq % READINGS_PER_COMMIT == 0 or seq == readings:
            router.store.when_stored((stored := asyncio.Event()).set)
            await stored.wait()
    while any(topic.next - topic.first > 7 * readings for topic in router.store.topics.values()):
        router.store.retention.wake(0)  # or many days would pass before its next check
        await asyncio.sleep(0.002)


def _topic_bytes(hub: Hub) -> int:
    """Return the size of all Python objects that belong to the hub's topics."""
    states = list(hub.router.topics.by_name.values())
    seen = {id(shared) for state in states for shared in (state.ingress, state.counters, state.fan_out_set)}
    total, pending = 0, list[object](states)
    while pending:
        if id(one := pending.pop()) not in seen and not callable(one):
            seen.add(id(one))
            total += sys.getsizeof(one)
            pending += gc.get_referents(one)
    return total
