"""The Grafana dashboard "Overview". Every panel is fed by hubs alone."""

from __future__ import annotations

from functools import partial
from typing import Any, Final

from broker.monitoring.boards.panel import Board, Panel, column, table
from broker.monitoring.boards.queries import TOPIC, down, or_zero, quantile, rate, rate_by, sum_rate, total
from broker.monitoring.boards.topics import DELIVERED, GOSSIP_BYTES, LATENCY, NO_REPORTS, PUBLISHED, SWARM_BYTES
from broker.monitoring.site import MARKERS, firing_alerts, only_ours

__all__ = ["OVERVIEW"]

_stat = partial(Panel, kind="stat", width=4)

ORIGINATED: Final = f"broker_events_originated_total{TOPIC}"
DELIVERIES: Final = f"broker_events_delivered_total{TOPIC}"
DROPPED_BY_SUBSCRIBERS: Final = f"broker_subscriber_dropped_events_total{TOPIC}"
LOST_AT_SUBSCRIBERS: Final = f"broker_subscriber_lost_events_total{TOPIC}"
NO_BROADCAST: Final = "no hub reports a broadcast: an event on a topic with several subscribers"
ROOM: Final[dict[str, Any]] = {"unit": "percentunit", "minimum": 0.1}
ALERT_LABELS: Final = {
    "alertname": "Alert", "severity": "Severity", "instance": "Where",
    "topic": "Topic", "name": "Group", "operation": "Operation",
}  # fmt: skip


def _in_range(*counters: str, stored_by: str = "") -> str:
    return or_zero("round(" + " + ".join(f"sum({total(counter, stored_by)})" for counter in counters) + ")")


def _of_groups(expression: str) -> str:
    """Give an aggregate over consumer groups the value 0 if it has none, unless a failing store may be hiding them."""
    unknown = f"{rate('broker_store_errors_total')} > 0 unless on () broker_name_waiting"
    return f"({or_zero(expression)}) unless on () ({unknown})"


def _by_topic(counter: str) -> str:
    return f"sum by (topic) ({total(counter)})"


def _covered(statuses: str) -> str:
    return f'sum by (topic) (broker_coverage_subscribers{{topic=~"$topic",status=~"{statuses}"}})'


def _in_state(state: str) -> str:
    return f'sum by (topic) (broker_coverage_states{{topic=~"$topic",state="{state}"}})'


def _at_step(step: str) -> str:
    receivers = f'sum by (topic) (broker_coverage_steps{{topic=~"$topic",step="{step}"}})'
    return f"{receivers} or 0 * {_covered('received')}"  # a topic without a file has no steps


def _absent(status: str, labels: str) -> str:
    return f'max by ({labels}) (broker_coverage_absent_subscriber_seconds{{topic=~"$topic",status="{status}"}})'


def _of_hub(expression: str) -> str:
    return f"min by (job, instance) ({expression})"


MISSING: Final = _covered("behind|offline|missed")
FAILED: Final = f"max by (topic, spoke, node_id) (broker_coverage_failed_subscriber_seconds{TOPIC})"
NAMED: Final = f"max by (topic, spoke, node_id, status) (broker_coverage_missing_subscriber_seconds{TOPIC})"
GONE: Final = _absent("gone", "topic, spoke, node_id, status")
HOLDERS_DOWN: Final = (
    'count by (topic) (last_over_time(broker_coverage_subscribers{topic=~"$topic",status="received"}[1d])'
    f" and on (job, instance) {down('hub')})"
)
"""For each broadcast topic, the hubs that counted some of its subscribers and are down."""

