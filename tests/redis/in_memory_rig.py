"""A Redis in this process's memory, which several hubs can share, so that a test of a cluster needs no server.

It replaces only the server. The hubs run the real `RedisStore` and the real Lua scripts, on fakeredis's commands and
lupa's Lua 5.1. A `SharedLog` in Python would repeat the logic of those scripts, and would not be enough: a cluster also
keeps its members, its leader's lease and its admissions in Redis.

The scripts do not go through fakeredis's own EVAL, which knows neither their flags nor ``struct``, and compiles them
at each call. There are no replicas and no memory limit. test_contract.py compares the rest with redis-server.
"""

import asyncio
import hashlib
import itertools
import struct
import threading
import time
from contextlib import ExitStack, asynccontextmanager, contextmanager
from functools import cache, cached_property
from pathlib import Path
from tempfile import TemporaryDirectory
from unittest.mock import patch

import orjson
import redis
from fakeredis import FakeRedis, FakeServer
from fakeredis._helpers import SimpleError, SimpleString
from fakeredis._socket import FakeSocket
from fakeredis._socket._resp import extract_command
from lupa.lua51 import LuaRuntime, lua_type

from broker import keys
from broker.hub.cluster import membership
from broker.redis.server import RedisFails, Server

DURABLE = {b"appendonly": b"yes", b"appendfsync": b"always", b"no-appendfsync-on-rewrite": b"no"}

_lock = threading.Lock()
"""Hubs use Redis from several threads, and all servers share one Lua interpreter."""
_lua = LuaRuntime(encoding=None)
_numbers = itertools.count()
_servers_of_test = {}
_test_stack = ExitStack()


class MemoryRedis:
    """A server that `Server` reaches at ``url`` during a ``with`` block. ``date`` returns its time."""

    def __init__(self, date=time.time):
        self.url = f"unix:///dev/null/redis-{next(_numbers)}"  # no other process can reach anything there
        self._date = date
        self._is_up = True
        self._data = FakeServer(config=dict(DURABLE))
        self._socket = FakeSocket(self._data, 0, client_class=redis.Redis)
        self._libraries = _to_lua({"call": self._call_from_lua, "pcall": self._try_from_lua, "sha1hex": _sha1hex})

    def __enter__(self):
        name, connection, exchange = f"Redis at {self.url}", Server.connection, Server.exchange
        self._patch = patch.multiple(
            Server,
            connection=lambda client: self._connect() if client.name == name else connection(client),
            exchange=lambda client, line, *args: (
                self._exchange(*args) if line is self else exchange(client, line, *args)
            ),
        )
        self._patch.start()
        return self

    def __exit__(self, *_):
        self._patch.stop()

    @cached_property
    def client(self):
        """A blocking client, like that of `RedisServer`."""
        return FakeRedis(server=self._data, protocol=2)

    @contextmanager
    def unreachable(self):
        self._is_up = False
        try:
            yield
        finally:
            self._is_up = True

    def execute(self, *command):
        """Run one command, and return its reply in the form of RESP2."""
        words = [word if type(word) is bytes else str(word).encode() for word in command]
        with _lock, self._data.lock:
            self._socket._db.time = self._date()
            try:
                return self._evaluate(*words[1:]) if words[0] == b"EVAL" else _as_reply(self.call(words))
            except SimpleError as error:
                raise RedisFails(f"Redis at {self.url}: {error.value}", retryable=False) from None

    def call(self, words):
        """Run a command other than EVAL, for a client or a script."""
        if words[0] == b"TIME":
            return [b"%d" % part for part in divmod(round(self._date() * 1e6), 1_000_000)]
        name, arguments = extract_command(words)
        reply = self._socket._run_command(*self._socket._name_to_func(name), arguments, False)
        if isinstance(reply, SimpleError):
            raise reply
        return reply

    @asynccontextmanager
    async def _connect(self):
        yield self

    async def _exchange(self, commands, _blocks=0):
        await asyncio.sleep(0)  # other tasks run during a round trip
        if not self._is_up:
            raise RedisFails(f"Redis at {self.url}: unreachable")
        return [self.execute(*command) for command in commands]

    def _evaluate(self, text, keys, *words):
        keys = int(keys)
        return _from_lua(_compile(text)(self._libraries, _lua.table_from(words[:keys]), _lua.table_from(words[keys:])))

    def _call_from_lua(self, *words):
        return _to_lua(self.call([word if type(word) is bytes else b"%.17g" % word for word in words]))

    def _try_from_lua(self, *words):
        try:
            return self._call_from_lua(*words)
        except SimpleError as error:
            return _to_lua({"err": error.value})


def on_redis(data=None, *, server="", **store):
    """Return the config of a hub that stores in this test's Redis in memory, or in another one named ``server``.

    A hub without the data directory ``data`` gets a key file, because Redis needs a lasting identity.
    """
    if server not in _servers_of_test:
        # A joining hub waits for the next renewal of the others, which would add half a second to each test.
        _test_stack.enter_context(patch.multiple(membership, RENEW_INTERVAL=0.05, JOIN_POLL_INTERVAL=0.01))
        _servers_of_test[server] = _test_stack.enter_context(MemoryRedis())
    store = {"engine": _servers_of_test[server].url, **store}
    if data is not None:
        return {"data": data, "store": store}
    keys.create(key := Path(_test_stack.enter_context(TemporaryDirectory()), "hub.key"))
    return {"key": key, "store": store}


def end_test():
    """Remove what `on_redis` has made. tests/conftest.py calls this after each test."""
    _servers_of_test.clear()
    _test_stack.close()


@cache
def _compile(text):
    """Return a script as a function of ``redis``, ``KEYS`` and ``ARGV``. Its flags become a comment."""
    body = b"--" + text if text.startswith(b"#!") else text
    bind = _lua.eval(b"function(cjson, struct) return function(redis, KEYS, ARGV) %b\nend end" % body)
    return bind(
        _to_lua({"decode": lambda text: _to_lua(orjson.loads(text))}),
        _to_lua({"unpack": lambda form, data, at: struct.unpack_from({b"<I4": "<I"}[form], data, at - 1)[0]}),
    )


def _sha1hex(data):
    return hashlib.sha1(data).hexdigest().encode()


def _to_lua(value):
    match value:
        case None:
            return False
        case str():
            return value.encode()
        case list():
            return _lua.table_from([one if type(one) is bytes else _to_lua(one) for one in value])
        case dict():
            return _lua.table_from({key.encode(): _to_lua(one) for key, one in value.items()})
        case SimpleString():
            return _to_lua({"ok": value.value})
    return value


def _from_lua(value):
    if type(value) is bytes:
        return value
    if lua_type(value) == "table":
        return value[b"ok"] or [_from_lua(value[at]) for at in range(1, len(value) + 1)]
    return None if value is None or value is False else int(value)


def _as_reply(value):
    if isinstance(value, list):
        return [_as_reply(one) for one in value]
    return value.value if isinstance(value, SimpleString) else value
