"""A hub does not start on another store than its own, unless that was moved there or is given up."""

import json
import re
import shlex
from pathlib import Path

import pytest

from broker.errors import ConfigError
from tests.hub.store.rig import publish_all, read
from tests.redis.moved_history_rig import move
from tests.redis.rig import server  # noqa: F401 - a fixture
from tests.redis.servers import PASSWORD
from tests.rig import a_hub

# ruff: noqa: F811 - a fixture of a rig
ON_REDIS = pytest.mark.system


async def run(data, engine, *events):
    """Run a hub, publish, and return what it has stored."""
    async with a_hub(data=data, store={"engine": engine}) as hub:
        if events:
            await publish_all(hub, "t", events)
        return await read(hub, "t")


async def refusal(data, engine):
    with pytest.raises(ConfigError, match=r"store\.engine") as caught:
        await run(data, engine)
    assert PASSWORD not in str(caught.value) + (data / "state.json").read_text()
    return str(caught.value)


def give_up(advice):
    named = Path(re.search(r"remove (\S+)", advice)[1])
    for file in list(named.parent.glob(named.name)):
        file.unlink()


@pytest.mark.parametrize(
    ("before", "after"),
    [
        ("sqlite", "memory"),
        pytest.param("sqlite", "{}", marks=ON_REDIS),
        pytest.param("{}", "memory", marks=ON_REDIS),
        pytest.param("{}", "sqlite", marks=ON_REDIS),
        pytest.param("{}", "{}/1", marks=ON_REDIS),
    ],
)
async def test_another_engine_is_refused_until_the_store_is_given_up(tmp_path, request, before, after):
    url = request.getfixturevalue("server").url if "{}" in before + after else ""
    data, before, after = tmp_path / "data", before.format(url), after.format(url)
    await run(data, before, 1)
    advice = await refusal(data, after)
    assert await run(data, before) == ([1], "complete"), "the refusal has changed nothing"
    give_up(advice)
    for _ in range(2):
        assert (await run(data, after))[0] == []


@ON_REDIS
async def test_the_refusal_tells_how_to_move_the_store(tmp_path, server):
    await run(data := tmp_path / "the data", "sqlite", 1)
    command = re.search(r"`broker store (.*) --move-to REDIS_URL`", await refusal(data, server.url))[1]
    await move(Path(*shlex.split(command)), server.url)
    assert "does not have that store" in await refusal(data, f"{server.url}/1")
    assert await run(data, server.url) == ([1], "complete")


@ON_REDIS
async def test_another_url_of_the_same_log_is_no_change_and_an_emptied_redis_is_a_loss(tmp_path, server):
    await run(data := tmp_path / "data", server.url, 1)
    assert await run(data, other := f"{server.url}/0") == ([1], "complete")
    server.client.flushall()
    assert await run(data, other) == ([], "unknown")


@ON_REDIS
async def test_the_state_of_an_earlier_release_names_no_engine(tmp_path, server):
    await run(data := tmp_path / "data", server.url, 1)
    state = json.loads((data / "state.json").read_text())
    del state["engine"]
    (data / "state.json").write_text(json.dumps(state))
    assert "redis.commit" in await refusal(data, "sqlite")
    assert await run(data, server.url) == ([1], "complete")
