"""Renamed commands and flags work under their old and their new names, and the help shows only the new ones."""

from __future__ import annotations

import re

import pytest
import typer.main

from broker.cli import main
from broker.cli.app import app
from tests.cli.processes import broker, cli, rows

pytestmark = pytest.mark.slow

FLAGS = [
    ("--name", "--group", "group"),
    ("--at-once", "--concurrency", "concurrency"),
    ("--patience", "--max-block", "max_block"),
]


def variable(flag):
    return "BROKER_SUB_" + flag.removeprefix("--").replace("-", "_").upper()


def parsed(parameter, *flags):
    """Return the value that `broker sub` would get for a parameter, as a number."""
    command = typer.main.get_command(app).commands["sub"]
    return float(command.make_context("sub", ["TICKET", "topic", *flags]).params[parameter])


@pytest.mark.parametrize(("old", "new", "parameter"), FLAGS)
def test_both_flags_and_variables_work_and_a_flag_wins(monkeypatch, old, new, parameter):
    for flag in (old, new):  # the new variable is set last, and wins over the old one
        monkeypatch.setenv(variable(flag), str(len(flag)))
        assert parsed(parameter) == len(flag)
        assert parsed(parameter, old, "2") == parsed(parameter, new, "2") == 2


def test_the_help_shows_only_new_names(capfd, monkeypatch):
    monkeypatch.setenv("COLUMNS", "300")

    def help_of(*command):
        assert main([*command, "--help"]) == 0
        return capfd.readouterr().out

    text = help_of("sub")
    for old, new, _ in FLAGS:
        assert (new in text, variable(new) in text, old in text, variable(old) in text) == (True, True, False, False)
    commands = re.findall(r"(?m)^\W+(\w+)  ", help_of())
    assert ("group" in commands, "name" in commands) == (True, False)
    assert ("groups" in help_of("ls"), "names" in help_of("ls")) == (True, False)


@pytest.mark.parametrize(("flag", "listing", "command"), [("--name", "names", "name"), ("--group", "groups", "group")])
def test_a_consumer_group_is_used_listed_and_deleted(start, tmp_path, flag, listing, command):
    ticket = start("hub", "--open", "--http", "off", "--data", tmp_path / "data", "--json").row()["ticket"]
    assert cli("pub", ticket, "jobs", "1").returncode == 0
    done = cli("sub", ticket, "jobs", flag, "workers", "--since", "start", "--count", "1")
    assert [row["detail"] for row in rows(done.stdout)] == [1]
    assert [row["name"] for row in rows(cli("ls", ticket, listing, "--json").stdout)] == ["workers"]
    forget = {f"BROKER_{command.upper()}_FORGET": "1"}
    done = broker(command, ticket, "workers", "--key", tmp_path / "data/admin.key", **forget)
    assert [(row["event"], row["name"]) for row in rows(done.stdout)] == [("name", "workers")], done.stderr
    assert cli("ls", ticket, listing, "--json").stdout == ""


def test_giving_both_names_warns_and_says_which_is_used():
    done = cli("sub", "x", "t", "--group", "g", "--name=h", BROKER_SUB_PATIENCE="1", BROKER_SUB_MAX_BLOCK="2")
    assert "--name is the old name of --group, and both are given; using the last one, --name" in done.stderr
    assert "both are set; using BROKER_SUB_MAX_BLOCK" in done.stderr
    assert "old name" not in cli("sub", "x", "t", "--name", "h", BROKER_SUB_PATIENCE="1").stderr


def test_an_invalid_variable_is_named_as_it_was_set(capfd, monkeypatch):
    monkeypatch.setenv("BROKER_SUB_AT_ONCE", "many")
    assert main(["sub", "x", "t"]) == 2
    assert "'--concurrency' (from BROKER_SUB_AT_ONCE): must be a whole number" in capfd.readouterr().err


def test_old_config_keys_are_listed_only_as_json(capfd):
    assert main(["check", "--keys", "--json"]) == 0
    keys = {row["key"]: row for row in rows(capfd.readouterr().out)}
    assert {"topics.keep", "names.grace", "groups.grace"} <= set(keys)
    old = keys["names.tries"]
    assert (old["variable"], old["default"]) == ("BROKER_NAMES_TRIES", keys["groups.max_attempts"]["default"])
    assert old["description"].startswith("Old name of groups.max_attempts. ")
    assert main(["check", "--keys"]) == 0
    text = capfd.readouterr().out
    assert ("Old name" in text, "``" in text) == (False, False)
