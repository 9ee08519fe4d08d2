"""Two programs with one key behind NAT: the relay refuses the second, unless the first has gone without a word."""

from __future__ import annotations

import signal

import pytest

from broker.keys import load_or_create
from broker.lab.network import run_command
from tests.faults.gossip_rig import START_TIMEOUT, until
from tests.nat.rig import nat_network

pytestmark = [pytest.mark.system, pytest.mark.timeout(180)]  # several processes start one after another


def test_a_key_is_refused_while_it_is_in_use_and_free_after_a_power_cut(tmp_path):
    key = tmp_path / "device.key"
    load_or_create(key)
    with nat_network(tmp_path, hub="symmetric", spokes="symmetric") as wan:

        def call(operation):
            caller = wan.spoke("hub", "call", operation, '"abc"', "--timeout", "2")
            return caller.status(START_TIMEOUT) == 0

        service = wan.spoke("far", "serve", "--key", key, "--exec", "first=wc -c")
        until(lambda: call("first"), START_TIMEOUT, lambda: service.errors)

        second = wan.spoke("near", "serve", "--key", key, "--exec", "second=wc -c")
        until(lambda: "key in use" in second.errors, START_TIMEOUT, lambda: second.errors)
        assert call("first")
        assert "connecting again" not in service.errors
        second.send(signal.SIGKILL)

        # With the link down, the relay is not told that the service's connection has ended.
        run_command(*wan.internet.command("far", "ip", "link", "set", "eth0", "down"))
        service.send(signal.SIGKILL)
        restarted = wan.spoke("near", "serve", "--key", key, "--exec", "third=wc -c")
        until(lambda: call("third"), START_TIMEOUT, lambda: restarted.errors)
        assert "key in use" not in restarted.errors
