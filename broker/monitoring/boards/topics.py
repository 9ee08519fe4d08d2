"""The Grafana dashboard "Topics and gossip"."""

from __future__ import annotations

from typing import Final

from broker.monitoring.boards.panel import Board, Panel
from broker.monitoring.boards.queries import TOPIC, quantile, rate, rate_by, sum_by, sum_rate
from broker.monitoring.site import only_ours

__all__ = ["TOPICS"]

PUBLISHED = "Each event counts once, at the hub that its publisher is connected to."
DELIVERED = (
    "Copies that hubs sent, plus events that subscribers report as received by gossip (reports take a few seconds). "
    "An event counts again if a hub resends it, or streams it to a subscriber that also gets it by gossip; "
    "broker_subscriber_received_events_total counts it once. The carrier label is the topic's carrier, not the "
    "subscriber's."
)
NO_REPORTS = "no latency reports"
GOSSIP_BYTES = 'broker_subscriber_received_bytes_total{topic=~"$topic",carrier="gossip"}'
SENT = 'broker_quic_bytes_total{direction="out"}'
PUBLISHED_BYTES = "broker_topic_published_bytes_total"
SWARM_BYTES = f"broker_topic_gossip_sent_bytes_total{TOPIC}"
LATENCY = f"broker_delivery_seconds_bucket{TOPIC}"


def _busiest(counter: str) -> str:
    return f"topk(20, {sum_rate(counter + TOPIC, 'topic')})"


def _at_hubs(counter: str, by: str) -> str:
    """Return the summed rate of a counter that spokes export too, for the hubs alone."""
    return f"sum by ({by}) {only_ours(rate(counter), role='hub')}"


