"""Evaluates alerts from the hub's own metrics, so that the console can show them without Prometheus.

The rules are those of grafana/prometheus/alerts.yml that need only one hub's metrics. A test keeps their names,
severities and waiting times equal. watch.py decides when to evaluate them, and sends the result to the console.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable
from itertools import pairwise
from typing import Any, Final, NamedTuple

from prometheus_client.core import Metric

__all__ = ["READING_INTERVAL", "RULES", "Health"]

READING_INTERVAL: Final = 10.0
"""Seconds between two stored readings of the hub's metrics."""
MAX_READINGS: Final = 60
WINDOW: Final = 180.0
"""Seconds over which the console's alert rules measure the increase of a counter."""
RESOLVED_ALERT_RETENTION: Final = 86_400.0
"""Seconds for which the console still shows an alert after it has resolved."""
MIN_BAD_CALLS: Final = 5
"""The number of failed or slow calls up to which the console raises no alert, so that one mistyped call on a quiet hub
is ignored."""

Reading = dict[str, float]


class AlertRule(NamedTuple):
    """The definition of one alert that the console can show.

    ``condition`` receives the newest reading and each counter's increase over the window. It returns a summary of the
    problem, or a false value if there is none. The alert fires once the problem has lasted for ``wait`` seconds.
    ``page`` is the console page that has details.
    """

    name: str
    severity: str
    wait: float
    condition: Callable[[Reading, Reading], str | float]
    advice: str
    page: str = ""


def _count(value: float, noun: str) -> str:
    """Format a rounded count with thousands separators and its noun: "1 event", "13,983 events"."""
    return f"{value:,.0f} {noun}{'' if round(value) == 1 else 's'}"


