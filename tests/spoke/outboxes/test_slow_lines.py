"""An outbox on a slow line, with real sockets."""

from contextlib import suppress
from dataclasses import replace

import pytest

from broker import connect
from broker.protocol.timeouts import ProgressTimeout
from tests.faults.slow_line import behind_a_line
from tests.rig import FAST, until
from tests.spoke.outboxes.rig import KEY, offline

pytestmark = pytest.mark.slow

DEVICE = replace(FAST, bind="127.0.0.1:0")


class Measured(Exception):
    """Leaves an outbox's block without waiting for the rest of its backlog."""


async def alarm_beside_a_backlog(tmp_path, transport, rate, count, size, **publishing):
    """Publish an alarm while an outbox drains, and return the number of the outbox's events that went before it."""
    async with offline(tmp_path / "outbox.db") as outbox:
        for number in range(count):
            outbox.add(f"readings.{number % 4}", "x" * size)
    async with behind_a_line(transport, data=tmp_path / "hub") as (_, line, ticket):
        line.rate = rate
        async with connect(ticket, secret=KEY, options=DEVICE, timeout=30, leave_timeout=0) as device:
            with suppress(Measured):
                async with device.outbox(tmp_path / "outbox.db") as outbox:
                    await until(lambda: outbox.backlog().events < count, timeout=60)
                    before = outbox.backlog().events
                    await device.publish("alarm", confirm=True, **publishing)
                    ahead = before - outbox.backlog().events
                    raise Measured
    return ahead


@pytest.mark.parametrize("transport", ["iroh", "websocket"])
async def test_an_alarm_waits_for_a_part_of_the_backlog_and_does_not_time_out(tmp_path, transport):
    ahead = await alarm_beside_a_backlog(tmp_path, transport, 64_000, 100, 4_000, timeout=ProgressTimeout(1.0))
    assert ahead < 50


@pytest.mark.extended
@pytest.mark.timeout(300)
@pytest.mark.parametrize("transport", ["iroh", "websocket"])
@pytest.mark.parametrize(("count", "size"), [(3_000, 200), (8, 100_000)], ids=["readings", "pictures"])
async def test_at_64_kbit_the_blocking_clients_timeout_suffices(tmp_path, transport, count, size):
    ahead = await alarm_beside_a_backlog(tmp_path, transport, 8_000, count, size, timeout=ProgressTimeout(10.0))
    assert ahead <= max(2, 40_000 // size)