TOPICS: Final = Board(
    name="topics",
    title="Topics and gossip",
    text="Traffic by topic, delivery to subscribers, and the state of the gossip swarms.",
    variables={"topic": "broker_events_published_total"},
    rows={
        "Topics": [
            Panel(
                title="Published by topic",
                unit="cps",
                width=12,
                queries={"{{topic}}": _busiest("broker_events_originated_total")},
                text=PUBLISHED,
            ),
            Panel(
                title="Delivered by topic",
                unit="cps",
                width=12,
                queries={"{{topic}}": _busiest("broker_events_delivered_total")},
                text=DELIVERED,
            ),
            Panel(
                title="Duplicates dropped",
                unit="cps",
                queries=rate_by(f"broker_events_duplicates_total{TOPIC}", "carrier"),
            ),
            Panel(
                title="Bytes published by topic",
                unit="Bps",
                queries={
                    "{{topic}}": f"topk(20, max by (topic) ({rate(f'broker_topic_published_bytes_total{TOPIC}')}))"
                },
                text="At the hub that saw the most: in a cluster, each hub counts an event that it receives.",
            ),
            Panel(
                title="Topics without a label",
                queries={"{{instance}}": "broker_topics_unlabelled"},
                text="Topics that are counted together under the topic other. metrics.topic_labels sets the limit.",
            ),
            Panel(title="Events buffered", width=12, queries={"{{instance}}": "broker_ring_events"}),
            Panel(title="Bytes buffered", unit="bytes", width=12, queries={"{{instance}}": "broker_ring_bytes"}),
        ],
        "Subscribers": [
            Panel(
                title="Subscribers by carrier",
                stacked=True,
                queries=sum_by(f"broker_topic_subscribers{TOPIC}", "carrier"),
                text="Counted once per topic. gossip means that the hub sends the subscriber nothing by stream.",
            ),
            Panel(
                title="Delivery latency",
                unit="s",
                queries={f"p{percent}": quantile(percent / 100, rate(LATENCY)) for percent in (50, 99)},
                text="From publish to arrival at a subscriber. Sampled, and corrected for clock offsets.",
                empty=NO_REPORTS,
            ),
            Panel(
                title="Bytes received by subscribers",
                unit="Bps",
                stacked=True,
                queries=rate_by(f"broker_subscriber_received_bytes_total{TOPIC}", "carrier"),
            ),
            Panel(
                title="Gossip savings",
                unit="Bps",
                width=12,
                queries={"delivered by gossip": sum_rate(GOSSIP_BYTES), "sent by hubs": sum_rate(SWARM_BYTES)},
                text="Without gossip, the hubs would have sent all delivered bytes. The difference is the saving,"
                " which includes that of compression.",
            ),
            Panel(
                title="Saved by topic",
                unit="Bps",
                width=12,
                queries={
                    "{{topic}}": f"topk(20, {sum_rate(GOSSIP_BYTES, 'topic')} - {sum_rate(SWARM_BYTES, 'topic')})"
                },
                text="Below zero, gossip costs the hubs more than streams would. In a cluster, the cost includes the"
                " traffic between hubs.",
            ),
        ],
        "Gossip": [
            Panel(title="Topics by gossip", queries={"{{instance}}": only_ours("broker_swarms", role="hub")}),
            Panel(
                title="Members and neighbours",
                queries={
                    "{{instance}} members": "broker_swarm_members",
                    "{{instance}} neighbours": only_ours("broker_swarm_neighbours", role="hub"),
                },
            ),
            Panel(title="Carrier switches", queries={"to {{to}}": "sum by (to) (broker_carrier_switches_total)"}),
            Panel(
                title="Uplink used",
                unit="Bps",
                queries={
                    "{{instance}} sent": _at_hubs(SENT, "instance"),
                    "{{instance}} uplink ({{source}})": "broker_uplink_bytes_per_second",
                },
                text="What each hub sent over QUIC, and its estimate of its uplink. at_least is a lower bound: the"
                " uplink has not been full lately.",
            ),
            Panel(
                title="Copies sent for each event",
                queries={"copies": f"{_at_hubs(SENT, 'direction')} / on () ({sum_rate(PUBLISHED_BYTES)} > 10000)"},
                empty="too little traffic",
                text="The bytes that the hubs sent over QUIC, divided by those published on all topics, while that is"
                " over 10 kB a second. Gossip keeps it near 3, and streams near the number of subscribers.",
            ),
            Panel(
                title="Gossip bytes",
                unit="Bps",
                queries={
                    "{{direction}}": _at_hubs("broker_gossip_message_bytes_total", "direction"),
                    "saved by compression": sum_rate('broker_swarm_compression_saved_bytes_total{direction="out"}'),
                },
                text="All gossip messages of the hubs, including those that they forward. The saving counts each"
                " message once, however many neighbours get it.",
            ),
            Panel(
                title="Bad batches",
                unit="cps",
                bad=0.1,
                queries=rate_by("broker_swarm_bad_batches_total", "reason"),
                text="Rejected gossip batches. stale is harmless: the same batch arrived by two routes.",
            ),
            Panel(title="Repairs", unit="cps", queries=rate_by("broker_swarm_repairs_total", "direction")),
            Panel(
                title="Gossip overload",
                text="overrun: a process read gossip too slowly. left out: events that did not fit into the gossip"
                " queue. left behind: slow members that a publisher stopped waiting for. moved to stream: members that"
                " were late.",
                unit="cps",
                warn=0.001,
                queries={
                    "overrun": sum_rate("broker_swarm_lagged_total"),
                    "left out": sum_rate("broker_swarm_left_out_total"),
                    "left behind": sum_rate("broker_swarm_left_behind_total"),
                    "moved to stream": sum_rate("broker_swarm_demotions_total"),
                },
            ),
            Panel(
                title="Joins and neighbour changes",
                unit="cps",
                queries={
                    "joined by {{by}}": sum_rate("broker_swarm_joins_total", "by"),
                    "neighbours {{change}}": sum_rate("broker_gossip_neighbour_changes_total", "change"),
                },
            ),
            Panel(
                title="Gossip connections closed",
                unit="cps",
                queries={
                    "{{reason}}": sum_rate("broker_gossip_connections_ended_total", "reason"),
                    "dials failed": sum_rate("broker_gossip_dials_failed_total"),
                },
            ),
            Panel(title="The hubs' own verdicts", stacked=True, queries=sum_by("broker_swarm_sequences", "verdict")),
        ],
    },
)
