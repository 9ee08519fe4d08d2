"""Prometheus metrics from counters that the Rust extension and the kernel maintain: QUIC, UDP, gossip and tokio.

They are read at each scrape. Hubs and spokes expose them under the same names.
"""

from __future__ import annotations

import ipaddress
import sys
from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import accumulate
from pathlib import Path
from typing import Final

from prometheus_client.core import (
    CounterMetricFamily,
    GaugeHistogramMetricFamily,
    GaugeMetricFamily,
    HistogramMetricFamily,
    Metric,
)

from broker import _gossip_ext as ext
from broker.runtime.batch_sizes import BATCH_BOUNDS, BatchSizes

__all__ = [
    "DIRECTIONS",
    "RTT_BUCKETS",
    "batch_family",
    "empty_endpoint_families",
    "endpoint_families",
    "labelled_counter",
    "runtime_families",
    "socket_counts",
]

RTT_BUCKETS: Final = (
    *(0.0001, 0.00025, 0.0005, 0.001, 0.0025, 0.005),
    *(0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5),
)
"""Upper bounds, in seconds, of the round-trip time histogram: from loopback to a satellite link through a relay."""
RTT_EDGES: Final = (*map(str, RTT_BUCKETS), "+Inf")
PROC_NET: Final = Path("/proc/net")
DIRECTIONS: Final = ("in", "out")
BATCH_ITEMS_HELP: Final = (
    "Items, such as received messages, that the Rust extension passed to Python in one wake-up of the event loop. "
    "Batches grow under load."
)

COUNTERS: Final = {
    "full_queues": ("lane_full", "Times that a send was refused because the connection's send queue was full."),
    "silent_connections": (
        "stream_timeouts",
        "Connections that were closed because the peer sent no first message in time.",
    ),
    "quic_connections_opened": ("connections_opened", "QUIC connections that were opened, for all protocols."),
    "quic_connections_closed": ("connections_closed", "QUIC connections that were closed, for all protocols."),
    "udp_datagrams_received": ("udp_datagrams_in", "UDP datagrams received."),
    "udp_batches_received": ("udp_batches_in", "Batches of UDP datagrams received. Each batch takes one system call."),
    "holepunch_attempts": (
        "holepunch_attempts",
        "NAT hole punching attempts for connections that this process dialled.",
    ),
    "relay_connects": ("relay_connects", "Connections to relay servers that were established."),
    "relay_connects_failed": ("relay_connects_failed", "Failed attempts to connect to a relay server."),
    "relay_disconnects": ("relay_disconnects", "Connections to relay servers that have ended."),
    "relay_cut_connections": (
        "relay_cut",
        "Relayed connections that were closed because their relay was lost or the local socket was replaced.",
    ),
    "gossip_dials_failed": ("gossip_dials_failed", "Failed attempts to connect to a gossip peer."),
}
"""Maps each unlabelled network counter metric to the Rust extension's counter that supplies it, and to its
help text."""
BY_DIRECTION: Final = {
    "direct_bytes": ("direct_bytes", "Bytes transferred over direct network paths"),
    "relay_bytes": ("relay_bytes", "Bytes transferred through relay servers"),
    "frames": ("frames", "Messages on QUIC streams, for both calls and topics"),
    "stream_bytes": ("bytes", "Bytes of messages on QUIC streams, including their headers"),
    "datagrams": ("datagrams", "Events transferred as unreliable datagrams"),
}
DATAGRAMS_DROPPED: Final = {
    ("in", "no_room"): "datagrams_dropped",
    ("out", "no_room"): "datagrams_full",
    ("out", "too_large"): "datagrams_too_large",
    ("out", "unsupported"): "datagrams_unsupported",
}
"""Maps the labels (direction, reason) of the dropped datagrams metric to the Rust extension's counter names. ``out``
counts once per receiver."""
QUIC: Final = {
    "quic_packets_sent": ("packets_out", "QUIC packets sent, including acknowledgements"),
    "quic_packets_lost": ("packets_lost", "QUIC packets that were declared lost"),
    "quic_lost_bytes": ("bytes_lost", "Bytes in lost QUIC packets, whose content QUIC retransmits"),
    "quic_congestion_events": ("congestion_events", "Times that QUIC reduced its rate because of packet loss"),
}
QUIC_BY_DIRECTION: Final = {
    "quic_datagrams": ("datagrams", "UDP datagrams of QUIC connections"),
    "quic_bytes": ("bytes", "Bytes in the UDP datagrams of QUIC connections"),
}
RUNTIME: Final = {
    "workers": "Worker threads of the tokio runtime, which does the networking.",
    "alive_tasks": "Tasks in the tokio runtime, which does the networking.",
    "queue_depth": "Tasks in the tokio runtime's global queue: woken from outside the runtime and waiting to run.",
}
RUNTIME_TOTALS: Final = {
    "busy_seconds": "Time that the tokio runtime spent running networking tasks.",
    "parks": "Times that the tokio runtime became idle.",
}


