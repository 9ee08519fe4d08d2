"""The Grafana dashboard "Nodes and paths"."""

from __future__ import annotations

from functools import partial
from typing import Final

from broker.monitoring.boards.panel import Board, Panel
from broker.monitoring.boards.queries import quantile, rate, rate_by, sum_by, sum_rate
from broker.monitoring.site import only_ours

__all__ = ["NODES"]

NO_SPOKES: Final = "no spoke is scraped"
HUB_ROUND_TRIPS: Final = only_ours('broker_quic_rtt_seconds_bucket{alpn="alkhub/1"}', role="hub")

_probe_panel = partial(Panel, profile="nat", empty="no hub uses a relay")
_relay_panel = partial(Panel, profile="nat", empty="no relay is scraped")

NODES: Final = Board(
    name="nodes",
    title="Nodes and paths",
    text="Network paths, connections, and the resource usage of each process.",
    target_labels=("job", "instance"),
    rows={
        "Transports and cluster": [
            Panel(
                title="Bytes by transport",
                width=12,
                unit="Bps",
                queries=rate_by("broker_transport_bytes_total", "transport", "direction"),
                text="What hubs received (in) and sent (out). For iroh, all QUIC packets, including gossip.",
            ),
            Panel(
                title="Frames by transport",
                width=12,
                unit="cps",
                queries=rate_by("broker_transport_frames_total", "transport", "direction"),
            ),
            Panel(
                title="Cluster members",
                width=12,
                queries={
                    "{{instance}} connected": 'broker_cluster_members{state="connected"}',
                    "{{instance}} missing": 'sum by (instance) (broker_cluster_members{state!="connected"})',
                },
                text="The hubs that each hub is connected to, including itself, and those that are unreachable or lost."
                " In a whole cluster, all hubs agree and none is missing.",
            ),
            Panel(
                title="Departed hubs",
                width=6,
                queries={"{{reason}}": "max by (reason) (round(increase(broker_cluster_departures_total[5m])))"},
                text="Hubs that left a cluster on Redis in the last 5 minutes, in order (stopped) or not (lost).",
            ),
            Panel(
                title="Lease in Redis",
                width=6,
                minimum=1,
                queries={"{{instance}}": "broker_cluster_lease_held"},
                text="1 while the hub renews its membership, and 0 while it cannot reach Redis or the cluster is full.",
                empty="no hub uses Redis",
                profile="cluster",
            ),
            Panel(
                title="Peer hubs",
                width=12,
                queries={"{{instance}} to {{peer}}": "broker_cluster_peer_up"},
                text="1 if the hub is connected to this other hub of its cluster, otherwise 0.",
                empty="no hub is part of a cluster",
                profile="cluster",
            ),
            Panel(
                title="Topics missing from other hubs",
                width=12,
                bad=1,
                queries={"{{instance}} {{reason}}": "broker_topics_unshared"},
                text="Topics whose events this hub does not receive from the other hubs of its cluster.",
            ),
        ],
        "Paths": [
            Panel(
                title="Spokes by path",
                width=6,
                stacked=True,
                queries=sum_by("broker_spokes_connected", "transport", "path"),
            ),
            Panel(
                title="Silent spokes",
                width=6,
                queries={"{{instance}}": "broker_spokes_silent"},
                text="Spokes that count as connected but have sent nothing for 3 s: they are in an outage, or dead.",
            ),
            Panel(
                title="Direct bytes",
                unit="Bps",
                width=6,
                queries=rate_by("broker_direct_bytes_total", "job", "direction"),
            ),
            Panel(
                title="Relay bytes",
                unit="Bps",
                width=6,
                queries=rate_by("broker_relay_bytes_total", "job", "direction"),
            ),
        ],
        "Relays and NAT": [
            Panel(
                title="Paths of each hub's spokes",
                stacked=True,
                queries=sum_by("broker_spokes_connected", "instance", "path"),
                text="Behind NAT, every connection starts through a relay. A spoke stays on the relay if it is behind"
                " symmetric NAT or cannot use UDP.",
            ),
            Panel(
                title="Changes of path",
                unit="cps",
                queries={
                    "{{job}} to {{to}}": sum_rate("broker_path_changes_total", "job, to"),
                },
                text="Path changes after a connection's first message. Both ends of a connection count them.",
            ),
            Panel(
                title="Hole punching and relay connections",
                unit="cps",
                queries={
                    "{{job}} hole punches": sum_rate("broker_holepunch_attempts_total", "job"),
                    "{{job}} connects": sum_rate("broker_relay_connects_total", "job"),
                    "{{job}} disconnects": sum_rate("broker_relay_disconnects_total", "job"),
                    "{{job}} failed connects": sum_rate("broker_relay_connects_failed_total", "job"),
                },
            ),
            _probe_panel(
                title="Hubs reachable by relay",
                queries={
                    "{{instance}} {{relay}}": "broker_relay_reachable",
                    "{{instance}} home {{relay}}": "broker_relay_home",
                },
                text="1 if the hub's probe to itself arrived through the relay. No value if that is unknown.",
            ),
            _probe_panel(
                title="Probes",
                unit="cps",
                queries={
                    "{{instance}} {{outcome}}": sum_rate("broker_relay_probes_total", "instance, outcome"),
                    "{{instance}} moves": rate("broker_relay_moves_total"),
                    "{{instance}} renewals": rate("broker_relay_renewals_total"),
                },
            ),
            _probe_panel(
                title="Probe duration",
                unit="s",
                warn=1,
                bad=2,
                queries={"{{instance}}": "broker_relay_probe_seconds"},
                text="The time from the hub through its relay back to the hub. A probe times out after 2 s.",
            ),
            _relay_panel(
                title="Relay clients",
                queries={
                    "{{instance}} NodeIds": "broker_relay_server_clients",
                    "{{instance}} connections": "broker_relay_server_connections",
                },
            ),
            _relay_panel(
                title="Relay throughput",
                unit="Bps",
                queries=rate_by("broker_relay_server_bytes_total", "instance", "direction"),
            ),
            _relay_panel(
                title="Accepted, refused, dropped",
                unit="cps",
                warn=0.2,
                queries={
                    "accepted": sum_rate("broker_relay_server_accepted_total"),
                    "refused": sum_rate("broker_relay_server_refused_total"),
                    "turned away": sum_rate("broker_relay_server_turned_away_total"),
                    "revoked": sum_rate("broker_relay_server_cut_total"),
                    "packets for absent clients": sum_rate("broker_relay_server_packets_dropped_total"),
                    "packets for slow clients": (
                        'sum(rate(broker_relay_server_packets_total{direction="in"}[$__rate_interval]))'
                        ' - sum(rate(broker_relay_server_packets_total{direction="out"}[$__rate_interval]))'
                        f" - {sum_rate('broker_relay_server_packets_dropped_total')}"
                    ),
                },
                text="The relay drops a packet if its receiver is not connected, or already has 512 packets queued.",
            ),
        ],
        "The network": [
            Panel(
                title="Round trips of the hubs' connections",
                unit="s",
                queries={
                    f"p{percent} {{{{path}}}}": quantile(percent / 100, HUB_ROUND_TRIPS, "path") for percent in (50, 99)
                },
            ),
            Panel(
                title="Packets lost",
                unit="percentunit",
                warn=0.01,
                bad=0.05,
                queries={
                    "{{job}} {{alpn}}": sum_rate("broker_quic_packets_lost_total", "job, alpn")
                    + f" / ({sum_rate('broker_quic_packets_sent_total', 'job, alpn')} > 0)"
                },
            ),
            Panel(
                title="Retransmissions and congestion events",
                queries={
                    "{{job}} bytes/s": sum_rate("broker_quic_lost_bytes_total", "job"),
                    "{{job}} congestion events/s": sum_rate("broker_quic_congestion_events_total", "job"),
                },
            ),
            Panel(
                title="Connections",
                stacked=True,
                queries=sum_by("broker_quic_connections", "job", "alpn", "path"),
                text="Open QUIC connections. Each is counted at both of its ends.",
            ),
            Panel(
                title="Overloaded hubs",
                unit="percentunit",
                warn=0.1,
                queries=rate_by("broker_overload_seconds_total", "instance"),
                text="The share of the time in which a hub did not keep up with its socket, or turned dials away.",
            ),
            Panel(
                title="Dials turned away",
                unit="cps",
                queries=rate_by("broker_dials_turned_away_total", "instance"),
                text="Dials for whose handshakes a hub had no time. Their spokes try again.",
            ),
            Panel(
                title="Waiting in the kernel",
                unit="bytes",
                queries=sum_by("broker_udp_receive_queue_bytes", "job"),
                text="The memory of the datagrams that wait in the UDP socket's receive buffer.",
            ),
            Panel(
                title="Dropped by the kernel",
                unit="cps",
                bad=0.001,
                queries=rate_by("broker_udp_receive_drops_total", "job"),
                text="Datagrams that were dropped because the UDP socket's receive buffer was full.",
            ),
            Panel(
                title="Networking CPU",
                unit="percentunit",
                queries={"{{instance}}": rate("broker_tokio_busy_seconds_total")},
                text="The share of one CPU core that the tasks of iroh and of the Rust extension use.",
            ),
        ],
        "Connections": [
            Panel(
                title="Spokes connected to a hub",
                queries={
                    "connected": "sum(broker_spoke_connected)",
                    "known": "count(up and on (job, instance) last_over_time(broker_spoke_connected[1h]))",
                },
                text="Scraped spokes only. known includes those that stopped answering in the last hour.",
                empty=NO_SPOKES,
            ),
            Panel(
                title="Connects and disconnects",
                unit="cps",
                queries={
                    "{{instance}} connects": rate("broker_connects_total"),
                    "{{instance}} disconnects": sum_rate("broker_disconnects_total", "instance"),
                },
            ),
            Panel(title="Refused", unit="cps", warn=0.2, queries=rate_by("broker_refused_total", "reason")),
            Panel(
                title="Access denied",
                unit="cps",
                width=12,
                queries=rate_by("broker_access_denied_total", "action"),
                text="Requests that the access rules refused. The hub's log names the peer.",
            ),
            Panel(
                title="Certificate validity left",
                unit="d",
                width=12,
                queries={"{{instance}}": "(broker_certificate_expiry_timestamp_seconds - time()) / 86400"},
                empty="no hub or relay uses TLS",
            ),
        ],
        "Spokes": [
            Panel(
                title="Handler errors",
                unit="cps",
                width=12,
                queries=rate_by("broker_spoke_handler_errors_total", "job", "kind"),
                text="Exceptions that the application's handlers raised.",
                empty=NO_SPOKES,
            ),
            Panel(
                title="Events lost in spokes",
                unit="cps",
                width=12,
                bad=0.001,
                queries={
                    "{{job}} lost": sum_rate("broker_spoke_events_lost_total", "job"),
                    "{{job}} dropped": sum_rate("broker_spoke_events_dropped_total", "job"),
                },
                text="lost: a gap could not be repaired. dropped: discarded unread under the policy drop_oldest.",
                empty=NO_SPOKES,
            ),
        ],
        "Resource usage": [
            Panel(
                title="Processor",
                unit="percentunit",
                queries={"{{instance}}": only_ours(rate("process_cpu_seconds_total"))},
            ),
            Panel(
                title="Memory",
                unit="bytes",
                queries={"{{instance}}": only_ours("process_resident_memory_bytes")},
            ),
            Panel(
                title="Memory limit used",
                unit="percentunit",
                warn=0.8,
                bad=0.9,
                queries={"{{instance}}": "process_resident_memory_bytes / broker_memory_limit_bytes"},
                text="Resident memory as a share of the container's limit.",
                empty="no process has a memory limit",
            ),
            Panel(
                title="Loop lag, 99th percentile",
                unit="s",
                warn=0.1,
                bad=0.25,
                queries={"{{instance}}": quantile(0.99, rate("broker_loop_lag_seconds_bucket"), "instance")},
            ),
            Panel(
                title="Items per event loop wake-up",
                queries={
                    "{{job}}, mean": sum_rate("broker_border_batch_items_sum", "job")
                    + f" / ({sum_rate('broker_border_batch_items_count', 'job')} > 0)"
                },
                text="The mean size of the batches that the Rust extension passes to Python. It grows under load.",
            ),
            Panel(title="Protocol errors", unit="cps", queries=rate_by("broker_protocol_errors_total", "code")),
        ],
    },
)
