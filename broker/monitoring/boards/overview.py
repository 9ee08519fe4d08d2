"""The Grafana dashboard "Overview". Every panel is fed by hubs alone, so no installation has an empty one."""

from __future__ import annotations

from functools import partial
from typing import Final

from broker.monitoring.boards.panel import Board, Panel
from broker.monitoring.boards.queries import HUBS, TOPIC, count_down, or_zero, quantile, rate, sum_rate, total
from broker.monitoring.boards.topics import DELIVERED, GOSSIP_BYTES, LATENCY, NO_REPORTS, PUBLISHED, SWARM_BYTES
from broker.monitoring.site import MARKERS, firing_alerts, only_ours

__all__ = ["OVERVIEW"]

_stat = partial(Panel, kind="stat", unit="none", width=4)

ORIGINATED: Final = f"broker_events_originated_total{TOPIC}"
DELIVERIES: Final = f"broker_events_delivered_total{TOPIC}"
DROPPED_BY_SUBSCRIBERS: Final = f"broker_subscriber_dropped_events_total{TOPIC}"
LOST_AT_SUBSCRIBERS: Final = f"broker_subscriber_lost_events_total{TOPIC}"


def _in_range(*counters: str) -> str:
    return or_zero("round(" + " + ".join(f"sum({total(counter)})" for counter in counters) + ")")


def _of_groups(expression: str) -> str:
    """Give an aggregate over consumer groups the value 0 if it has none, unless a failing store may be hiding them."""
    unknown = f"{rate('broker_store_errors_total')} > 0 unless on () broker_name_waiting"
    return f"({or_zero(expression)}) unless on () ({unknown})"


def _by_topic(counter: str) -> str:
    return f"sum by (topic) ({total(counter)})"


HEALTH: Final = [
    _stat(
        title="Hubs up",
        minimum=1,
        queries={"up": f"{HUBS} or 0 * count(last_over_time({MARKERS['hub']}[1d]))"},
        text="Hubs whose last scrape succeeded. A hub is recognised by its metrics, whatever its job is called.",
    ),
    _stat(
        title="Hubs down",
        bad=1,
        queries={"down": count_down("hub")},
        text="Hubs that Prometheus cannot reach. With the recording rules, also those that left service discovery"
        " without a replacement.",
    ),
    _stat(
        title="Targets down",
        bad=1,
        queries={"down": count_down()},
        text="Hubs, spokes and relays that Prometheus cannot reach. With the recording rules, also those that left"
        " service discovery without a replacement.",
    ),
    _stat(
        title="Alerts firing",
        bad=1,
        queries={"alerts": or_zero(f"count({firing_alerts()})")},
        text="The broker's own alerts. Always 0 if this Prometheus has not loaded alerts.yml.",
    ),
    _stat(title="Spokes connected", queries={"spokes": "sum(broker_spokes_connected)"}),
    _stat(
        title="Calls failed",
        queries={"failed": _in_range('broker_calls_total{code!~"OK|ABORTED"}')},
        text="Calls that ended with an error code in the time range. Those that the caller aborted do not count.",
    ),
]

DELIVERY: Final = [
    _stat(title="Published", width=3, queries={"events": _in_range(ORIGINATED)}, text=PUBLISHED),
    _stat(title="Delivered", width=3, queries={"deliveries": _in_range(DELIVERIES)}, text=DELIVERED),
    _stat(
        title="Deliveries per event",
        width=3,
        queries={"mean": or_zero(f"sum({total(DELIVERIES)}) / (sum({total(ORIGINATED)}) > 0)")},
        text="For one topic that reached everybody, this equals the number of subscribers.",
    ),
    _stat(
        title="Subscribers",
        width=3,
        queries={"subscribers": or_zero(f"sum(broker_topic_subscribers{TOPIC})")},
        text="Subscribers that are connected now, counted once per topic. A subscription to a pattern counts once for"
        " each topic that it matches, so choose one topic to compare this with the deliveries per event.",
    ),
    _stat(
        title="Events lost",
        bad=1,
        queries={
            "at hubs": _in_range(f"broker_events_lost_total{TOPIC}"),
            "at subscribers": _in_range(LOST_AT_SUBSCRIBERS, DROPPED_BY_SUBSCRIBERS),
        },
        text="At hubs: deliveries that failed because the hub no longer had the event. At subscribers: events that"
        " they report as lost or as dropped unread. An event that a hub lost usually appears in both.",
    ),
    _stat(
        title="Latency",
        unit="s",
        queries={f"p{percent}": quantile(percent / 100, total(LATENCY)) for percent in (50, 99)},
        text="From publish to arrival at a subscriber, as subscribers report it. Estimated from histogram buckets.",
        empty=NO_REPORTS,
    ),
    _stat(
        title="Saved by gossip",
        unit="bytes",
        queries={"saved": or_zero(f"sum(({_by_topic(GOSSIP_BYTES)} > 0) - {_by_topic(SWARM_BYTES)})")},
        text="The bytes that subscribers received by gossip, less those that hubs sent into these topics' swarms. Below"
        " zero, gossip cost the hubs more than streams would have. Topics that only hubs exchange are left out.",
    ),
]

