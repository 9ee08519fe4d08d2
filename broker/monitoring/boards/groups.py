"""The Grafana dashboard "Consumer groups and store"."""

from __future__ import annotations

from functools import partial
from typing import Final

from broker.monitoring.boards.panel import Board, Panel
from broker.monitoring.boards.queries import quantile, rate, rate_by, sum_rate

__all__ = ["GROUPS"]

GROUP: Final = '{name=~"$name"}'

_group_panel = partial(Panel, empty="there is no consumer group")


def _gauge(suffix: str, combine: str = "sum") -> str:
    return f"{combine} by (name) (broker_name_{suffix}{GROUP})"


def _rate(suffix: str) -> str:
    return sum_rate(f"broker_name_{suffix}_total{GROUP}", "name")


GROUPS: Final = Board(
    name="groups",
    title="Consumer groups and store",
    text="Backlog, throughput and failures of consumer groups, and the store of durable topics.",
    variables={"name": "broker_name_members"},
    rows={
        "Backlog": [
            _group_panel(
                title="Waiting by group",
                queries={"{{name}}": _gauge("waiting")},
                text="Events that are not yet assigned to a member (consumer lag).",
            ),
            _group_panel(
                title="Oldest event by group",
                unit="s",
                warn=300,
                queries={"{{name}}": _gauge("oldest_seconds", "max"), "{{name}} due": _gauge("due_seconds", "max")},
                text="The age of the oldest unacknowledged event. due leaves out the delays of postponed events.",
            ),
            _group_panel(
                title="Retention time used",
                unit="percentunit",
                warn=0.5,
                queries={"{{name}}": _gauge("aged_ratio", "max")},
                text="The age of the oldest unacknowledged event as a share of its topic's retention time."
                " At 100% the event is removed.",
            ),
        ],
        "Work": [
            _group_panel(
                title="Group throughput",
                unit="cps",
                queries={"{{name}} delivered": _rate("delivered"), "{{name}} acknowledged": _rate("acknowledged")},
                text="An event counts as delivered again at each retry.",
            ),
            _group_panel(
                title="Members and events in progress",
                queries={
                    "{{name}} members": _gauge("members"),
                    "{{name}} in progress": _gauge("out"),
                    "{{name}} awaiting retry": _gauge("failed"),
                },
            ),
            _group_panel(
                title="Retries, dead letters and losses",
                unit="cps",
                queries={
                    "{{name}} retried": _rate("retried"),
                    "{{name}} dead letters": _rate("dead"),
                    "{{name}} lost": _rate("lost"),
                },
                text="Lost events were removed, expired or damaged before the group acknowledged them.",
            ),
            _group_panel(
                title="Unhandled dead letters",
                width=12,
                warn=1,
                queries={"{{name}}": _gauge("dead_unhandled")},
                text="Stored dead letters that no consumer group has acknowledged.",
            ),
            _group_panel(
                title="Groups with unknown history",
                width=12,
                bad=1,
                queries={"{{name}}": _gauge("unknown", "max")},
                text="1 if the hub cannot tell whether the group has missed events.",
            ),
        ],
        "Store": [
            Panel(
                title="Stored bytes",
                unit="bytes",
                queries={"{{instance}}": "broker_store_bytes"},
                text="Hubs that share a Redis store each report the same store.",
            ),
            Panel(title="Commits", unit="cps", queries={"{{instance}}": rate("broker_store_commit_seconds_count")}),
            Panel(
                title="Commit duration",
                unit="s",
                warn=1,
                queries={
                    "{{instance}} p99": quantile(0.99, rate("broker_store_commit_seconds_bucket"), "instance"),
                    "{{instance}} running": "broker_store_commit_age_seconds",
                },
                text="running is the age of the commit in progress. It keeps growing if the store hangs.",
            ),
            Panel(
                title="Bytes awaiting commit",
                unit="bytes",
                queries={"{{instance}}": "broker_store_waiting_bytes"},
                text="Events that the hub has received and will acknowledge once they are stored.",
            ),
            Panel(
                title="Removed from the store",
                unit="cps",
                queries=rate_by("broker_store_removed_total", "why"),
                text="age and size: the topic's retention policy. expired: the event's ttl. room: evicted because the"
                " whole store was full. purged: deleted by an administrator.",
            ),
            Panel(
                title="Retained until acknowledged",
                unit="percentunit",
                queries={"{{instance}}": "broker_store_protected_bytes / broker_store_protected_limit_bytes"},
                text="How much of their share of the store the topics with until_acked use. From 90%, acknowledged"
                " events are deleted early. At 100%, their publishers wait.",
            ),
            Panel(
                title="Blocked publishers",
                width=12,
                unit="short",
                queries={"{{instance}}": "broker_store_blocked_publishers"},
                text="Connections whose events wait, unacknowledged, for workers to catch up or for the disk.",
            ),
            Panel(
                title="Store errors",
                width=12,
                unit="cps",
                bad=0.001,
                queries={
                    "{{instance}} failed": rate("broker_store_errors_total"),
                    "{{instance}} damaged": rate("broker_store_damaged_total"),
                    "{{instance}} tail dropped": rate("broker_store_tail_dropped_total"),
                },
                text="Commits and reads that failed, reads that found damaged or missing events, and commits that the"
                " hub could not keep for a lagging Redis replica.",
            ),
        ],
    },
)
