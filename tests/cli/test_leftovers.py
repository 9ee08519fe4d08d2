"""`broker ban` prints commands that, run as printed, keep a banned key's values and files from new devices."""

from __future__ import annotations

import asyncio
import json
import re
import shlex
import subprocess
import sys
from dataclasses import replace
from pathlib import Path

import pytest

from broker import keys
from broker.protocol.ticket import Ticket
from tests.cli.processes import broker, environment
from tests.cli.rig import on_terminal
from tests.hub.access.leftovers_rig import EXPECTED, at, last_value, leave_some, publish
from tests.hub.access.rig import identity
from tests.hub.cluster.rig import UNSTORED, cluster, keep_stopped_hubs
from tests.rig import TIMEOUT, a_hub, take, until

pytestmark = [pytest.mark.slow, pytest.mark.timeout(180)]

BAD, BAD_ID = identity()


async def ban(ticket, key):
    done = await asyncio.to_thread(broker, "ban", ticket, BAD_ID, "--key", key, "--json")
    assert done.returncode == 0, done.stderr
    return json.loads(done.stdout)["leftovers"], done.stderr


async def run(command, cwd=None):
    done = await asyncio.to_thread(broker, *shlex.split(command)[1:], cwd=cwd)
    assert done.returncode == 0, done.stderr


async def newest_file(hub, topic):
    async with at(hub) as spoke:
        return [one["author"] for one in (await spoke.call("hub.files", {"topic": topic}))["transfers"]]


async def test_the_commands_on_a_terminal_work_in_a_shell_and_have_no_secret(tmp_path):
    data = tmp_path / "it's $(data) [red]"
    async with a_hub(data=data) as hub:
        await leave_some(hub, BAD, tmp_path)
        await publish(hub, BAD, "--force")
        async with at(hub, keys.load(data / "admin.key")) as admin:
            secret = (await admin.call("hub.invite", {"scopes": ["full"]}))["secret"]
        invite = replace(Ticket.decode(hub.ticket), secret=secret).encode()
        arguments = "ban", invite, BAD_ID, "--key", data / "admin.key"
        status, shown = await asyncio.to_thread(on_terminal, *arguments, env=environment())
        assert (status, "also those of other publishers" in shown, "# t.behind: newest file" in shown) == (
            0,
            True,
            True,
        )
        assert {Ticket.decode(one).secret for one in re.findall(r"hub1\w+", shown)} == {None}
        commands = [line for line in shown.splitlines() if line.startswith("broker ")]
        assert len(commands) == len(EXPECTED) + 1
        assert (await last_value(hub, "t.value"), await newest_file(hub, "t.behind")) == (["bad"], [BAD_ID])

        env = environment(PATH=str(Path(sys.executable).parent))
        script = ["/bin/sh", "-ec", "\n".join(commands)]
        await asyncio.to_thread(subprocess.run, script, env=env, check=True, capture_output=True)
        for topic in (*EXPECTED, "--force"):
            assert (await last_value(hub, topic), await newest_file(hub, topic)) == ([], [])
        assert await last_value(hub, "t.replaced") == ["good"]
        _, shown = await asyncio.to_thread(on_terminal, *arguments, env=environment())
        assert shown.splitlines() == ["it was banned already", "no topic has a last value or newest file from it"]


async def test_what_is_not_stored_is_replaced_since_a_purge_would_leave_it(tmp_path):
    admin_id = json.loads(broker("key", "new", key := tmp_path / "admin.key", "--json").stdout)["node_id"]
    async with a_hub(admission={"admins": [admin_id]}) as hub:
        await leave_some(hub, BAD, tmp_path)
        (tmp_path / "FILE").write_bytes(b"right")
        (file := tmp_path / "hub.ticket").write_text(hub.ticket)
        for row in (await ban(f"@{file}", key))[0]["topics"]:
            assert f"@{file}" in row["command"]
            await run(row["command"], tmp_path)
        assert await last_value(hub, "t.value") == [None]
        async with at(hub) as device:
            for topic in ("t.file", "t.behind"):
                await device.receive_file(topic, tmp_path / topic, timeout=TIMEOUT)
                assert (tmp_path / topic).read_bytes() == b"right"
        assert (await ban(hub.ticket, key))[0]["topics"] == []


async def test_an_unstored_topic_gets_one_command_for_all_hubs_and_a_missing_hub_a_warning(tmp_path, monkeypatch):
    keep_stopped_hubs(monkeypatch)
    key = tmp_path / "hub0" / "admin.key"
    async with cluster(tmp_path, UNSTORED, UNSTORED) as (one, two):
        await publish(two, BAD, "config")
        async with at(one) as reader, reader.subscribe("config", since="last") as events:
            await take(events, 1)
        found, errors = await ban(one.ticket, key)
        assert (len(found["topics"]), errors) == (1, "")
        for row in found["topics"]:
            await run(row["command"])
        await until(lambda: len(two.router.topics.by_name["config"].ring) == 2)
        assert await last_value(one, "config") == await last_value(two, "config") == [None]

        await two.__aexit__(None, None, None)
        _, shown = await asyncio.to_thread(on_terminal, "ban", one.ticket, BAD_ID, "--key", key, env=environment())
        assert re.search(r"hub hub1 .*, so the list of last values and newest files is incomplete", shown)
        assert ("devices may still get some" in shown, "no topic" in shown) == (True, False)
