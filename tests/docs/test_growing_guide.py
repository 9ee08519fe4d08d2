"""Follows docs/operate/growing.md with the fleet of docs/uses/fleet.md, whose kiosks sell all the while."""

import json

import pytest

from tests.cli.processes import ROOT
from tests.docs.runner import run

SELLING = """
```bash
cat >> image/kiosk.py <<'END'

import asyncio

async def sell():
    sold = 0
    while not Path("../closing").exists():
        await app.publish(f"sales.{NAME}", sold)
        sold += 1
        await asyncio.sleep(0.2)
    await app.publish(f"sales.{NAME}", {"sold": sold, "hub": app.hub_node_id})

@app.operation("kiosk.open")
async def start_selling() -> None:
    global selling
    selling = asyncio.create_task(sell())
END
```
"""
OFFICE = """
```bash
cat > office.py <<'END'
import asyncio, json
from pathlib import Path
from broker import connect, keys, run

KIOSKS = ["kiosk-1", "kiosk-2", "kiosk-3"]

async def read(office, **options):
    sales = {f"sales.{name}": [] for name in KIOSKS}
    async with office.subscribe("sales.*", since="start", **options) as events:
        while not all(own and isinstance(own[-1], dict) for own in sales.values()):
            event = await anext(events)
            sales[event.type].append(event.detail)
            if "group" in options:
                await event.ack(600)
            if all(sales.values()):
                Path("selling").touch()
        return sales, str(await events.settle(60))

async def main():
    async with connect("@hub.ticket", secret=keys.load("hub-data/admin.key")) as office:
        for name in KIOSKS:
            await office.call("kiosk.open", to=name)
        readers = read(office), read(office, carrier="log"), read(office, group="ledger")
        Path("results.json").write_text(json.dumps(await asyncio.gather(*readers)))

run(main())
END
python office.py &
OFFICE=$!
until test -e selling; do sleep 0.1; done
```
"""
RETURNED = """
```bash
broker pub @third.ticket fleet.config '{"version": 3}' --key hub-data/admin.key --receipts 120
```
"""
CLOSING = """
```bash
touch closing
wait $OFFICE
```
"""


def insert(page, heading, text):
    before, after = page.split(f"\n## {heading}\n")
    return before + text + after


@pytest.mark.system
@pytest.mark.timeout(300)
@pytest.mark.extended
def test_a_running_fleet_moves_to_three_hubs_and_misses_and_repeats_nothing(tmp_path):
    fleet, _ = (ROOT / "docs/uses/fleet.md").read_text().split("\n## Call one kiosk\n")
    growing = (ROOT / "docs/operate/growing.md").read_text()
    pages = insert(fleet, "Boot the kiosks", SELLING), OFFICE, insert(growing, "Spread the devices", RETURNED), CLOSING
    run("fleet.md and growing.md", "".join(pages), tmp_path)

    for sales, verdict in json.loads((tmp_path / "results.json").read_text()):
        assert verdict.startswith(("complete", "repaired"))
        for *numbers, last in sales.values():
            assert numbers == list(range(last["sold"]))
        assert len({own[-1]["hub"] for own in sales.values()}) > 1
