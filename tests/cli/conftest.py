"""Fixtures that start a hub and other ``broker`` commands as processes."""

# ruff: noqa: F811 - fixtures of a rig
from __future__ import annotations

import signal
from collections.abc import Iterator

import pytest

from tests.cli.processes import Running
from tests.cli.rig import (
    Start,
    start,  # noqa: F401 - a fixture
)


@pytest.fixture
def hub(start: Start) -> Iterator[Running]:
    """An open hub that has printed its ready line, which is in ``hub.ready``."""
    running = start("hub", "--open", "--http", "127.0.0.1:0", "--json")
    running.ready = running.row()
    yield running
    if running.process.poll() is None:
        assert running.end(signal.SIGTERM) == 0, running.errors
    assert "Traceback" not in running.errors
