"""The recording rules, and the PromQL for alerts about processes that restart, stop answering or vanish.

A process that is down exports nothing, so the rules remember what each target was. They also tell a loss from a
deployment by counting: a target that leaves service discovery was replaced if its group still has its usual size.
A target that has never answered is presumed to be what the rest of its group is. An interchangeable hub that vanishes
is no loss if its peers report that it stopped in order.
docs/decisions/0020-one-table-of-alerts.md gives the reasons.
"""

from __future__ import annotations

import json
from typing import Final, NamedTuple

from broker.monitoring.alerts.expression import WINDOW, duration
from broker.monitoring.site import (
    GROUP_LABELS,
    MARKERS,
    ROLE_LABEL,
    TARGET_DOWN,
    TARGET_UP,
    Role,
    down_targets,
    select,
    targets,
)

__all__ = [
    "FLEET_SIZE",
    "MAX_RESTARTS",
    "RESTART_WINDOW",
    "SELECTOR_LABEL",
    "SILENCE",
    "VANISHED_FOR",
    "Record",
    "down",
    "hubs_down",
    "no_hub",
    "of_copy",
    "records",
    "restarts",
    "spokes_down",
    "spokes_gone",
    "without_hub",
]

SELECTOR_LABEL: Final = "broker_selector"
"""The label that holds the selector on series that sum over targets. It keeps two filtered copies of the rules from
writing to the same series."""
REMEMBERED_FOR: Final[dict[Role, int]] = {"hub": 86_400, "spoke": 3_600, "relay": 86_400}
"""The longest outage of Prometheus, in seconds, after which it still knows the role of a target that is down."""
VANISHED_FOR: Final[dict[Role, int]] = {"hub": 3_600, "spoke": 600, "relay": 3_600}
"""Seconds for which a target counts as down after it has left service discovery."""
USUAL_SIZE_WINDOW: Final = 1_800
"""Seconds of history from which the usual size of a group of targets is taken."""
SILENCE: Final = 150
"""Seconds without a successful scrape after which a target is down at any scrape interval. At one scrape a minute, a
quick restart at a new address can hide a process for two minutes."""
DELISTING_TIME: Final = 30
"""Seconds that service discovery gets to drop an interchangeable hub that has stopped in order."""
MAX_RESTARTS = 2
"""More restarts than this within ``RESTART_WINDOW`` are a crash loop."""
RESTART_WINDOW = 900
"""The seconds in which restarts are counted."""
TESTBED_JOBS: Final[dict[Role, str]] = {"hub": "hub", "spoke": "spoke|observer", "relay": "relay"}
"""The job names that suggest a role, as regular expressions. The testbed uses them."""

FLEET_SIZE: Final = "job:broker_fleet_size:max"
_GROUP_SIZE: Final = "job:broker_targets_up:sum"
_EXPECTED: Final = "broker:target:expected"
_SHARED: Final = "job:broker_other_exporters:group"
_PRESUMED: Final = "broker:target:presumed"
_STOPPED: Final = "broker:target:stopped_seconds"
_GROUP: Final = ", ".join(GROUP_LABELS)


class Record(NamedTuple):
    """A Prometheus recording rule, with the comment that precedes it in the file."""

    name: str
    query: str
    labels: dict[str, str]
    comment: str = ""


