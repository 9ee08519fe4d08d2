import pytest


@pytest.fixture(autouse=True)
def _only_the_caller_dials(monkeypatch):
    """Keep the called spoke from dialling too, which it does if it has no connection shortly after an introduction.

    Its connection could replace the one that a test is about to cut, or undo the cut at once.
    """
    monkeypatch.setattr("broker.spoke.direct.peers.HEAD_START", 3_600.0)
