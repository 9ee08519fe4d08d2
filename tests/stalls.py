"""A pytest plugin that disturbs the timing of event loops as a busy machine does, to find tests that race a timer.

``pytest -p tests.stalls --stall-seeds=1-20 FILE`` runs each test once with each seed. Each turn of an event loop then
seems to take milliseconds, so timers fire early in relation to the work. Now and then the loop, its input or its timers
are also held up. Real sockets and threads still vary, so a failure may need a few seeds to come back.

Only the monotonic clock of Python jumps. A test that sleeps to let the date advance may fail without a race.
"""

# ruff: noqa: SLF001 - asyncio has no public hook for a turn of its loop

import asyncio
import math
import os
import stat
import time
from random import Random
from time import monotonic, sleep  # the real ones, whatever this plugin or a test replaces

import pytest

TURN_SECONDS = (0.003, 0.008, 0.015, 0.025, 0.05)
"""How far the monotonic clock jumps in each turn. A test draws one of these."""
MAX_JUMPED_SECONDS = 6.0
"""The most that it jumps in one test, which leaves the test's generous timeouts alone."""
DELAY_SECONDS = (0.015, 0.06, 0.12)
FIRST_GAP = 20
"""The mean number of turns between two delays at the start of a test."""
GAP_GROWTH = 0.5
"""How much that gap grows with each turn, so that a test with many turns does not take much longer."""
IDLE_SECONDS = 0.001


class JumpingClock:
    def __init__(self):
        self.jumped = 0.0

    def monotonic(self):
        return monotonic() + self.jumped


CLOCK = JumpingClock()
time.monotonic = CLOCK.monotonic  # before any module of the product takes its own reference


class Delays:
    """Decides how long the turns of one test's event loops take, and what is late in them."""

    def __init__(self, rng):
        self._rng = rng
        self._turns = 0
        self._turn_seconds = rng.choice(TURN_SECONDS)
        self._ends = {"loop": 0.0, "input": 0.0, "timers": 0.0}
        """When each delay ends. Only input from other threads is late: a loopback socket needs none."""

    def on_turn(self):
        if any(map(self.is_late, self._ends)):
            return
        self._turns += 1
        if self._turns * self._turn_seconds < MAX_JUMPED_SECONDS:
            CLOCK.jumped += self._turn_seconds
        if self._rng.random() < 1 / (FIRST_GAP + GAP_GROWTH * self._turns):
            self._ends[self._rng.choice(list(self._ends))] = monotonic() + self._rng.choice(DELAY_SECONDS)

    def is_late(self, what):
        return monotonic() < self._ends[what]


def _is_connection(loop, descriptor):
    """Return whether a descriptor is a socket, and not one through which another thread wakes the loop."""
    return descriptor != loop._ssock.fileno() and stat.S_ISSOCK(os.fstat(descriptor).st_mode)


def pytest_addoption(parser):
    parser.addoption("--stall-seeds", default="1", metavar="FIRST[-LAST]", help="run each test with these seeds")


def pytest_generate_tests(metafunc):
    first, _, last = metafunc.config.getoption("--stall-seeds").partition("-")
    seeds = range(int(first), int(last or first) + 1)
    metafunc.parametrize("_stall", seeds, indirect=True, ids="seed{}".format)


@pytest.fixture(autouse=True)
def _stall(request):
    delays = Delays(Random(request.node.nodeid))  # the id includes the seed
    run_once = asyncio.BaseEventLoop._run_once
    process_events = asyncio.SelectorEventLoop._process_events

    def run_late(loop):
        delays.on_turn()
        while delays.is_late("loop"):
            sleep(IDLE_SECONDS)
        if not loop._ready and (delays.is_late("input") or delays.is_late("timers")):
            sleep(IDLE_SECONDS)  # what is held back would make the loop spin
        resolution = loop._clock_resolution
        if delays.is_late("timers"):
            loop._clock_resolution = -math.inf  # a turn runs the timers that are due within this time
        try:
            run_once(loop)
        finally:
            loop._clock_resolution = resolution

    def process_late(loop, events):
        if delays.is_late("input"):  # the selector reports the others again
            events = [(key, mask) for key, mask in events if _is_connection(loop, key.fd)]
        process_events(loop, events)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(asyncio.BaseEventLoop, "_run_once", run_late)
        patch.setattr(asyncio.SelectorEventLoop, "_process_events", process_late)
        yield
