"""Workers as real processes: jobs that exit, and ``broker sub --group`` with a command or a pipe."""

import asyncio
import os
import signal
import subprocess
import sys
from contextlib import suppress

import psutil
import pytest

from tests.cli.processes import Running, broker, cli, environment, rows
from tests.groups.rig import publish, row, stage
from tests.rig import details, take, until

pytestmark = pytest.mark.slow

WORKER = """
import asyncio, sys
from broker import Spoke, connect, run

ticket, style = sys.argv[1:]
app, healthy = Spoke(), set()

async def work(event):
    await (asyncio.create_task(process(event)) if style == "subtask" else process(event))

async def process(event):
    if event.detail == "healthy":
        healthy.add(event.seq)
        await asyncio.Event().wait()
    while style != "loop" and len(healthy) < 7:
        await asyncio.sleep(0.001)
    raise KeyboardInterrupt if event.detail == "interrupt" else SystemExit(3)

async def loop():
    async with connect(ticket) as spoke, spoke.subscribe("jobs", group="w", since="start") as events:
        async for event in events:
            await work(event)

app.on("jobs", group="w", since="start", concurrency=8)(work)
run(loop() if style == "loop" else app.run(ticket))
"""


async def run_worker(hub, style):
    command = sys.executable, "-c", WORKER, str(hub.ticket), style
    ended = await asyncio.to_thread(subprocess.run, command, env=environment(), capture_output=True, timeout=40)
    await until(lambda: not row(hub)["out"])
    return ended.returncode


@pytest.mark.parametrize("style", ["handler", "subtask", "loop"])
async def test_sys_exit_in_a_job_fails_that_job_alone(style):
    async with stage({"max_attempts": 1}) as (hub, admin), admin.subscribe("hub.dead.w") as letters:
        await publish(admin, ["exit", *["healthy"] * 7])
        assert await run_worker(hub, style) == 3
        assert (row(hub)["waiting"], row(hub)["failed"]) == (7, 0)
        (letter,) = await take(letters, 1)
        assert (letter.detail, letter.meta["dead"]["why"]) == ("exit", "SystemExit: 3")


async def test_a_keyboard_interrupt_counts_no_attempt():
    async with stage({"max_attempts": 1}) as (hub, admin):
        await publish(admin, ["interrupt", *["healthy"] * 7])
        assert await run_worker(hub, "handler") == -signal.SIGINT
        assert (row(hub)["waiting"], row(hub)["failed"], row(hub)["dead"]) == (8, 0, 0)


def member(hub):
    return "sub", hub.ticket, "jobs", "--group", "w", "--since", "start"


def has_ended(process):
    with suppress(psutil.NoSuchProcess):
        return process.status() == psutil.STATUS_ZOMBIE
    return True


async def test_a_command_and_its_children_die_with_their_worker(tmp_path):
    command = "sh -c 'cat >/dev/null; sleep 100 & echo $$ $!; wait'"
    async with stage() as (hub, admin):
        await publish(admin, [1])
        with Running(*member(hub), "--exec", command, errors=tmp_path / "errors") as worker:
            pids = (await asyncio.to_thread(worker.stdout.readline)).split()
            shell, child = (psutil.Process(int(pid)) for pid in pids)
            try:
                worker.end(signal.SIGKILL)
                await until(lambda: has_ended(shell) and has_ended(child))
            finally:
                if not has_ended(child):
                    os.kill(child.pid, signal.SIGKILL)


async def test_the_stderr_of_a_command_is_passed_through_and_explains_a_dead_letter():
    command = """sh -c 'n=$(cat); echo "log of $n" >&2; exit $n'"""
    async with stage({"max_attempts": 1}) as (hub, admin), admin.subscribe("hub.dead.w") as letters:
        await publish(admin, [1, 0])
        ended = await asyncio.to_thread(broker, *member(hub), "--count", 1, "--exec", command)
        assert "log of 0\n" in ended.stderr
        assert "pipe" not in ended.stderr
        dead = await take(letters, 1)
        assert details(dead) == [1]
        assert "log of 1" in dead[0].meta["dead"]["why"]


