"""Reads the output of a command of a release."""

from __future__ import annotations

from tests.faults.gossip_rig import START_TIMEOUT
from tests.rig import until


async def first_row(program):
    await until(lambda: program.rows() or not program.running, START_TIMEOUT)
    assert program.rows(), program.errors
    return program.rows()[0]
