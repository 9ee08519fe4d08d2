"""Consumer groups and wills with real processes that are killed, frozen and slow; also the commands and examples."""

import asyncio
import json
import signal
import sys
from contextlib import ExitStack
from itertools import count

import pytest

from broker import connect
from tests.cli.processes import COMMAND, ROOT, Running, broker, rows
from tests.groups.rig import drop_connection
from tests.rig import FAST, TIMEOUT, details, take

pytestmark = pytest.mark.slow

CONFIG = "[groups]\nmax_attempts = {max_attempts}\ndelay = 0.01\ngrace = {grace}\nsession_timeout = {session_timeout}\n"
TICKET = "@hub.ticket"

DYING_HUB = """
import os, runpy, signal
from broker.hub.store.sqlite import SqliteStore

at, when = os.environ["DIE"].split()
write = SqliteStore.write

def dying(self, batch):
    settles = b'"settled":1' in (batch.records.get(("name", "w >")) or b"")
    fatal = settles or (at == "dead" and any(run.topic == "hub.dead.w" for run in batch.runs))
    if not fatal or when == "after":
        write(self, batch)
    if fatal:
        os.kill(os.getpid(), signal.SIGKILL)

SqliteStore.write = dying
runpy.run_module("broker", run_name="__main__")
"""

IMPATIENT_HUB = """
import runpy
from broker.hub.groups import presence

presence.RECONNECT_TIME = 0.0
runpy.run_module("broker", run_name="__main__")
"""

FRAGILE = """
import os, signal
from broker import Spoke, run

app = Spoke()

@app.on("jobs", group="w", in_order=True, since="start")
async def work(event):
    if event.detail == "poison":
        os.kill(os.getpid(), signal.SIGKILL)
    print(event.detail, flush=True)

run(app.run("@hub.ticket"))
"""


@pytest.fixture
async def start(tmp_path, monkeypatch):
    """Processes end before the loop does, which waits for threads that read from them."""
    monkeypatch.chdir(tmp_path)
    numbers = count()
    with ExitStack() as stack:
        yield lambda *args, **more: stack.enter_context(
            Running(*args, errors=tmp_path / f"{next(numbers)}.err", **more)
        )


@pytest.fixture
def hub(start, tmp_path):
    def hub(max_attempts=5, grace=10.0, session_timeout=30.0, command=COMMAND, **env):
        (tmp_path / "hub.toml").write_text(
            CONFIG.format(max_attempts=max_attempts, grace=grace, session_timeout=session_timeout)
        )
        options = "--open --http off --json --data data --ticket-file hub.ticket --config hub.toml"
        running = start("hub", *options.split(), command=command, **env)
        running.row()
        return running

    return hub


def example(name):
    return sys.executable, str(ROOT / "examples" / f"{name}.py")


async def line(running):
    text = await asyncio.wait_for(asyncio.to_thread(running.stdout.readline), TIMEOUT)
    assert text, running.errors
    return text.decode().strip()


async def publish(topic, *values):
    async with connect(TICKET) as spoke:
        for value in values:
            await spoke.publish(topic, value)
        await spoke.flush()


async def at_rest():
    """Return the group's row once it has no unsettled events."""
    async with connect(TICKET) as spoke, asyncio.timeout(2 * TIMEOUT):
        while True:
            (row,) = await spoke.call("hub.names")
            if row["waiting"] == row["out"] == 0:
                return row
            await asyncio.sleep(0.02)


async def test_the_example_worker_survives_kill_9_of_itself_and_of_the_hub(hub, start):
    first = hub(session_timeout=2.0)
    await publish("jobs.resize", *({"picture": str(n), "seconds": 0.2} for n in range(24)))
    worker = start(command=example("09_worker"))
    said = [await line(worker) for _ in range(10)]
    worker.end(signal.SIGKILL)
    said += worker.stdout.read().decode().splitlines()
    worker = start(command=example("09_worker"))
    said.append(await line(worker))
    first.end(signal.SIGKILL)
    hub(grace=1.0)
    row = await at_rest()
    worker.end(signal.SIGTERM)
    said += worker.stdout.read().decode().splitlines()
    assert {one for one in said if one.startswith("done")} == {f"done {n}" for n in range(24)}
    started = [one for one in said if one.startswith("started")]
    assert len(started) == len(set(started)), "a redelivered event is flagged"
    assert row["dead"] == row["lost"] == 0


