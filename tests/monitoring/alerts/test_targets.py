"""Alerts about targets that fail, vanish, move and are replaced, at different scrape intervals."""

import pytest

from broker.monitoring.alerts.render import Site
from tests.monitoring.alerts.replay import FAILED, FILTERED, UNFILTERED, Target, fired, names, query, summaries

pytestmark = pytest.mark.system

COPIES = pytest.mark.parametrize("sites", [UNFILTERED, FILTERED], ids=["one copy", "two filtered copies"])


def pod(name, scrapes, **labels):
    """A target whose address and several other labels change with each deployment."""
    own = {"instance": name, "pod": f"pod-{name}", "node": f"machine-{name}", "revision": name}
    return Target({"job": "pods", "namespace": "prod", **own, **labels}, scrapes)


def subjects(alerts):
    return sorted((one["alertname"], one.get("instance")) for one in alerts)


@COPIES
def test_a_process_that_fails_or_vanishes_is_named(healthy, neighbours, sites):
    targets = [
        pod(f"{role}-{fate}", [healthy[role]] * 8 + [scrape] * 8)
        for role in healthy
        for fate, scrape in (("fails", FAILED), ("vanishes", None), ("lives", healthy[role]))
    ]
    alerts = fired([*targets, *neighbours(16)], sites=sites)
    assert subjects(alerts) == [
        *(("HubDown", "hub-fails"), ("HubDown", "hub-vanishes")),
        *(("RelayDown", "relay-fails"), ("RelayDown", "relay-vanishes")),
        *(("SpokeDown", "spoke-fails"), ("SpokesGone", "spoke-vanishes")),
    ]
    assert all(pod(one["instance"], []).labels.items() <= one.items() for one in alerts)
    assert {one["product"] for one in alerts} == {"broker"}


def test_the_only_hub_is_missed_although_another_installation_gains_one(healthy, neighbours):
    hub = healthy["hub"]
    targets = [pod("hub", [hub] * 8 + [None] * 8), pod("new", [None] * 7 + [hub] * 9, namespace="staging")]
    assert summaries([*targets, *neighbours(16)], "HubDown") == {"hub hub cannot be scraped"}


def test_a_process_is_down_although_another_installation_has_one_of_the_same_name(healthy):
    targets = [
        pod(role, [scrape] * 5 + [later] * 6, namespace=namespace)
        for role, scrape in healthy.items()
        for namespace, later in (("prod", FAILED), ("staging", scrape))
    ]
    alerts = sorted((one["alertname"], one["namespace"]) for one in fired(targets))
    assert alerts == [("HubDown", "prod"), ("RelayDown", "prod"), ("SpokeDown", "prod")]


def test_a_consumer_group_loses_events_while_its_hub_is_down(healthy):
    before, after = (
        healthy["hub"] | {("broker_name_lost_total", (("name", name),)): n for name, n in (("mail", lost), ("old", 5))}
        for lost in (2, 10)
    )
    restarted = [pod("hub", [before] * 5 + [FAILED] * 6 + [after] * 5)]
    replaced = [pod("one", [before] * 5 + [None] * 11), pod("two", [None] * 11 + [after] * 5)]
    for targets in (restarted, replaced):
        assert summaries(targets, "NameLoses") == {"consumer group mail lost 8 events in the last 3 minutes"}


def test_filtered_copies_may_differ_in_any_label(healthy):
    hub, sites = healthy["hub"], [Site(selector=f'pod=~"pod-{team}.*"') for team in "ab"]
    targets = [pod("a1", [hub] * 8 + [None] * 6), pod("b1", [hub] * 14), pod("b2", [None] * 7 + [hub] * 7)]
    assert subjects(fired(targets, sites=sites)) == [("HubDown", "a1")]


def rolling(role, scrape, *, start, step, overlap, length):
    """Three replicas, each replaced in turn. With a negative overlap, the old one stops before the new one starts.

    Each fails one scrape as it stops or starts, and a new spoke is not yet connected at its first.
    """
    first = {key: value * (key[0] != "broker_spoke_connected") for key, value in scrape.items()}
    for number in range(3):
        begins = start + number * step
        old = [scrape] * (begins + overlap) + [FAILED]
        new = [None] * (begins - 1) + [FAILED, first]
        yield pod(f"{role}-old-{number}", old + [None] * (length - len(old)))
        yield pod(f"{role}-new-{number}", new + [scrape] * (length - len(new)))


