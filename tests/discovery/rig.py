"""A resolver that tests control, and a UDP path that is slower than loopback."""

from __future__ import annotations

import asyncio
import itertools
import socket
import threading
from contextlib import asynccontextmanager
from dataclasses import replace

from broker.config import split_address
from broker.protocol.ticket import Ticket

_numbers = itertools.count()


class FakeResolver:
    """Replaces ``getaddrinfo`` for the names under ``.test``. tests/nat/test_host_names.py uses the real one."""

    def __init__(self, monkeypatch):
        self.records, self.asked = {}, []
        self.answering = threading.Event()
        """While this is clear, lookups hang."""
        self.answering.set()
        self._real = socket.getaddrinfo
        monkeypatch.setattr(socket, "getaddrinfo", self._look_up)

    def new_name(self, *ips):
        """Return a name that this process has never resolved, with these addresses."""
        name = f"hub{next(_numbers)}.test"
        self.records[name] = ips
        return name

    def _look_up(self, name, *args, **options):
        if not str(name).endswith(".test"):
            return self._real(name, *args, **options)
        self.asked.append(name)
        self.answering.wait()
        if not self.records.get(name):
            raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")
        return [row for ip in self.records[name] for row in self._real(ip, *args, **options)]


def address_of(hub):
    """Return the ``ip:port`` that a hub on loopback is bound to."""
    return hub.router.endpoint.overview(()).sockets[0]


def port_of(hub):
    return split_address(address_of(hub))[1]


def sockets_of(endpoint):
    return tuple(endpoint.overview(()).sockets)


def ticket_at(hub, *addrs, hosts=()):
    """Return a hub's ticket with these addresses and host names in place of its own."""
    return replace(Ticket.decode(hub.ticket), addrs=addrs, hosts=tuple(hosts))


class _Receiver(asyncio.DatagramProtocol):
    def __init__(self, receive):
        self.datagram_received = receive


@asynccontextmanager
async def slow_path(target, bind="127.0.0.1:0", delay=0.03):
    """Forward UDP to ``target`` with a delay, so that a node on loopback always answers sooner. Yield the address."""
    loop, upstreams = asyncio.get_running_loop(), {}

    def reply(upstream, client):
        try:
            front.sendto(upstream.recv(65_536), client)
        except OSError:
            return

    def forward(data, client):
        if front.is_closing():
            return
        if client not in upstreams:
            upstream = upstreams[client] = socket.socket(type=socket.SOCK_DGRAM)
            upstream.setblocking(False)
            loop.add_reader(upstream, reply, upstream, client)
        upstreams[client].sendto(data, split_address(target))

    front, _ = await loop.create_datagram_endpoint(
        lambda: _Receiver(lambda *args: loop.call_later(delay, forward, *args)), local_addr=split_address(bind)
    )
    try:
        yield "{}:{}".format(*front.get_extra_info("sockname"))
    finally:
        front.close()
        for upstream in upstreams.values():
            loop.remove_reader(upstream)
            upstream.close()
