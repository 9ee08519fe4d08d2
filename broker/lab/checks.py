"""The table of checks that a testbed must pass before a fault is injected, and after it is undone.

Each check is a PromQL query with one series for each thing that is wrong. Most have the form "those that should, unless
they do", so that a missing series is a finding. What a node should do follows from the metrics of its workload
(observer.py). chaos.py repeats the checks until they pass. The queries have these placeholders:

* ``$before``: the time just before the fault.
* ``$mark``: the time at which every process had been scraped again. Only progress since then counts.
* ``$lately``: a few seconds ago. What has worked since then counts as working.
* ``$hubs``, ``$spokes``: how many of each the testbed has, without the user's services.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Mapping
from string import Template
from typing import Final, NamedTuple

from broker.lab.node import GROUP
from broker.lab.scenario import GUEST, Scenario

__all__ = ["ALL_SCRAPED", "Check", "Finding", "findings", "not_checked", "query"]


class Check(NamedTuple):
    """A query for what is wrong, and the text for each of its series.

    The text can use the series' labels, its node as ``who``, its value as ``n``, and ``s`` for a plural.

    Attributes:
        vital: The nodes for which a finding fails even a user's scenario that is not strict, as a regular expression.
        applies: Returns whether a scenario has this check.
        is_final: Waiting cannot cure a finding.
    """

    text: str
    query: str
    vital: str | None = None
    applies: Callable[[Scenario], bool] = lambda _: True
    is_final: bool = False


class Finding(NamedTuple):
    """One thing that a check found. It is a warning unless ``fails``."""

    check: Check
    text: str
    is_guest: bool
    fails: bool


def _growth(metric: str, since: str) -> str:
    """Return a query for the growth of a metric. A new series, or one of a restarted process, counts from 0."""
    return f"({metric} - ({metric} @ {since} unless on (instance) {RESTARTED.format(since)} or 0 * {metric}))"


def _loss(text: str, query: str, vital: str | None = "observer", verdict: str = "whole") -> Check:
    return Check(text, f"{query} > 0", vital, lambda scenario: scenario.verdict == verdict, is_final=True)


RESTARTED: Final = "process_start_time_seconds != process_start_time_seconds @ {}"
UP: Final = 'up{job=~"hub|spoke|observer"}'
FRESH: Final = f"({UP} == 1 and timestamp({UP}) > $mark)"
HUBS: Final = '(up{job="hub"} == 1)'
OBSERVER: Final = '(up{node="observer"} == 1)'
PUBLISHED = "broker_lab_published_sequence"
READ = "broker_lab_read_sequence"
PUBLISHERS, CALLERS = (f'(broker_lab_rate{{load="{load}"}} >= 0.05)' for load in ("events", "calls"))
"""The nodes that publish, or call, often enough for a check to wait for the next time."""
TOPICS: Final = f'max by (topic, epoch) ({PUBLISHED}{{topic=~"lab[.].*"}} and on (instance) {PUBLISHERS})'
WORKERS: Final = f'(broker_lab_subscribed{{group!=""}} and on (topic) {TOPICS})'
"""The members of the consumer group, if somebody publishes jobs."""
SKIPPED: Final = f"sum by (node, instance, topic) {_growth('broker_lab_skipped_total', '$before')}"
LOST: Final = _growth("broker_spoke_events_lost_total", "$before")
DROPPED: Final = _growth("broker_spoke_events_dropped_total", "$before")
UNKNOWN: Final = _growth('broker_subscription_sequences{verdict="unknown"}', "$before")
RECEIVED, RAISED = (f'broker_spoke_{name}_total{{node="guest"}}' for name in ("events_received", "handler_errors"))
BACKLOG: Final = 'broker_spoke_listener_backlog{node="guest"}'

ALL_SCRAPED: Final = Check(
    "Prometheus cannot scrape {n} of the testbed's processes",
    f'$hubs + $spokes - (count({FRESH} unless up{{node="guest"}}) or vector(0)) > 0',
    vital=".*",
)
CHECKS: Final = (
    ALL_SCRAPED,
    Check(
        "{who} is down",
        f'({UP} @ $before == 1 or up{{node="guest"}} or {UP} and on () ({ALL_SCRAPED.query})) unless {FRESH}',
    ),
    Check("{who} is down", f'{UP} == 0 unless up{{node="guest"}}', vital=".*"),
    # Links and stores.
    Check(
        "{who} is not connected to a hub",
        '(up{job=~"spoke|observer", node!="guest"} == 1 or broker_spoke_connected or broker_spoke_connected @ $before) '
        f"and {UP} == 1 unless broker_spoke_connected == 1",
        vital="(?!guest).*",
    ),
    Check(
        "{who} is not connected to a hub",
        'absent(up{node="guest"}) or up{node="guest"} unless broker_spoke_connected == 1',
        vital=".*",
        applies=lambda scenario: scenario.targets_guest,
    ),
    Check("{who} is not ready; see its /readyz", f"broker_spoke_ready < broker_spoke_connected and {UP}"),
    Check(
        "the hubs count only {n} spoke{s}",
        'sum(broker_spokes_connected{transport!~"websocket|http"}) < $spokes',
        vital=".*",
    ),
    Check(
        "the hub has a direct path to only {n} spoke{s}",
        'sum(broker_spokes_connected{path="direct"}) < $spokes',
        vital=".*",
        applies=lambda scenario: scenario.nat,
    ),
    Check(
        "{who} is not linked to every other hub",
        f'{HUBS} unless on (instance) broker_cluster_members{{state="connected"}} >= $hubs',
    ),
    Check(
        "the store of {who} is failing",
        f"{HUBS} unless (changes(broker_store_errors_total[6s]) == 0 and broker_store_commit_age_seconds < 2 "
        "unless broker_cluster_lease_held == 0)",
    ),
    # Every subscriber reads past the event that each publisher had reached at the mark.
    Check(
        "{who} has stopped publishing",
        f"{PUBLISHERS} unless on (instance) min by (instance) {_growth(PUBLISHED, '$mark')} > 0",
    ),
    Check(
        "{who} lacks {n} event{s} of {topic}",
        f"{PUBLISHED} - on (topic, epoch) group_right () "
        f"({READ} <= on (topic, epoch) group_left {PUBLISHED} @ $mark) > 0",
        vital="observer",
    ),
    Check(
        "{who} has read no event of {topic}",
        f'broker_lab_subscribed{{group=""}} and on (topic) {TOPICS} '
        f"unless on (instance, topic) ({READ} and on (topic, epoch) {PUBLISHED}) "
        f'or ({TOPICS} unless on (topic, epoch) {READ}{{node="observer"}}) '
        f"* on () group_left (node, instance) {OBSERVER}",
        vital="observer",
    ),
    Check(
        "{who} has stopped receiving events",
        f"({OBSERVER} and on () {PUBLISHERS} or changes({RECEIVED}[10s] @ $before) > 2) "
        f"unless {_growth('broker_spoke_events_received_total', '$mark')} > 0",
        vital="observer",
    ),
    Check(
        "{who} has open gaps in {n} sequence{s}",
        f'broker_subscription_sequences{{verdict="pending"}} > 0 and on (instance) {UP}',
        vital="observer",
    ),
    Check(
        "{spoke} has lacked an event of {topic} for {n} s (receipt status: {status})",
        "broker_coverage_missing_subscriber_seconds < time() - $before "
        'unless on (spoke) broker_lab_rate{node!="guest"}',
        applies=lambda scenario: not scenario.targets_guest,  # a killed service may return as another subscriber
    ),
    # The user's handlers. The first check gives them time to fail. After an exception, only further events clear them.
    Check(
        "{who} does not stay connected",
        'broker_spoke_connected{node="guest"} == 1 '
        f"unless (broker_spoke_connected @ $lately == 1 unless {RESTARTED.format('$lately')})",
    ),
    Check(
        "the handlers of {who} raise exceptions; see its log",
        f"{_growth(RAISED, '$lately')} > 0 "
        f"or {_growth(RAISED, '$before')} > 0 unless on (instance) {_growth(RECEIVED, '$lately')} > 0",
    ),
    Check(
        "the handlers of {who} hang or are too slow, with {n} event{s} waiting",
        f"{BACKLOG} > 0 unless {BACKLOG} < {BACKLOG} @ $lately",
    ),
    # Calls and jobs.
    Check(
        "the calls of {who} do not succeed",
        f"{CALLERS} unless on (instance) (broker_lab_calls_in_a_row >= on (instance) 4 * {CALLERS} "
        f"and on (instance) {_growth('broker_lab_calls_in_a_row', '$mark')} != 0)",
    ),
    Check("{who} gets no jobs", f"{WORKERS} unless on (instance) {_growth('broker_lab_jobs_total', '$mark')} > 0"),
    Check(
        "the group {group} acknowledges no jobs",
        f"count by (group) {WORKERS} unless on () "
        + _growth(f'broker_name_acknowledged_total{{name="{GROUP}"}}', "$mark")
        + " > 0",
    ),
    Check(
        "the group {name} has left a job unacknowledged for {n} s",
        "broker_name_due_seconds > 0 and timestamp(broker_name_due_seconds) - broker_name_due_seconds < $mark "
        "and on (name) broker_name_members @ $before > 0",
    ),
    # Losses since the fault began.
    _loss("{who} lost {n} event{s} of {topic}", SKIPPED),
    _loss("{who} reports {n} lost event{s}", f"({LOST} unless on (instance) {SKIPPED} > 0)"),
    _loss("{who} dropped {n} unread event{s}", DROPPED),
    _loss("{who} has the verdict unknown for {n} sequence{s}", UNKNOWN),
    _loss("{who} has the verdict unknown", _growth("broker_lab_unknown", "$before"), vital=None),
    _loss(
        "the group {name} lost {n} job{s}",
        "max by (name) (broker_name_lost_total) - max by (name) (broker_name_lost_total @ $before)",
    ),
    _loss(
        "{who} lost {n} event{s} without reporting the loss",
        f"sum by (node, instance) ({SKIPPED}) - on (node, instance) ({LOST} + {DROPPED})",
        verdict="told",
    ),
)

SUBJECTS: Final = {
    "events, because no node publishes steadily": PUBLISHERS,
    "the broadcast, because lab.broadcast has no steady publisher or no reader": (
        f'broker_lab_subscribed{{topic="lab.broadcast"}} and on (topic) {TOPICS}'
    ),
    "gossip, because no subscriber was receiving by it": (
        f'broker_topic_subscribers{{carrier="gossip"}} > 0 and on (topic) {TOPICS}'
    ),
    "the observer's verdicts, because it is not running": OBSERVER,
    "calls, because no node calls steadily": CALLERS,
    "jobs, because they have no steady publisher or no worker": WORKERS,
    "your service's handlers, because no guest reported an event after the recovery": (
        f"{_growth(RECEIVED, '$mark')} > 0"
    ),
}
"""The activities that a run may leave unchecked, each with a query that is empty if it has."""


def query(scenario: Scenario, **placeholders: float) -> str:
    """Return one query for all checks of a scenario, so that they see the same scrapes. It always has a result."""
    parts = [
        f'label_replace({check.query}, "check", "{number}", "", "")'
        for number, check in enumerate(CHECKS)
        if check.applies(scenario)
    ]
    parts += [f'label_replace(absent({one}), "lacks", "{text}", "", "")' for text, one in SUBJECTS.items()]
    return Template(" or ".join(["vector(1)", *parts])).substitute(placeholders)


def not_checked(rows: Iterable[tuple[dict[str, str], float]]) -> list[str]:
    """Return what the checks have left out, and why, given the result of :func:`query`."""
    return [labels["lacks"] for labels, _ in rows if "lacks" in labels]


def findings(
    scenario: Scenario, rows: Iterable[tuple[dict[str, str], float]], names: Mapping[str, str]
) -> list[Finding]:
    """Describe the result of :func:`query`. ``names`` has the spoke names of the testbed's nodes, by address."""
    found = []
    for labels, value in rows:
        if "check" in labels:
            check = CHECKS[int(labels["check"])]
            node = labels.get("node", "")
            address = labels.get("instance")
            who = " ".join(dict.fromkeys([node, names.get(address or "", node)])) + (f" ({address})" if address else "")
            is_guest = node == GUEST or labels.get("name", GROUP) != GROUP or "node_id" in labels
            is_vital = check.vital is not None and re.fullmatch(check.vital, node) is not None
            fails = is_vital or scenario.strict or (scenario.built_in and not is_guest)
            text = check.text.format_map({**labels, "who": who, "n": f"{value:.0f}", "s": "" if value == 1 else "s"})
            found.append(Finding(check, text, is_guest, fails))
    return found