def records(selector: str) -> list[Record]:
    """Return the recording rules for the targets that match ``selector``, in the order of their evaluation."""
    up = targets(selector)
    presumed = select(_PRESUMED, selector)
    window = duration(WINDOW)
    copy = {SELECTOR_LABEL: selector} if selector else {}
    calls, lag = (select(f"broker_{name}_seconds_bucket", selector) for name in ("call", "loop_lag"))
    return [
        *(_known(selector, role) for role in MARKERS),
        Record(_GROUP_SIZE, f"sum by ({_GROUP}, {ROLE_LABEL}) ({up})", copy, "The targets that are up in each group."),
        Record(
            _SHARED, _shared(selector), copy, "The groups in which another exporter answers, or did until it failed."
        ),
        *(_presumed(selector, role) for role in MARKERS),
        Record(
            _STOPPED,
            _stopped(selector),
            {ROLE_LABEL: "hub"},
            "The time since the last hub at a target stopped in order, according to its peers.",
        ),
        Record(
            _EXPECTED,
            _expected(selector),
            {},
            "The usual size of each target's group. A vanished target stays until the group has that size again.",
        ),
        Record(
            TARGET_DOWN,
            f"{up} == bool 0 or {presumed} == bool 0 or {select(_EXPECTED, selector)} > bool 0",
            {},
            "1 for a target that fails its scrapes or has vanished without a replacement, otherwise 0.",
        ),
        Record(
            FLEET_SIZE,
            f"max by ({_GROUP}) (sum by ({_GROUP}, topic) ({select('broker_coverage_subscribers', selector)}))",
            copy,
            "The subscribers of each group's largest broadcast topic, except those that have shut down.",
        ),
        Record(
            "job:broker_call_seconds:p99",
            f"histogram_quantile(0.99, sum by ({_GROUP}, le) (rate({calls}[{window}])))",
            copy,
        ),
        Record("instance:broker_loop_lag_seconds:p99", f"histogram_quantile(0.99, rate({lag}[{window}]))", {}),
    ]


def _known(selector: str, role: Role) -> Record:
    up = select("up", selector)
    marker = select(MARKERS[role], selector)
    memory = duration(REMEMBERED_FOR[role])
    query = (
        f"{up} and on (job, instance) {marker}\n"
        f"or {up} == 0 and last_over_time({marker}[{memory}])\n"
        f"or {up} == 0 and ignoring ({ROLE_LABEL}) last_over_time({targets(selector, role)}[{memory}])"
    )
    comment = f"`up` of each {role}. The rule reads its own result, so a target that stays down is not forgotten."
    return Record(TARGET_UP, query, {ROLE_LABEL: role}, comment)


def of_copy(record: str, selector: str, *matchers: str) -> str:
    """Select the series that this copy of the rules has recorded for groups of targets."""
    return select(record, *matchers, f"{SELECTOR_LABEL}={json.dumps(selector, ensure_ascii=False)}")


def _shared(selector: str) -> str:
    up = select("up", selector)
    named = select("up", f'job=~"{"|".join(TESTBED_JOBS.values())}"', selector)
    ours = " or ".join(select(marker, selector) for marker in MARKERS.values())
    before = f"last_over_time({of_copy(_SHARED, selector)}[{duration(REMEMBERED_FOR['hub'])}])"
    return (
        f"group by ({_GROUP}) (\n"
        f"  {up} == 1 unless on (job, instance) ({ours})\n"
        f"  and on ({_GROUP}) ({targets(selector)} or {named})\n"
        f"  or {before} and on ({_GROUP}) {up} == 0\n"
        ")"
    )


def _presumed(selector: str, role: Role) -> Record:
    up = select("up", selector)
    named = select("up", f'job=~"{TESTBED_JOBS[role]}"', selector)
    alike, unlike = (of_copy(_GROUP_SIZE, selector, f'{ROLE_LABEL}{sign}"{role}"') for sign in ("=", "!="))
    query = (
        f"{up} == 0 and {up} offset {duration(SILENCE)} == 0 unless ignoring ({ROLE_LABEL}) {targets(selector)}\n"
        f"and on ({_GROUP}) (\n"
        f"  ({alike} or {named})\n"
        f"  unless on ({_GROUP}) ({unlike} or {of_copy(_SHARED, selector)})\n"
        f"  or {named} and on ({_GROUP}) {alike}\n"
        ")"
    )
    comment = f"`up` of each target that has never answered, and whose group or job name suggests a {role}."
    return Record(_PRESUMED, query, {ROLE_LABEL: role}, comment)


def _stopped(selector: str) -> str:
    joined = select("broker_cluster_joined_timestamp_seconds", selector)
    stopped = select("broker_cluster_peer_stopped_seconds", selector)
    # Docker gives a new container the address of a former one, so only a target's newest hub counts.
    return (
        "max without (member) (\n"
        f"  0 * topk without (member) (1, last_over_time({joined}[{duration(VANISHED_FOR['hub'])}]))\n"
        f"  + on (member) group_left () max by (member) ({stopped})\n"
        ")"
    )


