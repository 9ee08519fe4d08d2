"""A key, flag or variable that sets nothing is an error wherever ignoring it would mean a silent default."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import typer

from broker.cli.app import build_app
from broker.config import HubConfig, load_config
from broker.errors import ConfigError
from tests.cli.processes import cli


@pytest.mark.parametrize(
    ("variable", "advice"),
    [
        ("BROKER_TOPICS_RETENSION", "did you mean BROKER_TOPICS_RETENTION?"),
        ("BROKER_STORE_BYTE", "did you mean BROKER_STORE_BYTES?"),
        ("BROKER_WEB__CERT", "did you mean BROKER_WEB_CERT?"),
        ("BROKER_TOPICS_KEEP", "`broker check --keys` lists the variables"),
        ("BROKER_GROUPS_TRIES", "`broker check --keys` lists the variables"),
        ("BROKER_METRICS_PORT", "`broker check --keys` lists the variables"),
        ("BROKER_NAMES_TRIES", "use the BROKER_GROUPS_* variable"),
        ("BROKER_REALM", "unset it"),
    ],
)
def test_an_unknown_variable_of_a_table_is_an_error(variable: str, advice: str, tmp_path: Path) -> None:
    with pytest.raises(ConfigError) as raised:
        load_config(env={variable: "3"})
    assert str(raised.value).startswith(f"{variable} is not a setting; {advice}")
    (file := tmp_path / "hub.toml").touch()
    for command in ("check", file), ("hub", "--http", "off"):
        done = cli(*command, **{variable: "3"})
        assert (done.returncode, done.stderr) == (2, f"error: {raised.value}\n")
    assert cli("check", "--relay", file, **{variable: "3"}).returncode == 0


@pytest.mark.parametrize("text", ["[topics.keep]\na = true", "[topics]\npatience = 1", "[names]", "realm = 'r'"])
def test_a_removed_key_is_an_error(text: str, tmp_path: Path) -> None:
    (file := tmp_path / "hub.toml").write_text(text)
    with pytest.raises(ConfigError, match="unknown key"):
        load_config(file, {})


@pytest.mark.parametrize(
    ("words", "variable", "message"),
    [
        ("sub x t", "BROKER_SUB_NAME", "use BROKER_SUB_GROUP"),
        ("sub x t", "BROKER_SUB_AT_ONCE", "use BROKER_SUB_CONCURRENCY"),
        ("sub x t", "BROKER_SUB_PATIENCE", "use BROKER_SUB_MAX_BLOCK"),
        ("group x g --forget", "BROKER_NAME_KEY", "BROKER_NAME_KEY is not a setting"),
        ("sub x t --name g", "OTHER", "No such option: --name"),
        ("name x g", "OTHER", "No such command 'name'"),
        ("ls x names", "OTHER", "must be one of spokes, operations, topics, groups, admissions"),
    ],
)
def test_a_command_refuses_a_removed_name(words: str, variable: str, message: str) -> None:
    done = cli(*words.split(), **{variable: "1"})
    assert (done.returncode, message in done.stderr) == (2, True), done.stderr


def injected(service: str) -> dict[str, str]:
    """Return the variables that Kubernetes and a Docker link set for a service."""
    values = {
        "SERVICE_HOST": "10.0.0.7",
        "SERVICE_PORT": "80",
        "SERVICE_PORT_HTTP": "80",
        "PORT": "tcp://10.0.0.7:80",
        "PORT_80_TCP": "tcp://10.0.0.7:80",
        "PORT_80_TCP_ADDR": "10.0.0.7",
        "PORT_4433_UDP_PROTO": "udp",
        "NAME": f"/web/{service}",
        "ENV_PYTHON_VERSION": "3.11",
    }
    return {f"{service.upper().replace('-', '_')}_{name}": value for name, value in values.items()}


@pytest.mark.parametrize("service", ["hub", "http", "metrics", "store", "web", "cluster", "names", "sub"])
def test_the_variables_that_describe_a_service_are_ignored(service: str, tmp_path: Path) -> None:
    env = injected(f"broker-{service}")
    assert load_config(env=env) == HubConfig()
    (file := tmp_path / "hub.toml").touch()
    done = cli("check", file, "--json", **env)
    assert (done.returncode, done.stderr) == (0, "")
    assert "a ticket starts with" in cli("sub", "x", "t", BROKER_SUB_TOPIC="a script's own", **env).stderr


def option_variables(command: Any) -> Iterator[str]:
    prefix = command.context_settings.get("auto_envvar_prefix")
    for option in command.params:
        if prefix and option.param_type_name == "option":
            yield f"{prefix}_{option.name.upper()}"
    for subcommand in getattr(command, "commands", {}).values():
        yield from option_variables(subcommand)


def test_a_hub_ignores_the_variables_of_other_commands_and_programs() -> None:
    variables = {*option_variables(typer.main.get_command(build_app())), "BROKER_URL", "BROKER_SUB_PATIENCE"}
    assert "BROKER_STORE_MOVE_TO" in variables
    assert load_config(env=dict.fromkeys(variables, "1")) == HubConfig()
