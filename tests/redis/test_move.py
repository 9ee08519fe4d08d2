"""``broker store --move-to`` refuses what it cannot do, survives interruptions, and leaves no false verdict."""

import asyncio
import json
import re
import shutil
import signal
import subprocess
import sys
import tracemalloc
from contextlib import closing
from itertools import count
from unittest.mock import patch

import pytest

from broker import connect
from broker.errors import ConfigError, StoreError
from broker.hub.move import source
from broker.hub.store.redis_commits import Committer
from broker.hub.store.sqlite import SqliteStore
from tests import releases
from tests.cli.processes import cli, environment, rows
from tests.hub.cluster.rig import add_former_member
from tests.hub.store.released_stores_rig import NO_AGE_LIMIT, acknowledge, assert_yields_exactly, written_by
from tests.hub.store.rig import store_set_aside
from tests.redis.moved_history_rig import CARRIERS, History, move, read, running
from tests.redis.rig import SECRET, a_sentinel, url_of
from tests.redis.servers import PASSWORD
from tests.rig import TIMEOUT, details

pytestmark = [pytest.mark.system, pytest.mark.timeout(180)]

SIGNALLING = """
import asyncio, os, sys
from broker.cli import main
from broker.hub.move.target import Target

async def stop(*_):
    os.kill(os.getpid(), int(sys.argv[2]))
    await asyncio.Future()

setattr(Target, sys.argv[1], stop)
sys.exit(main(sys.argv[3:]))
"""
"""Runs a command that sends itself a signal when it reaches a step."""


class Interrupted(Exception):
    pass


@pytest.fixture
async def data(tmp_path):
    """A data directory with the events 0 to 2, of which a group has acknowledged the first."""
    async with running(tmp_path / "data") as admin:
        await admin.publish("a.x", 0, confirm=True)
        async with admin.subscribe("a.*", group="ledger", since="start") as events:
            await acknowledge(events, 1)
        for number in (1, 2):
            await admin.publish("a.x", number, confirm=True)
    return tmp_path / "data"


async def assert_whole(data, engine, events=3):
    async with running(data, engine) as admin:
        for carrier in CARRIERS:
            assert (await read(admin, "a.*", "start", carrier))[:2] == (list(range(events)), "complete")
        async with admin.subscribe("a.*", group="ledger") as group:
            assert details(await acknowledge(group, events - 1)) == list(range(1, events))


async def move_in_steps(data, url, stop_at=None, then=None):
    """Move one event at a time, and return the number of writes. Before write ``stop_at``, raise or call ``then``."""
    write = Committer.write
    writes = count()

    async def counted(self, command, **options):
        if command[0] == "EVAL" and next(writes) == stop_at:
            if then is None:
                raise Interrupted
            await then()
        return await write(self, command, **options)

    with patch.object(Committer, "write", counted), patch.object(source, "PAGE_BYTES", 1):
        await move(data, url)
    return next(writes)


def refusal(*args, **env):
    done = cli("store", *args, **env)
    assert done.returncode != 0
    assert PASSWORD not in done.stdout + done.stderr
    return done.stderr


def content(server):
    return {key: server.client.dump(key) for key in server.client.scan_iter()}


def test_the_command_moves_once_and_deletes_nothing(server, data):
    files = set(data.iterdir())
    listing = cli("store", data, "--json").stdout
    server.client.set("another program's", 1)
    place = f"redis://127.0.0.1:{server.port}"
    printed = rows(cli("store", data, "--move-to", server.url, "--json").stdout)
    assert printed[0] == {"event": "moving", "events": 0, "total": 3}
    assert printed[-1] == {"event": "moved", "events": 3, "damaged": 0, "unknown": False, "to": place}
    assert set(data.iterdir()) == files
    asyncio.run(assert_whole(data, server.url))

    before = content(server)
    assert cli("store", data, "--move-to", server.url).stdout == f"the store has already been moved to {place}\n"
    assert content(server) == before
    after = cli("store", data, "--json")
    assert after.stdout == listing
    assert "has been moved" in after.stderr