def _expected(selector: str) -> str:
    size = of_copy(_GROUP_SIZE, selector)
    history = f"{size}[{duration(USUAL_SIZE_WINDOW)}]"
    expected = select(_EXPECTED, selector)
    same_group = f"on ({_GROUP}, {ROLE_LABEL}) group_left ()"
    recent = "\n  or ".join(
        f"last_over_time({targets(selector, role)}[{duration(seconds)}])" for role, seconds in VANISHED_FOR.items()
    )
    # The lower quartile ignores the extra replicas of a deployment. In a new group it reflects the start-up.
    return (
        f"({targets(selector)} == 1) * {same_group} clamp_min(floor(\n"
        f"  quantile_over_time(0.25, {history}) and {size} offset 5m\n"
        f"  or quantile_over_time(0.75, {history})\n"
        "), 1)\n"
        f"or ({expected} unless {expected} <= {same_group} {size}) and (\n  {recent}\n)\n"
        f"unless ({select(_STOPPED, selector)} unless {targets(selector)})"
    )


def down(selector: str, role: Role) -> str:
    """Return PromQL for the targets of a role that are down, and not just between two scrapes of a restart.

    A target that is scraped at least every 7 s is down immediately, and any other after `SILENCE` seconds. These
    need not be consecutive, because a process in a crash loop answers now and then.
    """
    marker = select(MARKERS[role], selector)
    up = select("up", selector)
    window = duration(2 * SILENCE)
    return (
        f"{down_targets(selector, role)} unless ignoring ({ROLE_LABEL}) (\n"
        f"  last_over_time({marker}[{duration(SILENCE)}])\n"
        f"  unless max_over_time(count_over_time({marker}[1m])[{duration(WINDOW)}:10s]) > 7\n"
        f"  unless (avg_over_time({up}[{window}]) < 0.5 and {up} offset {window})\n"
        ")"
    )


def hubs_down(selector: str) -> str:
    """Return PromQL for the hubs that are down, except those that service discovery may be about to drop."""
    return f"{down(selector, 'hub')}\nunless {select(_STOPPED, selector)} < {DELISTING_TIME}"


def spokes_down(selector: str) -> str:
    """Return PromQL for the spokes that are down and that service discovery still lists."""
    return f"{down(selector, 'spoke')} and {_listed(selector)}"


def spokes_gone(selector: str) -> str:
    """Return PromQL for the spokes that have left service discovery without a replacement."""
    return f"{down(selector, 'spoke')} unless {_listed(selector)}"


def _listed(selector: str) -> str:
    return f"({targets(selector)} or {select(_PRESUMED, selector)})"


def without_hub(selector: str) -> str:
    """Return PromQL for the spokes that have no hub. A single scrape during a reconnect does not count."""
    connected = select(MARKERS["spoke"], selector)
    recent = f"{connected}[{duration(SILENCE)}]"
    return f"{connected} == 0\nand count_over_time({recent}) - sum_over_time({recent}) > 1"


def no_hub(selector: str) -> str:
    """Return PromQL that has a series if no hub is known, none is reported as down, and no spoke is connected."""
    query = f"absent({targets(selector, 'hub')})"
    if selector:  # label_replace reads $ as a group of its regular expression
        value = json.dumps(selector.replace("$", "$$"), ensure_ascii=False)
        query = f'label_replace({query}, "{SELECTOR_LABEL}", {value}, "", "")'
    return f"{query}\nunless on () ({down_targets(selector, 'hub')} or {select(MARKERS['spoke'], selector)} == 1)"


def restarts(selector: str, *roles: Role) -> str:
    """Return PromQL for the number of recent restarts of each process of these roles that is in a crash loop."""
    starts = select("process_start_time_seconds", selector)
    ours = " or ".join(targets(selector, role) for role in roles)
    return f"changes({starts}[{duration(RESTART_WINDOW)}]) > {MAX_RESTARTS}\nand on (job, instance) ({ours})"
