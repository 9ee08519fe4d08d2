"""For each alert, scrapes that fire it and scrapes that stay just below its threshold."""

import re
from typing import NamedTuple

from tests.monitoring.alerts.replay import FAILED

MINUTES = 14
DAY = 86_400
HUB, SPOKE, RELAY = {"connects_total": 0}, {"spoke_connected": 1}, {"relay_server_clients": 0}


class Either(NamedTuple):
    """The one value of a row that differs between the silent target and the one that fires."""

    silent: object
    fires: object


def grows(amount, minutes=3):
    """Return the values of a series that changes steadily by ``amount`` in this many minutes."""
    return [1_000 + amount * minute / minutes for minute in range(MINUTES)]


def rate(silent, fires, minutes=3):
    return Either(grows(silent, minutes), grows(fires, minutes))


def lasts(minutes, value, otherwise):
    """Return the values of a series that has ``value`` for some minutes in the middle."""
    return [value if 5 <= minute < 5 + minutes else otherwise for minute in range(MINUTES)]


ONE, ONE_MORE = Either(0, 1), Either(0, [0] * 7 + [1] * 7)
FAILS, VANISHES = (Either(lasts(3, scrape, 1), lasts(4, scrape, 1)) for scrape in (0, None))
RESTARTS = {"process_start_time_seconds": Either(*([min(n, count) for n in range(MINUTES)] for count in (2, 3)))}
LAG, TIMERS, ON_TIME = "loop_lag_seconds_sum", "loop_lag_seconds_count", "loop_lag_seconds_bucket le=0.25"
CALLS, QUICK_CALLS = "call_seconds_count", "call_seconds_bucket le=1.0"
COMMITS, QUICK_COMMITS = "store_commit_seconds_count", "store_commit_seconds_bucket le=1.0"
OK, TIMED_OUT = "calls_total code=OK", "calls_total code=TIMEOUT"
NONE_ABSENT = {"calls_target_absent_total": 0}
BROKEN, SPOKES = "disconnects_total reason=path_lost", "spokes_connected path=direct"
MEMORY = "process_resident_memory_bytes"
DEPARTURES = "cluster_departures_total reason="
LACKING = {"process_start_time_seconds": 1, "coverage_subscribers topic=t status=offline": 1}
FLEET = {"process_start_time_seconds": 1, "coverage_missing_seconds topic=t": 0}
STATUS, STATE = "coverage_subscribers topic=t status=", "coverage_states topic=t state="
CANARY = FLEET | {f"{STATUS}missed": 1, "coverage_steps topic=t step=failed": 1}
BACKLOG = {"name_due_seconds": 301, "name_members": 1, "name_waiting": 9, "name_out": 1}
# Each row has an alert and the series of one target: a constant, or a value for each minute. Names lack `broker_`.
# `up` is 0 for a failed scrape and None while the target is not listed.
ROWS = [
    ("HubDown", HUB | {"up": FAILS}),
    ("HubDown", HUB | {"up": VANISHES}),
    ("HubAbsent", {"connects_total": Either(0, None)}),
    ("HubRestarts", HUB | RESTARTS),
    ("PeerHubUnreachable", {"cluster_peer_up": Either(lasts(2, 0, 1), lasts(3, 0, 1))}),
    ("PeerHubLost", {f"{DEPARTURES}lost": ONE_MORE, f"{DEPARTURES}stopped": grows(9)}),
    ("HubWithoutLease", {"cluster_lease_held": Either(lasts(1, 0, 1), lasts(2, 0, 1))}),
    ("SpokeDown", SPOKE | {"up": FAILS}),
    ("SpokesGone", SPOKE | {"up": VANISHES}),
    ("SpokeWithoutHub", {"spoke_connected": Either(lasts(2, 0, 1), lasts(3, 0, 1))}),
    ("ProcessRestarts", SPOKE | RESTARTS),
    ("ProcessRestarts", RELAY | RESTARTS),
    ("ConnectionChurn", {BROKEN: rate(9.9, 10.1, 5), SPOKES: 1}),
    ("ConnectionChurn", {BROKEN: grows(21, 5), SPOKES: Either(11, 10)}),
    ("ConnectionChurn", {"spoke_connects_total": grows(99), "spoke_reconnects_total": rate(9.9, 10.1, 5)}),
    ("InstallPostponed", {"coverage_postponed_seconds topic=t": Either(3 * DAY, 3 * DAY + 60)}),
    ("RelayDown", RELAY | {"up": FAILS}),
    ("HubNotReachableByRelay", {"relay_reachable relay=a": 0, "relay_reachable relay=b": Either(1, 0)}),
    ("SpokesStayOnRelay", {SPOKES: 50, "spokes_connected path=relay": Either(50, 51)}),
    ("RelayRefuses", {"relay_server_refused_total": rate(35, 37)}),
    ("ConnectionsRefused", {"refused_total": rate(35, 37)}),
    ("AccessDenied", {"access_denied_total action=publish": ONE_MORE, "access_denied_total action=call": grows(9)}),
    ("ProtocolErrors", {"protocol_errors_total code=bad_json": ONE_MORE}),
    ("CertificateExpiring", {"certificate_expiry_timestamp_seconds": Either(14.1 * DAY, 13.9 * DAY)}),
    ("ConfigReloadFailed", {"config_last_reload_successful": Either(1, 0)}),
    ("LoopLag", {LAG: rate(4.9, 5.1), TIMERS: grows(1_000), ON_TIME: grows(999)}),
    ("LoopLag", {LAG: grows(3), TIMERS: grows(1_000), ON_TIME: rate(991, 989)}),
    ("HubOverloaded", {"overload_seconds_total": rate(29, 31)}),
    ("HubMemory", HUB | {MEMORY: Either(2e9, 2.01e9)}),
    ("HubMemory", HUB | {MEMORY: Either(8.9e9, 9.1e9), "memory_limit_bytes": 1e10}),
    ("EventsLost", {"events_lost_total": ONE_MORE}),
    ("EventsLost", {"events_lost_total": Either(1, [None] * 7 + [1] * 7)}),
    ("EventsLost", {"observer_events_lost_total": ONE_MORE}),
    ("VerdictPending", {"observer_sequences verdict=pending": ONE, "observer_sequences verdict=complete": 1}),
    ("SlowConsumer", {"slow_consumers": Either(lasts(1, 1, 0), lasts(2, 1, 0)), "slow_consumers_downloading": 0}),
    ("SlowConsumer", {"slow_consumers": 3, "slow_consumers_downloading": Either(3, 2)}),
    ("DeliveriesDropped", {"events_dropped_total": ONE_MORE}),
    ("SubscribersMissEvents", {"subscriber_dropped_events_total": ONE_MORE, "subscriber_lost_events_total": 0}),
    ("SubscribersMissEvents", {"subscriber_dropped_events_total": 0, "subscriber_lost_events_total": ONE_MORE}),
    ("SubscribersMissEvents", {"spoke_events_dropped_total": ONE_MORE, "spoke_events_lost_total": 0}),
    ("SubscribersMissEvents", {"spoke_events_dropped_total": 0, "spoke_events_lost_total": ONE_MORE}),
    ("HandlersFailing", {"spoke_handler_errors_total": rate(4.9, 5.1, 10)}),
    ("HandlersFailing", {"spoke_handler_errors_total": 6, "process_start_time_seconds": Either(-DAY, -5)}),
    ("TopicsNotShared", {"topics_unshared": ONE, "hubs_unshared": 0}),
    ("TopicsNotShared", {"topics_unshared": 0, "hubs_unshared": ONE}),
    ("GossipIneffective", {"gossip_ineffective": Either(lasts(2, 1, 0), lasts(3, 1, 0))}),
    ("CallsFailing", NONE_ABSENT | {OK: grows(950), TIMED_OUT: rate(49, 51), "calls_total code=ABORTED": grows(3)}),
    ("CallsFailing", NONE_ABSENT | {TIMED_OUT: rate(4.9, 5.1, 10)}),
    ("CallsFailing", {"calls_total code=OPERATION_NOT_FOUND": grows(99), "calls_target_absent_total": rate(99, 90)}),
    ("CallsSlow", {CALLS: grows(1_000), QUICK_CALLS: rate(991, 989)}),
    ("CallsSlow", {CALLS: rate(4.9, 5.1), QUICK_CALLS: 0}),
    ("StoreFails", {"store_errors_total": ONE_MORE}),
    ("StoreFails", {"store_damaged_total": ONE_MORE}),
    ("StoreRestored", {"store_restored": ONE}),
    ("StoreSlow", {"store_commit_age_seconds": Either(1, 1.1)}),
    ("StoreSlow", {COMMITS: grows(1_000), QUICK_COMMITS: rate(991, 989)}),
    ("StoreFull", {"store_removed_total why=room": ONE_MORE, "store_removed_total why=age": grows(9)}),
    ("RedisReplicaBehind", {"store_tail_dropped_total": ONE_MORE}),
    ("PublishersBlocked", {"store_blocked_publishers": ONE}),
    ("ClockJumped", {"store_clock_jumped": ONE}),
    ("BroadcastIncomplete", LACKING | {"coverage_missing_seconds topic=t": Either(5, 6)}),
    ("FleetOutage", FLEET | {f"{STATUS}received": 100, f"{STATE}gone": Either(10, 11), f"{STATE}shut_down": 50}),
    ("FleetOutage", FLEET | {f"{STATUS}offline": 1, f"{STATUS}missed": 1, f"{STATE}stalled": ONE}),
    ("RolloutFailed", FLEET | {f"{STATUS}received": 100, "coverage_steps topic=t step=failed": Either(10, 11)}),
    ("RolloutFailed", CANARY | {f"{STATUS}received": ONE}),
    ("NameLoses", {"name_lost_total": ONE_MORE}),
    ("NameHistoryUnknown", {"name_unknown": ONE}),
    ("NameNearLoss", {"name_aged_ratio": Either(0.5, 0.51)}),
    ("NameBacklog", BACKLOG | {"name_due_seconds": Either(300, 301)}),
    ("NameBacklog", BACKLOG | {"name_waiting": rate(-1, 0)}),
    ("NameUnattended", {"name_waiting": ONE, "name_members": 0}),
    ("NameUnattended", {"name_waiting": 1, "name_members": Either(lasts(5, 0, 1), lasts(6, 0, 1))}),
    ("DeadLetters", {"name_dead_total": ONE_MORE}),
    ("DeadLetters", {"name_dead_total": 1, "name_dead_unhandled": ONE}),
]


def scrape(series, side, minute):
    """Return one side's scrape of a row's series."""
    found = {}
    for text, values in ({"up": 1, "build_info": 1} | series).items():
        chosen = getattr(values, side) if isinstance(values, Either) else values
        name = re.sub(r"^(?!process_|up$)", "broker_", text.split()[0])
        found[name, tuple(re.findall(r"(\w+)=(\S+)", text))] = chosen[minute] if isinstance(chosen, list) else chosen
    if not (up := found["up", ()]):
        return None if up is None else FAILED
    return {key: value for key, value in found.items() if value is not None}
