"""Measures an outbox: ``python -m benchmarks.outbox backlog|writes|memory [COUNT]``. See docs/programs/outbox.md."""

from __future__ import annotations

import argparse
import asyncio
import multiprocessing
import os
import re
import socket
import subprocess
import sys
import time
from collections.abc import Iterator
from concurrent.futures import ProcessPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final

from broker import Client, Spoke, connect

KEY: Final = bytes(range(32))
TOPIC: Final = "sales.till-1"
PAYLOAD_BYTES: Final = 200
ROUND_TRIP: Final = 0.1
SECTOR_BYTES: Final = 512
WRITTEN_SECTORS_FIELD: Final = 6


def payload() -> str:
    return os.urandom(PAYLOAD_BYTES // 2).hex()


@contextmanager
def running_hub(folder: Path, config: str = 'http = ""') -> Iterator[str]:
    """Run a hub with a store in a process of its own, and yield its ticket."""
    (folder / "hub.toml").write_text(f'open = true\ndata = "data"\nticket_file = "ticket"\n{config}\n')
    command = [sys.executable, "-m", "broker", "hub", "--json", "--config", "hub.toml"]
    with subprocess.Popen(command, cwd=folder, stdout=subprocess.PIPE) as hub:
        try:
            if hub.stdout is None or not hub.stdout.readline():
                raise RuntimeError("the hub did not start")
            yield f"@{folder}/ticket"
        finally:
            hub.terminate()


async def fill(path: Path, count: int) -> None:
    async with Spoke(secret=KEY).outbox(path, max_bytes=sys.maxsize) as outbox:
        for _ in range(count):
            outbox.add(TOPIC, payload())


async def forward_late(source: asyncio.StreamReader, sink: asyncio.StreamWriter) -> None:
    loop = asyncio.get_running_loop()
    while data := await source.read(1 << 16):
        loop.call_later(ROUND_TRIP / 2, sink.write, data)
    await asyncio.sleep(ROUND_TRIP)
    sink.close()


async def time_backlog(folder: Path, count: int) -> float:
    with socket.create_server(("127.0.0.1", 0)) as unused:
        hub_port = unused.getsockname()[1]

    async def proxy(from_spoke: asyncio.StreamReader, to_spoke: asyncio.StreamWriter) -> None:
        from_hub, to_hub = await asyncio.open_connection("127.0.0.1", hub_port)
        await asyncio.gather(forward_late(from_spoke, to_hub), forward_late(from_hub, to_spoke))

    await fill(folder / "outbox.db", count)
    async with (
        asyncio.TaskGroup() as proxies,
        await asyncio.start_server(lambda *ends: proxies.create_task(proxy(*ends)), "127.0.0.1", 0) as server,
    ):
        address = f"127.0.0.1:{server.sockets[0].getsockname()[1]}"
        with running_hub(folder, f'http = "127.0.0.1:{hub_port}"\nweb.origins = ["http://{address}"]'):
            async with connect(f"ws://{address}/ws", secret=KEY) as spoke:
                begun = time.monotonic()
                async with spoke.outbox(folder / "outbox.db") as outbox:
                    await outbox.flush()
                    return time.monotonic() - begun


def backlog(folder: Path, count: int = 1_440) -> None:
    print(f"{count} events in {asyncio.run(time_backlog(folder, count)):.2f} s")


@contextmanager
def ext4_disk(folder: Path) -> Iterator[Path]:
    image = folder / "disk.img"
    disk = folder / "disk"
    disk.mkdir()
    options = ["-q", "-b", "4096", "-E", "lazy_itable_init=0,lazy_journal_init=0"]
    subprocess.run(["mkfs.ext4", *options, image, "64M"], check=True, stdout=subprocess.DEVNULL)
    subprocess.run(["mount", "-o", "loop", image, disk], check=True)
    try:
        yield disk
    finally:
        subprocess.run(["umount", disk], check=True)


def flushed_bytes(disk: Path) -> int:
    """Flush a file system, and return the bytes that its block device has written so far."""
    subprocess.run(["sync", "--file-system", disk], check=True)
    device = disk.stat().st_dev
    fields = Path(f"/sys/dev/block/{os.major(device)}:{os.minor(device)}/stat").read_text().split()
    return int(fields[WRITTEN_SECTORS_FIELD]) * SECTOR_BYTES


def writes(folder: Path, count: int = 1_440) -> None:
    with running_hub(folder) as ticket, ext4_disk(folder) as disk, Client(ticket, secret=KEY) as client:
        for pace in "offline", "online", "seldom":
            before = flushed_bytes(disk)
            path = disk / f"{pace}.db"
            if pace == "offline":
                asyncio.run(fill(path, count))
            with client.outbox(path) as outbox:
                outbox.flush()
                for _ in range(0 if pace == "offline" else count):
                    outbox.add(TOPIC, payload())
                    outbox.flush()
                    if pace == "seldom":  # as the kernel does by itself between events that are a minute apart
                        flushed_bytes(disk)
            print(f"{pace}: {(flushed_bytes(disk) - before) / count / 1000:.1f} kB written for each event")


def send_all(ticket: str, path: Path) -> str:
    """Send a backlog in a new process, and describe what that took."""
    begun = time.monotonic()
    with Client(ticket, secret=KEY) as client, client.outbox(path) as outbox:
        opened = time.monotonic()
        outbox.flush()
    [peak] = re.findall(r"VmHWM:\s*(\d+)", Path("/proc/self/status").read_text())
    return f"opened in {opened - begun:.1f} s, sent in {time.monotonic() - opened:.1f} s, {int(peak) / 1024:.1f} MiB"


def memory(folder: Path, count: int = 1_000_000) -> None:
    with running_hub(folder) as ticket:
        for events in count // 10, count:
            path = folder / f"{events}.db"
            asyncio.run(fill(path, events))
            with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as process:
                result = process.submit(send_all, ticket, path).result()
            print(f"{events} events in {path.stat().st_size / 1e6:.0f} MB: {result}")


def main() -> None:
    measurements = {"backlog": backlog, "writes": writes, "memory": memory}
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("measurement", choices=measurements)
    parser.add_argument("count", type=int, nargs="?", help="the number of events")
    arguments = parser.parse_args()
    with TemporaryDirectory() as folder:
        measurements[arguments.measurement](Path(folder), *([arguments.count] if arguments.count else []))


if __name__ == "__main__":
    main()
