"""What the disk adds to the lag of the hub's event loop and to its start-up time. The files are in TMPDIR."""

from __future__ import annotations

import contextlib
import time
from functools import partial
from pathlib import Path

from benchmarks.delivery import count_errors, percentile
from benchmarks.ordinary import roles
from benchmarks.ordinary.scenarios import Result, result
from benchmarks.ordinary.turn import Turn
from benchmarks.tuned.hub import Probe
from broker.hub import store
from broker.hub.store.sqlite import FILE, SqliteStore
from broker.protocol.codec import encode

__all__ = ["loop_lag", "start_up"]

TOPICS, RUN_EVENTS = 100, 100
"""The number of topics in the full store, and the number of events in each stored run."""


def loop_lag(turn: Turn, messages: int) -> Result:
    """Measure how late the hub's timers fire while a publisher sends to a subscriber at full speed."""
    turn.start_server()
    subscriber = turn.spawn("subscriber", partial(roles.subscribe, pattern="t.0"))
    publisher = turn.spawn("publisher", partial(roles.publish, ids=range(messages), topics=["t.0"]))
    turn.wait_until_ready()
    turn.ask_hub(Probe.watch_lag)
    measured = turn.measure([publisher], [subscriber], messages)
    errors = count_errors(measured.inboxes["subscriber"], 1, messages, 1)
    return result(measured, errors) | {"lag_ms": percentile(turn.ask_hub(Probe.lags), 99) * 1e3}


def start_up(turn: Turn, messages: int) -> Result:
    """Time ``broker hub`` until it is ready, with ``messages`` stored events and with none."""
    _fill_store(turn.directory / "full", messages)
    times = {}
    for name in ("full", "empty"):
        began = time.monotonic()
        turn.launch_server(turn.directory / name)
        times[f"{name}_ms"] = (time.monotonic() - began) * 1e3
        turn.server.kill()
    return times


def _fill_store(data: Path, events: int) -> None:
    """Create a store with ``events`` events. They are small to save disk space; start-up does not read them."""
    data.mkdir(0o700)
    node_id, epoch, each = "a" * 64, "0" * 16, events // TOPICS // RUN_EVENTS * RUN_EVENTS
    head = 0
    with contextlib.closing(SqliteStore(data / FILE)) as full:
        for topic in (f"t.{number}" for number in range(TOPICS)):
            frames = [encode(topic, 0)] * RUN_EVENTS
            rest = RUN_EVENTS, RUN_EVENTS * len(frames[0]), 1, time.time(), 0.0, frames
            runs, last = [], -1
            for index in range(0, each, RUN_EVENTS):
                offsets = range(head, head + RUN_EVENTS)
                runs.append(store.StoredRun(topic, index, node_id, epoch, index + 1, *rest, offsets))
                head, last = head + store.BLOCK_OFFSETS, offsets[-1]
            batch = store.WriteBatch(
                topics={topic: store.TopicRow(next=each, size=each * len(frames[0]), last_offset=last)},
                runs=runs,
                head=head,
                sequences={(topic, node_id, epoch): store.SequenceRow(1, each, 0, each - 1, 1)},
            )
            full.write(batch)
