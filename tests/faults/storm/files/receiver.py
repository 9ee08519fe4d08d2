"""The receiver process of a file storm, which follows the topic."""

from __future__ import annotations

import asyncio
import sys
from functools import partial
from pathlib import Path
from typing import Any

from prometheus_client import CollectorRegistry

import broker
from broker import Spoke
from broker.errors import CallError
from broker.spoke import ReceivedFile
from tests.faults.storm.client import commands, run_client
from tests.faults.storm.files.paths import Paths
from tests.faults.storm.files.spokes import TOPIC, connect_host
from tests.faults.storm.records import Record

INSTALL_SECONDS = 0.4
POSTPONE_SECONDS = 1.0
METRICS_INTERVAL = 0.5


def record_replaced_files(paths: Paths, record: Record) -> None:
    """Record the path's file before each rename, because the observer can miss one that is replaced at once."""

    def on_audit(event: str, _arguments: object) -> None:
        if event == "os.rename":
            record("seen", paths=paths.hashes())

    sys.addaudithook(on_audit)


async def install(paths: Paths, record: Record, arguments: dict[str, Any], file: ReceivedFile) -> None:
    record("installing", sha256=file.sha256, paths=paths.hashes())
    postponed = paths.postponed[arguments["name"]]
    if arguments.get("postpones") and not paths.window.exists():
        postponed.touch()
        record("postponed", sha256=file.sha256, paths=paths.hashes(), after=POSTPONE_SECONDS)
        raise broker.Postpone(POSTPONE_SECONDS, why="the window is closed")
    postponed.unlink(missing_ok=True)
    await asyncio.sleep(INSTALL_SECONDS)
    if file.sha256 in arguments["uninstallable"]:
        record("not installed", sha256=file.sha256, paths=paths.hashes())
        raise CallError("the plan lets this install fail")
    record("installed", sha256=file.sha256, paths=paths.hashes())


async def follow(spoke: Spoke, paths: Paths, record: Record, arguments: dict[str, Any]) -> None:
    (path,) = paths.by_name.values()
    installer = partial(install, paths, record, arguments) if arguments.get("installs") else None
    record("following")
    await spoke.follow_file(TOPIC, path, installer, **arguments.get("keywords", {}))


async def count_pieces(spoke: Spoke, record: Record) -> None:
    registry = CollectorRegistry()
    spoke.export_metrics(registry)
    while True:
        await asyncio.sleep(METRICS_INTERVAL)
        for family in registry.collect():
            if family.name == "broker_spoke_file_pieces":
                record("pieces", counts={sample.labels["kind"]: int(sample.value) for sample in family.samples})


async def main(file: Path, arguments: dict[str, Any]) -> None:
    record = Record(file)
    paths = Paths(file.parent, [arguments["name"]])
    record_replaced_files(paths, record)
    async with connect_host(arguments) as spoke, asyncio.TaskGroup() as group:
        following = group.create_task(follow(spoke, paths, record, arguments))
        counting = group.create_task(count_pieces(spoke, record))
        async for _ in commands():
            pass
        following.cancel()
        counting.cancel()


if __name__ == "__main__":
    run_client(main)
