"""A hub with a store, and a place for an outbox."""

import pytest

from tests.rig import a_hub


@pytest.fixture
async def hub(tmp_path):
    async with a_hub(data=tmp_path / "hub") as hub:
        yield hub


@pytest.fixture
def path(tmp_path):
    return tmp_path / "outbox.db"
