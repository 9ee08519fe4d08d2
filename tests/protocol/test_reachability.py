"""The hub's recovery from failing relays, in virtual time, with a model of the relays that decides each probe's
outcome."""

from __future__ import annotations

from dataclasses import dataclass, field
from itertools import product

import pytest
from hypothesis import given
from hypothesis import strategies as st

from broker.protocol.reachability import (
    PROBE_TIMEOUT,
    Effect,
    ProbeRelay,
    ReconnectRelay,
    RelayMonitor,
    RemoveRelay,
    RestoreRelay,
)

A, B = "https://a.example", "https://b.example"
TURN = 0.25
NOTICED = 10.0
"""Seconds within which the hub must have moved to another relay."""
SENT = (0.0, 1.0, 3.0)
"""Seconds after which an unanswered dial fails."""


@dataclass
class Relays:
    """A model of the relays, and of a hub endpoint whose home is the first relay that is eligible and running."""

    watch: RelayMonitor
    urls: tuple[str, ...]
    state: dict[str, str] = field(default_factory=dict)
    """``up``, ``down``, ``silent`` (takes what is sent, and no more), ``stuck`` (the hub's own connection is dead),
    ``backoff`` (the relay is up, and the endpoint waits before it connects again),
    ``deaf`` (lets no probe in), ``closed`` (lets this hub not in)."""
    out: set[str] = field(default_factory=set)
    now: float = 0.0
    home: str | None = None
    stuck: float = 0.0
    """Until then the endpoint receives nothing from any relay."""
    outage: float = 0.0
    """Until then the hub's own link is down."""
    round_trip: float = 0.0
    """Seconds that a packet needs to a relay and back."""
    done: list[object] = field(default_factory=list)
    _ends: tuple[float, str, str] | None = None

    def turn(self) -> None:
        self.now += TURN
        if self._ends is not None and self.now >= self._ends[0]:
            _, kind, message = self._ends
            self._ends = None
            self._carry_out(self.watch.on_probe_result(self.now, kind, message))
        alive = [url for url in self.urls if url not in self.out and self.state.get(url, "up") != "down"]
        if self.home in self.out or self.home is None:
            self.home = alive[0] if alive else self.home
        trouble = "not admitted" if self.state.get(self.home or "") == "closed" else None
        waits = self.state.get(self.home or "") in ("down", "backoff")
        self._carry_out(self.watch.poll(self.now, self.home, trouble, "waiting" if waits else "connected"))

    def run(self, seconds: float) -> None:
        until = self.now + seconds
        while self.now < until:
            self.turn()

    def after(self, effect: object, seconds: float) -> float:
        """Return the time until the effect is carried out."""
        began, count = self.now, len(self.done)
        while effect not in self.done[count:]:
            self.turn()
            assert self.now - began <= seconds, f"no {effect} in {seconds} s: {self.done[count:]}"
        return self.now - began

    def _carry_out(self, effects: list[Effect]) -> None:
        for effect in effects:
            match effect:
                case RemoveRelay(url):
                    self.out.add(url)
                case RestoreRelay(url):
                    self.out.discard(url)
                case ReconnectRelay(url) if self.state.get(url) in ("stuck", "backoff"):
                    self.state[url] = "up"
                case ProbeRelay(url, limit):
                    assert self._ends is None, "two probes at once"
                    self._ends = self._probe(url, limit)
            self.done.append(effect)

    def _probe(self, url: str, limit: float) -> tuple[float, str, str]:
        heard = [after for after in SENT if after < limit and self.now + after >= self.stuck]
        if self.now < self.outage or 2 * self.round_trip > limit:
            return self.now + limit, "offline", "says nothing"
        others = [self.state.get(other, "up") for other in self.urls if other != url]
        failure = "unreachable" if set(others) - {"down", "silent"} else "offline"
        match self.state.get(url, "up"):
            case "up" if url == self.home and heard:
                return self.now + heard[0] + 2 * self.round_trip + 0.01, "ok", ""
            case "down":
                return self.now + TURN, failure, "refused"
            case "silent":
                return self.now + 2 * limit, failure, "says nothing"
            case "deaf" | "closed":
                return self.now + limit, "refused", "not on the list"
            case _:
                return self.now + limit, "silent", "no answer"


