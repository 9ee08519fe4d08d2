"""Stall detection in virtual time, with each path modelled by its count of received packets."""

from __future__ import annotations

from dataclasses import dataclass, field
from itertools import pairwise

import pytest
from hypothesis import given
from hypothesis import strategies as st

from broker.protocol.stall import POLL_INTERVAL, StallDetector

STALL_TIMEOUT = 6.0


@dataclass
class Paths:
    """A direct path and a relay path that each deliver a packet every third of the timeout while they are alive."""

    stall: StallDetector = field(default_factory=lambda: StallDetector(STALL_TIMEOUT))
    alive: set[str] = field(default_factory=lambda: {"0", "1"})
    relays: frozenset[str] = frozenset({"0"})
    now: float = 100.0
    counts: dict[str, int] = field(default_factory=lambda: {"0": 1, "1": 1})
    done: list[tuple[float, str]] = field(default_factory=list)
    answers: bool = False
    room: bool = True

    def run(self, seconds: float, *, turn: float = POLL_INTERVAL) -> list[str]:
        """Advance the time, and return the detector's effects."""
        began, before = self.now, len(self.done)
        while self.now < began + seconds:
            for path in self.alive & self.counts.keys():
                self.counts[path] += int((self.now + turn) / (STALL_TIMEOUT / 3)) > int(self.now / (STALL_TIMEOUT / 3))
            self.now += turn
            paths = [(path, path in self.relays, count) for path, count in self.counts.items()]
            if (effect := self.stall.poll(self.now, paths)) is not None:
                self.done.append((self.now, effect))
                if effect == "ask":
                    self.stall.on_probe_sent(self.room)
                    if self.room and self.answers:
                        self.stall.on_probe_answered()
        return [effect for _, effect in self.done[before:]]


def test_no_probe_is_sent_while_all_paths_are_active() -> None:
    paths = Paths()
    assert paths.run(600) == []


def test_an_unanswered_probe_disconnects_within_four_thirds_of_the_timeout() -> None:
    paths = Paths()
    paths.run(10)
    paths.alive.discard("0")
    silent = paths.now
    assert paths.run(10)[:2] == ["ask", "leave"]
    (asked, _), (left, _) = paths.done[:2]
    assert STALL_TIMEOUT / 2 - STALL_TIMEOUT / 3 <= asked - silent <= STALL_TIMEOUT / 2 + POLL_INTERVAL
    assert left - asked == pytest.approx(STALL_TIMEOUT / 2, abs=POLL_INTERVAL)


def test_an_answered_probe_is_repeated_only_after_the_timeout() -> None:
    paths = Paths(answers=True)
    paths.run(10)
    paths.alive.discard("0")
    done = paths.run(30)
    assert set(done) == {"ask"}
    asked = [when for when, _ in paths.done]
    assert all(after - before >= STALL_TIMEOUT for before, after in pairwise(asked))
    del paths.counts["0"]  # QUIC has given it up
    assert paths.run(60) == []


def after_the_probe() -> Paths:
    """Return paths whose relay path is silent, just after the detector has asked for a probe."""
    paths = Paths()
    paths.run(10)
    paths.alive.discard("0")
    while paths.run(POLL_INTERVAL) != ["ask"]:
        pass
    return paths


def test_a_probe_that_did_not_fit_the_queue_is_requested_again() -> None:
    paths = Paths(room=False)
    paths.run(10)
    paths.alive.discard("0")
    assert set(paths.run(STALL_TIMEOUT)) == {"ask"}, "and no leave after half of it"
    paths.room = True
    before = len(paths.done)
    assert paths.run(STALL_TIMEOUT)[:2] == ["ask", "leave"]
    (asked, _), (left, _) = paths.done[before : before + 2]
    assert left - asked == pytest.approx(STALL_TIMEOUT / 2, abs=POLL_INTERVAL), (
        "as long as if there had been room at once"
    )


def test_a_queue_that_is_full_for_the_whole_timeout_is_a_stall() -> None:
    paths = Paths(room=False)
    paths.run(10)
    paths.alive.discard("0")
    paths.run(20)
    first, left = paths.done[0], next(done for done in paths.done if done[1] == "leave")
    assert left[0] - first[0] == pytest.approx(STALL_TIMEOUT, abs=POLL_INTERVAL)


def test_a_relay_path_that_recovers_cancels_the_probe() -> None:
    paths = after_the_probe()
    paths.alive.add("0")
    assert paths.run(60) == []


@pytest.mark.parametrize("silent", [{"0", "1"}, {"1"}])
def test_no_paths_or_a_silent_direct_path_are_left_to_quic(silent: set[str]) -> None:
    paths = Paths()
    paths.run(10)
    paths.alive -= silent
    assert "leave" not in paths.run(60)


def test_a_single_path_is_left_to_quic() -> None:
    paths = Paths(counts={"0": 1})
    paths.run(10)
    paths.alive.clear()
    assert paths.run(60) == []


def test_time_in_which_all_is_silent_does_not_count_against_the_answer() -> None:
    """During a short network outage, the probe may still be answered afterwards."""
    paths = after_the_probe()
    paths.alive.discard("1")
    assert paths.run(60) == []


@given(st.floats(STALL_TIMEOUT, 3600))
def test_a_paused_process_does_not_count_its_pause_as_silence(pause: float) -> None:
    paths = Paths()
    paths.run(10)
    paths.now += pause
    assert paths.run(30) == []