RULES: Final = (
    AlertRule(
        "EventsLost", "page", 0,
        lambda _, increase: increase["lost"] and f"{_count(increase['lost'], 'event')} lost in the last 3 minutes",
        "The hub removed them before a subscriber read them. Make the subscriber faster, or raise topics.retention or "
        "topics.ring_events.",
        "spokes",
    ),
    AlertRule(
        "CallsFailing", "page", 30,
        lambda _, increase: increase["failed"] > max(MIN_BAD_CALLS, 0.05 * increase["calls"])
        and f"{increase['failed'] / increase['calls']:.0%} of calls are failing",
        "Call the failing operation to see its error. If it is not listed, its spoke has disconnected.",
        "operations",
    ),
    AlertRule(
        "SlowConsumer", "warn", 30,
        lambda now, _: now["slow"] and f"subscribers are lagging ({now['slow']:,.0f})",
        "They can delay publishers, and lose events that leave the hub's buffer. Check which ones are behind.",
        "topics",
    ),
    AlertRule(
        "DeliveriesDropped", "warn", 0,
        lambda _, increase: increase["dropped"]
        and f"{increase['dropped']:,.0f} deliveries dropped in the last 3 minutes",
        "A subscriber lagged until the hub no longer had its events. It has been told which ones it lost.",
        "topics",
    ),
    AlertRule(
        "SubscribersMissEvents", "warn", 0,
        lambda _, increase: increase["missed"]
        and f"subscribers dropped or lost {_count(increase['missed'], 'event')} in the last 3 minutes",
        "A program reads too slowly under the policy drop_oldest, or a gap could not be repaired.",
        "spokes",
    ),
    AlertRule(
        "GossipIneffective", "warn", 120,
        lambda now, _: now["ineffective"]
        and f"gossip saves no bandwidth ({_count(now['ineffective'], 'topic')})",
        "The log names the topics. Check that subscribers can reach each other, or use streams (topics.carriers).",
        "topics",
    ),
    AlertRule(
        "CallsSlow", "warn", 60,
        lambda _, increase: increase["slow_calls"] > max(MIN_BAD_CALLS, 0.01 * increase["calls"])
        and f"{_count(increase['slow_calls'], 'call')} took over a second in the last 3 minutes",
        "If the hub's event loop is not lagging, the time is spent in the spoke that handles the calls.",
        "operations",
    ),
    AlertRule(
        "LoopLag", "warn", 30,
        lambda _, increase: increase["late_turns"] > max(1, 0.01 * increase["turns"])
        and "the event loop lags by over 250 ms",
        "The hub has too little CPU, or too many events for one process.",
        "topics",
    ),
    AlertRule(
        "SpokesStayOnRelay", "warn", 120,
        lambda now, _: now["relayed"] > now["spokes"] / 2 and "most spokes have no direct path",
        "Their traffic takes a detour through the relay. Check that the relay has TLS and an open UDP port.",
        "spokes",
    ),
    AlertRule(
        "ConnectionsRefused", "warn", 30,
        lambda _, increase: increase["refused"] > 0.2 * WINDOW
        and f"{_count(increase['refused'], 'connection')} refused in the last 3 minutes",
        "A peer that is banned or not admitted keeps trying to connect. If it should have access, invite it.",
        "access",
    ),
    AlertRule(
        "ProtocolErrors", "warn", 0,
        lambda _, increase: increase["errors"]
        and f"peers violated the protocol ({increase['errors']:,.0f} in the last 3 minutes)",
        "A peer sent a message that is invalid or outside its scopes. Check the recent disconnects.",
        "spokes",
    ),
    AlertRule(
        "HubMemory", "warn", 30,
        lambda now, _: now["memory"] > 2e9 and f"the hub uses {now['memory'] / 1e9:.1f} GB of memory",
        "Lower topics.log_bytes_total, and look for spokes with long queues.",
        "spokes",
    ),
    AlertRule(
        "StoreFails", "page", 0,
        lambda _, increase: increase["store_errors"] and "the store reports errors",
        "While commits fail, no event of a durable topic is acknowledged. The log gives the cause. If the disk is "
        "full, free some space; the hub then recovers by itself.",
    ),
    AlertRule(
        "StoreSlow", "warn", 0,
        lambda now, increase: (now["commit_age"] > 1 or increase["slow_commits"] > 0.01 * increase["commits"])
        and "store commits take over a second",
        "Publishers wait for the disk. Check what else uses it, or stop storing the busiest topics (topics.retention).",
        "topics",
    ),
    AlertRule(
        "StoreFull", "warn", 0,
        lambda _, increase: increase["evicted"] and f"{_count(increase['evicted'], 'stored event')} evicted early",
        "The hub has reached store.bytes, store.free_bytes or topics.max_topics.",
        "topics",
    ),
    AlertRule(
        "ClockJumped", "warn", 0,
        lambda now, _: now["clock_jumped"] and "the hub's clock has jumped",
        "If it is wrong, correct it within a day and before a restart. Otherwise the hub trusts it, and deletes "
        "events that appear too old.",
    ),
    AlertRule(
        "NameLoses", "page", 0,
        lambda _, increase: increase["name_lost"] > 0
        and f"consumer groups lost {_count(increase['name_lost'], 'event')} in the last 3 minutes",
        "They were removed or expired before a member acknowledged them. Add members, or raise topics.retention.",
        "topics",
    ),
    AlertRule(
        "NameNearLoss", "page", 0,
        lambda now, _: now["aged"] > 0.5
        and f"a consumer group's oldest event has used {now['aged']:.0%} of its retention time",
        "The event may be removed before it is processed. Add members, or raise topics.retention.",
        "topics",
    ),
    AlertRule(
        "NameUnattended", "warn", 300,
        lambda now, _: now["unattended"]
        and f"{_count(now['unattended'], 'event')} waiting for consumer groups that have no member",
        "Start their workers, or delete groups that are no longer needed with “broker group --forget”.",
        "topics",
    ),
    AlertRule(
        "DeadLetters", "warn", 0,
        lambda _, increase: increase["dead"] > 0 and f"{_count(increase['dead'], 'event')} moved to the dead letters",
        "They failed their last attempt. Fix the handler, then redeliver them with “broker group --retry-dead”.",
        "topics",
    ),
)  # fmt: skip


