"""Lists the commands, config keys and metrics of the code that it runs with, in the format of the files beside it.

Those files hold what was released, and test_surface.py fails when an entry stops working. Additions need no edit. At a
release, this adds the new entries and removes none (routes.txt is edited directly):

    python -m tests.compatibility.surface
"""

import asyncio
import tempfile
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from enum import EnumType
from pathlib import Path
from typing import Literal, get_args, get_origin
from unittest import mock

import aiohttp
import orjson
import typer.main
from prometheus_client import CollectorRegistry
from prometheus_client.parser import text_string_to_metric_families

from broker.cli.app import app
from broker.cli.spoke_http import spoke_http
from broker.config import ENVIRONMENT_PREFIX, HubConfig, describe_keys, load
from broker.errors import ConfigError
from broker.lab.observer import Progress, VerdictCollector
from broker.relay import RELAY_PREFIX, RelayConfig, RelayServer
from tests.rig import TIMEOUT, a_hub, serving, take

HERE = Path(__file__).parent


def released(name):
    return [line for line in (HERE / f"{name}.txt").read_text().splitlines() if not line.startswith("#")]


# The command line.


def command_line(command=None, path="broker"):
    """Yield each command, and each spelling of each parameter: alone, with each variable and with each choice."""
    command = command or typer.main.get_command(app)
    yield path
    prefix = command.context_settings.get("auto_envvar_prefix")
    arguments = [one for one in command.params if one.param_type_name == "argument"]
    for parameter in command.params:
        variables = [parameter.envvar] if isinstance(parameter.envvar, str) else list(parameter.envvar or ())
        if parameter in arguments:
            spellings = [f"<argument {arguments.index(parameter) + 1}>"]
        else:
            value = "" if parameter.is_flag or parameter.count else " VALUE"
            spellings = [flag + value for flag in (*parameter.opts, *parameter.secondary_opts)]
            if prefix and parameter.allow_from_autoenv:
                variables.append(f"{prefix}_{parameter.name.upper()}")
        for spelling in spellings:
            yield f"{path} {spelling}"
            yield from (f"{path} {spelling} ${variable}" for variable in variables)
            yield from (f"{path} {spelling} = {choice}" for choice in _choices(parameter))
    for name, subcommand in getattr(command, "commands", {}).items():
        yield from command_line(subcommand, f"{path} {name}")


def _choices(parameter):
    annotation = parameter.type_descriptor.annotation
    if isinstance(annotation, EnumType):
        return [member.value for member in annotation]
    return get_args(annotation) if get_origin(annotation) is Literal else ()


# Config keys.

CONFIGS = {"hub": (HubConfig, ENVIRONMENT_PREFIX), "relay": (RelayConfig, RELAY_PREFIX)}
REQUIRED_TOGETHER = {"hub": {"web.cert": '"c"', "web.key": '"k"'}, "relay": {"tls_cert": '"c"', "tls_key": '"k"'}}
NODE_ID = "8a88e3dd7409f195fd52db2d3cba5d72ca6709bf1d94121bf3748801b40f6f5c"
EXAMPLES = {
    "access.scopes": {"s": {"call": ["a"], "offer": ["b"], "publish": ["c"], "subscribe": ["d"]}, "base": {}},
    "access.nodes": {NODE_ID: ["base"]},
    "access.default": ["base"],
    "topics.retention": {"a.>": {"age": 1, "bytes": 2, "events": 3, "until_acked": True}, "b.>": False},
    "topics.carriers": {"a.>": "stream", "b.>": "gossip", "c.>": "auto"},
    "store.replicas": 2,
    "cluster.secret": "5e" * 32,
    "cluster.urls": ["http://127.0.0.1:1"],
}
ON_REDIS = {"store.engine": "redis://127.0.0.1:1"}
PREREQUISITES = {"cluster.secret": ON_REDIS, "cluster.urls": ON_REDIS | {"cluster.secret": EXAMPLES["cluster.secret"]}}
"""The other settings without which a key is refused."""
CANDIDATES = ["x", "127.0.0.1:1", "http://127.0.0.1:1", "memory", "stream", "debug", "json", NODE_ID, "127.0.0.1"]


