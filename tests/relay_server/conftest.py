"""The authority of each test."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.relay_server.rig import RelayRig


@pytest.fixture
def stage(tmp_path: Path) -> RelayRig:
    return RelayRig(tmp_path / "pki")