async def test_concurrent_commands_stop_at_the_count():
    command = """sh -c 'n=$(cat); echo $n; test $n != 0'"""
    async with stage({"max_attempts": 1}) as (hub, admin):
        await publish(admin, range(10))
        ended = await asyncio.to_thread(broker, *member(hub), "--count", 3, "--concurrency", 8, "--exec", command)
        assert (ended.returncode, sorted(ended.stdout.split())) == (0, ["0", "1", "2", "3"])
        assert (row(hub)["waiting"], row(hub)["dead"]) == (6, 1)


async def test_sigterm_lets_the_running_command_finish(tmp_path):
    async with stage() as (hub, admin):
        await publish(admin, [1])
        with Running(*member(hub), "--exec", "sh -c 'echo begun; sleep 0.1'", errors=tmp_path / "errors") as worker:
            await asyncio.to_thread(worker.stdout.readline)
            assert await asyncio.to_thread(worker.end, signal.SIGTERM) == 130
        assert row(hub)["waiting"] == row(hub)["out"] == 0


async def test_printing_jobs_into_a_pipe_warns_that_they_are_acknowledged_unread():
    async with stage() as (hub, admin):
        await publish(admin, [1])
        ended = await asyncio.to_thread(broker, *member(hub), "--count", 1)
        assert ended.returncode == 0
        assert "--exec" in ended.stderr


async def test_a_command_can_reject_postpone_and_time_out_under_the_policy_of_its_flags(tmp_path):
    script = f"n=$(cat); case $n in 75) mkdir {tmp_path}/once || exit 0;; 9) sleep 100;; esac; exit $n"
    policy = "--max-attempts", 2, "--backoff", "0,1m", "--handler-timeout", "1s"
    statuses = "--reject-status", 65, "--postpone-status", 75, "--postpone-after", "10ms"
    async with stage() as (hub, admin), admin.subscribe("hub.dead.w") as letters:
        await publish(admin, [65, 75, 1, 9, 0], key="k")
        ended = await asyncio.to_thread(
            broker, *member(hub), "--count", 2, *policy, *statuses, "--exec", f"sh -c '{script}'"
        )
        assert ended.returncode == 0
        assert "attempt 1 of an event of jobs failed: w: sh ended with status 75" not in ended.stderr
        dead = await take(letters, 3)
        assert [(one.detail, one.meta["dead"]["tries"]) for one in dead] == [(65, 1), (1, 2), (9, 2)]
        assert row(hub)["policy"] == {"maxAttempts": 2, "backoff": [0, 60], "timeout": 1}


@pytest.mark.parametrize("group", [(), ("--group", "w")])
async def test_since_takes_a_duration(group):
    async with stage() as (hub, admin):
        await publish(admin, ["stored"])
        ended = await asyncio.to_thread(broker, "sub", hub.ticket, "jobs", *group, "--since", "1h", "--count", 1)
        assert "stored" in ended.stdout


def test_a_consumer_group_is_used_listed_and_deleted(start, tmp_path):
    ticket = start("hub", "--open", "--http", "off", "--data", tmp_path / "data", "--json").row()["ticket"]
    assert cli("pub", ticket, "jobs", "1").returncode == 0
    done = cli("sub", ticket, "jobs", "--since", "start", "--count", "1", BROKER_SUB_GROUP="workers")
    assert [row["detail"] for row in rows(done.stdout)] == [1]
    assert [row["name"] for row in rows(cli("ls", ticket, "groups", "--json").stdout)] == ["workers"]
    assert "workers" in cli("ls", ticket, "groups").stdout
    done = cli("group", ticket, "workers", "--key", tmp_path / "data/admin.key", BROKER_GROUP_FORGET="1")
    assert [(row["event"], row["name"]) for row in rows(done.stdout)] == [("name", "workers")], done.stderr
    assert cli("ls", ticket, "groups", "--json").stdout == ""
