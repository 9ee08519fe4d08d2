"""The image under plain ``docker run``: its defaults, users, secrets, health check and memory limit."""

from __future__ import annotations

import asyncio
import json
import os
import secrets
import subprocess
import sys
import urllib.request
from contextlib import AsyncExitStack

import pytest

import broker
from broker import _gossip_ext as ext
from broker import keys
from broker.protocol.ticket import Ticket
from tests.docs.blocks import parse
from tests.testbed.testbed import BUILD_TIMEOUT, ROOT, built_images, run, until

pytestmark = [pytest.mark.system, pytest.mark.timeout(BUILD_TIMEOUT)]  # the first test builds the image

HARDENED = ("--read-only", "--cap-drop", "ALL", "--user", "1234:5678")


class Container:
    def __init__(self, *arguments):
        self.id = run("docker", "run", "-d", *arguments).strip()

    def inspect(self, field):
        return json.loads(run("docker", "inspect", "-f", f"{{{{json .{field}}}}}", self.id))

    def logs(self):
        return subprocess.run(["docker", "logs", self.id], capture_output=True, text=True, check=True)

    def first_line(self):
        until(lambda: self.logs().stdout or not self.inspect("State.Running"), "the first line of output")
        assert self.inspect("State.Running"), self.logs().stderr
        return self.logs().stdout.splitlines()[0]

    def ready(self):
        """Return what a hub or relay with ``--json`` prints once it is ready."""
        return json.loads(self.first_line())

    def check_health(self):
        command = ["docker", "exec", self.id, *self.inspect("Config.Healthcheck.Test")[1:]]
        return subprocess.run(command, capture_output=True, text=True, check=False)

    def stop(self):
        run("docker", "stop", self.id)
        return self.inspect("State.ExitCode")

    def failure(self):
        assert run("docker", "wait", self.id).strip() == "2"
        return " ".join(self.logs().stderr.split())


@pytest.fixture
def start():
    """Return a function that runs a command of the image in a new container, which is removed after the test."""
    image, started = built_images()["BROKER_IMAGE"], []

    def start(*command, options=()):
        started.append(Container(*options, image, *command))
        return started[-1]

    yield start
    if started:
        run("docker", "rm", "-fv", *(one.id for one in reversed(started)))


def port_of(ready):
    return {address.rpartition(":")[2] for address in Ticket.decode(ready["ticket"]).addrs}


async def test_a_hub_without_options_is_reachable_and_keeps_its_identity(start):
    hub = start("hub", "--open", options=(*HARDENED, "-p", "127.0.0.1::9464", "--health-interval", "0.5s"))
    ticket = hub.first_line()
    until(lambda: hub.inspect("State.Health.Status") == "healthy", "a healthy hub")
    published = run("docker", "port", hub.id, "9464").strip()
    assert (await asyncio.to_thread(urllib.request.urlopen, f"http://{published}/readyz")).read()
    async with broker.connect(ticket) as spoke, spoke.subscribe("a.b") as events:
        start("pub", ticket, "a.b", "42", options=HARDENED)
        assert (await asyncio.wait_for(anext(aiter(events)), 60)).detail == 42

    # Other hubs in the container take neither its ports, its data directory nor its health check.
    other = "broker hub --open --http 127.0.0.1:0 --json | (head -n 1; broker-healthcheck)"
    with subprocess.Popen(["docker", "exec", hub.id, "sh", "-c", other], stdout=subprocess.PIPE, text=True) as second:  # noqa: ASYNC220
        ready, health = json.loads(second.stdout.readline()), second.stdout.readline()
        assert hub.stop() == 0
    assert ready["node_id"] != Ticket.decode(ticket).node_id
    assert port_of(ready) != {"4433"}
    assert health.startswith("http://127.0.0.1:9464/readyz")

    again = start("hub", "--json", options=(*HARDENED, "--volumes-from", hub.id))
    assert (again.ready()["node_id"], port_of(again.ready())) == (Ticket.decode(ticket).node_id, {"4433"})
    # While its directory cannot be used, the hub does not start empty.
    assert "in use by another live hub" in start("hub", options=(*HARDENED, "--volumes-from", hub.id)).failure()
    refusal = start("hub", options=("--user", "77:88", "--volumes-from", hub.id)).failure()
    assert "uid 77 and gid 88; /data/lock has owner 1234, group 5678 and mode 0600" in refusal


