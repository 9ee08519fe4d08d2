"""Private relays and hubs, of which one is of the last release."""

from dataclasses import replace

import pytest

from broker.protocol.ticket import Ticket
from tests import releases
from tests.cli.processes import broker
from tests.cli.rig import start, until  # noqa: F401 - a fixture

pytestmark = [pytest.mark.system, pytest.mark.extended, pytest.mark.timeout(releases.BUILD_TIMEOUT)]


def test_an_invited_device_reaches_its_hub_through_the_relay(start, tmp_path):  # noqa: F811
    release = releases.environment(releases.LAST)
    options = "--data", "relay-data", "--bind", "127.0.0.1:0", "--http", "off", "--json"
    start("relay", *options, cwd=tmp_path).row()
    options = "--data", "hub-data", "--relay", "@relay-data/relay.ticket", "--http", "off", "--json"
    hub = start("hub", *options, cwd=tmp_path, **release)
    ticket = hub.row()["ticket"]
    # The hub probes the relay and vouches there over further connections, whose claims are in their URL.
    until(lambda: "is reachable through the relay" in hub.errors)

    invite = broker("invite", ticket, "--key", "hub-data/admin.key", cwd=tmp_path, **release).stdout.strip()
    relay_only = replace(Ticket.decode(invite), addrs=()).encode()
    done = broker("pub", relay_only, "news", "1", "--key", "device.key", cwd=tmp_path, **release)
    assert done.returncode == 0, done.stderr


def test_a_hub_says_that_its_relay_must_be_upgraded(start, tmp_path):  # noqa: F811
    options = "--data", "relay-data", "--bind", "127.0.0.1:0", "--http", "off", "--json"
    start("relay", *options, cwd=tmp_path, **releases.environment(releases.LAST)).row()
    hub = start("hub", "--data", "hub-data", "--relay", "@relay-data/relay.ticket", "--http", "off", cwd=tmp_path)
    until(lambda: "if that is a `broker relay` that admits this hub, upgrade it" in hub.errors)
