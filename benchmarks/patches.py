"""Prints the MB that a device with the file OLD downloads for NEW: ``python -m benchmarks.patches OLD NEW``.

It compares ours with ``rsync -z`` and ``zstd --patch-from``, which must be installed. See docs/uses/large-files.md.
"""

from __future__ import annotations

import argparse
import asyncio
import filecmp
import re
import shutil
import subprocess
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final

from broker import Hub, HubConfig, connect

TOPIC: Final = "images.sample"
MB: Final = 1_000_000


async def measure_ours(old: Path, new: Path, directory: Path) -> int:
    """Return the bytes that a receiver gets from its hub, including QUIC's headers."""
    path = Path(shutil.copy(old, directory / "ours"))
    retention = {TOPIC: {"bytes": "8GB"}}
    settings = {"open": True, "http": "", "data": directory / "data", "topics": {"retention": retention}}
    async with (
        Hub(HubConfig.model_validate(settings)) as hub,
        connect(hub.ticket) as sender,
        connect(hub.ticket) as device,
    ):
        for file in old, new:
            await sender.send_file(TOPIC, file)
        await device.receive_file(TOPIC, path)
        stats = device._runtime.link.stats()
    if stats is None or not filecmp.cmp(path, new, shallow=False):
        raise SystemExit("the device did not get the new file")
    return stats.bytes_received


def measure_rsync(old: Path, new: Path, directory: Path) -> int:
    """Return the bytes that the side with the new file sends."""
    path = shutil.copy(old, directory / "rsync")
    command = [
        "rsync",
        "-z",
        "--ignore-times",
        "--no-whole-file",
        "--stats",
        "--no-human-readable",
        str(new),
        str(path),
    ]
    (sent,) = re.findall(r"Total bytes sent: (\d+)", subprocess.check_output(command, text=True))
    return int(sent)


def measure_zstd(old: Path, new: Path) -> int:
    """Return the size of the patch. Several threads would make it larger."""
    options = ["-3", "-qq", "--single-thread", "--long=30", "--stdout"]
    return len(subprocess.check_output(["zstd", *options, f"--patch-from={old}", str(new)]))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("old", type=Path)
    parser.add_argument("new", type=Path)
    arguments = parser.parse_args()
    old, new = arguments.old.resolve(strict=True), arguments.new.resolve(strict=True)
    with TemporaryDirectory() as directory:
        sizes = {
            "file": new.stat().st_size,
            "ours": asyncio.run(measure_ours(old, new, Path(directory))),
            "rsync -z": measure_rsync(old, new, Path(directory)),
            "zstd --patch-from": measure_zstd(old, new),
        }
    print(", ".join(f"{name} {size / MB:.1f} MB" for name, size in sizes.items()))


if __name__ == "__main__":
    main()