class Health:
    """Stores ten minutes of readings of the hub's metrics, and tracks the alerts that result from them."""

    def __init__(self, collect: Callable[[], Iterable[Metric]], not_ready: Callable[[], str | None]) -> None:
        self._collect = collect
        ready = AlertRule("NotReady", "page", 0, lambda *_: not_ready() or "", "Spokes cannot connect; see /readyz.")
        self._rules = (ready, *RULES)
        self._readings: deque[Reading] = deque(maxlen=MAX_READINGS)
        self._families: dict[str, Metric] = {}
        self._pending_since: dict[str, float] = {}
        self._alerts: dict[str, dict[str, Any]] = {}

    def evaluate(self, now: float, time: float) -> dict[str, Any]:
        """Read the hub's metrics, and update the console's alerts from them.

        Args:
            now: The monotonic time in seconds.
            time: The same moment in Unix seconds.

        Returns:
            ``alerts``, most severe first, and ``figures``: the time series for the console's graphs, oldest value
            first.
        """
        self._families = {family.name: family for family in self._collect()}
        reading = self._take_reading(now)
        before = [one for one in self._readings if one["at"] <= now - 1]
        if not self._readings or now >= self._readings[-1]["at"] + READING_INTERVAL:
            self._readings.append(reading)
        # Compare with a reading from before the window, so that nothing is missed if the hub stalled for longer than
        # it.
        base = next((one for one in reversed(before) if one["at"] <= now - WINDOW), self._readings[0])
        increase = _increase(base, reading)
        for rule in self._rules:
            self._update_alert(rule, rule.condition(reading, increase), now, time)
        alerts = [one for one in self._alerts.values() if (one["until"] or time) > time - RESOLVED_ALERT_RETENTION]
        alerts.sort(key=lambda one: (one["until"] is not None, one["severity"] != "page", one["since"]))
        return {"alerts": alerts, "figures": _figures([*before, reading])}

    def sum_by(self, label: str, name: str, suffix: str = "") -> dict[str, float]:
        """Sum the samples of metric ``name`` whose names end with ``suffix``, grouped by ``label``, as of the last
        reading."""
        sums: dict[str, float] = {}
        for sample in self._families[name].samples if name in self._families else ():
            if sample.name.endswith(suffix):
                value = sample.labels.get(label, "")
                sums[value] = sums.get(value, 0) + sample.value
        return sums

    def failures(self) -> dict[str, float]:
        """Return the total number of failed calls by operation. Calls that the caller aborted do not count."""
        sums: dict[str, float] = {}
        for _, labels, count, *_ in self._families["broker_calls"].samples:
            failed = labels["code"] not in ("OK", "ABORTED")
            sums[labels["operation"]] = sums.get(labels["operation"], 0) + count * failed
        return sums

    def _take_reading(self, now: float) -> Reading:
        def total(name: str, suffix: str = "") -> float:
            return self.sum_by("", name, suffix).get("", 0)

        def above(name: str, edge: str) -> float:
            buckets = self.sum_by("le", name)
            return buckets["+Inf"] - buckets[edge] if buckets else 0

        members, waiting = self.sum_by("name", "broker_name_members"), self.sum_by("name", "broker_name_waiting")
        return {
            "at": now,
            **{what: total(f"broker_events_{what}") for what in ("published", "delivered", "lost", "dropped")},
            "missed": total("broker_subscriber_dropped_events") + total("broker_subscriber_lost_events"),
            "ineffective": total("broker_gossip_ineffective"),
            "spokes": total("broker_spokes_connected"),
            "relayed": self.sum_by("path", "broker_spokes_connected")["relay"],
            "slow": total("broker_slow_consumers"),
            "calls": total("broker_calls"),
            "failed": sum(self.failures().values()),
            "slow_calls": above("broker_call_seconds", "1.0"),
            "turns": total("broker_loop_lag_seconds", "_count"),
            "lag": total("broker_loop_lag_seconds", "_sum"),
            "late_turns": above("broker_loop_lag_seconds", "0.25"),
            "refused": total("broker_refused"),
            "errors": total("broker_protocol_errors"),
            "memory": total("process_resident_memory_bytes"),
            "store_errors": total("broker_store_errors") + total("broker_store_damaged"),
            "commit_age": total("broker_store_commit_age_seconds"),
            "commits": total("broker_store_commit_seconds", "_count"),
            "slow_commits": above("broker_store_commit_seconds", "1.0"),
            "evicted": self.sum_by("why", "broker_store_removed").get("room", 0),
            "clock_jumped": total("broker_store_clock_jumped"),
            "name_lost": total("broker_name_lost"),
            "dead": total("broker_name_dead"),
            "aged": max(self.sum_by("name", "broker_name_aged_ratio").values(), default=0),
            "unattended": sum(count for name, count in waiting.items() if not members[name]),
        }

    def _update_alert(self, rule: AlertRule, summary: str | float, now: float, time: float) -> None:
        alert = self._alerts.get(rule.name)
        if not summary:
            self._pending_since.pop(rule.name, None)
            if alert is not None:
                alert["until"] = alert["until"] or round(time)
        elif alert is not None and alert["until"] is None:
            alert["summary"] = summary
        elif (lasted := now - self._pending_since.setdefault(rule.name, now)) >= rule.wait:
            fields = {key: getattr(rule, key) for key in ("name", "severity", "advice", "page")}
            self._alerts[rule.name] = {**fields, "summary": summary, "since": round(time - lasted), "until": None}


def _increase(before: Reading, after: Reading) -> Reading:
    return {key: value - before[key] for key, value in after.items()}


def _figures(readings: list[Reading]) -> dict[str, list[float]]:
    steps = [_increase(*pair) for pair in pairwise(readings)]
    rates = {"published": "at", "delivered": "at", "calls": "at", "lag": "turns"}
    return {
        **{key: [one[key] for one in readings] for key in ("spokes", "memory")},
        **{key: [round(one[key] / (one[per] or 1), 4) for one in steps] or [0] for key, per in rates.items()},
    }
