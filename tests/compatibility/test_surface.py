"""Released commands, flags, config keys, variables, HTTP routes and metrics still exist. See surface.py for the lists.

To rename one, add the new name and keep the old one working. Do not remove its line from the list.
"""

import aiohttp
import orjson
import pytest

from tests.compatibility.surface import (
    PREREQUISITES,
    command_line,
    from_file,
    from_variable,
    metrics,
    released,
    servers,
)

SUCCESSORS = {"summary": ("summary", "histogram")}
"""The types that have all series of a released type. No released summary has quantiles."""


def test_released_commands_flags_and_variables_exist():
    assert sorted(set(released("cli")) - set(command_line())) == []


@pytest.mark.parametrize("line", released("config"), ids=lambda line: "-".join(line.split()[:2]))
def test_a_released_config_key_and_its_variable_are_read(line):
    """An unknown key is an error. An unknown variable is ignored, so its effect is compared with the key's."""
    program, key, variable, text = line.split(maxsplit=3)
    value, others = orjson.loads(text), PREREQUISITES.get(key, {})
    assert from_variable(program, others, variable, value) == from_file(program, others | {key: value})


async def test_released_routes_answer():
    wrong = {}
    async with servers() as addresses, aiohttp.ClientSession() as http:
        for line in released("routes"):
            program, method, path, *statuses = line.split()
            async with http.request(method, f"http://{addresses[program]}{path}") as response:
                if str(response.status) not in statuses:
                    wrong[line] = response.status
    assert wrong == {}


async def test_released_metrics_keep_their_name_type_and_labels():
    async with servers() as addresses:
        current = {program: await metrics(address) for program, address in addresses.items()}
    wrong = {}
    for line in released("metrics"):
        program, name, kind, *labels = line.split()
        found = current[program].get(name)
        if found is None or found[0] not in SUCCESSORS.get(kind, (kind,)) or not found[1].issuperset(labels):
            wrong[line] = found
    assert wrong == {}