async def test_a_frozen_member_loses_its_event_and_a_slow_one_does_not(hub, start):
    hub(session_timeout=2.0)
    await publish("jobs.resize", {"picture": "a", "seconds": 3})
    frozen = start(command=example("09_worker"))
    assert await line(frozen) == "started a"
    frozen.process.send_signal(signal.SIGSTOP)
    slow = start(command=example("09_worker"))
    assert [await line(slow), await line(slow)] == ["redelivered a", "done a"]
    await at_rest()
    slow.end(signal.SIGTERM)
    assert slow.stdout.read() == b""
    frozen.process.send_signal(signal.SIGCONT)
    assert await line(frozen) == "done a"
    await publish("jobs.resize", {"picture": "b"})
    assert [await line(frozen) for _ in range(2)] == ["started b", "done b"]


async def test_an_event_that_kills_its_members_becomes_a_dead_letter_and_no_other(hub, start):
    hub(max_attempts=2, session_timeout=1.5)
    await publish("jobs", 1, 2, 3, "poison", 4)
    said = []
    while "4" not in said:
        worker = start(command=(sys.executable, "-c", FRAGILE))
        while "4" not in said and (text := await asyncio.to_thread(worker.stdout.readline)):
            said.append(text.decode().strip())
    assert list(dict.fromkeys(said)) == ["1", "2", "3", "4"]
    assert (await at_rest())["dead"] == 1
    async with connect(TICKET) as spoke, spoke.subscribe("hub.dead.w", since="start") as letters:
        assert details(await take(letters, 1)) == ["poison"]


@pytest.mark.parametrize("die", ["settle before", "settle after", "dead before", "dead after"])
async def test_a_hub_that_is_killed_at_an_outcome_has_it_once(hub, die):
    dying, dead = hub(max_attempts=1, command=(sys.executable, "-c", DYING_HUB), DIE=die), die.startswith("dead")
    async with connect(TICKET, options=FAST) as spoke, spoke.subscribe("jobs", group="w") as events:
        await publish("jobs", "first")
        (event,) = await take(events, 1)
        if dead:
            event.retry()
        stored = asyncio.create_task(event.ack())
        assert await asyncio.to_thread(dying.end) == -signal.SIGKILL
        assert not stored.done()
        await asyncio.to_thread(hub, max_attempts=1)
        drop_connection(spoke)
        await stored
        await publish("jobs", "second")
        (event,) = await take(events, 1)
        await event.ack()
        assert (event.detail, await events.settle()) == ("second", "complete")
        async with spoke.subscribe("hub.dead.w", since="start") as letters:
            await letters.settle()
            assert details(await take(letters, letters.queued)) == ["first"] * dead


async def test_the_example_sensor_is_missed_though_its_hub_died_with_it(hub, start):
    first = hub()
    sensor = start(TICKET, "cellar", command=example("10_last_will"))
    display = start(command=example("10_last_will"))
    online, value = sorted([await line(display), await line(display)])
    assert (online, value[-7:]) == ("cellar is online", "degrees")
    await publish("barrier", "all before it is stored")
    sensor.end(signal.SIGKILL)
    first.end(signal.SIGKILL)
    hub(command=(sys.executable, "-c", IMPATIENT_HUB))
    assert {await line(display), await line(display)} == {"cellar: no signal", "cellar is offline"}


def test_the_commands(hub):
    def said(*args, status=0, **more):
        ended = broker(args[0], TICKET, *args[1:], **more)
        assert ended.returncode == status, ended.stderr
        return ended.stderr if status else rows(ended.stdout)

    hub(max_attempts=1)
    asyncio.run(publish("jobs", "a", "bad", "$(b)", "c"))
    member, admin = ("sub", "jobs", "--group", "w", "--in-order", "--count"), ("group", "w", "--key", "data/admin.key")
    script = json.dumps('test "$EVENT_TOPIC $EVENT_AGAIN" = "jobs 0" && grep -v bad')
    assert said(*member, 2, "--since", "start", "--exec", f"sh -c {script}") == ["a", "$(b)"]
    (row,) = said("ls", "groups", "--json")
    assert (row["name"], row["waiting"], row["dead"], row["members"]) == ("w", 1, 1, [])
    assert said(*admin, "--retry-dead")[0]["retried"] == 1
    *events, last = said(*member, 2, "--check", "--json")
    assert [one["detail"] for one in events] == ["c", "bad"]
    verdict = {"verdict": "complete", "subscription": "complete", "why": ""}
    assert last == {"event": "verdict", "group": "w", "received": 2, **verdict}
    assert said(*admin, "--rewind", "1h")[0]["waiting"] == 4
    assert "15m" in said(*admin, "--rewind", "yesterday", status=2)
    assert "--group" in said("sub", "jobs", "--in-order", status=2)
