"""A Redis server, hubs and stores on it, and access to their internals."""

import shutil
from contextlib import ExitStack, asynccontextmanager, closing, contextmanager
from dataclasses import replace
from functools import partial
from unittest.mock import patch

import pytest

from broker import _gossip_ext as ext
from broker import connect
from broker.hub.cluster.secret import ClusterSecret
from broker.hub.store import redis_recovery
from broker.hub.store.redis import RedisStore
from broker.hub.store.shared_log import LogChange
from broker.protocol.ticket import Ticket
from broker.protocol.wire import CloseCode
from tests.redis.servers import DURABLE, PASSWORD, RedisServer
from tests.rig import TIMEOUT, a_hub

EXACT = ("complete", "repaired")
KEYS = {name: ext.generate_secret() for name in ("near", "far", "new")}


def unsent_proxy_bytes(hub):
    """Return the bytes from the group coordinator that a hub has not yet passed on to its members."""
    return sum(len(frame) for frames in hub.router.coordinator._unsent.values() for frame in frames)


@contextmanager
def partitioned(*hubs):
    """Close the connections between hubs, and every new one before it has registered."""

    def refuse(router, session, detail):
        if is_hub := any(session.node_id == hub.node_id for hub in hubs):
            router.close(session.peer, CloseCode.NORMAL, "partitioned")
        return is_hub

    with ExitStack() as stack:
        for router in (hub.router for hub in hubs):
            stack.enter_context(patch.object(router.links, "on_register", partial(refuse, router)))
            for session in router.sessions.hubs():
                refuse(router, session, None)
        yield


def stop_forwarding(hub):
    """Keep a hub from sending its new events over its links, so that the others get them only from the log."""
    hub.router.topics._fan_out._listeners.pop()


SECRET = "5e" * 32


def place(hub):
    """Return a ticket that leads to this hub, and not to any hub of its cluster."""
    return replace(Ticket.decode(hub.ticket), others=(), cluster=None).encode()


@pytest.fixture
def server(tmp_path):
    with RedisServer(tmp_path / "redis", *DURABLE) as server:
        yield server


def a_sentinel(folder, primary, *settings):
    watch = f"sentinel monitor main 127.0.0.1 {primary.port} 1", f"sentinel auth-pass main {PASSWORD}"
    return RedisServer(folder, *watch, *settings, sentinel=True)


def url_of(*sentinels, name="main", login=f"sentinel_password={PASSWORD}"):
    return f"redis+sentinel://:{PASSWORD}@{','.join(f'127.0.0.1:{one.port}' for one in sentinels)}/{name}?{login}"


@pytest.fixture
def interchangeable(server):
    """Return a function that runs a hub without a disk. All are of one cluster."""
    return partial(a_hub, store={"engine": server.url}, cluster={"secret": SECRET})


def admin_at(hub):
    return connect(place(hub), secret=ClusterSecret(bytes.fromhex(SECRET)).admin_key(), timeout=TIMEOUT)


@pytest.fixture
def hub_on(server, tmp_path):
    return lambda name="a", **config: a_hub(data=tmp_path / name, store={"engine": server.url}, **config)


@pytest.fixture(autouse=True)
def short_wait_for_dead_hubs(monkeypatch):
    monkeypatch.setattr(redis_recovery, "VOTE_TIMEOUT", 0.5)


def backup(server, *, empty=False):
    """Copy the server's data, and return a function that restarts the server from that copy."""
    with server.frozen():
        copy = shutil.copytree(server.folder, server.folder.with_name("backup"))

    def restore():
        server.kill()
        shutil.copytree(copy, server.folder, dirs_exist_ok=True)
        server.start(empty=empty)

    return restore


async def verdict(spoke, **options):
    async with spoke.subscribe("jobs", **options) as events:
        return await events.settle(TIMEOUT)


async def verdicts(spoke):
    """Return the verdicts of a consumer group, a replay and a live subscription."""
    return [await verdict(spoke, group="w"), await verdict(spoke, since="start"), await verdict(spoke)]


@pytest.fixture
def opened(server):
    with ExitStack() as stack:
        yield lambda url=server.url, hub="h", **more: stack.enter_context(closing(RedisStore(url, hub=hub, **more)))


def poll(store):
    return store.commit(LogChange())


@asynccontextmanager
async def device(hub, name, **options):
    ticket = Ticket(hub.node_id, Ticket.decode(hub.ticket).addrs).encode()
    async with connect(ticket, name=name, secret=KEYS[name]) as spoke, spoke.subscribe("config", **options) as events:
        await events.settle(TIMEOUT)
        yield events


async def visit(hub, name):
    async with device(hub, name):
        pass
