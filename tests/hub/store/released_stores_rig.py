"""The stores that releases wrote, and checks that they open whole."""

import json
import shutil
from pathlib import Path

import pytest

from broker import connect
from broker.config import StoreConfig
from broker.hub.move.steps import move_store
from broker.protocol.ticket import Ticket
from broker.protocol.topics.patterns import matches
from tests.hub.store.write_fixtures import ADMIN, save_keys
from tests.redis.servers import DURABLE, RedisServer
from tests.releases import RELEASES
from tests.rig import TIMEOUT, a_hub, take

NO_AGE_LIMIT = {"retention": {">": {"age": 0}, "hub.dead.>": {"age": 0}}}
"""The default retention would remove the events a week after the fixture was written."""


def released_since(first):
    """Return the first release that stored something, and the later ones."""
    return RELEASES[RELEASES.index(first) :]


def written_by(release):
    return Path(__file__).with_name(f"written_by_{release}")


@pytest.fixture(params=released_since("b985b8f"))
def release(request):
    return request.param


@pytest.fixture(
    params=[
        "sqlite",
        pytest.param("redis", marks=pytest.mark.system),
        pytest.param("moved", marks=[pytest.mark.system, pytest.mark.extended]),
    ]
)
def kind(request):
    """The engine that wrote the store, or "moved" for a SQLite store that is moved to Redis."""
    return request.param


def written_on(kind):
    return {"redis": "redis", "moved by the release": "moved"}.get(kind, "sqlite")


@pytest.fixture
def fixture(kind, release):
    return written_by(release) / written_on(kind)


@pytest.fixture
def expected(fixture):
    return json.loads((fixture / "expected.json").read_text())


@pytest.fixture
def engine(kind, fixture, tmp_path):
    if kind == "sqlite":
        yield "sqlite"
        return
    if kind == "moved":
        with RedisServer(tmp_path / "redis", *DURABLE) as server:
            yield server.url
        return
    (tmp_path / "redis").mkdir()
    shutil.copy(fixture / "dump.rdb", tmp_path / "redis")
    with RedisServer(tmp_path / "redis", "appendfsync always") as server:
        server.client.config_set("appendonly", "yes")  # set at the start, it makes Redis ignore the dump
        yield server.url


async def copy_data(fixture, data, engine):
    shutil.copytree(fixture / "data", data)
    async with a_hub() as probe:  # the saved port may be in use
        (address,) = Ticket.decode(probe.ticket).addrs
    state = json.loads((data / "state.json").read_text()) | {"port": int(address.rpartition(":")[2])}
    (data / "state.json").write_text(json.dumps(state))
    if fixture.name == "sqlite" and engine != "sqlite":
        await move_store(data, engine, StoreConfig(), lambda *_: None)


@pytest.fixture
async def start_hub(fixture, engine, tmp_path):
    await copy_data(fixture, data := tmp_path / "data", engine)
    save_keys(data)
    return lambda: a_hub(data=data, store={"engine": engine}, topics=NO_AGE_LIMIT)


@pytest.fixture
async def spoke(start_hub):
    async with start_hub() as hub, connect(hub.ticket, secret=ADMIN, timeout=TIMEOUT) as spoke:
        yield spoke


def matching(expected, pattern, without=()):
    return [one for one in expected["events"] if matches(pattern, one["topic"]) and one["detail"]["n"] not in without]


def number(event):
    return event.detail["n"]


def assert_same(events, wanted):
    """Compare topic, detail and published metadata, in any order."""
    events = sorted(events, key=number)
    assert [(event.type, event.detail) for event in events] == [(one["topic"], one["detail"]) for one in wanted]
    for event, one in zip(events, wanted, strict=True):
        assert one["meta"].items() <= event.meta.items()


async def assert_yields_exactly(subscription, wanted, verdicts=("complete",)):
    async with subscription as events:
        got = await take(events, len(wanted))
        assert (await events.settle(TIMEOUT)).partition("(")[0] in verdicts
        assert events.queued == 0
    assert_same(got, wanted)
    for topic in {event.type for event in got}:
        numbers = [number(event) for event in got if event.type == topic]
        assert numbers == sorted(numbers)
    return got


async def acknowledge(events, count):
    got = []
    for _ in range(count):
        got += await take(events, 1)
        await got[-1].ack(TIMEOUT)
    assert await events.settle(TIMEOUT) == "complete"
    return got