def started(*urls: str, metered: bool = False) -> Relays:
    relays = Relays(RelayMonitor(urls, 0.0, metered=metered), urls)
    relays.run(5)
    return relays


def test_a_relay_that_delivers_probes_is_reachable_and_kept() -> None:
    relays = started(A, B)
    relays.run(600)
    assert relays.watch.reachable is True
    assert {type(effect) for effect in relays.done} == {ProbeRelay}
    assert relays.watch.relays()[A] == (True, "")


def test_a_hub_moves_on_from_a_relay_that_is_silent_within_ten_seconds() -> None:
    for state in ("down", "silent"):
        relays = started(A, B)
        relays.state[A] = state
        assert relays.after(RemoveRelay(A), NOTICED) <= NOTICED - 1
        relays.run(3)
        assert relays.home == B
        assert relays.watch.reachable is True
        assert relays.watch.moves == 1


def test_a_dead_connection_is_reopened_and_the_relay_kept() -> None:
    relays = started(A, B)
    relays.state[A] = "stuck"
    relays.after(ReconnectRelay(A), NOTICED)
    relays.run(30)
    assert relays.watch.reachable is True
    assert (relays.home, relays.watch.moves, relays.watch.renewals) == (A, 0, 1)


def test_a_relay_that_is_no_longer_probed_is_not_reported_as_down_for_ever() -> None:
    relays = started(A, B)
    relays.state[A] = "down"
    relays.after(RemoveRelay(A), NOTICED)
    relays.run(5)
    assert relays.watch.relays() == {A: (False, "refused"), B: (True, "")}
    relays.state[A] = "up"
    relays.run(60)
    assert relays.watch.relays() == {A: (None, ""), B: (True, "")}


def test_the_only_relay_is_retried_and_reconnected_when_it_returns() -> None:
    relays = started(A)
    relays.state[A] = "down"
    relays.run(60)
    assert relays.watch.reachable is False
    assert relays.watch.relays()[A] == (False, "refused")
    assert relays.out == set(), "the only relay is never left"
    relays.state[A] = "backoff"
    relays.after(ReconnectRelay(A), NOTICED)
    relays.run(5)
    assert relays.watch.reachable is True


def test_of_two_relays_that_have_failed_the_one_that_comes_back_is_found() -> None:
    relays = started(A, B)
    relays.state |= {A: "down", B: "down"}
    relays.run(120)
    assert relays.watch.reachable is False
    relays.state[A] = "up"
    relays.run(40)
    assert relays.watch.reachable is True
    assert relays.home == A


def test_a_failed_relay_is_excluded_for_longer_each_time() -> None:
    relays = started(A, B)
    relays.state[A] = "down"
    relays.after(RemoveRelay(A), NOTICED)
    first = relays.after(RestoreRelay(A), 40)
    relays.state[A], relays.home = "silent", A  # alive enough to be chosen
    relays.after(RemoveRelay(A), 20)
    assert relays.after(RestoreRelay(A), 80) >= 2 * first - 1


def test_a_relay_that_refuses_probes_has_unknown_reachability() -> None:
    relays = started(A, B)
    relays.state[A] = "deaf"
    relays.run(60)
    assert relays.watch.relays()[A][0] is None
    assert relays.out == set()


def test_a_hub_that_is_not_admitted_goes_to_the_other_relay() -> None:
    relays = started(A, B)
    relays.state[A] = "closed"
    relays.after(RemoveRelay(A), 15)
    assert relays.watch.relays()[A] == (False, "not admitted")


def test_a_probe_without_a_result_does_not_stop_the_monitor() -> None:
    watch = RelayMonitor((A,), 0.0)
    assert watch.poll(1.0, A) == [ProbeRelay(A, 4.0)]
    assert watch.poll(5.0, A) == []
    watch.poll(30.0, A)
    assert watch.reachable is False
    assert watch.poll(31.0, A) == [ProbeRelay(A, 4.0)]
    assert watch.on_probe_result(31.5, "ok", "") == []
    assert watch.on_probe_result(31.5, "ok", "") == [], "an answer that nobody waits for"


