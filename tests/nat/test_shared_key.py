"""Two programs with one key behind NAT: the relay refuses the second, unless the first has gone without a word."""

from __future__ import annotations

import signal

import pytest

from broker.keys import load_or_create
from broker.lab.network import run_command
from tests.faults.gossip_rig import START_TIMEOUT, until
from tests.nat.rig import nat_network

pytestmark = [pytest.mark.system, pytest.mark.timeout(180)]  # several processes start one after another


@pytest.mark.extended
def test_a_key_is_refused_while_it_is_in_use_and_free_after_a_power_cut(tmp_path):
    key = tmp_path / "device.key"
    load_or_create(key)
    with nat_network(tmp_path, hub="symmetric", spokes="symmetric") as wan:

        def serve(host, operation, expected):
            program = wan.spoke(host, "serve", "--key", key, "--exec", f"{operation}=wc -c")
            until(lambda: expected in program.errors, START_TIMEOUT, lambda: program.errors)
            return program

        def call(operation):
            caller = wan.spoke("hub", "call", operation, '"abc"')
            assert caller.status(START_TIMEOUT) == 0, caller.errors

        service = serve("far", "first", "connected to hub")
        second = serve("near", "second", "key in use")
        call("first")
        assert "connecting again" not in service.errors
        second.send(signal.SIGKILL)

        # With the link down, the relay is not told that the service's connection has ended.
        run_command(*wan.internet.command("far", "ip", "link", "set", "eth0", "down"))
        service.send(signal.SIGKILL)
        restarted = serve("near", "third", "connected to hub")
        call("third")
        assert "key in use" not in restarted.errors
