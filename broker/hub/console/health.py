"""What is wrong with a hub and since when, judged from its own metrics: no Prometheus is needed.

The rules are those of grafana/prometheus/alerts.yml that a hub can judge alone; a test keeps names, severities and
waits equal. Not here: when it is looked at, and who is told (watch.py).
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable
from itertools import pairwise
from typing import Any, Final, NamedTuple

from prometheus_client.core import Metric

__all__ = ["READING_INTERVAL", "RULES", "Health"]

READING_INTERVAL: Final = 10.0
"""Seconds between the readings that are kept."""
MAX_READINGS: Final = 60
WINDOW: Final = 180.0
"""Seconds over which counters are judged."""
RESOLVED_ALERT_RETENTION: Final = 86_400.0
"""Seconds for which an alert is shown after its end."""
MIN_BAD_CALLS: Final = 5
"""Failed or slow calls below which a share says nothing: a quiet hub is not in trouble for one mistyped call."""

Reading = dict[str, float]


class AlertRule(NamedTuple):
    """``judge`` gets the newest reading and what has grown in the window, and says what is wrong, or something false.
    That counts when it has lasted for ``wait`` seconds. ``page`` is where the console shows more."""

    name: str
    severity: str
    wait: float
    condition: Callable[[Reading, Reading], str | float]
    advice: str
    page: str = ""


RULES: Final = (
    AlertRule(
        "EventsLost", "page", 0,
        lambda _, grown: grown["lost"] and f"{grown['lost']:,.0f} events lost in three minutes",
        "They were gone before a subscriber read them. Make it faster, or raise topics.keep or topics.ring_events.",
        "spokes",
    ),
    AlertRule(
        "CallsFailing", "page", 30,
        lambda _, grown: grown["failed"] > max(MIN_BAD_CALLS, 0.05 * grown["calls"])
        and f"{grown['failed'] / grown['calls']:.0%} of the calls fail",
        "Call the operation that fails, and read its error. One that is not listed has lost its spoke.",
        "operations",
    ),
    AlertRule(
        "SlowConsumer", "warn", 30,
        lambda now, _: now["slow"] and f"subscribers do not keep up ({now['slow']:,.0f})",
        "They may hold publishers up, and lose events when the ring has gone round. Look who is behind.",
        "topics",
    ),
    AlertRule(
        "DeliveriesDropped", "warn", 0,
        lambda _, grown: grown["dropped"] and f"{grown['dropped']:,.0f} deliveries given up in three minutes",
        "A subscriber stayed behind until the hub no longer had its events. It has been told which.",
        "topics",
    ),
    AlertRule(
        "SubscribersMissEvents", "warn", 0,
        lambda _, grown: grown["missed"]
        and f"subscribers dropped or lost {grown['missed']:,.0f} events in three minutes",
        "A program reads too slowly under the policy drop_oldest, or a gap could not be repaired. See who drops.",
        "spokes",
    ),
    AlertRule(
        "GossipIneffective", "warn", 120,
        lambda now, _: now["ineffective"]
        and f"gossip serves nobody or saves nothing ({now['ineffective']:,.0f} topics)",
        "The log names the topics. Check that subscribers can reach each other, or use streams (topics.carriers).",
        "topics",
    ),
    AlertRule(
        "CallsSlow", "warn", 60,
        lambda _, grown: grown["slow_calls"] > max(MIN_BAD_CALLS, 0.01 * grown["calls"])
        and f"{grown['slow_calls']:,.0f} calls in three minutes took over a second",
        "If the hub's loop does not lag, the time is spent in the spoke that answers.",
        "operations",
    ),
    AlertRule(
        "LoopLag", "warn", 30,
        lambda _, grown: grown["late_turns"] > max(1, 0.01 * grown["turns"])
        and "the event loop comes over 250 ms late",
        "The hub has too little processor, or too many events for one process.",
        "topics",
    ),
    AlertRule(
        "SpokesStayOnRelay", "warn", 120,
        lambda now, _: now["relayed"] > now["spokes"] / 2 and "most spokes have no direct path",
        "All works, by a detour. Look whether the relay has TLS and an open UDP port.",
        "spokes",
    ),
    AlertRule(
        "ConnectionsRefused", "warn", 30,
        lambda _, grown: grown["refused"] > 0.2 * WINDOW
        and f"{grown['refused']:,.0f} connections refused in three minutes",
        "Somebody who is banned or not admitted keeps knocking. If it should get in, invite it.",
        "access",
    ),
    AlertRule(
        "ProtocolErrors", "warn", 0,
        lambda _, grown: grown["errors"] and f"peers broke the rules ({grown['errors']:,.0f} in three minutes)",
        "A bad message, or one beyond its scopes. Who was closed for it is among those who left.",
        "spokes",
    ),
    AlertRule(
        "HubMemory", "warn", 30,
        lambda now, _: now["memory"] > 2e9 and f"the hub holds {now['memory'] / 1e9:.1f} GB",
        "Lower topics.log_bytes_total, and look for spokes with long queues.",
        "spokes",
    ),
    AlertRule(
        "StoreFails", "page", 0,
        lambda _, grown: grown["store_errors"] and "the store fails",
        "While commits fail nothing kept is acknowledged. The log says why; give the disk room, and the hub goes on.",
    ),
    AlertRule(
        "StoreSlow", "warn", 0,
        lambda now, grown: (now["commit_age"] > 1 or grown["slow_commits"] > 0.01 * grown["commits"])
        and "commits take over a second",
        "Publishers wait for the disk. Look at who else uses it, or stop keeping the busiest topics (topics.keep).",
        "topics",
    ),
    AlertRule(
        "StoreFull", "warn", 0,
        lambda _, grown: grown["evicted"] and f"{grown['evicted']:,.0f} events removed early, for lack of room",
        "The hub has met store.bytes, store.free_bytes or topics.most_topics.",
        "topics",
    ),
    AlertRule(
        "ClockJumped", "warn", 0,
        lambda now, _: now["clock_jumped"] and "the hub's clock has jumped",
        "Set it right within a day and before a restart: then the hub believes it, and removes what seems too old.",
    ),
    AlertRule(
        "NameLoses", "page", 0,
        lambda _, grown: grown["name_lost"] > 0 and f"names lost {grown['name_lost']:,.0f} events in three minutes",
        "They were removed or expired before a member handled them. Add members, or raise topics.keep.",
        "topics",
    ),
    AlertRule(
        "NameNearLoss", "page", 0,
        lambda now, _: now["aged"] > 0.5 and f"a name's oldest event has used {now['aged']:.0%} of its time",
        "It will be removed unhandled. Add members, or raise topics.keep.",
        "topics",
    ),
    AlertRule(
        "NameUnattended", "warn", 300,
        lambda now, _: now["unattended"] and f"{now['unattended']:,.0f} events wait for names without a member",
        "Start their workers. A name that nobody needs any more is forgotten with “broker name”.",
        "topics",
    ),
    AlertRule(
        "DeadLetters", "warn", 0,
        lambda _, grown: grown["dead"] > 0 and f"{grown['dead']:,.0f} events given up after their last try",
        "Mend the handler, then have them tried again with “broker name”.",
        "topics",
    ),
)  # fmt: skip


class Health:
    """The readings of the last ten minutes, and the alerts that follow from them."""

    def __init__(self, collect: Callable[[], Iterable[Metric]], not_ready: Callable[[], str | None]) -> None:
        self._collect = collect
        ready = AlertRule("NotReady", "page", 0, lambda *_: not_ready() or "", "New spokes cannot get in; see /readyz.")
        self._rules = (ready, *RULES)
        self._readings: deque[Reading] = deque(maxlen=MAX_READINGS)
        self._families: dict[str, Metric] = {}
        self._pending_since: dict[str, float] = {}
        self._alerts: dict[str, dict[str, Any]] = {}

    def evaluate(self, now: float, time: float) -> dict[str, Any]:
        """Takes a reading. Returns ``alerts``, worst first, and ``figures``, each oldest first. ``time``: ``now`` in
        Unix seconds."""
        self._families = {family.name: family for family in self._collect()}
        reading = self._take_reading(now)
        before = [one for one in self._readings if one["at"] <= now - 1]
        if not self._readings or now >= self._readings[-1]["at"] + READING_INTERVAL:
            self._readings.append(reading)
        # From ahead of the window: what happened while the hub hung for longer is in it too.
        base = next((one for one in reversed(before) if one["at"] <= now - WINDOW), self._readings[0])
        grown = _increase(base, reading)
        for rule in self._rules:
            self._update_alert(rule, rule.condition(reading, grown), now, time)
        alerts = [one for one in self._alerts.values() if (one["until"] or time) > time - RESOLVED_ALERT_RETENTION]
        alerts.sort(key=lambda one: (one["until"] is not None, one["severity"] != "page", one["since"]))
        return {"alerts": alerts, "figures": _figures([*before, reading])}

    def sum_by(self, label: str, name: str, suffix: str = "") -> dict[str, float]:
        """The sums of a metric by the values of one label, as of the last reading."""
        sums: dict[str, float] = {}
        for sample in self._families[name].samples if name in self._families else ():
            if sample.name.endswith(suffix):
                value = sample.labels.get(label, "")
                sums[value] = sums.get(value, 0) + sample.value
        return sums

    def failures(self) -> dict[str, float]:
        """Calls that have failed, by operation."""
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
            told = {key: getattr(rule, key) for key in ("name", "severity", "advice", "page")}
            self._alerts[rule.name] = {**told, "summary": summary, "since": round(time - lasted), "until": None}


def _increase(before: Reading, after: Reading) -> Reading:
    return {key: value - before[key] for key, value in after.items()}


def _figures(readings: list[Reading]) -> dict[str, list[float]]:
    steps = [_increase(*pair) for pair in pairwise(readings)]
    rates = {"published": "at", "delivered": "at", "calls": "at", "lag": "turns"}
    return {
        **{key: [one[key] for one in readings] for key in ("spokes", "memory")},
        **{key: [round(one[key] / (one[per] or 1), 4) for one in steps] or [0] for key, per in rates.items()},
    }
