"""A consumer that saves its positions in a file. Kill it and start it again: it resumes where it stopped.

broker hub --open --ticket-file hub.ticket &
python 05_restart.py @hub.ticket positions.json &
broker pub @hub.ticket orders.created '{"id": 1}'
"""

import json
import sys
from pathlib import Path
from typing import Any

from broker import connect, keys, run


def load_positions(file: Path) -> Any:
    """Return the saved offsets. On the first run, return "start": the oldest event that the hub still has."""
    return json.loads(file.read_text()) if file.exists() else "start"


def save_positions(file: Path, positions: Any) -> None:
    keys.write_atomically(file, json.dumps(positions).encode())  # a kill or a power cut leaves no half-written file


async def main(ticket: str = "@hub.ticket", positions: str = "positions.json") -> None:
    file = Path(positions)
    async with connect(ticket) as spoke, spoke.subscribe("orders.*", since=load_positions(file)) as events:
        async for event in events:
            print(event.topic, event.detail, flush=True)  # stands for the real work
            # Save after the work, so that an event whose processing was interrupted is delivered again.
            save_positions(file, events.positions())


if __name__ == "__main__":
    run(main(*sys.argv[1:]))
