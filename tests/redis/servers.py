"""Runs redis-server on loopback for a test, and a proxy to it that loses replies."""

from __future__ import annotations

import asyncio
import os
import shutil
import signal
import socket
import subprocess
import time
from contextlib import asynccontextmanager, contextmanager, suppress

import redis

from tests.ports import free_port

PROGRAM = os.environ.get("REDIS_SERVER", "redis-server")
"""The server program, also for sentinels. The variable can name another, such as ``valkey-server``."""
PASSWORD = "open-sesame"
DURABLE = ("appendonly yes", "appendfsync always")


class RedisServer:
    """A password-protected redis-server process. After `kill`, `start` brings it back on the same port."""

    def __init__(self, folder, *settings, sentinel=False):
        self.folder, self._settings, self._sentinel = folder, settings, sentinel
        self._held = socket.socket()  # bound and not listening: nobody else is given the port while Redis is down
        self._held.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        self._held.bind(("127.0.0.1", 0))
        self.port = self._held.getsockname()[1]
        self.url = f"redis://:{PASSWORD}@127.0.0.1:{self.port}"
        self.client = redis.Redis.from_url(self.url, protocol=2, socket_timeout=20)

    def __enter__(self):
        self.start()
        return self

    def __exit__(self, *_):
        self.kill()
        self._held.close()

    def start(self, *, empty=False):
        if empty:
            shutil.rmtree(self.folder)
        self.folder.mkdir(exist_ok=True)
        lines = ["bind 127.0.0.1", f"port {self.port}", f"requirepass {PASSWORD}", "logfile log", *self._settings]
        if "cluster-enabled yes" in lines:  # its default, the port plus 10,000, may be in use or beyond 65,535
            lines.append(f"cluster-port {free_port()}")
        own = [] if self._sentinel else ['save ""', f"masterauth {PASSWORD}", "repl-diskless-sync-delay 0"]
        (self.folder / "redis.conf").write_text("\n".join([*lines, *own, ""]))
        command = [PROGRAM, "redis.conf", *["--sentinel"] * self._sentinel]
        self.process = subprocess.Popen(command, cwd=self.folder)
        while True:
            assert self.process.poll() is None, (self.folder / "log").read_text()
            with suppress(redis.ConnectionError):
                self.client.ping()
                return
            time.sleep(0.01)

    def add_settings(self, *settings):
        """Add settings for the next start."""
        self._settings += settings

    def kill(self):
        self.client.connection_pool.disconnect()
        self.process.kill()
        self.process.wait()

    @contextmanager
    def frozen(self):
        self.process.send_signal(signal.SIGSTOP)
        try:
            yield
        finally:
            self.process.send_signal(signal.SIGCONT)

    @contextmanager
    def full(self):
        self.client.config_set("maxmemory", 1)
        yield
        self.client.config_set("maxmemory", 0)


class LossyProxy:
    """A TCP proxy to Redis. Once ``cut_at`` is set, the next command that contains those bytes runs, but its reply is
    lost."""

    cut_at = None
    cuts = 0

    @asynccontextmanager
    async def to(self, server):
        async def join(reader, writer):
            answers, commands = await asyncio.open_connection("127.0.0.1", server.port)
            cut = False

            async def carry(source, sink):
                nonlocal cut
                with suppress(ConnectionError):
                    while (data := await source.read(65536)) and not (cut and source is answers):
                        if source is reader and self.cut_at and self.cut_at in data:
                            cut, self.cut_at, self.cuts = True, None, self.cuts + 1
                        sink.write(data)
                sink.close()

            await asyncio.gather(carry(reader, commands), carry(answers, writer))

        async with (
            asyncio.TaskGroup() as group,
            await asyncio.start_server(lambda *ends: group.create_task(join(*ends)), "127.0.0.1", 0) as line,
        ):
            yield f"redis://:{PASSWORD}@127.0.0.1:{line.sockets[0].getsockname()[1]}"