BROADCASTS: Final = [
    table(
        column("Received by", _covered("received")),
        column("of", _covered("received|behind|offline|missed")),
        column("Missing", f"{MISSING} > 0 or ({MISSING} unless {HOLDERS_DOWN})", warn=1),
        column("For", f"max by (topic) (broker_coverage_missing_seconds{TOPIC})", "s"),
        column("Not named", f"{MISSING} - count by (topic) ({NAMED}) or {MISSING}"),
        column("Failed", _at_step("failed"), bad=1),
        column("Postponed", _at_step("postponed")),
        column("Gone", _in_state("gone"), warn=1),
        column("Shut down", _in_state("shut_down")),
        column("Late or unreported", _covered("late|unreported")),
        column("Hubs down", f"{HOLDERS_DOWN} or 0 * {MISSING}", bad=1),
        title="Who has the newest event",
        width=24,
        labels={"topic": "Topic"},
        sort_by="Missing",
        text="Missing: behind, offline or missed. Not named: missing, and left out of the list of missing subscribers."
        " Failed: missing, because their installer or download has failed."
        " Postponed: missing, because their installer waits for a better time."
        " Gone: not missing, but lost without a clean shutdown. Hubs down: their subscribers may be left out.",
        empty=NO_BROADCAST,
    ),
    table(
        column("For", FAILED, "s"),
        title="Failed devices",
        width=8,
        labels={"topic": "Topic", "spoke": "Spoke", "node_id": "NodeId"},
        sort_by="For",
        ascending=True,
        text="Devices whose installer or download has failed, and for how long they have been missing. A hub names up"
        " to 100. For the errors, open the console's Rollouts page, or run `broker receipts TICKET TOPIC` with an"
        " administrator's key.",
        empty="no hub names a device that has failed",
    ),
    table(
        column("For", f"topk(1, {NAMED}) by (node_id) or on (node_id) {GONE}", "s"),
        title="Missing subscribers",
        width=10,
        labels={"topic": "Topic", "spoke": "Spoke", "node_id": "NodeId", "status": "Status"},
        sort_by="For",
        ascending=True,
        text="Each device that is missing or gone, newest first. A hub names up to 100 of either kind.",
        empty="no hub names a missing subscriber",
    ),
    table(
        column("For", _absent("shut_down", "spoke, node_id"), "s"),
        title="Shut down cleanly",
        width=6,
        labels={"spoke": "Spoke", "node_id": "NodeId"},
        sort_by="For",
        ascending=True,
        text="Subscribers with a key that closed normally, newest first. A hub names up to 100.",
        empty="no hub names one",
    ),
]

HEALTH: Final = [
    table(
        column("Up", _of_hub(f"0 * {down('hub')} or {MARKERS['hub']} ^ 0"), "bool_yes_no", minimum=1),
        column("Spokes", "sum by (job, instance) (broker_spokes_connected)"),
        column("Connections free", _of_hub("1 - broker_connections / broker_connections_limit"), **ROOM),
        column("Store free", _of_hub("clamp_min(1 - broker_store_bytes / broker_store_limit_bytes, 0)"), **ROOM),
        title="Hubs",
        width=13,
        labels={"job": "Job", "instance": "Hub"},
        sort_by="Spokes",
        text="At limits.connections a hub refuses spokes. A full store deletes its oldest events.",
    ),
    table(
        column("Count", f"count by ({', '.join(ALERT_LABELS)}) ({firing_alerts()})", bad=1),
        title="Alerts firing",
        width=11,
        labels=ALERT_LABELS,
        sort_by="Count",
        empty="no alert is firing, or alerts.yml is not loaded",
    ),
    _stat(
        title="Targets down",
        width=8,
        bad=1,
        queries={"down": or_zero(f"count({down()})")},
        text="Hubs, spokes and relays that Prometheus cannot reach. With the recording rules, also those that left"
        " service discovery without a replacement.",
    ),
    _stat(title="Spokes connected", width=8, queries={"spokes": "sum(broker_spokes_connected)"}),
    _stat(
        title="Calls failed",
        width=8,
        queries={"failed": _in_range('broker_calls_total{code!~"OK|ABORTED"}')},
        text="Calls that ended with an error code in the time range. Those that the caller aborted do not count.",
    ),
]

DELIVERY: Final = [
    _stat(title="Published", queries={"events": _in_range(ORIGINATED)}, text=PUBLISHED),
    _stat(title="Delivered", queries={"deliveries": _in_range(DELIVERIES)}, text=DELIVERED),
    _stat(
        title="Events lost",
        width=6,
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
        width=6,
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
        queries={"age": _of_groups("max(broker_name_due_seconds)")},
        text="The longest time for which an event has been due. A postponed one is due from the end of its delay.",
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
        queries={"events": _in_range("broker_name_dead_total", stored_by="name")},
        text="Events that failed their last attempt in the time range.",
    ),
]

OVERVIEW: Final = Board(
    name="overview",
    title="Overview",
    text="Coverage of broadcasts, health, delivery of events, and waiting work.",
    variables={"topic": "broker_events_published_total"},
    rows={
        "Broadcasts": BROADCASTS,
        "Health": HEALTH,
        "Events in the time range": DELIVERY,
        "Consumer groups": WORK,
        "Traffic": [
            Panel(
                title="Events published",
                unit="cps",
                width=12,
                stacked=True,
                queries=rate_by(ORIGINATED, "instance", "carrier"),
                text=PUBLISHED,
            ),
            Panel(
                title="Deliveries",
                unit="cps",
                width=12,
                stacked=True,
                queries=rate_by(DELIVERIES, "instance", "carrier"),
                text=DELIVERED,
            ),
        ],
        "Lag": [
            Panel(
                title="Slow consumers",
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
