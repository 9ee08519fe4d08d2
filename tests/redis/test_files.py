"""Retention keeps a topic's newest file on Redis."""

import pytest

from tests.hub.store.newest_file_rig import (
    is_whole,
    start_hub,  # noqa: F401 - a fixture, and tests that run again here
    test_a_full_store_takes_ordinary_and_awaited_events_before_the_file,  # noqa: F401 - a fixture, and tests that run again here
    test_a_sender_is_warned_if_the_newest_files_exceed_their_half,  # noqa: F401 - a fixture, and tests that run again here
    test_abandoned_transfers_do_not_push_the_file_out_of_its_rule,  # noqa: F401 - a fixture, and tests that run again here
    test_replaced_files_go_before_any_other_topics_events,  # noqa: F401 - a fixture, and tests that run again here
)
from tests.spoke.files.rig import content

pytestmark = pytest.mark.system


@pytest.fixture
def engine(server):
    return {"engine": server.url}


async def test_a_file_outlasts_a_full_redis_and_a_restart(server, start_hub):  # noqa: F811
    server.client.config_set("maxmemory", server.client.info("memory")["used_memory"] + 4_000_000)
    for is_first in (True, False):
        async with start_hub() as rig:
            for number in range(200):
                await rig.other.publish(f"sales.{number % 20}", "x" * 20_000, confirm=number % 20 == 19)
            assert rig.hub.router.store.retention.is_disk_short
            if is_first:
                await rig.send(content(1, 400_000))
            assert await is_whole(rig)
