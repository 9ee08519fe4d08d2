"""``kiosk.py INVITE FOLDER [EXPORTER_URL]`` is a device that applies configurations and installs firmware.

It has its folder's name, and keeps its firmware in FOLDER/data. Its handler needs FOLDER/etc, and its installer
FOLDER/boot.
"""

import asyncio
import json
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

from broker import Spoke, keys, run
from broker.errors import FileError

INVITE = sys.argv[1]
FOLDER = Path(sys.argv[2])
app = Spoke(FOLDER.name, secret=keys.load_or_create(FOLDER / "device.key"))
app.export_metrics(allow_scrape=True, exporters=dict(zip(["node"], sys.argv[3:], strict=False)))


@app.on("fleet.config", since="last")
def configure(event):
    (FOLDER / "etc/config.json").write_text(json.dumps(event.detail))


def install(_file):
    subprocess.run(["cp", "data/firmware", "boot/image"], cwd=FOLDER, check=True, stderr=subprocess.PIPE)


async def main():
    async with app.running(INVITE):
        with suppress(FileError):
            await app.follow_file("firmware.stable", FOLDER / "data/firmware", install)
        await asyncio.Event().wait()  # a full disk must not stop the kiosk


run(main())