def test_a_config_file_and_variables_rank_above_the_defaults(start, tmp_path):
    (tmp_path / "hub.toml").write_text('data = "/tickets/own"\nbind = "0.0.0.0:5000"\ndrain_timeout = 33\n')
    (tmp_path / "hub.toml").chmod(0o644)
    options = ("-v", f"{tmp_path}/hub.toml:/hub.toml:ro", "-e", "BROKER_HTTP=0.0.0.0:8000")
    hub = start("hub", "--json", "--config", "/hub.toml", options=options)
    assert (hub.ready()["http"], port_of(hub.ready())) == ("0.0.0.0:8000", {"5000"})
    assert hub.check_health().returncode == 0
    assert run("docker", "exec", hub.id, "ls", "/data") == ""
    assert hub.stop() == 0
    assert "33 s at most" in hub.logs().stderr


def test_hubs_that_ran_without_the_defaults_run_as_before(start):
    old = start("hub", "--json", "--data", "/data", options=("-e", "BROKER_CONTAINER=0"))
    before = old.ready()
    guest = start("hub", "--json", options=("--volumes-from", old.id))
    assert guest.ready()["node_id"] != before["node_id"]
    assert "this hub stores nothing" in guest.logs().stderr
    old.stop()
    upgraded = start("hub", "--json", "--data", "/data", options=("--volumes-from", old.id))
    assert upgraded.ready()["ticket"] == before["ticket"]
    assert "--bind 0.0.0.0:4433" in upgraded.logs().stderr


def test_a_hub_on_the_network_of_the_host_stays_on_loopback(start):
    hub = start("hub", "--json", "--http", "off", options=("--network", "host"))
    assert [address.partition(":")[0] for address in Ticket.decode(hub.ready()["ticket"]).addrs] == ["127.0.0.1"]
    until(lambda: "no HTTP port" in hub.check_health().stdout, "a healthy hub without HTTP")


def test_a_key_can_be_a_secret(start, tmp_path):
    def hub_with_key(mode, mount):
        secret = keys.create(path := tmp_path / f"{mode:o}.{mount}")
        path.chmod(mode)
        options = ("--user", f"1234:{os.getegid()}", "-v", f"{path}:/run/secrets/key:{mount}")
        return start("hub", "--json", "--key", "/run/secrets/key", options=options), ext.node_id(secret)

    (group, group_id), (world, world_id) = hub_with_key(0o440, "ro"), hub_with_key(0o444, "ro")
    (writable, _), (private, _) = hub_with_key(0o440, "rw"), hub_with_key(0o600, "ro")
    assert (group.ready()["node_id"], world.ready()["node_id"]) == (group_id, world_id)
    assert ["every user can read" in one.logs().stderr for one in (group, world)] == [False, True]
    assert run("docker", "exec", group.id, "ls", "/data") == ""
    assert "chmod 600" in writable.failure()
    assert f"uid 1234 and gid {os.getegid()}; /run/secrets/key has owner {os.geteuid()}," in private.failure()


