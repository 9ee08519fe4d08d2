"""Whether a hub can be reached through its relays, and what to do when it cannot.

A hub is reachable through one relay at a time, its home; the others in its ticket are where it goes when that one
fails. It is probed through its home: a dial to itself that has no other way. Pure: ``handle(event, now) -> effects``.
Seconds, on any clock that does not go back.

A relay that is away is left for another one, and comes back into the choice after a while. A relay that is there, but
does not bring the probe through, holds a connection of ours that is dead without anybody knowing: it is made anew, and
if that does not help the relay is left as well. Whoever has one relay can only ask it again.

And there is a case in which no relay brings anything, although all but one are well: the endpoint itself is stuck on
what it has for the one that is dead (docs/decisions/0008). So when a relay that is there is silent while another one is
known to be gone, or a new connection to it did not help, the endpoint is made anew first. That costs those who come by
relay their connections, so the times between grow.

Not here: how a probe is made (the extension), what is shown of all this (hub/relay_watch.py).
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Final

__all__ = [
    "Effect",
    "Outcome",
    "ProbeRelay",
    "RebuildEndpoint",
    "ReconnectRelay",
    "RelayMonitor",
    "RemoveRelay",
    "RestoreRelay",
]

PROBE_INTERVAL: Final = 2.0
"""Between a probe that came through and the next. With the limits below, the worst relay (it takes what is sent and is
silent) is found out in 2 + 2 + 2 seconds, so that the hub is elsewhere within 10."""
PROBE_TIMEOUT: Final = 2.0
"""For a probe: two round trips by relay."""
FIRST_PROBE_TIMEOUT: Final = 4.0
"""For one that begins with making its own connection to the relay: six round trips."""
RECHECK_DELAY: Final = 0.5
"""For what was done to have its effect, before it is looked at."""
REFUSED_PROBE_INTERVAL: Final = 10.0
"""Between probes of a relay that does not let them in."""
INITIAL_EXCLUSION: Final = 30.0
MAX_EXCLUSION: Final = 600.0
"""A relay that failed is out of the choice for so long; twice as long each time that it fails again."""
HEALTHY_AFTER: Final = 120.0
"""A relay that has brought probes through for so long is as good as one that never failed."""
STUCK_WINDOW: Final = 90.0
"""For so long after a relay was found to be gone the endpoint may be stuck on it: iroh's paths by it end after 30 s,
and the actor that takes nothing out of its queue 60 s after that."""
INITIAL_REBUILD_INTERVAL: Final = 60.0
MAX_REBUILD_INTERVAL: Final = 600.0
"""Between two times that the endpoint is made anew; twice as long each time, unless all was well for GOOD meanwhile."""
PROBE_RESULT_TIMEOUT: Final = 15.0
"""A probe whose end was not told by then is over."""


@dataclass(frozen=True, slots=True)
class ProbeRelay:
    """Dial this hub through ``url``."""

    url: str
    timeout: float


@dataclass(frozen=True, slots=True)
class RemoveRelay:
    """Leave the relay."""

    url: str


@dataclass(frozen=True, slots=True)
class RestoreRelay:
    """It may be home again."""

    url: str


@dataclass(frozen=True, slots=True)
class ReconnectRelay:
    """Make the connection to it anew."""

    url: str


@dataclass(frozen=True, slots=True)
class RebuildEndpoint:
    """Make the endpoint that talks to relays anew."""


Effect = ProbeRelay | RemoveRelay | RestoreRelay | ReconnectRelay | RebuildEndpoint
Outcome = str
"""``ok``, ``unreachable``, ``silent``, ``refused``: see ``Endpoint.probed`` in _gossip_ext.pyi."""


@dataclass(slots=True)
class _RelayHealth:
    reachable: bool | None = None
    """None: not known."""
    message: str = ""
    needs_connection: bool = True
    """The next probe makes its own connection first."""
    failed_probes: int = 0
    """Probes that it did not bring through: after the first one the next makes sure, then it is renewed, then the
    endpoint made anew, then it is left."""
    down_at: float | None = None
    """When it was last found to be away."""
    healthy_since: float = 0.0
    """When its probes began to come through."""
    excluded_until: float | None = None
    """It is out of the choice, at most until then."""
    next_exclusion: float = INITIAL_EXCLUSION


class RelayMonitor:
    """All relays of one hub. ``moves``, ``renewals`` and ``rebuilds`` count what was done."""

    def __init__(self, urls: Sequence[str], now: float) -> None:
        self._relays = {url: _RelayHealth() for url in urls}
        self._next_probe_at = now + RECHECK_DELAY
        self._probing: tuple[str, float] | None = None
        self.home: str | None = None
        self._home_error: str | None = None
        self._rebuild_from, self._rebuild_pause = now, INITIAL_REBUILD_INTERVAL
        self.moves = self.renewals = self.rebuilds = 0

    # What happens.

    def poll(self, now: float, home: str | None, home_error: str | None = None) -> list[Effect]:
        """To be called some times a second. ``home``: the relay that the endpoint is connected to, or would be.
        ``trouble``: what it says of it, when it will not be let in there."""
        known = home is not None and home in self._relays
        self.home, self._home_error = (home, home_error) if known else (None, None)
        effects: list[Effect] = []
        for url, relay in self._relays.items():
            if relay.excluded_until is not None and now >= relay.excluded_until:
                relay.excluded_until = None
                effects.append(RestoreRelay(url))
        if self._probing is not None and now - self._probing[1] >= PROBE_RESULT_TIMEOUT:
            effects += self.on_probe_result(now, "unreachable", "the probe did not end")
        if self._probing is None and now >= self._next_probe_at and (target := self._probe_target()) is not None:
            self._probing = target, now
            effects.append(
                ProbeRelay(target, FIRST_PROBE_TIMEOUT if self._relays[target].needs_connection else PROBE_TIMEOUT)
            )
        return effects

    def on_probe_result(self, now: float, outcome: Outcome, message: str) -> list[Effect]:
        """The probe has ended."""
        if self._probing is None:
            return []
        url, _ = self._probing
        self._probing = None
        relay = self._relays[url]
        relay.needs_connection = outcome != "ok"
        if outcome == "ok":
            return self._on_probe_succeeded(relay, now)
        if outcome == "refused" and not (url == self.home and self._home_error):
            relay.reachable, relay.message = None, f"it lets no probe in: {message}"
            self._next_probe_at = now + REFUSED_PROBE_INTERVAL
            return []
        return self._on_probe_failed(url, relay, outcome, message, now)

    def on_relays_lost(self, now: float, urls: Iterable[str]) -> None:
        """Connections to these have ended, and they let nobody in. What that means is asked at once."""
        for relay in [self._relays[url] for url in urls if url in self._relays]:
            relay.down_at = now
            self._next_probe_at = min(self._next_probe_at, now)

    # What is known.

    @property
    def reachable(self) -> bool | None:
        """Through any relay. None: not known, or not yet."""
        known = [relay.reachable for relay in self._relays.values()]
        if any(known):
            return True
        return False if False in known else None

    def relays(self) -> dict[str, tuple[bool | None, str]]:
        """Of each: whether the hub can be reached through it, and what is wrong. Known is only what is home or was."""
        return {url: (relay.reachable, relay.message) for url, relay in self._relays.items()}

    # Inside.

    def _is_eligible(self, url: str) -> bool:
        return self._relays[url].excluded_until is None

    def _probe_target(self) -> str | None:
        if self.home is not None and self._is_eligible(self.home):
            return self.home
        return next(filter(self._is_eligible, self._relays), None)

    def _on_probe_succeeded(self, relay: _RelayHealth, now: float) -> list[Effect]:
        if relay.reachable is not True:
            relay.healthy_since = now
        relay.reachable, relay.message, relay.failed_probes, relay.down_at = True, "", 0, None
        if now - relay.healthy_since >= HEALTHY_AFTER:
            relay.next_exclusion, self._rebuild_pause = INITIAL_EXCLUSION, INITIAL_REBUILD_INTERVAL
        self._next_probe_at = now + PROBE_INTERVAL
        return []

    def _on_probe_failed(
        self, url: str, relay: _RelayHealth, outcome: Outcome, message: str, now: float
    ) -> list[Effect]:
        if outcome == "unreachable":
            relay.down_at = now
            relay.failed_probes = 1  # once it is there again, and not we on it, our connection is made anew at once
            return self._fail_over(url, message, now)
        relay.failed_probes += 1
        why = self._home_error if outcome == "refused" else f"it does not bring this hub what is for it: {message}"
        if (
            outcome == "silent"
            and now >= self._rebuild_from
            and (relay.failed_probes >= 3 or self._may_be_stuck(url, now))
        ):
            return self._rebuild(url, str(why), now)
        if outcome == "silent" and relay.failed_probes == 1:
            self._next_probe_at = now
            return []
        if relay.failed_probes == 2 or len(self._relays) == 1:
            return self._reconnect(url, str(why), now)
        return self._fail_over(url, str(why), now)

    def _reconnect(self, url: str, message: str, now: float) -> list[Effect]:
        self._relays[url].reachable, self._relays[url].message = False, message
        self.renewals += 1
        self._next_probe_at = now + RECHECK_DELAY
        return [ReconnectRelay(url)]

    def _may_be_stuck(self, url: str, now: float) -> bool:
        others = [relay for one, relay in self._relays.items() if one != url]
        return any(relay.down_at is not None and now - relay.down_at < STUCK_WINDOW for relay in others)

    def _rebuild(self, url: str, message: str, now: float) -> list[Effect]:
        self._relays[url].reachable, self._relays[url].message = False, message
        self.rebuilds += 1
        self._next_probe_at = now + RECHECK_DELAY
        self._rebuild_from = now + self._rebuild_pause
        self._rebuild_pause = min(self._rebuild_pause * 2, MAX_REBUILD_INTERVAL)
        return [RebuildEndpoint()]

    def _fail_over(self, url: str, message: str, now: float) -> list[Effect]:
        """Leaves it, if there is another one to go to."""
        relay = self._relays[url]
        relay.reachable, relay.message = False, message
        self._next_probe_at = now + RECHECK_DELAY
        others = [one for one in self._relays if one != url]
        if not others:
            return []
        effects: list[Effect] = []
        if not any(map(self._is_eligible, others)):
            for one in others:  # each has failed: any may be there again
                self._relays[one].excluded_until = None
                effects.append(RestoreRelay(one))
        relay.failed_probes = 0
        relay.excluded_until, relay.next_exclusion = (
            now + relay.next_exclusion,
            min(relay.next_exclusion * 2, MAX_EXCLUSION),
        )
        self.moves += 1
        return [*effects, RemoveRelay(url)]