def from_file(program, settings, env=None):
    """Load a config from a TOML file with these dotted keys, and from these variables."""
    base = REQUIRED_TOGETHER[program] | ({"access.scopes": "{base = {}}"} if program == "hub" else {})
    lines = base | {key: _toml(value) for key, value in settings.items()}
    with tempfile.TemporaryDirectory() as directory:
        path = Path(directory, "config.toml")
        path.write_text("".join(f"{key} = {value}\n" for key, value in lines.items()))
        return load(*CONFIGS[program], path, env or {})


def from_variable(program, settings, variable, value):
    text = ",".join(value) if isinstance(value, list) else value if isinstance(value, str) else _json(value)
    return from_file(program, settings, {variable: text})


def _json(value):
    return orjson.dumps(value).decode()


def _toml(value):
    if isinstance(value, dict):
        return "{" + ", ".join(f"{_json(key)} = {_toml(item)}" for key, item in value.items()) + "}"
    return _json(value)


def config_keys():
    for program, (model, prefix) in CONFIGS.items():
        for one in describe_keys(model, prefix):
            yield f"{program} {one.key} {one.variable} {_json(_example(program, one.key, one.default))}"


def _example(program, key, default):
    """Find a valid value that is not the default."""
    if key in EXAMPLES:
        return EXAMPLES[key]
    if isinstance(default, bool):
        return not default
    numeric = isinstance(default, int | float)
    for value in (default + 1, default - 1) if numeric else (*CANDIDATES, *([one] for one in CANDIDATES)):
        with suppress(ConfigError):
            if from_file(program, {key: value}) != from_file(program, {}):
                return value
    raise LookupError(f"no valid value is known for {key}: add one to EXAMPLES")


# Routes and metrics.


@asynccontextmanager
async def servers():
    """Run a relay, a hub and a spoke with some traffic. Yields the HTTP address of each."""

    async def echo():
        return None

    async with AsyncExitStack() as stack:
        enter = stack.enter_async_context
        relay = await enter(RelayServer(RelayConfig(open=True, bind="127.0.0.1:0", http="127.0.0.1:0")))
        hub = await enter(a_hub(http="127.0.0.1:0", relays=[relay.url]))
        spoke = await enter(serving(hub.ticket, "spoke", echo=echo))
        await enter(spoke.subscribe("t", group="group"))
        events = await enter(spoke.subscribe("t", since="start"))
        address = await enter(spoke_http("127.0.0.1:0", spoke, collectors=[VerdictCollector(events), Progress("node")]))
        await spoke.call("echo", timeout=TIMEOUT)
        await spoke.publish("t")
        await take(events, 1)
        yield {"hub": hub.http_address, "relay": relay.http_address, "spoke": address}


async def metrics(address):
    """Scrape a server. Returns the type, label names and description of each metric, by the name in its TYPE line."""
    # The text has no labels for a metric without samples, so the declared ones are read on the way.
    declared, collect = {}, CollectorRegistry.collect

    def recording(registry):
        for family in collect(registry):
            declared[family.name] = _declared_labels(family)
            yield family

    with mock.patch.object(CollectorRegistry, "collect", recording):
        async with aiohttp.ClientSession() as http, http.get(f"http://{address}/metrics") as response:
            text = await response.text()
    found = {}
    for family in text_string_to_metric_families(text):
        labels = {label for sample in family.samples for label in sample.labels} - {"le"}
        name = family.name + "_total" * (family.type == "counter")
        found[name] = (
            family.type,
            labels if family.samples else set(declared.get(family.name, ())),
            family.documentation,
        )
    return found


def _declared_labels(family):
    """Return the label names of a family from prometheus_client or from broker.monitoring.exposition."""
    if label := getattr(family, "_label", None):
        return [label]
    return getattr(family, "_labelnames", getattr(family, "_names", ()))


async def metric_lines():
    async with servers() as addresses:
        return [
            " ".join([program, name, kind, *sorted(labels)])
            for program, address in addresses.items()
            for name, (kind, labels, _) in (await metrics(address)).items()
            if name.startswith("broker_")
        ]


def main():
    for name, lines in (("cli", command_line()), ("config", config_keys()), ("metrics", asyncio.run(metric_lines()))):
        path = HERE / f"{name}.txt"
        header = [line for line in path.read_text().splitlines() if line.startswith("#")]
        path.write_text("\n".join([*header, *sorted({*released(name), *lines}), ""]))


if __name__ == "__main__":
    main()
