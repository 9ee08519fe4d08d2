"""Proxies for tests, one kind on each port, which connect to one given server only.

Usage: ``python -m tests.nat.proxy_server HOST:PORT CERT KEY``. It prints 0 when it is ready, and then the port of
each request that it grants.
"""

from __future__ import annotations

import asyncio
import base64
import contextlib
import ipaddress
import os
import ssl
import sys
from functools import partial

HTTP, HTTPS, SOCKS, FORBIDDING, SILENT, INTERCEPTING, CLOSED = range(3128, 3135)
USER, PASSWORD = "me", "s3cret@/x"


async def _copy(reader, writer):
    with contextlib.closing(writer), contextlib.suppress(OSError):
        while data := await reader.read(65_536):
            writer.write(data)
            await writer.drain()


async def _tunnel(port, reader, writer, granted):
    host, _, server_port = sys.argv[1].rpartition(":")
    far_reader, far_writer = await asyncio.open_connection(host, int(server_port))
    os.write(1, b"%d\n" % port)
    writer.write(granted)
    await asyncio.gather(_copy(reader, far_writer), _copy(far_reader, writer))


async def _serve_http(port, reader, writer):
    head = await reader.readuntil(b"\r\n\r\n")
    if port == SILENT:
        await reader.read()
    elif port == INTERCEPTING:
        writer.write(b"HTTP/1.1 200 OK\r\n\r\n")
        await writer.start_tls(_tls())
    elif port == FORBIDDING or not head.startswith(f"CONNECT {sys.argv[1]} ".encode()):
        writer.write(b"HTTP/1.1 403 Forbidden\r\n\r\n")
    elif b"Basic " + base64.b64encode(f"{USER}:{PASSWORD}".encode()) not in head:
        writer.write(b"HTTP/1.1 407 Proxy Authentication Required\r\n\r\n")
    else:
        await _tunnel(port, reader, writer, b"HTTP/1.1 200 OK\r\n\r\n")


async def _serve_socks(port, reader, writer):
    async def counted():
        return await reader.readexactly((await reader.readexactly(1))[0])

    await reader.readexactly(1)
    assert 2 in await counted()
    writer.write(b"\5\2")
    await reader.readexactly(1)
    assert (await counted(), await counted()) == (USER.encode(), PASSWORD.encode())
    writer.write(b"\1\0")
    request = await reader.readexactly(10)
    assert f"{ipaddress.ip_address(request[4:8])}:{int.from_bytes(request[8:])}" == sys.argv[1]
    await _tunnel(port, reader, writer, b"\5\0\0\1" + bytes(6))


async def _serve(port, reader, writer):
    with contextlib.closing(writer), contextlib.suppress(OSError, EOFError):
        await (_serve_socks if port == SOCKS else _serve_http)(port, reader, writer)


def _tls():
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(*sys.argv[2:])
    return context


async def _main():
    for port in range(HTTP, CLOSED):
        await asyncio.start_server(partial(_serve, port), "0.0.0.0", port, ssl=_tls() if port == HTTPS else None)
    os.write(1, b"0\n")
    await asyncio.Event().wait()


if __name__ == "__main__":
    asyncio.run(_main())
