"""The guides' programs start with a damaged outbox, and send its readable events."""

import asyncio
import shutil
import sys
import textwrap
from contextlib import suppress

import pytest

from broker import keys
from tests.cli.processes import ROOT
from tests.docs.blocks import parse
from tests.rig import TIMEOUT, a_hub
from tests.spoke.outboxes.rig import drain, logged, offline

pytestmark = pytest.mark.slow

SALES = 300
SECTOR_BYTES = 512


def block(page, containing):
    return next(one.text for one in parse(page, (ROOT / "docs" / page).read_text()) if containing in one.text)


KIOSK = f"""
from broker import Spoke, keys, run

IMAGE = "."
app = Spoke("till-1", secret=keys.load("till.key"))
sale = "new"

async def main():
{textwrap.indent(block("uses/fleet.md", "app.outbox("), "    ")}
        await outbox.flush()

run(main())
"""
SERVICE = """
from broker import keys, run
import till

async def main():
    till.app.configure(secret=keys.load("till.key"))
    async with till.app.running("@hub.ticket"):
        till.sell(1)
        await till.outbox.flush()

run(main())
"""


async def leave_damaged_outbox(folder, name, sector):
    """Leave the files of a till that lost its power, with one bad sector."""
    async with offline(folder / "running.db", keys.load_or_create(folder / "till.key")) as outbox:
        for sale in range(SALES):
            outbox.add(f"sales.{sale % 3}", [sale, "x" * 100])
        shutil.copy(folder / "running.db", folder / "outbox.db")
        shutil.copy(folder / "running.db-wal", folder / "outbox.db-wal")
    overwrite_sector(folder / name, sector)


def overwrite_sector(path, sector):
    with open(path, "r+b") as file:
        file.seek(sector * SECTOR_BYTES)
        file.write(b"\xff" * SECTOR_BYTES)


async def run_program(folder, text):
    (folder / "program.py").write_text(text)
    process = await asyncio.create_subprocess_exec(sys.executable, "program.py", cwd=folder)
    try:
        assert await asyncio.wait_for(process.wait(), 3 * TIMEOUT) == 0
    finally:
        if process.returncode is None:
            process.kill()
            await process.wait()


@pytest.mark.parametrize(
    ("program", "name", "sector"),
    [
        pytest.param(KIOSK, "outbox.db-wal", 10, id="the fleet guide's kiosk"),
        pytest.param(SERVICE, "outbox.db", 40, id="the service", marks=pytest.mark.extended),
    ],
)
async def test_a_device_goes_on_and_its_events_are_rescued(tmp_path, program, name, sector):
    await leave_damaged_outbox(tmp_path, name, sector)
    (tmp_path / "till.py").write_text(block("programs/outbox.md", "# till.py"))
    async with a_hub(data=tmp_path / "hub") as hub:
        (tmp_path / "hub.ticket").write_text(hub.ticket)
        (tmp_path / "fleet.invite").write_text(hub.ticket)
        await run_program(tmp_path, program)
        [kept] = tmp_path.glob("damaged-*-outbox.db")
        for suffix in "", "-wal":  # a second rescue repeats nothing
            with suppress(FileNotFoundError):
                shutil.copy(f"{kept}{suffix}", tmp_path / f"copy.db{suffix}")
        await drain(hub.ticket, tmp_path / "copy.db", keys.load(tmp_path / "till.key"))
        *rescued, new = await logged(hub.ticket)
    assert new.topic == "sales.till-1"
    sales = [event.detail[0] for event in rescued]
    assert sales == sorted(set(sales))
    assert SALES * 0.8 < len(sales) < SALES