def test_only_the_loss_of_a_known_relay_makes_a_probe_due() -> None:
    relays = started(A, B, metered=True)
    relays.watch.on_relays_lost(relays.now, ["https://never.heard.of"])
    assert count_probes(relays, 1) == 0
    relays.watch.on_relays_lost(relays.now, [B])
    assert count_probes(relays, 1) == 1


def test_one_lost_probe_causes_no_reconnect() -> None:
    relays = started(A, B)
    relays.stuck = relays.now + 3
    relays.run(30)
    assert (relays.watch.renewals, relays.watch.reachable) == (0, True)


def test_the_hub_leaves_a_relay_that_delivers_nothing_after_a_reconnect() -> None:
    relays = started(A, B)
    relays.state[A] = "swallows"
    relays.after(ReconnectRelay(A), NOTICED)
    relays.after(RemoveRelay(A), NOTICED)
    relays.run(3)
    assert relays.watch.relays()[B] == (True, "")


def count_probes(relays: Relays, seconds: float) -> int:
    before = len(relays.done)
    relays.run(seconds)
    return sum(isinstance(effect, ProbeRelay) for effect in relays.done[before:])


def test_an_outage_of_the_hubs_own_link_changes_nothing() -> None:
    for urls, seconds, phase in product(((A,), (A, B)), (3, 8, 15), range(9)):
        relays = started(*urls)
        relays.run(phase * TURN)
        relays.outage = relays.now + seconds
        relays.stuck = relays.outage + seconds  # TCP's backoff
        relays.run(60)
        assert {type(effect) for effect in relays.done} == {ProbeRelay}
        assert relays.watch.reachable is True


def test_a_connection_that_stays_silent_after_an_outage_is_reopened() -> None:
    relays = started(A)
    relays.outage, relays.state[A] = relays.now + 8, "stuck"
    relays.after(ReconnectRelay(A), 60)


def test_probes_get_more_time_on_a_slow_link_and_less_afterwards() -> None:
    for urls in ((A,), (A, B)):
        relays = started(*urls)
        relays.round_trip = 4.0
        relays.run(60)
        assert relays.watch.reachable is True
        assert {type(effect) for effect in relays.done} == {ProbeRelay}
        relays.round_trip = 0.0
        relays.run(30)
        assert relays.done[-1] == ProbeRelay(A, PROBE_TIMEOUT)


def test_probes_of_a_relay_that_stays_down_back_off() -> None:
    for metered, most in ((False, 150), (True, 15)):
        relays = started(A, metered=metered)
        relays.state[A] = "down"
        assert 5 < count_probes(relays, 600) <= most
        relays.state[A] = "up"
        relays.run(2)
        assert relays.watch.reachable is True, "the endpoint's own reconnect makes a probe due"


def test_a_metered_hub_probes_rarely_and_leaves_a_relay_that_it_has_lost() -> None:
    relays = started(A, B, metered=True)
    assert count_probes(relays, 3_600) <= 6
    relays.state[A] = "down"
    relays.after(RemoveRelay(A), NOTICED)
    relays.run(3)
    assert relays.watch.relays()[B] == (True, "")


STATES = st.sampled_from(["up", "down", "silent", "stuck"])


@pytest.mark.slow
@given(st.lists(st.tuples(st.sampled_from([A, B]), STATES, st.floats(1, 60)), max_size=12))
def test_a_hub_is_reachable_soon_after_any_relay_is_healthy(
    changes: list[tuple[str, str, float]],
) -> None:
    relays = started(A, B)
    for url, state, seconds in changes:
        relays.state[url] = state
        relays.run(seconds)
        assert relays.out != {A, B}, "no relay is left to choose"
    relays.state |= {A: "up", B: "up"}
    relays.run(40)
    assert relays.watch.reachable is True
