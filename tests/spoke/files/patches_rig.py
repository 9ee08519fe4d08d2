"""A fixture that splits the patches of small files into segments."""

import pytest

from tests.hub.exchange.rig import scale_down
from tests.spoke.files.rig import STEP


@pytest.fixture
def segmented(monkeypatch):
    """Give the patches of small files about ten segments."""
    scale_down(monkeypatch, 10 * STEP)
