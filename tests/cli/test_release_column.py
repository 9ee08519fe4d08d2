"""``broker ls`` shows the release of each spoke."""

import asyncio
import tomllib

import pytest

from broker.hub.console.files import STATIC
from broker.version import VERSION
from tests.cli.processes import ROOT, cli
from tests.rig import a_hub, a_peer, spokes


def test_both_clients_announce_the_version_of_the_package():
    assert tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["version"] == VERSION
    assert f'const RELEASE = "{VERSION}";' in (STATIC / "broker.js").read_text()


async def test_the_last_column_is_the_release():
    async with a_hub() as hub, spokes(hub.ticket, "kiosk"):
        shown = await asyncio.to_thread(cli, "ls", hub.ticket, "spokes")
    (line,) = (line for line in shown.stdout.splitlines() if "kiosk" in line)
    assert line.strip("│ ").endswith(f"│ {VERSION}")


@pytest.mark.parametrize("release", [None, 6, {}, "\x1b[2J", "9" * 65])
async def test_a_client_without_a_usable_release_is_listed_without_one(release):
    async with a_hub() as hub, a_peer(hub.ticket) as peer:
        peer.send("hub.register", {"name": "other", "release": release})
        peer.send("call.requested", {"requestId": "1", "operationId": "hub.spokes"})
        (row,) = (await peer.receive("call.responded"))["output"]
    assert (row["name"], row["release"]) == ("other", None)