@pytest.mark.parametrize("release", releases.RELEASES[1:])  # the first release had no store
async def test_the_file_of_a_release_moves_and_keeps_its_format(server, tmp_path, release):
    fixture = written_by(release) / "sqlite"
    data = shutil.copytree(fixture / "data", tmp_path / "data")
    await move(data, server.url)
    assert [path.name for path in data.glob("topics*")] == ["topics.db"]
    with closing(SqliteStore(data / "topics.db", read_only=True)) as store:
        assert store.load().topics
        assert store.format == (1 if release == "b985b8f" else 2)
    expected = json.loads((fixture / "expected.json").read_text())
    async with running(tmp_path / "new", server.url, topics=NO_AGE_LIMIT) as admin:
        await assert_yields_exactly(admin.subscribe(">", since="start"), expected["events"])


async def test_a_move_continues_from_every_write_and_no_hub_starts_meanwhile(server, data, tmp_path):
    writes = await move_in_steps(shutil.copytree(data, tmp_path / "counted"), server.url)
    assert writes > 5
    for done in range(1, writes):
        copy = shutil.copytree(data, tmp_path / str(done))
        url = f"{server.url}/{done}"
        with pytest.raises(Interrupted):
            await move_in_steps(copy, url, done)
        with pytest.raises(StoreError, match="unfinished"):
            await assert_whole(copy, url)
        assert await move_in_steps(copy, url) <= writes - done + 1  # the state is written as a whole
        await assert_whole(copy, url)


def signalled(data, url, step, number=signal.SIGKILL):
    command = [sys.executable, "-c", SIGNALLING, step, str(int(number)), "store", data, "--move-to", url]
    return subprocess.run(command, env=environment(), capture_output=True, text=True, timeout=120)


@pytest.mark.parametrize(
    ("step", "number", "status"),
    [("add_runs", signal.SIGINT, 130), ("add_state", signal.SIGKILL, -9), ("commit", signal.SIGKILL, -9)],
)
@pytest.mark.extended
def test_a_repeat_finishes_after_a_signal_and_a_crash_of_redis(server, data, step, number, status):
    stopped = signalled(data, server.url, step, number)
    assert stopped.returncode == status, stopped.stderr
    assert "copied 0 of 3 events" in stopped.stderr
    assert ("has been moved" in cli("store", data).stderr) == (step == "commit")
    server.kill()
    server.start()
    assert cli("store", data, "--move-to", server.url).stdout.startswith("moved 3 events")
    asyncio.run(assert_whole(data, server.url))


async def test_a_repeat_starts_over_if_the_hub_has_run(server, data):
    async with running(data) as admin:
        await admin.publish("secret", confirm=True)
    with pytest.raises(Interrupted):
        await move_in_steps(data, server.url, 6)
    assert server.client.exists("broker:log:runs:secret")
    async with running(data) as admin:
        await admin.call("hub.purge", {"topic": "secret"})
        await admin.publish("a.x", 3, confirm=True)
    await move(data, server.url)
    assert not server.client.exists("broker:log:runs:secret")
    await assert_whole(data, server.url, 4)


async def test_a_move_stops_if_another_has_taken_the_database(server, data, tmp_path):
    other = shutil.copytree(data, tmp_path / "other")
    with pytest.raises(StoreError, match="another move"):
        await move_in_steps(data, server.url, 2, lambda: move(other, server.url))
    await assert_whole(other, server.url)
    await assert_whole(data, "sqlite")


async def test_a_move_does_not_begin_if_a_hub_has_come_since_its_check(server, data, tmp_path):
    with pytest.raises(StoreError, match="a hub"):
        await move_in_steps(data, server.url, 0, lambda: History(tmp_path / "other").run("", engine=server.url))


