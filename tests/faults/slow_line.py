"""Slow lines to a hub that can also be cut: one for iroh, and one for WebSocket."""

import asyncio
from contextlib import asynccontextmanager, closing, suppress

from tests.faults.storm.proxy import UdpProxy
from tests.ports import free_port
from tests.rig import a_hub

PACKET_OVERHEAD = 28
MAX_QUEUE_SECONDS = 1.0


class UdpLine(UdpProxy):
    """Carries ``rate`` bytes a second to the hub, and drops what its queue cannot hold."""

    rate = 32_000
    _free_at = 0.0

    def datagram_received(self, data, address):
        loop = asyncio.get_running_loop()
        if self.cut or self._free_at > loop.time() + MAX_QUEUE_SECONDS:
            return
        self._free_at = max(self._free_at, loop.time()) + (len(data) + PACKET_OVERHEAD) / self.rate
        loop.call_at(self._free_at, super().datagram_received, data, address)


class TcpLine:
    """Carries ``rate`` bytes a second to the hub, and nothing while ``cut`` is set."""

    rate = 32_000

    def __init__(self, hub_port):
        self._hub_port = hub_port
        self._is_up = asyncio.Event()
        self._is_up.set()
        self.tasks = []

    @property
    def cut(self):
        return not self._is_up.is_set()

    @cut.setter
    def cut(self, is_cut):
        self._is_up.clear() if is_cut else self._is_up.set()

    def accept(self, reader, writer):
        self.tasks.append(asyncio.create_task(self._serve(reader, writer)))

    async def _serve(self, reader, writer):
        from_hub, to_hub = await asyncio.open_connection("127.0.0.1", self._hub_port)
        await asyncio.gather(self._copy(reader, to_hub, is_uplink=True), self._copy(from_hub, writer, is_uplink=False))

    async def _copy(self, reader, writer, *, is_uplink):
        with closing(writer), suppress(OSError):
            while data := await reader.read(1_400):
                await self._is_up.wait()
                if is_uplink:
                    await asyncio.sleep(len(data) / self.rate)
                writer.write(data)


@asynccontextmanager
async def behind_a_line(transport, **config):
    """Yield a hub, a line to it, and the ticket or URL that leads over that line."""
    opening = _behind_udp if transport == "iroh" else _behind_tcp
    async with opening(config) as opened:
        yield opened


@asynccontextmanager
async def _behind_udp(config):
    # A device that binds to IPv4 finds no way around the line to this hub.
    async with a_hub(bind="[::1]:0", **config) as hub:
        line, ticket = await UdpLine.to(hub.ticket)
        try:
            yield hub, line, ticket
        finally:
            line.cut = True
            line.close()


@asynccontextmanager
async def _behind_tcp(config):
    port = free_port()
    line = TcpLine(port)
    with closing(await asyncio.start_server(line.accept, "127.0.0.1", 0)) as server:
        address = f"127.0.0.1:{server.sockets[0].getsockname()[1]}"
        try:
            async with a_hub(http=f"127.0.0.1:{port}", web={"origins": [f"http://{address}"]}, **config) as hub:
                yield hub, line, f"ws://{address}/ws"
        finally:
            for task in line.tasks:
                task.cancel()
            await asyncio.gather(*line.tasks, return_exceptions=True)
