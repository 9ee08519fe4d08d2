"""The fixture that gives each relay test its own certificate authority."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.relay_server.rig import RelayRig


@pytest.fixture
def rig(tmp_path: Path) -> RelayRig:
    return RelayRig(tmp_path / "pki")
