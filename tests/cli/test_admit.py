"""`broker invite`, `ban`, `unban` and `kick` as processes, including across a hub that is killed."""

from __future__ import annotations

import json
import signal
from pathlib import Path
from typing import Any

import pytest

from tests.cli.processes import Running, cli, rows
from tests.cli.rig import Start

pytestmark = [pytest.mark.slow, pytest.mark.timeout(180)]  # up to a dozen processes, one after the other

HUB = ("hub", "--http", "off", "--json")


def a_hub(start: Start, data: Path, *more: str) -> Running:
    hub = start(*HUB, "--data", data, *more, BROKER_ACCESS_DEFAULT="full")
    hub.ready = hub.row()
    return hub


def node_id(key: Path) -> str:
    return str(json.loads(cli("key", "new", key, "--json").stdout)["node_id"])


def admin(data: Path, *args: object) -> dict[str, Any]:
    done = cli(*args, "--json", "--key", data / "admin.key")
    assert done.returncode == 0, done.stderr
    (row,) = rows(done.stdout)
    return dict(row)


def test_an_invite_is_spent_once_also_after_the_hub_was_killed(start: Start, tmp_path: Path) -> None:
    data, key = tmp_path / "data", tmp_path / "spoke.key"
    hub = a_hub(start, data)
    node_id(key)
    assert cli("ls", hub.ticket, "--key", key).returncode == 3
    spent, unspent = (admin(data, "invite", hub.ticket, "--scopes", "full", "--ttl", "60")["ticket"] for _ in range(2))
    assert cli("ls", spent, "--key", key).returncode == 0
    hub.process.send_signal(signal.SIGKILL)
    hub.process.wait()
    hub = a_hub(start, data)
    done = cli("ls", spent)
    assert (done.returncode, "spent, expired or not of this hub" in done.stderr) == (3, True), done.stderr
    assert cli("ls", hub.ticket, "--key", key).returncode == 0
    done = cli("ls", unspent)
    assert (done.returncode, done.stderr.count("this ticket is an invite")) == (0, 1), done.stderr
    assert cli("ls", unspent).returncode == 3


def test_commands_enrol_replace_and_withdraw(start: Start, tmp_path: Path) -> None:
    data, old, new = tmp_path / "data", tmp_path / "old.key", tmp_path / "new.key"
    hub = a_hub(start, data)
    fleet, single = admin(data, "invite", hub.ticket, "--uses", 3), admin(data, "invite", hub.ticket)
    assert "not 'broker ls'" in cli("ls", fleet["ticket"], "--key", old).stderr
    assert cli("ls", fleet["ticket"], "--key", old, "--spoke-name", "k1").returncode == 0
    refusal = cli("ls", fleet["ticket"], "--key", new, "--spoke-name", "k1").stderr
    assert "'k1' is taken" in refusal
    old_id, new_id = (json.loads(cli("key", "show", key, "--json").stdout)["node_id"] for key in (old, new))
    assert new_id in refusal
    assert admin(data, "assign", hub.ticket, "k1", new_id)["replaced"] == old_id
    assert [cli("ls", fleet["ticket"], "--key", key).returncode for key in (old, new)] == [3, 0]
    assert admin(data, "assign", hub.ticket, "Lima", "k1")["node_id"] == new_id
    for command in "kick", "ban", "unban":
        assert admin(data, command, hub.ticket, "Lima")["node_id"] == new_id
    unknown = cli("ban", "k1", "--key", data / "admin.key", BROKER_TICKET=hub.ticket)
    assert (unknown.returncode, "no device has the recorded name 'k1'" in unknown.stderr) == (1, True)
    assert admin(data, "withdraw", hub.ticket, fleet["id"])["uses_left"] == 2
    assert admin(data, "withdraw", single["ticket"])["id"] == single["id"]
    assert "ordinary ticket" in cli("withdraw", hub.ticket, "--key", data / "admin.key").stderr


