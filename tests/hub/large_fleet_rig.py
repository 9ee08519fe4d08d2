"""The size and the topic of a large fleet, and a count of the receipts that a hub builds."""

from collections import Counter

import pytest

from broker.hub.reports import receipts
from broker.protocol.access.admissions import SMALL_FLEET

DEVICES = SMALL_FLEET + 1
TOPIC = "fleet.config"


@pytest.fixture
def built_rows(monkeypatch):
    """The number of rows of receipts that hubs have built, by NodeId."""
    built, build = Counter(), receipts._row

    def counting(node_id, *fields):
        built[node_id] += 1
        return build(node_id, *fields)

    monkeypatch.setattr(receipts, "_row", counting)
    return built
