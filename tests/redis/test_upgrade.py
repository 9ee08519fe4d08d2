"""A cluster whose hubs had a history each in Redis opens as one log, with all events, groups and positions."""

# ruff: noqa: F811 - fixtures of a rig
from contextlib import closing
from types import SimpleNamespace

import pytest
import redis

from broker import connect
from broker.protocol.codec import encode
from tests.hub.store.contract import EPOCH
from tests.hub.store.released_stores_rig import (
    acknowledge,
    assert_same,
    assert_yields_exactly,
    engine,  # noqa: F401 - a fixture
    expected,  # noqa: F401 - a fixture
    matching,
    start_hub,  # noqa: F401 - a fixture
    written_by,
)
from tests.hub.store.write_fixtures import ADMIN
from tests.redis.logs import event, write_history
from tests.redis.rig import EXACT
from tests.rig import TIMEOUT

pytestmark = pytest.mark.system

OTHER_HUB, PUBLISHER = "f" * 64, "e" * 64


@pytest.fixture
def kind():
    return "redis"


@pytest.fixture
def fixture():
    return written_by("b985b8f") / "redis"


async def test_what_only_a_second_hub_had_joins_the_history_that_a_release_wrote(engine, start_hub, expected):
    topic = matching(expected, "orders.*")[0]["topic"]
    detail = {"n": len(expected["events"])}
    frame = encode(topic, detail, {"author": PUBLISHER, "epoch": EPOCH, "seq": 1})
    run = event(topic, PUBLISHER, 1)._replace(frames=[frame], size=len(frame), expires=0.0)
    with closing(redis.Redis.from_url(engine)) as client:
        write_history(SimpleNamespace(client=client), OTHER_HUB, [run])
    expected["events"].append({"topic": topic, "detail": detail, "meta": {}})

    async with start_hub() as hub, connect(hub.ticket, secret=ADMIN, timeout=TIMEOUT) as spoke:
        await assert_yields_exactly(spoke.subscribe(">", since="start"), expected["events"])
        for saved in expected["positions"].values():
            rest = matching(expected, saved["pattern"], without=saved["read"])
            await assert_yields_exactly(spoke.subscribe(saved["pattern"], since=saved["positions"]), rest, EXACT)
        for name, group in expected["groups"].items():
            finished = {*range(group["first"]), *group["acknowledged"], *group["dead"]}
            rest = matching(expected, group["pattern"], without=finished)
            async with spoke.subscribe(group["pattern"], group=name, in_order=group["in_order"]) as events:
                assert_same(await acknowledge(events, len(rest)), rest)