def test_an_administrator_forgets_a_subscriber_also_across_a_restart(start: Start, tmp_path: Path) -> None:
    hub, key = a_hub(start, tmp_path), tmp_path / "admin.key"

    def missing() -> list[str]:
        done = cli("pub", hub.ticket, "a", 1, "--receipts", 0.1, "--key", key)
        return [one["node_id"] for one in rows(done.stdout)[-1]["missing"]]

    assert missing() == []
    done = cli("sub", hub.ticket, "a", "--since", "last", "--count", 1, "--key", key, "--spoke-name", "desk")
    assert done.returncode == 0
    (own,) = missing()
    wrong = cli("forget", hub.ticket, own, "--topic", "b", "--key", key)
    assert (wrong.returncode, "nothing was removed" in wrong.stderr, missing()) == (1, True, [own])
    assert admin(tmp_path, "forget", hub.ticket, own, "--topic", "a")["subscriptions"] == 1
    assert missing() == []
    assert cli("forget", hub.ticket, own, "--key", key).returncode == 1
    assert hub.end(signal.SIGTERM) == 0
    hub = a_hub(start, tmp_path)
    assert missing() == []


def test_a_ban_is_reported_and_persists_until_it_is_lifted(start: Start, tmp_path: Path) -> None:
    data, key = tmp_path / "data", tmp_path / "spoke.key"
    hub, id = a_hub(start, data, "--open"), node_id(key)
    sub = start("sub", hub.ticket, "a.b", "--key", key, "--json")
    wait_for(hub, data, lambda spokes: id in spokes)
    assert admin(data, "kick", hub.ticket, id) == {"event": "kick", "node_id": id, "connections": 1}
    wait_for(hub, data, lambda spokes: id in spokes)
    answer = admin(data, "ban", hub.ticket, id.upper())
    assert (answer["node_id"], answer["changed"], answer["durable"]) == (id, True, True)
    assert id not in spokes_of(hub, data)
    hub.process.send_signal(signal.SIGKILL)
    hub.process.wait()
    hub = a_hub(start, data, "--open")
    done = cli("ls", hub.ticket, "--key", key)
    assert (done.returncode, "banned" in done.stderr) == (3, True), done.stderr
    assert cli("ls", hub.ticket).returncode == 0
    assert admin(data, "unban", hub.ticket, id)["admitted"] is True
    wait_for(hub, data, lambda spokes: id in spokes)
    sub.process.kill()


def spokes_of(hub: Running, data: Path) -> set[str]:
    done = cli("ls", hub.ticket, "spokes", "--json", "--key", data / "admin.key")
    return {row["node_id"] for row in rows(done.stdout)}


def wait_for(hub: Running, data: Path, true: Any) -> None:
    """Poll the hub's spokes until the predicate holds. The test's own timeout bounds the wait."""
    while not true(spokes_of(hub, data)):
        pass


@pytest.mark.parametrize("command", ["invite", "ban", "unban", "kick"])
def test_a_non_administrator_is_told_who_may_administer(start: Start, tmp_path: Path, command: str) -> None:
    hub = a_hub(start, tmp_path / "data", "--open")
    done = cli(command, hub.ticket, *(() if command == "invite" else ("a" * 64,)))
    assert done.returncode == 1
    assert "ACCESS_DENIED" in done.stderr
    assert "admission.admins" in done.stderr
    assert "admin.key" in done.stderr
    assert len(done.stderr.splitlines()) <= 3
    assert not done.stdout


def test_a_malformed_node_id_is_a_usage_error() -> None:
    done = cli("ban", "hub1abc", "x.z")
    assert done.returncode == 2
    assert "64 hex digits" in done.stderr


def test_without_json_an_invite_is_its_ticket_and_nothing_else(start: Start, tmp_path: Path) -> None:
    hub = a_hub(start, tmp_path / "data")
    done = cli("invite", hub.ticket, "--key", tmp_path / "data" / "admin.key")
    assert done.stdout.startswith("hub1")
    assert len(done.stdout.split()) == 1
    assert cli("ls", done.stdout.strip()).returncode == 0