async def test_a_return_to_the_file_is_a_restore(server, data, start):
    history = History(data)
    await history.run("before")
    await move(data, server.url)
    state = (data / "state.json").read_bytes()
    await history.run("on Redis", engine=server.url)
    (data / "state.json").write_bytes(state)  # as if only other hubs had run, so that only the mark tells
    with pytest.raises(ConfigError, match=r"has been moved to Redis.*\n.*delete realm\.key and realm\.json"):
        await history.run("by mistake")
    (data / "realm.key").unlink()
    (data / "realm.json").unlink(missing_ok=True)
    hub = start("hub", "--open", "--http", "off", "--bind", "127.0.0.1:0", "--data", data, "--json")
    async with connect(hub.row()["ticket"], timeout=TIMEOUT) as spoke:
        results = await history.results(spoke)
        assert "complete" not in {verdict for _, verdict in results.values()}
        assert len(results["start", "a.*", "log"][0]) == 6
        async with spoke.subscribe("a.*", group="ledger") as group:
            for _ in range(5):
                await (await anext(group)).ack(TIMEOUT)
            assert await group.settle(TIMEOUT) == "unknown"
    assert "restored" in hub.errors


async def test_a_hub_of_a_cluster_does_not_return_to_the_file_by_mistake(server, data, tmp_path, caplog):
    await move(data, server.url)
    cluster = {"secret": (data / "realm.key").read_text().strip()}
    async with running(tmp_path / "second", server.url, cluster=cluster), running(data, server.url, cluster=cluster):
        pass
    with pytest.raises(ConfigError, match="has been moved to Redis"):
        await assert_whole(data, "sqlite")
    assert "is no backup" in refusal(data, "--copy", tmp_path / "nightly.db")
    await assert_whole(data, server.url)

    (data / "realm.key").unlink()
    (data / "realm.json").unlink()
    for _ in range(2):
        async with running(data):
            assert "was restored" in caplog.text


async def test_a_restored_file_beside_the_moved_log_gets_no_advice_to_move_again(server, data, tmp_path):
    backup = shutil.copy(data / "topics.db", tmp_path / "backup.db")
    await move(data, server.url)
    shutil.copy(backup, data / "topics.db")
    with pytest.raises(ConfigError, match=r"already has a moved store\nremove ") as refused:
        await assert_whole(data, server.url)
    assert "--move-to" not in str(refused.value)


async def test_the_loss_of_a_members_move_does_not_cover_a_hub_that_has_lost_another_log(
    server, data, tmp_path, caplog, dead_address
):
    other, config = tmp_path / "other", {"cluster": {"secret": SECRET}}
    async with running(other, server.url, **config) as admin:
        await admin.publish("a.x", "in the first log", confirm=True)
    server.kill()
    server.start(empty=True)
    for member in data, other:
        add_former_member(member, dead_address)
    await move(data, server.url)
    async with running(other, server.url, **config):
        assert "not the one that the hub last ran with" in caplog.text


def test_a_store_moves_to_another_database_after_its_hub_has_run_without_it(server, data, caplog):
    history = History(data)
    with store_set_aside(data):
        asyncio.run(history.run("without the store", engine=server.url))
    assert "not the one that the hub last ran with" in caplog.text
    before = content(server)
    assert "already has a hub's log" in refusal(data, "--move-to", server.url)
    assert "--accept-loss" in cli("store", data, "--move-to", f"{server.url}/1").stderr
    assert content(server) == before

    async def accept():
        async with running(data, f"{server.url}/1") as admin:
            assert "complete" not in {verdict for _, verdict in (await history.results(admin)).values()}
            await admin.call("hub.name", {"acceptLoss": True})

    asyncio.run(accept())
    asyncio.run(assert_whole(data, f"{server.url}/1"))