def endpoint_families(
    counters: Mapping[str, int], overview: ext.Overview | None, datagrams_refused: Mapping[str, int] | None = None
) -> Iterator[Metric]:
    """Yield the network metrics of one endpoint.

    Args:
        counters: The result of ``Endpoint.counters()``.
        overview: The result of ``Endpoint.overview()``. Without it, the QUIC and socket metrics are omitted.
        datagrams_refused: The number of received datagrams that Python code rejected, by reason.
    """
    for name, (counter, text) in COUNTERS.items():
        yield CounterMetricFamily(f"broker_{name}", text, value=counters.get(counter, 0))
    for name, (counter, text) in BY_DIRECTION.items():
        yield labelled_counter(
            name,
            f"{text}, by direction (in, out).",
            "direction",
            {direction: counters.get(f"{counter}_{direction}", 0) for direction in DIRECTIONS},
        )
    changes = {to: counters.get(f"paths_to_{to}", 0) for to in ("direct", "relay")}
    yield labelled_counter(
        "path_changes",
        "Times that a connection changed its path after its first message, by the new path (direct, relay).",
        "to",
        changes,
    )
    yield _dropped_datagram_family(counters, datagrams_refused or {})
    yield from _gossip_families(counters)
    if overview is not None:
        yield from _quic_families(overview.quic, overview.rtt)
        yield from _socket_families(overview.sockets)


def empty_endpoint_families() -> Iterator[Metric]:
    """Yield every metric of `endpoint_families` with no counts, for a caller that needs their names."""
    yield from endpoint_families({}, None)
    yield from _quic_families({}, {})
    yield from _socket_families(())


def labelled_counter(name: str, text: str, label: str, values: Mapping[str, int]) -> Metric:
    """Build the counter ``broker_NAME`` with one label, from the count for each label value."""
    family = CounterMetricFamily(f"broker_{name}", text, labels=(label,))
    for value, count in values.items():
        family.add_metric((value,), count)
    return family


def _dropped_datagram_family(counters: Mapping[str, int], refused: Mapping[str, int]) -> Metric:
    text = (
        "Dropped datagram events, by direction and reason. in: received and not passed on. out: not sent, counted once "
        "per receiver. The reason no_room means that the receiver (in) or the network path (out) is too slow."
    )
    family = CounterMetricFamily("broker_datagrams_dropped", text, labels=("direction", "reason"))
    for (direction, reason), counter in DATAGRAMS_DROPPED.items():
        family.add_metric((direction, reason), counters.get(counter, 0))
    for reason, count in refused.items():
        family.add_metric(("in", reason), count)
    return family


def _gossip_families(counters: Mapping[str, int]) -> Iterator[Metric]:
    labels = ("kind", "direction")
    scope = "in all swarms, by kind (control, data) and direction (in, out)."
    messages = CounterMetricFamily("broker_gossip_messages", f"Gossip protocol messages {scope}", labels=labels)
    sizes = CounterMetricFamily(
        "broker_gossip_message_bytes", f"Bytes of gossip protocol messages {scope}", labels=labels
    )
    for kind in ("control", "data"):
        for direction in DIRECTIONS:
            messages.add_metric((kind, direction), counters.get(f"gossip_{kind}_{direction}", 0))
            sizes.add_metric((kind, direction), counters.get(f"gossip_{kind}_bytes_{direction}", 0))
    yield from (messages, sizes)
    changes = {direction: counters.get(f"gossip_neighbours_{direction}", 0) for direction in ("up", "down")}
    yield labelled_counter(
        "gossip_neighbour_changes",
        "Gossip neighbours that were added (up) or removed (down), in all swarms.",
        "change",
        changes,
    )
    cut = {reason: counters.get(f"gossip_{reason}", 0) for reason in ("cut", "stalled", "unused")}
    yield labelled_counter(
        "gossip_connections_ended",
        "Gossip connections that this process closed, by reason: cut (the peer was removed or is not allowed), "
        "stalled (the peer stopped reading) or unused.",
        "reason",
        cut,
    )


