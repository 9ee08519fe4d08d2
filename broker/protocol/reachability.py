"""A sans-I/O state machine that checks whether a hub is reachable through its relays, and decides how to recover.

A hub is reachable through one relay at a time, its home relay; the others in its ticket are fallbacks. A probe is a
packet from the hub to itself that can only go through that relay. Times are seconds on a monotonic clock.

A relay that is down is excluded for a while, so that the hub moves to another. If a relay is up but does not deliver
the probe, the hub's connection to it is silently dead: the hub reconnects, and excludes the relay if that does not
help. A hub with a single relay can only retry it.

If no relay can be reached at all, the hub's own link may be down or full. The hub then changes nothing, gives its
probes more time, and afterwards lets its connection to the relay recover, because a new one would end all relayed
connections.

The extension makes the probes, and hub/relay_watch.py carries out the effects.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Final, Literal

__all__ = [
    "Effect",
    "HomeState",
    "Outcome",
    "ProbeRelay",
    "ReconnectRelay",
    "RelayMonitor",
    "RemoveRelay",
    "RestoreRelay",
]

PROBE_INTERVAL: Final = 2.0
"""Seconds between a hub's probes of whether it is reachable through its relay, while they succeed.

With the timeouts below, the worst case, a relay that accepts packets and delivers none, is detected in 2 + 2 + 2 s, so
that the hub has moved within 10 s.
"""
METERED_PROBE_INTERVAL: Final = 600.0
"""Seconds between a metered hub's successful probes. It also probes when its connection to the relay is lost."""
PROBE_TIMEOUT: Final = 2.0
"""Minimum seconds that a hub's probe of its relay waits for the reply; it needs two round trips to the relay."""
FIRST_PROBE_TIMEOUT: Final = 4.0
"""Minimum seconds that a hub's probe may take to connect to the relay, which needs four round trips."""
MAX_PROBE_TIMEOUT: Final = 12.0
"""Maximum seconds that a step of a hub's probe may take. The timeout grows towards this on a slow or full link."""
TIMEOUT_FACTOR: Final = 3
"""The timeout of a hub's probe, as a multiple of the last successful probe's duration."""
RECOVERY_TIME: Final = 20.0
"""Seconds after an outage during which a hub leaves a silent connection to its relay alone. TCP waits up to the length
of the outage before it resends, and iroh replaces a connection after 15 to 20 s of silence."""
PROMPT_RECHECKS: Final = 4
"""The number of consecutive failed probes that a hub repeats after RECHECK_DELAY. After that, the delay doubles."""
MAX_RECHECK_DELAY: Final = 4.0
MAX_METERED_RECHECK_DELAY: Final = 120.0
RECHECK_DELAY: Final = 0.5
"""Seconds after a hub has reconnected to a relay or changed relays before it tests its reachability again."""
REFUSED_PROBE_INTERVAL: Final = 10.0
"""Seconds between a hub's reachability probes through a relay that refuses the probing endpoint."""
INITIAL_EXCLUSION: Final = 30.0
MAX_EXCLUSION: Final = 600.0
"""Maximum seconds for which a hub avoids a relay that has failed. The time starts at INITIAL_EXCLUSION and doubles with
each failure."""
HEALTHY_AFTER: Final = 120.0
"""Seconds of successful reachability probes after which a relay's earlier failures are forgotten."""
UNDELIVERED: Final = "the relay does not deliver packets to this hub"
PROBE_STEPS: Final = 4
"""The multiple of its timeout after which a probe whose result was never reported counts as failed."""


@dataclass(frozen=True, slots=True)
class ProbeRelay:
    """An instruction from `RelayMonitor` to test reachability: send this hub a packet through the relay at ``url``,
    waiting at most ``timeout`` seconds for each step."""

    url: str
    timeout: float


@dataclass(frozen=True, slots=True)
class RemoveRelay:
    """An instruction from `RelayMonitor` to remove a failed relay from the endpoint, so that the hub moves to another
    one."""

    url: str


@dataclass(frozen=True, slots=True)
class RestoreRelay:
    """An instruction from `RelayMonitor` to add a relay that had failed back to the endpoint, so that the hub can use
    it again."""

    url: str


@dataclass(frozen=True, slots=True)
class ReconnectRelay:
    """An instruction from `RelayMonitor` to close and reopen the hub's connection to this relay."""

    url: str