@pytest.mark.extended
def test_a_running_hub_is_refused_and_a_killed_one_moves(server, data, start):
    hub = start("hub", "--open", "--http", "off", "--bind", "127.0.0.1:0", "--data", data, "--json")
    assert cli("pub", hub.row()["ticket"], "a.x", 3).returncode == 0
    assert "stop the hub" in refusal(data, "--move-to", server.url)
    assert not content(server)
    hub.end(signal.SIGKILL)
    assert cli("store", data, "--move-to", server.url).returncode == 0
    asyncio.run(assert_whole(data, server.url, 4))


def test_a_refusal_changes_nothing_and_shows_no_password(server, data, tmp_path):
    backup = shutil.copy(data / "topics.db", tmp_path / "backup.db")
    assert "restore the backup" in refusal(backup, "--move-to", server.url)
    assert "cannot be combined" in refusal(data, "--move-to", server.url, "--restored")
    assert "invalid Redis URL" in refusal(data, "--move-to", server.url.replace("@", "/@"))
    assert "password" in refusal(data, "--move-to", server.url.replace("@", "x@"))
    assert "not a Redis URL" in refusal(data, "--move-to", "store.engine")
    server.client.config_set("appendfsync", "no")
    assert "appendfsync always" in refusal(data, "--move-to", server.url)
    assert not content(server)
    for key in ("broker:hubs", "broker:log:topics"):
        server.client.sadd(key, 1)
        assert "already has" in refusal(data, "--move-to", server.url, BROKER_STORE_UNSAFE="true")
        assert server.client.delete(key)
    assert (data / "topics.db").read_bytes() == backup.read_bytes()


@pytest.mark.extended
def test_the_hubs_config_can_name_sentinels_a_database_and_a_restricted_user(server, data, tmp_path):
    server.client.execute_command(*f"ACL SETUSER hub on >{PASSWORD} ~broker:* +@all -@dangerous +info".split())
    with a_sentinel(tmp_path / "sentinel", server) as sentinel:
        url = url_of(sentinel, name="main/3").replace("//:", "//hub:")
        (tmp_path / "hub.toml").write_text(f'[store]\nengine = "{url}"')
        arguments = data, "--move-to", "store.engine", "--config", tmp_path / "hub.toml"
        with patch("broker.hub.store.redis_commits.REPLICATION_TIMEOUT", 0):
            assert "0 of the 1 required replica" in refusal(*arguments, BROKER_STORE_REPLICAS="1")
        done = cli("store", *arguments)
    assert done.returncode == 0, done.stderr
    assert PASSWORD not in done.stdout + done.stderr
    asyncio.run(assert_whole(data, f"{server.url}/3"))


@pytest.mark.extended
async def test_a_large_store_needs_the_memory_that_is_named_in_redis_and_little_here(server, data):
    async with running(data) as admin:
        for _ in range(300):
            await admin.publish("large", "x" * 100_000)
        await admin.flush(60)
    server.client.config_set("maxmemory", "36mb")  # the events would fit, but the hubs would delete some
    with pytest.raises(StoreError, match="does not fit") as refused:
        await move(data, server.url)
    assert not content(server)
    needed = int(re.search(r"about (\d+) MB", str(refused.value))[1])
    assert needed < 60
    server.client.config_set("maxmemory", f"{needed}mb")
    tracemalloc.start()
    try:
        moved = await move(data, server.url)
        assert (moved.events, moved.is_cramped) == (303, True)
        assert tracemalloc.get_traced_memory()[1] < 12_000_000
    finally:
        tracemalloc.stop()


@pytest.mark.parametrize(("used_share", "error"), [(2, "maxmemory"), (0.9, "does not fit")])
async def test_a_move_continues_after_another_client_has_filled_redis(server, data, used_share, error):
    async def fill():
        server.client.setrange("other", 10_000_000, "x")
        server.client.config_set("maxmemory", int(server.client.info("memory")["used_memory"] / used_share))

    with pytest.raises(StoreError, match=f"(?s){error}.*again"):
        await move_in_steps(data, server.url, 2, fill)
    server.client.config_set("maxmemory", 0)
    await move(data, server.url)
    await assert_whole(data, server.url)
