"""The fixture that the tests of the hub's call table share; what it is made of is in talk.py."""

from __future__ import annotations

import pytest

from tests.protocol.calls.rig import ANN, BOB, TableRig


@pytest.fixture
def talk() -> TableRig:
    """Ann asks, Bob answers."""
    talk = TableRig()
    talk.join(ANN)
    talk.join(BOB, "get", "put", "watch")
    return talk
