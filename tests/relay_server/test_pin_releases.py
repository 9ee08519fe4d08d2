"""Released spokes with a hub whose ticket and registration have a pinned relay. They know pins since 0.3.0."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest

from broker.protocol.ticket import Ticket
from tests import releases
from tests.cli.processes import TIMEOUT, Running, broker

pytestmark = [pytest.mark.system, pytest.mark.timeout(1_800)]  # the first use of a release compiles it


@pytest.mark.parametrize("release", releases.peers())
def test_a_released_spoke_connects_directly_or_through_the_relay(release: str, tmp_path: Path) -> None:
    released = releases.environment(release)
    start_relay = ("relay", "--data", tmp_path, "--open", "--bind", "127.0.0.1:0", "--http", "off", "--json")
    with Running(*start_relay, errors=tmp_path / "relay.err") as relay:
        start_hub = ("hub", "--open", "--http", "off", "--relay", relay.row()["url"], "--json")
        with Running(*start_hub, errors=tmp_path / "hub.err") as hub:
            ticket = hub.row()["ticket"]
            relay_only = replace(Ticket.decode(ticket), addrs=()).encode()
            trust = ("--relay-ca", tmp_path / "pinned.pem") if release in releases.before("76e1512") else ()
            for arguments in ((ticket,), (relay_only, *trust)):
                listed = broker(
                    "ls", arguments[0], "spokes", *arguments[1:], input=None, cwd=None, timeout=TIMEOUT, **released
                )
                assert listed.returncode == 0, listed.stderr