WORK: Final = [
    _stat(
        title="Events waiting",
        queries={"waiting": _of_groups("sum(broker_name_waiting)")},
        text="Events of consumer groups that are not yet assigned to a member.",
    ),
    _stat(
        title="Events in progress",
        queries={"in progress": _of_groups("sum(broker_name_out)")},
        text="Events that members of consumer groups have received and not yet acknowledged.",
    ),
    _stat(
        title="Oldest event",
        unit="s",
        warn=300,
        queries={"age": _of_groups("max(broker_name_oldest_seconds)")},
        text="The age of the oldest event that a consumer group has not acknowledged.",
    ),
    _stat(
        title="Groups without members",
        warn=1,
        queries={"groups": _of_groups("count(broker_name_waiting > 0 and broker_name_members == 0)")},
        text="Consumer groups that have waiting events and no connected member.",
    ),
    _stat(
        title="Acknowledged",
        queries={"events": _in_range("broker_name_acknowledged_total")},
        text="Events that consumer groups finished in the time range.",
    ),
    _stat(
        title="Dead letters",
        warn=1,
        queries={"events": _in_range("broker_name_dead_total")},
        text="Events that failed their last attempt in the time range.",
    ),
]

OVERVIEW: Final = Board(
    name="overview",
    title="Overview",
    text="Health, delivery of events, and waiting work.",
    variables={"topic": "broker_events_published_total"},
    rows={
        "Health": HEALTH,
        "Events in the time range": DELIVERY,
        "Consumer groups": WORK,
        "Traffic": [
            Panel(
                title="Events published",
                unit="cps",
                width=12,
                stacked=True,
                queries={"{{instance}} {{carrier}}": sum_rate(ORIGINATED, "instance, carrier")},
                text=PUBLISHED,
            ),
            Panel(
                title="Deliveries",
                unit="cps",
                width=12,
                stacked=True,
                queries={"{{instance}} {{carrier}}": sum_rate(DELIVERIES, "instance, carrier")},
                text=DELIVERED,
            ),
        ],
        "Lag": [
            Panel(
                title="Slow consumers",
                unit="none",
                warn=1,
                queries={"{{instance}}": "broker_slow_consumers"},
                text="Lagging subscribers, which a hub serves from its buffer instead of live.",
            ),
            Panel(title="Queued bytes", unit="bytes", queries={"{{instance}}": "broker_queue_bytes"}),
            Panel(
                title="Loop lag, 99th percentile",
                unit="s",
                warn=0.1,
                bad=0.25,
                queries={
                    "{{instance}}": quantile(
                        0.99, only_ours(rate("broker_loop_lag_seconds_bucket"), role="hub"), "instance"
                    )
                },
            ),
        ],
        "Losses and repairs": [
            Panel(
                title="Deliveries dropped and lost",
                unit="cps",
                width=12,
                bad=0.001,
                queries={
                    "dropped": sum_rate(f"broker_events_dropped_total{TOPIC}"),
                    "lost": sum_rate(f"broker_events_lost_total{TOPIC}"),
                    "dropped by subscribers": sum_rate(DROPPED_BY_SUBSCRIBERS),
                    "lost at subscribers": sum_rate(LOST_AT_SUBSCRIBERS),
                },
                text="As counted by hubs, and as reported by subscribers. A lost event usually appears in both.",
            ),
            Panel(
                title="Repaired",
                unit="cps",
                width=12,
                queries={"repaired": sum_rate(f"broker_events_repaired_total{TOPIC}")},
                text="Deliveries that were not live: repairs of gaps, catch-up after a reconnect or lag, and replays.",
            ),
        ],
    },
)
