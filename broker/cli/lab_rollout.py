"""``broker lab rollout``: the job of the testbed's service ``rollout``, which sends one file in each delivery mode.

docker-compose.yml gives it a hub of its own, which keeps ``files.stream`` on streams, and the receivers.
"""

from __future__ import annotations

import asyncio
import random
import tempfile
import time
import urllib.request
from typing import Annotated, Any, Final

import typer

from broker import Spoke, connect
from broker.cli.options import Json, TicketArgument
from broker.cli.output import LineWriter, note, table
from broker.cli.parsing import duration_option
from broker.cli.running import run
from broker.errors import BrokerError
from broker.lab.quantity import BYTES

__all__ = ["rollout"]

CARRIERS: Final = ("stream", "auto")
POLL_SECONDS: Final = 0.2


def rollout(
    ticket: TicketArgument,
    metrics: Annotated[str, typer.Option(metavar="HOST:PORT", help="The hub's HTTP port.")],
    receivers: Annotated[int, typer.Option(metavar="N", min=1, help="The number of receivers to wait for.")],
    size: Annotated[str, typer.Option(metavar="BYTES", help="The size of the file, which is random data.")] = "2MB",
    wait: Annotated[float, duration_option(min=0, help="Seconds to wait for each file's receipts.")] = 300,
    json: Json = False,
) -> int:
    """Send a file by stream and as the hub chooses, and compare the time, the hub's copies and the receipts."""
    content = random.randbytes(int(BYTES.parse("--size", size, 1, 100e6)))

    async def send(spoke: Spoke, carrier: str, data: bytes) -> int:
        """Send a file, and return the number of receivers that have it in time."""
        with tempfile.NamedTemporaryFile(buffering=0) as file:
            file.write(data)
            sent = await spoke.send_file(topic := f"files.{carrier}", file.name)
        deadline = time.monotonic() + wait
        while True:
            count = len((await spoke.receipts(topic, sent.first, sent.last, timeout=1, max_offline=0)).received)
            if count >= receivers or time.monotonic() > deadline:
                return count
            await asyncio.sleep(POLL_SECONDS)

    async def measure(spoke: Spoke, carrier: str) -> dict[str, Any]:
        note(f"sending {size} with the carrier {carrier}")
        before = await asyncio.to_thread(_sent_bytes, metrics)
        began = time.monotonic()
        count = await send(spoke, carrier, content)
        seconds = time.monotonic() - began
        copies = (await asyncio.to_thread(_sent_bytes, metrics) - before) / len(content)
        return {"carrier": carrier, "seconds": round(seconds, 1), "hub_copies": round(copies, 1), "receipts": count}

    async def main() -> int:
        async with connect(ticket, name="rollout") as spoke:
            note(f"waiting for {receivers} receivers")
            for carrier in CARRIERS:
                if (count := await send(spoke, carrier, random.randbytes(16))) < receivers:
                    raise BrokerError(f"only {count} of {receivers} receivers answered in {wait:g} s; see their logs")
            rows = [await measure(spoke, carrier) for carrier in CARRIERS]
        writer = LineWriter()
        columns = {key.replace("_", " "): key for key in rows[0]}
        await (writer.lines(rows) if json else writer.text(table(f"{size} to {receivers} receivers", columns, rows)))
        return 0 if all(row["receipts"] >= receivers for row in rows) else 1

    return run(main())


def _sent_bytes(address: str) -> float:
    """Return the bytes that the hub has sent over iroh, including headers and retransmissions."""
    with urllib.request.urlopen(f"http://{address}/metrics", timeout=10) as answer:
        series = b'broker_transport_bytes_total{direction="out",transport="iroh"}'
        return sum(float(line.split()[1]) for line in answer if line.startswith(series))
