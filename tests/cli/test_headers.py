"""``--header`` of ``broker pub`` and ``broker call``, and headers in the output of ``broker sub``."""

import asyncio

import orjson
import pytest

from broker.cli.options import parse_headers
from broker.errors import UsageError
from tests.cli.processes import broker
from tests.rig import a_hub, serving
from tests.spoke.rig import echo, echoes


@pytest.mark.slow
async def test_the_commands_send_and_show_headers():
    async def first_row(command, *args):
        done = await asyncio.to_thread(broker, command, hub.ticket, *args, "--json")
        assert done.returncode == 0, done.stderr
        return orjson.loads(done.stdout.splitlines()[0])

    options, headers = ("--header", "Token=a=b c", "--header", "empty="), {"Token": "a=b c", "empty": ""}
    async with a_hub() as hub, serving(hub.ticket, "provider", echo=echo, echoes=echoes):
        _, output, item, answer = await asyncio.gather(
            first_row("pub", "t", "1", *options),
            first_row("call", "echo", *options),
            first_row("call", "echoes", "--stream", *options),
            first_row("call", "echo", "--all", "--timeout", "20", *options),
        )
        event = await first_row("sub", "t", "--since", "start", "--count", "1")
    assert [output, item, answer["output"], event["meta"]["headers"]] == [headers] * 4


@pytest.mark.parametrize(
    ("options", "message"),
    [(["a: b"], "NAME=VALUE"), (["=b"], "empty"), (["a=1", "a=2"], "twice"), (["a=" + "x" * 8192], "limit is 8192")],
)
def test_an_invalid_header_is_a_usage_error(options, message):
    with pytest.raises(UsageError, match=message):
        parse_headers(options)
