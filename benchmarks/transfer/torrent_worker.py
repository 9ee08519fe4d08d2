"""A fleet process with a libtorrent session for each host. Its spokes only time the small events on the same lines."""

from __future__ import annotations

import asyncio
import importlib
import time
from typing import Any

import broker
from benchmarks.transfer.spoke_worker import path_of
from broker.lab.fleet_worker import POLL_SECONDS, SpokeWorker, serve
from broker.lab.wan import HUB

# Imported by name, so that mypy passes where the optional group is not installed.
libtorrent = importlib.import_module("libtorrent")

PIECE_BYTES = 16 * 1024
NO_DISCOVERY = {
    "enable_dht": False,
    "dht_bootstrap_nodes": "",
    "enable_lsd": False,
    "enable_natpmp": False,
    "enable_upnp": False,
}
TUNED = {
    # Plain TCP, connected at once. The devices of a shop share an address.
    "enable_outgoing_utp": False,
    "out_enc_policy": int(libtorrent.enc_policy.disabled),
    "smooth_connects": False,
    "connection_speed": 200,
    "min_reconnect_time": 1,
    "allow_multiple_connections_per_ip": True,
    # Every neighbour is served. The default timers suit transfers of many minutes.
    "unchoke_slots_limit": -1,
    "unchoke_interval": 2,
    "optimistic_unchoke_interval": 4,
    "tick_interval": 100,
    # The rarest piece first from the start, and few pieces promised to a slow neighbour.
    "initial_picker_threshold": 0,
    "allowed_fast_set_size": 0,
    "request_queue_time": 1,
    # All sessions share the processors.
    "aio_threads": 1,
    "hashing_threads": 1,
}
FAST_LINES = {
    # The buffers hold a round trip at 1 Gbit/s, and requests are limited only by the row's number.
    "send_buffer_low_watermark": 1 << 20,
    "send_buffer_watermark": 8 << 20,
    "send_buffer_watermark_factor": 150,
    "max_queued_disk_bytes": 100 << 20,
    "request_queue_time": 3,
}


class TorrentWorker(SpokeWorker):
    def __init__(self) -> None:
        super().__init__()
        self._sessions: dict[int, Any] = {}
        self._torrents: dict[int, Any] = {}
        self._checked: set[int] = set()
        self._installed_at: dict[int, float] = {}

    async def open_torrents(
        self, peers: list[tuple[int, str, int]], requests: int, piece_bytes: int = PIECE_BYTES, is_fast: bool = False
    ) -> None:
        """Give each host the torrent of the hub's file, and wait until it has checked the file that it has."""
        files = libtorrent.list_files(str(path_of(HUB)))
        torrent = libtorrent.create_torrent(files, piece_bytes, libtorrent.create_torrent.v1_only)
        libtorrent.set_piece_hashes(torrent, str(path_of(HUB).parent))
        for host, address, port in peers:
            parameters = libtorrent.load_torrent_buffer(libtorrent.bencode(torrent.generate()))
            parameters.save_path = str(path_of(host).parent)
            parameters.flags &= ~(libtorrent.torrent_flags.auto_managed | libtorrent.torrent_flags.paused)
            self._sessions[host] = _open_session(address, port, requests, is_fast)
            self._torrents[host] = self._sessions[host].add_torrent(parameters)
        self._reader = asyncio.create_task(self._read_alerts())
        while len(self._checked) < len(peers):  # noqa: ASYNC110
            await asyncio.sleep(POLL_SECONDS)

    async def _read_alerts(self) -> None:
        while True:
            for host, session in self._sessions.items():
                for alert in session.pop_alerts():
                    if isinstance(alert, libtorrent.torrent_checked_alert):
                        self._checked.add(host)
                    elif isinstance(alert, libtorrent.torrent_finished_alert):
                        self._installed_at[host] = time.monotonic()
            await asyncio.sleep(POLL_SECONDS)

    async def dial(self, links: list[tuple[int, str, int]]) -> None:
        for host, address, port in links:
            self._torrents[host].connect_peer((address, port))

    async def installed(self) -> dict[int, float]:
        return self._installed_at


def _open_session(address: str, port: int, requests: int, is_fast: bool) -> Any:
    own = {
        "listen_interfaces": f"{address}:{port}",
        "outgoing_interfaces": address,
        "max_out_request_queue": requests,
        "alert_mask": libtorrent.alert_category.status,
        **(FAST_LINES if is_fast else {}),
    }
    return libtorrent.session({**NO_DISCOVERY, **TUNED, **own}, flags=0)  # without plugins, and so peer exchange


if __name__ == "__main__":
    broker.run(serve(TorrentWorker()))
