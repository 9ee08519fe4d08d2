"""The authority of each test."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.relay_server.stage import Stage


@pytest.fixture
def stage(tmp_path: Path) -> Stage:
    return Stage(tmp_path / "pki")