@pytest.mark.parametrize(
    ("interval", "evaluation", "start", "step", "overlap", "length", "sites"),
    [
        (60, 60, 10, 2, 2, 26, UNFILTERED),
        (60, 60, 10, 2, 2, 26, FILTERED),
        (60, 20, 6, 4, -1, 20, UNFILTERED),
        (2, 4, 60, 5, 5, 100, UNFILTERED),
    ],
    ids=["new first", "new first, filtered", "old first", "scraped every 2 s"],
)
def test_a_rolling_deployment_fires_nothing(
    healthy, neighbours, interval, evaluation, start, step, overlap, length, sites
):
    targets = [
        target
        for role, scrape in healthy.items()
        for target in rolling(role, scrape, start=start, step=step, overlap=overlap, length=length)
    ]
    assert fired([*targets, *neighbours(length)], sites=sites, interval=interval, evaluation=evaluation) == []


def test_a_loss_after_a_deployment_names_only_the_lost_hub(healthy):
    *others, last = rolling("hub", healthy["hub"], start=10, step=2, overlap=1, length=26)
    lost = last._replace(scrapes=last.scrapes[:20] + [None] * 6)
    assert subjects(fired([*others, lost])) == [("HubDown", "hub-new-2")]


@COPIES
def test_an_interchangeable_hub_that_stops_in_order_is_down_only_while_it_stays_listed(healthy, sites):
    def hub(member, joined=1):
        return [healthy["hub"] | {("broker_cluster_joined_timestamp_seconds", (("member", member),)): joined}]

    def reports(age):
        stopped = (("broker_cluster_peer_stopped_seconds", (("member", one),)) for one in ("a", "b", "c", "joined"))
        return hub("peer")[0] | dict.fromkeys(stopped, age)

    targets = [
        pod("peer", hub("peer") * 31 + [reports(2 * n) for n in range(29)]),
        pod("scaled-down", hub("a") * 30 + [FAILED] * 10 + [None] * 20),
        pod("still-listed", hub("b") * 30 + [FAILED] * 30),
        pod("killed-at-a-former-address", hub("c") * 10 + hub("d", joined=2) * 20 + [None] * 30),
        pod("joined-by-invite", [healthy["hub"]] * 30 + [None] * 30),
    ]
    down = [instance for _, instance in subjects(fired(targets, sites=sites, interval=2, evaluation=2)) if instance]
    assert down == ["joined-by-invite", "killed-at-a-former-address", "still-listed"]


def test_frequent_scrapes_alert_within_half_a_minute_of_a_loss(healthy):
    """As in the testbed: the spokes start one after another, and the loss comes a minute later."""
    hub, spoke = healthy["hub"], healthy["spoke"]
    disconnected = spoke | {("broker_spoke_connected", ()): 0}
    targets = [
        pod("hub", [hub] * 30 + [FAILED] * 15),
        pod("killed", [spoke] * 30 + [None] * 15),
        pod("cut-off", [None] * 3 + [spoke] * 27 + [disconnected] * 15),
        pod("late", [None] * 8 + [spoke] * 37),
    ]
    expected = [("HubDown", "hub"), ("SpokeWithoutHub", "cut-off"), ("SpokesGone", "killed")]
    assert subjects(fired(targets, interval=2, evaluation=2)) == expected


def test_a_spoke_in_a_crash_loop_is_named(healthy):
    scrapes = [healthy["spoke"] | {("process_start_time_seconds", ()): 60 * minute} for minute in range(4)]
    assert summaries([pod("till", scrapes)], "ProcessRestarts") == {"till of job pods restarted 3 times in 15 minutes"}


def test_a_hub_that_answers_only_now_and_then_is_down(healthy):
    hub = [healthy["hub"]]
    targets = [
        pod("looping", hub * 20 + ([FAILED] * 5 + hub) * 3),
        pod("restarted", hub * 20 + [FAILED] * 8 + hub * 10),
    ]
    assert subjects(fired(targets, interval=15, evaluation=15)) == [("HubDown", "looping")]


def test_a_hub_that_is_dead_for_days_stays_down(healthy, neighbours):
    targets = [pod("hub", [healthy["hub"]] + [FAILED] * 80), *neighbours(81)]
    (firing,) = query(targets, ['ALERTS{alertstate="firing"}'], interval=3600, evaluation=3600)
    assert subjects(labels for labels, _ in firing) == [("HubDown", "hub")]


