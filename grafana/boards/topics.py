"""The Grafana dashboard "Topics and gossip"."""

from __future__ import annotations

from typing import Final

from grafana.panel import Board, Panel

__all__ = ["TOPICS"]

PUBLISHED = "Each event counts once, at the hub that its publisher is connected to."
DELIVERED = (
    "Copies that hubs sent, plus events that subscribers report as received by gossip (reports take a few seconds). "
    "An event counts again if a hub resends it, or streams it to a subscriber that also gets it by gossip; "
    "broker_subscriber_received_events_total counts it once. The carrier label is the topic's carrier, not the "
    "subscriber's."
)
NO_REPORTS = "no subscriber has reported an event yet"
GOSSIP_BYTES = 'rate(broker_subscriber_received_bytes_total{topic=~"$topic",carrier="gossip"}[30s])'
SWARM_BYTES = 'rate(broker_topic_gossip_sent_bytes_total{topic=~"$topic"}[30s])'
LATENCY = 'sum by (le) (rate(broker_delivery_seconds_bucket{topic=~"$topic"}[30s]))'

TOPICS: Final = Board(
    uid="topics",
    title="Topics and gossip",
    text="Traffic by topic, delivery to subscribers, and the state of the gossip swarms.",
    variables={"topic": "broker_events_published_total"},
    rows={
        "Topics": [
            Panel(
                title="Published by topic",
                unit="cps",
                width=12,
                queries={
                    "{{topic}}": 'topk(20, sum by (topic) (rate(broker_events_originated_total{topic=~"$topic"}[30s])))'
                },
                text=PUBLISHED,
            ),
            Panel(
                title="Delivered by topic",
                unit="cps",
                width=12,
                queries={
                    "{{topic}}": 'topk(20, sum by (topic) (rate(broker_events_delivered_total{topic=~"$topic"}[30s])))'
                },
                text=DELIVERED,
            ),
            Panel(
                title="Duplicates dropped",
                unit="cps",
                queries={"{{carrier}}": "sum by (carrier) (rate(broker_events_duplicates_total[30s]))"},
            ),
            Panel(title="Events buffered", unit="none", queries={"{{instance}}": "broker_ring_events"}),
            Panel(title="Bytes buffered", unit="bytes", queries={"{{instance}}": "broker_ring_bytes"}),
        ],
        "Subscribers": [
            Panel(
                title="Subscribers by carrier",
                unit="none",
                stacked=True,
                queries={"{{carrier}}": 'sum by (carrier) (broker_topic_subscribers{topic=~"$topic"})'},
                text="Counted once per topic. gossip means that the hub sends the subscriber nothing by stream.",
            ),
            Panel(
                title="Delivery latency",
                unit="s",
                queries={"p50": f"histogram_quantile(0.5, {LATENCY})", "p99": f"histogram_quantile(0.99, {LATENCY})"},
                text="From publish to arrival at a subscriber. Sampled, and corrected for clock offsets.",
                empty=NO_REPORTS,
            ),
            Panel(
                title="Bytes received by subscribers",
                unit="Bps",
                stacked=True,
                queries={
                    "{{carrier}}": "sum by (carrier)"
                    ' (rate(broker_subscriber_received_bytes_total{topic=~"$topic"}[30s]))'
                },
            ),
            Panel(
                title="Gossip savings",
                unit="Bps",
                width=12,
                queries={"delivered by gossip": f"sum({GOSSIP_BYTES})", "sent by hubs": f"sum({SWARM_BYTES})"},
                text="Without gossip, the hubs would have sent all delivered bytes. The difference is the saving.",
            ),
            Panel(
                title="Saved by topic",
                unit="Bps",
                width=12,
                queries={"{{topic}}": f"topk(20, sum by (topic) ({GOSSIP_BYTES}) - sum by (topic) ({SWARM_BYTES}))"},
                text="Below zero, gossip costs the hubs more than streams would.",
            ),
        ],
        "Gossip": [
            Panel(title="Topics by gossip", unit="none", queries={"{{instance}}": 'broker_swarms{job="hub"}'}),
            Panel(
                title="Members and neighbours",
                unit="none",
                queries={
                    "{{instance}} members": "broker_swarm_members",
                    "{{instance}} neighbours": 'broker_swarm_neighbours{job="hub"}',
                },
            ),
            Panel(
                title="Carrier switches",
                unit="none",
                queries={"to {{to}}": "sum by (to) (broker_carrier_switches_total)"},
            ),
            Panel(
                title="Batches",
                unit="cps",
                queries={"{{direction}}": "sum by (direction) (rate(broker_swarm_batches_total[30s]))"},
            ),
            Panel(
                title="Gossip bytes",
                unit="Bps",
                queries={
                    "{{direction}}": 'sum by (direction) (rate(broker_gossip_message_bytes_total{job="hub"}[30s]))'
                },
                text="All gossip messages of the hubs, including those that they forward.",
            ),
            Panel(
                title="Bad batches",
                unit="cps",
                bad=0.1,
                queries={"{{reason}}": "sum by (reason) (rate(broker_swarm_bad_batches_total[30s]))"},
                text="Rejected gossip batches. stale is harmless: the same batch arrived by two routes.",
            ),
            Panel(
                title="Repairs",
                unit="cps",
                queries={"{{direction}}": "sum by (direction) (rate(broker_swarm_repairs_total[30s]))"},
            ),
            Panel(
                title="Gossip overload",
                text="overrun: a process read gossip too slowly. left out: events that did not fit into the gossip"
                " queue. left behind: slow members that a publisher stopped waiting for.",
                unit="cps",
                warn=0.001,
                queries={
                    "overrun": "sum(rate(broker_swarm_lagged_total[30s]))",
                    "left out": "sum(rate(broker_swarm_left_out_total[30s]))",
                    "left behind": "sum(rate(broker_swarm_left_behind_total[30s]))",
                },
            ),
            Panel(
                title="Gossip messages",
                unit="cps",
                queries={
                    "{{kind}} {{direction}}": "sum by (kind, direction)"
                    ' (rate(broker_gossip_messages_total{job="hub"}[30s]))'
                },
                text="Control messages are the gossip protocol's overhead; data messages carry the events.",
            ),
            Panel(
                title="Joins and neighbour changes",
                unit="cps",
                queries={
                    "joined by {{by}}": "sum by (by) (rate(broker_swarm_joins_total[30s]))",
                    "neighbours {{change}}": "sum by (change) (rate(broker_gossip_neighbour_changes_total[30s]))",
                },
            ),
            Panel(
                title="Gossip connections closed",
                unit="cps",
                queries={
                    "{{reason}}": "sum by (reason) (rate(broker_gossip_connections_ended_total[30s]))",
                    "dials failed": "sum(rate(broker_gossip_dials_failed_total[30s]))",
                },
            ),
            Panel(
                title="The hubs' own verdicts",
                unit="none",
                stacked=True,
                queries={"{{verdict}}": "sum by (verdict) (broker_swarm_sequences)"},
            ),
        ],
    },
)