def _quic_families(
    quic: Mapping[str, Mapping[str, int]], rtt: Mapping[str, Mapping[str, tuple[Sequence[int], float]]]
) -> Iterator[Metric]:
    for name, (counter, text) in QUIC.items():
        yield labelled_counter(
            name,
            f"{text}, by protocol (alpn).",
            "alpn",
            {alpn: totals[counter] for alpn, totals in sorted(quic.items())},
        )
    for name, (counter, text) in QUIC_BY_DIRECTION.items():
        description = f"{text}, by protocol (alpn) and direction (in, out)."
        family = CounterMetricFamily(f"broker_{name}", description, labels=("alpn", "direction"))
        for alpn, totals in sorted(quic.items()):
            for direction in DIRECTIONS:
                family.add_metric((alpn, direction), totals[f"{counter}_{direction}"])
        yield family
    connections = GaugeMetricFamily(
        "broker_quic_connections",
        "Open QUIC connections, by protocol (alpn) and network path.",
        labels=("alpn", "path"),
    )
    trips = GaugeHistogramMetricFamily(
        "broker_quic_rtt_seconds",
        "Current round-trip times of the open QUIC connections, by protocol (alpn) and network path.",
        labels=("alpn", "path"),
    )
    for alpn, paths in sorted(rtt.items()):
        for path, (counts, total) in sorted(paths.items()):
            connections.add_metric((alpn, path), sum(counts))
            trips.add_metric((alpn, path), list(zip(RTT_EDGES, map(float, accumulate(counts)), strict=True)), total)
    yield from (connections, trips)


def runtime_families() -> Iterator[Metric]:
    """Yield the metrics of the tokio runtime, which all endpoints of a process share."""
    stats = ext.runtime_stats()
    for name, text in RUNTIME.items():
        yield GaugeMetricFamily(f"broker_tokio_{name}", text, value=stats[name])
    for name, text in RUNTIME_TOTALS.items():
        yield CounterMetricFamily(f"broker_tokio_{name}", text, value=stats[name])


def _socket_families(addresses: Iterable[str]) -> Iterator[Metric]:
    counts = socket_counts(addresses)
    if counts is not None:
        drops, waiting = counts
        text = "Datagrams that the kernel dropped because the UDP socket's buffer was full."
        yield CounterMetricFamily("broker_udp_receive_drops", text, value=drops)
        text = "Bytes in the UDP socket's receive buffer."
        yield GaugeMetricFamily("broker_udp_receive_queue_bytes", text, value=waiting)


def socket_counts(addresses: Iterable[str], folder: Path = PROC_NET) -> tuple[int, int] | None:
    """Return (datagrams dropped, bytes queued) of the UDP sockets bound to the given ``ip:port`` addresses.

    The counts come from Linux's /proc/net. Returns None if they cannot be read.
    """
    drops = waiting = 0
    wanted = [_kernel_address(address) for address in addresses]
    try:
        lines = [line for name in ("udp", "udp6") for line in (folder / name).read_text().splitlines()]
    except OSError:
        return None
    for line in lines:
        if any(address in line for address in wanted):
            fields = line.split()
            if fields[1] in wanted:
                drops += int(fields[-1])
                waiting += int(fields[4].partition(":")[2], 16)
    return drops, waiting


def _kernel_address(address: str) -> str:
    """Format ``ip:port`` as /proc/net does: in hexadecimal, with each 32-bit word in native byte order."""
    host, _, port = address.rpartition(":")
    packed = ipaddress.ip_address(host.strip("[]").partition("%")[0]).packed
    words = (packed[start : start + 4] for start in range(0, len(packed), 4))
    return "".join(f"{int.from_bytes(word, sys.byteorder):08X}" for word in words) + f":{int(port):04X}"


def batch_family(batches: BatchSizes) -> Metric:
    """Build the histogram ``broker_border_batch_items``."""
    edges = [*map(str, BATCH_BOUNDS), "+Inf"]
    buckets = list(zip(edges, map(float, accumulate(batches.counts)), strict=True))
    return HistogramMetricFamily(
        "broker_border_batch_items", BATCH_ITEMS_HELP, buckets=buckets, sum_value=batches.items
    )
