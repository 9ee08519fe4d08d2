"""Runs the two parts of a file storm side by side, and checks them: the transfers, and the fleet (fleet/)."""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Mapping
from pathlib import Path
from typing import Final

from tests.faults.storm.files import checker, plan, runner
from tests.faults.storm.files.fleet import checker as fleet_checker
from tests.faults.storm.files.fleet import plan as fleet_plan
from tests.faults.storm.files.fleet import runner as fleet_runner
from tests.faults.storm.log.checker import Findings

__all__ = ["PARTS", "run_parts"]

PARTS: Final = {"transfers": (plan, runner, checker), "fleet": (fleet_plan, fleet_runner, fleet_checker)}


async def run_parts(
    seed: int, rounds: int, folder: Path, parts: Collection[str] = PARTS, release: Mapping[str, str] | None = None
) -> dict[str, Findings]:
    """Run each part in a folder of its name, and return its findings."""

    async def run(part: str) -> Findings:
        planning, running, checking = PARTS[part]
        rows = await running.storm(planning.draw(seed, rounds), folder / part, release or {})
        return checking.check_records(rows)

    async with asyncio.TaskGroup() as group:
        tasks = {part: group.create_task(run(part)) for part in parts}
    return {part: task.result() for part, task in tasks.items()}