def test_the_health_check_follows_tls_and_readiness(start):
    script = "broker lab certificate /data web 127.0.0.1 >&2; exec broker hub --json --http 0.0.0.0:8443"
    options = ("--entrypoint", "bash", "-e", "BROKER_WEB_CERT=/data/web.pem", "-e", "BROKER_WEB_KEY=/data/web.key")
    tls = start("-ec", script, options=options)
    relay = start("relay", "--open", "--json", options=HARDENED)
    waiting = start("serve", "@/tickets/absent", "--exec", "a=cat", "--http", "0.0.0.0:7000")
    plain = start("sub", "@/tickets/absent", "a.b", "--connect-timeout", "600")
    assert tls.ready()["http"] == "0.0.0.0:8443"
    assert (relay.ready()["address"], relay.ready()["http"]) == ("0.0.0.0:3340", "0.0.0.0:9465")
    assert [one.check_health().returncode for one in (tls, relay)] == [0, 0]
    until(lambda: "no connection to the hub" in waiting.check_health().stdout, "the reason from /readyz")
    assert waiting.check_health().returncode == 1
    until(lambda: plain.check_health().returncode == 0, "a healthy command without HTTP")


async def test_docker_stop_does_not_have_to_kill_a_hub_or_spoke_with_a_long_call(start):
    hubs = [start("hub", "--open") for _ in range(2)]
    servers = [start("serve", hub.first_line(), "--exec", "slow=sh -c 'touch /data/begun; sleep 99'") for hub in hubs]
    for hub, server in zip(hubs, servers, strict=True):
        until(lambda server=server: "offering slow" in server.logs().stderr, "the operation")
        start("call", hub.first_line(), "slow", "--timeout", "99")
    for server in servers:
        until(lambda server=server: run("docker", "exec", server.id, "ls", "/data"), "a call in flight")
    run("docker", "pause", servers[0].id)  # a peer that does not answer delays the hub's last step
    stopped = hubs[0], servers[1]
    assert await asyncio.gather(*(asyncio.to_thread(one.stop) for one in stopped)) == [0, 0]
    assert "dropped: 1 running call" in servers[1].logs().stderr
    run("docker", "unpause", servers[0].id)


async def test_a_hub_stays_within_its_memory_limit(start):
    """Four publishers write more than the limit to durable topics, whose subscribers do not read."""
    hub = start("hub", "--open", options=("--memory", "256m", "--memory-swap", "256m"))
    ticket, payload = hub.first_line(), secrets.token_hex(50_000)

    async def publish(topic):
        async with broker.connect(ticket) as spoke:
            for number in range(800):
                await spoke.publish(f"{topic}.t{number % 5}", payload, timeout=60)
            await asyncio.wait_for(spoke.flush(), 60)

    async with AsyncExitStack() as stack:
        for group in (None, None, "workers"):
            spoke = await stack.enter_async_context(broker.connect(ticket))
            await stack.enter_async_context(spoke.subscribe("load.>", group=group, max_block=0))
        await asyncio.gather(*(publish(f"load.p{number}") for number in range(4)))
    assert (hub.inspect("State.Running"), hub.inspect("State.OOMKilled")) == (True, False)


def test_the_image_has_the_redis_client_certificates_and_bytecode(start):
    program = (
        "import importlib.util, os, ssl, sys, broker.cli, broker.hub.hub, redis\n"
        "assert ssl.create_default_context().get_ca_certs()\n"
        "files = [getattr(one, '__file__', None) or '' for one in sys.modules.values()]\n"
        "print([f for f in files if f.endswith('.py') and not os.path.exists(importlib.util.cache_from_source(f))])"
    )
    python = start("-c", program, options=(*HARDENED, "--entrypoint", "python3"))
    assert run("docker", "wait", python.id).strip() == "0", python.logs().stderr
    assert python.logs().stdout == "[]\n"


def test_the_fixture_in_the_manual_gives_a_hub(tmp_path):
    page = "docs/operate/docker.md"
    [block] = [one for one in parse(page, (ROOT / page).read_text()) if one.tag == "python"]
    (tmp_path / "test_hub.py").write_text(block.text.replace("iroh-broker:local", built_images()["BROKER_IMAGE"]))
    assert "1 passed" in run(sys.executable, "-m", "pytest", "--rootdir", str(tmp_path), str(tmp_path))