def test_the_last_hub_to_vanish_is_down_and_then_absent(healthy):
    targets = [pod("hub", [healthy["hub"]] * 5 + [None] * 70)]
    firing, together = query(targets, ['ALERTS{alertstate="firing"}', "max_over_time(count(ALERTS)[2h:1m])"])
    assert names(labels for labels, _ in firing) == {"HubAbsent"}
    assert together == [({}, 1)]


def test_a_hub_that_was_never_scraped_is_absent(healthy, neighbours):
    never = pod("hub", [FAILED] * 8)
    assert names(fired([never])) == {"HubAbsent"}
    (alert,) = fired([never, *neighbours(8)], sites=FILTERED)
    assert (alert["alertname"], alert["namespace"]) == ("HubAbsent", "prod")
    assert fired([pod("spoke", [healthy["spoke"]] * 8)]) == [], "its hub is somebody else's to monitor"


@COPIES
def test_a_target_that_never_answered_has_the_role_of_its_group(healthy, sites):
    hub, spoke, other, never = [healthy["hub"]] * 8, [healthy["spoke"]] * 8, {("jobs_total", ()): 1}, [FAILED] * 8
    jobs = {f"{role}s": [[scrape] * 8] for role, scrape in healthy.items()} | {
        "two-roles": [hub, spoke],
        "shared": [hub, [other] * 8],
        "nothing-known": [],
    }
    targets = [
        *(pod(f"{job}-{n}", one, job=job) for job, known in jobs.items() for n, one in enumerate([never, *known])),
        pod("elsewhere", never, job="hubs", namespace="staging"),
        pod("staging", hub, namespace="staging"),
    ]
    expected = [("HubDown", "hubs-0"), ("RelayDown", "relays-0"), ("SpokeDown", "spokes-0")]
    assert subjects(fired(targets, sites=sites)) == expected


def test_the_job_names_of_the_testbed_suggest_a_role(healthy):
    other, never = [{("jobs_total", ()): 1}] * 9, [FAILED] * 9
    targets = [
        *(pod(job, never, job=job) for job in ("hub", "spoke", "observer", "relay")),
        *(pod("guest", other, job="spoke"), pod("worker", [healthy["spoke"]] * 9, job="spoke")),
        *(pod(f"mail-{n}", one, job="relay", namespace="mail") for n, one in enumerate([never, other])),
    ]
    expected = [("HubDown", "hub"), ("RelayDown", "relay"), ("SpokeDown", "observer"), ("SpokeDown", "spoke")]
    assert subjects(fired(targets)) == expected


def test_another_exporter_that_is_dead_for_days_does_not_become_a_hub(healthy):
    targets = [pod("hub", [healthy["hub"]] * 60), pod("database", [{("jobs_total", ()): 1}] + [FAILED] * 59)]
    assert fired(targets, interval=3600, evaluation=3600) == []


@pytest.mark.parametrize(("interval", "failures"), [(60, 2), (5, 28)])
def test_a_new_hub_may_be_listed_before_it_listens(healthy, interval, failures):
    new = [None] * 3 + [FAILED] * failures + [healthy["hub"]] * 3
    targets = [pod("old", [healthy["hub"]] * len(new)), pod("new", new)]
    ever = query(targets, ["max_over_time(broker:target:down[1h]) > 0"], interval=interval, evaluation=interval)
    assert ever == [[]]


def test_a_selector_stays_text(healthy):
    selector = r'team=~"a\\.b$|{{ \"x\" }}: #$1"'
    (alert,) = fired([pod("hub", [healthy["hub"]] * 8)], sites=[Site(selector=selector)])
    assert alert["broker_selector"] == selector


@COPIES
def test_records_cover_only_our_targets(healthy, neighbours, sites):
    targets = [pod("hub", [healthy["hub"]] * 8), pod("spoke", [healthy["spoke"]] * 6 + [None] * 2), *neighbours(8)]
    (down,) = query(targets, ["broker:target:down"], sites=sites)
    ours = {"hub", "staging-hub", "staging-spoke"}
    assert {labels["instance"]: value for labels, value in down} == dict.fromkeys([*ours, "staging-relay"], 0) | {
        "spoke": 1
    }
