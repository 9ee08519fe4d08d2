"""Retention keeps a topic's newest file on Redis."""

import pytest

from tests.hub.store.test_newest_file import (  # noqa: F401 - a fixture, and tests that run again here
    start_hub,
    test_a_full_store_takes_the_file_after_ordinary_events_and_before_awaited_ones,
    test_abandoned_transfers_do_not_push_the_file_out_of_its_rule,
)

pytestmark = pytest.mark.system


@pytest.fixture
def engine(server):
    return {"engine": server.url}
