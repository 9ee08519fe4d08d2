"""The sender process of a file storm. Each command is the hash of a file to send, which is also its name."""

from __future__ import annotations

import asyncio
from collections import deque
from contextlib import suppress
from pathlib import Path
from typing import Any

from broker import Spoke
from broker.errors import BrokerError
from broker.spoke import SentFile
from tests.faults.storm.client import commands, run_client
from tests.faults.storm.files.paths import Paths
from tests.faults.storm.files.spokes import TOPIC, connect_host
from tests.faults.storm.records import Record

RECEIPTS_INTERVAL = 0.5
RECENT_SENDS = 3
"""The sends whose receipts the sender keeps asking for, also after newer files have replaced them."""


def transfer_of(spoke: Spoke, sent: SentFile) -> tuple[str, str, int]:
    return spoke.node_id, sent.first.epoch, sent.first.seq


async def poll_receipts(spoke: Spoke, recent: deque[SentFile], paths: Paths, record: Record) -> None:
    while True:
        await asyncio.sleep(RECEIPTS_INTERVAL)
        for sent in list(recent):
            with suppress(BrokerError):  # the hub is unreachable
                receipts = await spoke.receipts(TOPIC, sent.first, sent.last)
                record(
                    "receipts",
                    transfer=transfer_of(spoke, sent),
                    sha256=sent.sha256,
                    received=[one.name for one in receipts.received],
                    complete=receipts.complete,
                    paths=paths.hashes(),
                )


async def main(file: Path, arguments: dict[str, Any]) -> None:
    record = Record(file)
    recent = deque[SentFile](maxlen=RECENT_SENDS)
    async with connect_host(arguments) as spoke, asyncio.TaskGroup() as group:
        polling = group.create_task(poll_receipts(spoke, recent, Paths(file.parent, arguments["receivers"]), record))
        async for sha256 in commands():
            record("sending", sha256=sha256)
            try:
                sent = await spoke.send_file(TOPIC, file.with_name(sha256))
            except BrokerError as error:
                record("unsent", kind=type(error).__name__, error=str(error))
            else:
                record("sent", transfer=transfer_of(spoke, sent))
                recent.append(sent)
        polling.cancel()


if __name__ == "__main__":
    run_client(main)
