"""Units, ``~`` and the default ticket on the command line."""

from __future__ import annotations

from pathlib import Path
from typing import get_type_hints

import pytest
import typer.main

from broker.cli.app import app, build_app
from tests.cli.processes import cli


def parsed(command, *args):
    return typer.main.get_command(build_app(command)).commands[command].make_context(command, list(args)).params


def commands(group):
    for command in group.commands.values():
        yield from commands(command) if hasattr(command, "commands") else [command]


def test_every_path_expands_the_home_directory_and_every_duration_takes_units(monkeypatch, tmp_path):
    monkeypatch.setenv("HOME", str(tmp_path))
    checked = set()
    for command in commands(typer.main.get_command(app)):
        types = get_type_hints(command.callback)
        context = typer.Context(command)
        for parameter in command.params:
            if types[parameter.name] in (Path, Path | None):
                text, expected = "~/file", tmp_path / "file"
            elif (parameter.metavar or "").partition(" ")[0] == "S":
                text, expected = "1m30s", 90
            else:
                continue
            parameter.handle_parse_result(context, {parameter.name: text}, [])
            assert context.params[parameter.name] == expected, (command.name, parameter.name)
            checked.add(text)
    assert len(checked) == 2


def test_a_tilde_after_a_dot_is_a_name():
    assert parsed("check", "./~")["file"] == Path("~")


def test_a_file_that_cannot_be_read_is_a_usage_error(monkeypatch, tmp_path):
    monkeypatch.setattr("os.access", lambda *_: False)  # root can read every file
    done = cli("check", tmp_path)
    assert done.returncode == 2
    assert f"Invalid value for 'FILE': path '{tmp_path}' is not readable" in done.stderr


@pytest.mark.parametrize(
    ("line", "variables", "says"),
    [
        ("call x op --timeout 0s", {}, "'--timeout': must be a number of seconds, at least 0.001; got '0'"),
        ("call x op --timeout nan", {}, "'--timeout': must be a number of seconds, at least 0.001; got 'nan'"),
        ("sub x t --max-block 1M", {}, "'--max-block': '1M' could mean minutes or months"),
        ("sub x t", {"BROKER_SUB_MAX_BLOCK": "-1"}, "'--max-block' (from BROKER_SUB_MAX_BLOCK): must be a number"),
        ("lab node x --size 1MB", {}, "'--size': must be a whole number from 0 to 900000; got '1000000'"),
        ("lab node x --size -1", {}, "'--size': must be a whole number from 0 to 900000; got '-1'"),
    ],
)
def test_a_wrong_quantity_is_named_as_it_was_given(line, variables, says):
    done = cli(*line.split(), **variables)
    assert done.returncode == 2
    assert says in done.stderr


def test_the_help_shows_the_range_and_the_units_of_a_duration():
    text = cli("call", "--help", COLUMNS="300").stdout
    assert "S [x>=0.001]" in text
    assert "S is a number of seconds, or a duration" in text


@pytest.mark.parametrize(
    ("line", "ticket"),
    [("a", "@default"), ("@own a", "@own"), ("--json @own a", "@own"), ("--key @value a", "@default")],
)
def test_the_default_ticket_applies_unless_the_first_argument_is_one(monkeypatch, line, ticket):
    monkeypatch.setenv("BROKER_TICKET", "@default")
    params = parsed("sub", *line.split())
    assert (params["ticket"], list(params["topics"])) == (ticket, ["a"])


def test_typers_own_message_is_shown_if_its_parameters_lack_what_we_read(monkeypatch):
    monkeypatch.setattr("broker.cli.app._allowed_values", lambda parameter: parameter.renamed_by_typer)
    done = cli("sub", "x", "t", "--count", "0")
    assert done.returncode == 2
    assert "Invalid value for '--count'" in done.stderr
