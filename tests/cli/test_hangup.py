"""SIGHUP makes `broker hub` and `broker relay` reload their config, and never ends them."""

import asyncio
import os
import pty
import signal
import subprocess
from types import SimpleNamespace

import pytest

from broker import connect
from broker.errors import AccessDenied
from broker.lab.authority import Authority
from tests.cli.processes import COMMAND, TIMEOUT, environment, eventually
from tests.hub.access.rig import identity
from tests.hub.metrics.rig import shows
from tests.rig import details, serving, take, until

pytestmark = pytest.mark.slow


async def test_a_hub_reloads_its_sources_while_it_runs_and_drains(start, tmp_path):
    file, config = (
        tmp_path / "hub.toml",
        'open = false\n[access]\ndefault = ["none"]\n[access.scopes.s]\noffer = [">"]\n',
    )
    file.write_text(config)
    flags = ("--open", "--http", "off", "--json", "--drain-timeout", "1m")
    hub = start("hub", "--config", file, *flags, BROKER_ACCESS_DEFAULT="s")
    hub.ready = hub.row()

    async def reload(expected):
        seen = hub.errors.count(expected)
        hub.process.send_signal(signal.SIGHUP)
        await until(lambda: hub.errors.count(expected) > seen)

    started, release = asyncio.Event(), asyncio.Event()

    async def work():
        started.set()
        await release.wait()

    async with serving(hub.ticket, "worker", work=work), connect(hub.ticket) as caller:
        with pytest.raises(AccessDenied):
            await caller.call("work")
        file.write_text(config + 'call = [">"]\n[store]\nbytes = "lots"\n')
        await reload("the previous settings stay")
        assert "hub.toml:8: store.bytes" in hub.errors
        with pytest.raises(AccessDenied):
            await caller.call("work")
        file.write_text(config + 'call = [">"]\n[store]\nbytes = "1GiB"\n')
        await reload("only after a restart: store.bytes\n")
        assert "reloaded the config: access.scopes: changed s\n" in hub.errors
        assert "overrides it" not in hub.errors
        file.write_text(file.read_text().replace("open = false", "").replace('["none"]', "[]"))
        await reload("access.default has changed in the file, but BROKER_ACCESS_DEFAULT overrides it")
        await until(lambda: "open has changed in the file, but --open overrides it" in hub.errors)
        call = asyncio.create_task(caller.call("work"))  # the flag and the variable still override the file
        await started.wait()
        hub.process.send_signal(signal.SIGTERM)
        await until(lambda: "draining" in hub.errors)
        file.write_text("")
        await reload("the file is empty")
        file.unlink()
        await reload("cannot be read")
        release.set()
        await call
    assert (hub.end(), "nothing was dropped" in hub.errors) == (0, True)


async def test_a_hub_is_tuned_while_a_spoke_stays_connected(start, tmp_path):
    file = tmp_path / "hub.toml"
    file.write_text('open = true\n[topics]\ncarrier = "stream"\n')
    hub = start("hub", "--config", file, "--http", "127.0.0.1:0", "--json")
    hub.ready = hub.row()
    served = SimpleNamespace(http_address=hub.ready["http"])
    async with connect(hub.ticket) as spoke, spoke.subscribe("orders.new") as events:
        await spoke.publish("orders.new", 1)
        await spoke.flush()
        file.write_text(
            'open = true\n[topics]\nuplink_bytes = "2MB"\ncarriers."orders.*" = "gossip"\nretention.logs = false\n'
            '[metrics]\ntopic_patterns = ["orders.*"]\n'
        )
        hub.process.send_signal(signal.SIGHUP)
        await until(lambda: "only after a restart: topics.retention\n" in hub.errors)
        await spoke.publish("orders.new", 2)
        assert details(await take(events, 2)) == [1, 2]
        expected = {"events_published_total topic=orders.* carrier=gossip": 1, "connects_total": 1}
        await shows([served], expected | {"uplink_bytes_per_second source=configured": 2_000_000})
    for change in ("carrier: now auto", "carriers: added orders.*", "uplink_bytes: now 2000000"):
        assert f"reloaded the config: topics.{change}\n" in hub.errors


def test_a_signal_during_the_start_is_not_fatal_and_a_pipe_is_not_read_again(start, tmp_path):
    os.mkfifo(pipe := tmp_path / "hub.toml")
    hub = start("hub", "--config", pipe, "--http", "off", "--json")
    with pipe.open("w") as file:  # returns when the hub is reading
        hub.process.send_signal(signal.SIGHUP)
        file.write("open = true\n")
    assert hub.row()["event"] == "ready"
    assert "the config is not a regular file" in hub.errors
    assert hub.end(signal.SIGTERM) == 0


def test_a_hub_outlives_its_terminal_and_still_stops_in_order(tmp_path):
    ticket, (terminal, device) = tmp_path / "ticket", pty.openpty()
    command = [*COMMAND, "hub", "--http", "off", "--ticket-file", str(ticket)]
    with subprocess.Popen(command, stdout=device, stderr=device, env=environment()) as hub:
        try:
            os.close(device)
            seen = b""
            while b"demo.hello" not in seen:
                seen += os.read(terminal, 4_096)
            os.close(terminal)
            hub.send_signal(signal.SIGHUP)
            hub.send_signal(signal.SIGTERM)
            assert hub.wait(TIMEOUT) == 0
        finally:
            hub.kill()


def test_a_relay_reloads_its_admission_and_certificate(start, tmp_path):
    authority, (_, node_id), file = Authority(tmp_path), identity(), tmp_path / "relay.toml"
    old, new = (authority.issue(name, ["127.0.0.1"]) for name in ("old", "new"))
    file.write_text(f'tls_cert = "{old.cert}"\ntls_key = "{old.key}"\n')
    relay = start("relay", "--config", file, "--bind", "127.0.0.1:0", "--http", "off", "--json")
    relay.row()
    for key, expected in ((old.key, "the previous settings stay: tls_"), (new.key, f"allow: added {node_id}")):
        file.write_text(f'tls_cert = "{new.cert}"\ntls_key = "{key}"\nallow = ["{node_id}"]\n')
        relay.process.send_signal(signal.SIGHUP)
        eventually(lambda expected=expected: expected in relay.errors)
    assert relay.end(signal.SIGTERM) == 0