Effect = ProbeRelay | RemoveRelay | RestoreRelay | ReconnectRelay
Outcome = str
"""The result of a hub's probe through a relay: ``ok``, ``unreachable``, ``offline``, ``silent`` or ``refused`` (see
``Endpoint.probed`` in _gossip_ext.pyi)."""
HomeState = Literal["connected", "connecting", "waiting"]
"""The state of the endpoint's connection to its home relay. ``waiting`` is the backoff after a failed attempt."""


@dataclass(slots=True)
class _RelayHealth:
    reachable: bool | None = None
    """Whether the hub is reachable through this relay; None if that is unknown."""
    message: str = ""
    needs_connection: bool = True
    """Whether the next reachability probe must first open its own connection to the relay."""
    failed_probes: int = 0
    """The number of consecutive failed reachability probes through this relay.

    Successive failures lead to a second probe, a reconnect, and the relay's exclusion.
    """
    healthy_since: float = 0.0
    """The time since which the hub has been reachable through this relay without interruption."""
    excluded_until: float | None = None
    """The latest time until which the hub avoids this relay after a failure; None if it may be used."""
    next_exclusion: float = INITIAL_EXCLUSION


class RelayMonitor:
    """Checks whether a hub is reachable through its relays, and decides when to reconnect or fail over.

    ``moves`` and ``renewals`` count failovers and reconnects.
    """

    def __init__(self, urls: Sequence[str], now: float, *, metered: bool = False) -> None:
        self._relays = {url: _RelayHealth() for url in urls}
        self._next_probe_at = now + RECHECK_DELAY
        self._probing: tuple[ProbeRelay, float] | None = None
        self._interval = METERED_PROBE_INTERVAL if metered else PROBE_INTERVAL
        self._max_recheck_delay = MAX_METERED_RECHECK_DELAY if metered else MAX_RECHECK_DELAY
        self._timeout = PROBE_TIMEOUT
        self._failures = 0
        self._recovering_until = now
        self._home_state: HomeState = "connected"
        self.home: str | None = None
        self._home_error: str | None = None
        self.moves = self.renewals = 0

    # Inputs.

    def poll(
        self, now: float, home: str | None, home_error: str | None = None, state: HomeState = "connected"
    ) -> list[Effect]:
        """Start a relay reachability probe if one is due, and restore relays whose exclusion has ended. Call this
        several times a second.

        ``home`` is the relay that the endpoint is connected or connecting to, and ``home_error`` the endpoint's error
        if that relay refuses it. A new home relay, and the start or end of the connection to it, make a probe due.
        """
        known = home is not None and home in self._relays
        moved = known and self.home is not None and home != self.home
        if moved or (state == "connected") != (self._home_state == "connected"):
            self._next_probe_at = min(self._next_probe_at, now + RECHECK_DELAY)
        self._home_state = state
        self.home, self._home_error = (home, home_error) if known else (None, None)
        effects: list[Effect] = []
        for url, relay in self._relays.items():
            if relay.excluded_until is not None and now >= relay.excluded_until:
                relay.excluded_until = None
                effects.append(RestoreRelay(url))
            if relay.reachable is False and relay.excluded_until is None and self._is_home_reachable():
                relay.reachable, relay.message = None, ""  # only the home relay is probed, so this one may be back
        if self._probing is not None and now - self._probing[1] >= PROBE_STEPS * self._probing[0].timeout:
            effects += self.on_probe_result(now, "unreachable", "the probe did not end")
        if self._probing is None and now >= self._next_probe_at and (target := self._probe_target()) is not None:
            least = FIRST_PROBE_TIMEOUT if self._relays[target].needs_connection else PROBE_TIMEOUT
            self._probing = ProbeRelay(target, max(least, self._timeout)), now
            effects.append(self._probing[0])
        return effects

    def on_probe_result(self, now: float, outcome: Outcome, message: str) -> list[Effect]:
        """Record the outcome of the running relay reachability probe, and return the recovery actions that follow from
        it."""
        if self._probing is None:
            return []
        probe, began = self._probing
        self._probing = None
        url = probe.url
        relay = self._relays[probe.url]
        # A probe that had to connect may also have waited for the endpoint, so it can only shorten the timeout.
        longest = self._timeout if relay.needs_connection else MAX_PROBE_TIMEOUT
        relay.needs_connection = outcome != "ok" or self._interval == METERED_PROBE_INTERVAL
        if outcome == "ok":
            self._timeout = min(round(TIMEOUT_FACTOR * (now - began), 1), longest)
            self._failures = 0
            return self._on_probe_succeeded(relay, now)
        self._failures += 1
        if outcome == "offline":
            if now - began >= probe.timeout:
                self._timeout = min(2 * probe.timeout, MAX_PROBE_TIMEOUT)
            self._recovering_until = now + RECOVERY_TIME
            return self._wait(relay, message, now)
        if outcome == "silent" and now < self._recovering_until and self._home_state != "waiting":
            return self._wait(relay, f"{UNDELIVERED}: {message}", now)
        if outcome == "refused" and not (url == self.home and self._home_error):
            relay.reachable = None
            relay.message = f"the relay does not admit probes: {message}"
            self._next_probe_at = now + max(REFUSED_PROBE_INTERVAL, self._interval)
            return []
        return self._on_probe_failed(url, relay, outcome, message, now)

    def on_relays_lost(self, now: float, urls: Iterable[str]) -> None:
        """Record that the connections to these relays have ended and they accept no new ones, and make a reachability
        probe due now."""
        if any(url in self._relays for url in urls):
            self._next_probe_at = min(self._next_probe_at, now)

    # Status.

    @property
    def reachable(self) -> bool | None:
        """Whether the hub is reachable through any relay; None if that is not known yet."""
        known = [relay.reachable for relay in self._relays.values()]
        if any(known):
            return True
        return False if False in known else None

    def relays(self) -> dict[str, tuple[bool | None, str]]:
        """Return, by relay URL, whether the hub is reachable through it and the last error. Relays that were never
        probed have None."""
        return {url: (relay.reachable, relay.message) for url, relay in self._relays.items()}

    # Decisions.

    def _is_eligible(self, url: str) -> bool:
        return self._relays[url].excluded_until is None

    def _is_home_reachable(self) -> bool:
        return self.home is not None and self._relays[self.home].reachable is True

    def _probe_target(self) -> str | None:
        if self.home is not None and self._is_eligible(self.home):
            return self.home
        return next(filter(self._is_eligible, self._relays), None)

    def _on_probe_succeeded(self, relay: _RelayHealth, now: float) -> list[Effect]:
        if relay.reachable is not True:
            relay.healthy_since = now
        relay.reachable = True
        relay.message = ""
        relay.failed_probes = 0
        if now - relay.healthy_since >= HEALTHY_AFTER:
            relay.next_exclusion = INITIAL_EXCLUSION
        self._next_probe_at = now + self._interval
        self._recovering_until = now
        return []

    def _on_probe_failed(
        self, url: str, relay: _RelayHealth, outcome: Outcome, message: str, now: float
    ) -> list[Effect]:
        if outcome == "unreachable":
            relay.failed_probes = 1  # if the relay comes back and stays silent, reconnect without a second probe
            return self._fail_over(url, message, now)
        relay.failed_probes += 1
        problem = self._home_error if outcome == "refused" else f"{UNDELIVERED}: {message}"
        if outcome == "silent" and relay.failed_probes == 1:
            self._next_probe_at = now
            return []
        if relay.failed_probes == 2 or len(self._relays) == 1:
            return self._reconnect(url, str(problem), now)
        return self._fail_over(url, str(problem), now)

    def _wait(self, relay: _RelayHealth, message: str, now: float) -> list[Effect]:
        """Record a failure that may be due to the hub's own link, and only probe again."""
        relay.failed_probes = 1
        self._mark_unreachable(relay, message, now)
        return []

    def _mark_unreachable(self, relay: _RelayHealth, message: str, now: float) -> None:
        """Record why a relay is unreachable, and schedule the next probe."""
        relay.reachable = False
        relay.message = message
        doublings = min(max(0, self._failures - PROMPT_RECHECKS), 10)
        self._next_probe_at = now + min(RECHECK_DELAY * 2**doublings, self._max_recheck_delay)

    def _reconnect(self, url: str, message: str, now: float) -> list[Effect]:
        self._mark_unreachable(self._relays[url], message, now)
        self.renewals += 1
        return [ReconnectRelay(url)]

    def _fail_over(self, url: str, message: str, now: float) -> list[Effect]:
        """Mark a relay as unreachable and stop using it for a while, unless it is the only one."""
        relay = self._relays[url]
        self._mark_unreachable(relay, message, now)
        others = [one for one in self._relays if one != url]
        if not others:
            return []
        effects: list[Effect] = []
        if not any(map(self._is_eligible, others)):
            for one in others:  # all have failed, and any of them may have recovered
                self._relays[one].excluded_until = None
                effects.append(RestoreRelay(one))
        relay.failed_probes = 0
        relay.excluded_until = now + relay.next_exclusion
        relay.next_exclusion = min(relay.next_exclusion * 2, MAX_EXCLUSION)
        self.moves += 1
        return [*effects, RemoveRelay(url)]
