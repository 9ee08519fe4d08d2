"""The rules that turn observations into the doctor's findings."""

from __future__ import annotations

from dataclasses import replace

import pytest

from broker.protocol.diagnosis import HubTest, NetworkTest, Observations, RelayTest, diagnose, exit_status
from broker.protocol.dial_findings import DialFinding, Fact

URL = "https://relay.test"
NOW = 1_800_000_000.0
RELAY = RelayTest(url=URL, latency=0.02, expires=NOW + 1e7, clock_error=0.5, udp_port=Fact.NO_REPLY, proxied=False)
NETWORK = NetworkTest(public_v4="198.51.100.7:5000", local_port=5000, discovering=frozenset({URL}))
UNDISCOVERED = NetworkTest(local_port=5000)
HUB = HubTest(name="hub", outcome="admitted", path="relay", announced=("10.0.0.2:4433", "203.0.113.9:4433"))
HIDDEN_HUB = replace(HUB, announced=("10.0.0.2:4433", "100.64.0.1:4433"))


def _diagnose(network=NETWORK, relay=RELAY, hub=HUB, is_invite=False):
    seen = Observations(
        now=NOW, node_id="n", has_key=True, is_invite=is_invite, network=network, relays=(relay,), hubs=(hub,)
    )
    findings = diagnose(seen)
    return {one.check: one for one in findings}, exit_status(findings)


@pytest.mark.parametrize(
    ("given", "reason"),
    [
        ({"network": UNDISCOVERED}, "UDP seems blocked in this network"),
        ({"network": UNDISCOVERED, "relay": replace(RELAY, server="nginx")}, "UDP seems blocked in this network"),
        ({"network": UNDISCOVERED, "relay": replace(RELAY, server="nginx"), "hub": HIDDEN_HUB}, "behind nginx"),
        ({"network": UNDISCOVERED, "relay": replace(RELAY, url="http://relay.test", udp_port=None)}, "without TLS"),
        ({"network": UNDISCOVERED, "relay": replace(RELAY, udp_port=Fact.PORT_CLOSED)}, "offers no address discovery"),
        ({"network": UNDISCOVERED, "hub": HIDDEN_HUB}, "blocked here or there"),
        ({"hub": HIDDEN_HUB}, "the hub has no public address"),
        ({"hub": replace(HUB, announced=("[2001:db8::1]:4433",))}, "no IP version in common"),
        ({"network": replace(NETWORK, varies=True)}, "this network's NAT is symmetric"),
        ({"network": replace(NETWORK, local_port=1)}, "changes ports"),
        ({"network": UNDISCOVERED, "relay": replace(RELAY, latency=0.9)}, "slow link"),
        ({}, "the hub's NAT is probably symmetric"),
    ],
)
def test_a_relayed_path_has_a_reason_and_advice(given, reason):
    found, status = _diagnose(**given)
    assert reason in found["path"].text
    assert found["path"].advice
    assert status == 0


@pytest.mark.parametrize(
    ("changes", "status", "text"),
    [
        ({"is_own_address": True}, "ok", "none"),
        ({}, "ok", "keeps the local port"),
        ({"local_port": 1}, "unknown", "second relay"),
        ({"local_port": 1, "varies": False}, "ok", "the same address"),
        ({"varies": True}, "warning", "symmetric"),
    ],
)
def test_the_nat_is_only_judged_on_evidence(changes, status, text):
    nat = _diagnose(replace(NETWORK, **changes))[0]["nat"]
    assert nat.status == status
    assert text in nat.text


def test_a_wrong_clock_and_a_certificate_near_its_end_are_warnings():
    found, status = _diagnose(relay=replace(RELAY, clock_error=-3 * 3_600, expires=NOW + 86_400))
    assert found["clock"].text == "2027-01-15 08:00 UTC is 3 h behind the relay's clock"
    assert (found["clock"].status, found["certificate"].status, status) == ("warning", "warning", 0)


def test_the_exit_status_tells_a_fault_from_an_unusable_hub():
    down = RelayTest(url=URL, cause="port_closed", fault="nothing listens")
    assert _diagnose(relay=down, hub=replace(HUB, path="direct"))[1] == 1
    assert _diagnose(relay=down, hub=HubTest(name="hub", outcome="unreachable"))[1] == 3
    guest = replace(HUB, outcome="guest")
    assert [_diagnose(hub=guest, is_invite=is_invite)[1] for is_invite in (True, False)] == [0, 3]


@pytest.mark.parametrize(("fact", "text"), [(Fact.RELAY_SLOW, "slow link"), (Fact.RELAY_WORKS, "or is silent")])
def test_the_reason_for_an_unreached_hub_follows_from_the_facts(fact, text):
    hub = HubTest(name="hub", outcome="unreachable", reason="other words", findings=[DialFinding(fact, URL)])
    assert text in _diagnose(hub=hub)[0]["hub"].text


@pytest.mark.parametrize("fault", ["hub not admitted: x", "busy: x", "banned: x"])
def test_the_key_is_not_blamed_for_a_relay_that_is_busy_or_lacks_its_hub(fault):
    found = _diagnose(relay=replace(RELAY, cause="refused", fault=fault))[0]["admission"]
    assert (found.status, "this key" in found.text + found.advice) == ("failed", fault == "banned: x")
