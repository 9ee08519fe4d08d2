"""A relay with an allow list, where the relay, the hub or the spoke is of an earlier release."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest

from broker import _gossip_ext as ext
from broker.keys import load_or_create
from broker.protocol.ticket import Ticket
from tests import releases
from tests.cli.processes import TIMEOUT, Running, broker
from tests.faults.gossip_rig import until
from tests.relay_server.rig import RelayRig

pytestmark = [pytest.mark.system, pytest.mark.timeout(1_800)]  # the first use of a release compiles it


@pytest.mark.parametrize("old", ["relay", "hub", "spoke"])
@pytest.mark.parametrize("commit", releases.peers(releases.since("b985b8f")))
def test_listed_node_ids_are_admitted(commit: str, old: str, rig: RelayRig, tmp_path: Path) -> None:
    env = {"relay": {}, "hub": {}, "spoke": {}} | {old: releases.environment(commit)}
    hub_key, spoke_key = tmp_path / "hub.key", tmp_path / "spoke.key"
    allow = [word for key in (hub_key, spoke_key) for word in ("--allow", ext.node_id(load_or_create(key)))]
    tls = ("--tls-cert", rig.issued.cert, "--tls-key", rig.issued.key)
    start_relay = ("relay", *allow, *tls, "--bind", "127.0.0.1:0", "--http", "off", "--json")
    with Running(*start_relay, errors=tmp_path / "relay.err", **env["relay"]) as relay:
        relays = ("--relay", relay.row()["url"], "--relay-ca", rig.ca)
        start_hub = ("hub", "--open", "--key", hub_key, *relays, "--http", "off", "--json")
        with Running(*start_hub, errors=tmp_path / "hub.err", **env["hub"]) as hub:
            ticket = replace(Ticket.decode(hub.row()["ticket"]), addrs=()).encode()
            arguments = ("ls", ticket, "spokes", "--key", spoke_key, "--relay-ca", rig.ca)
            listed = broker(*arguments, input=None, cwd=None, timeout=TIMEOUT, **env["spoke"])
            assert listed.returncode == 0, listed.stderr
            until(lambda: "is reachable through the relay" in (tmp_path / "hub.err").read_text(), TIMEOUT)
