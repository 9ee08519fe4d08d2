"""The calls that some devices, the *tills*, make beside a broadcast: who makes them, and which of them count."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from typing import NamedTuple

from benchmarks.fleet import Figure
from benchmarks.thousand.lines import Line
from broker.lab.fleet import Fleet

__all__ = ["Call", "CallingFleet", "Outage", "choose_tills", "slow_lines", "summarise_calls"]

SLOW_MBIT = 1.5
"""The uplink up to which a line is slow."""
SLOW_LINES_WITH_TILLS = 12
TILLS_ON_SLOW_LINE = 2
OTHER_TILLS = 3
LONGEST_RECOVERY_SECONDS = 15


class Call(NamedTuple):
    """A call. One that is still in progress ends now."""

    host: int
    began: float
    ended: float
    failure: str = ""
    """The type of its error."""


class Outage(NamedTuple):
    host: int
    began: float
    ended: float

    def excuses(self, call: Call) -> bool:
        """Return whether a call overlaps this outage of its device, or the recovery from it."""
        # QUIC doubles its pause after each lost packet, so it may stay silent for as long again.
        recovery = min(self.ended - self.began, LONGEST_RECOVERY_SECONDS)
        return call.host == self.host and call.ended >= self.began and call.began <= self.ended + recovery


class CallingFleet(Fleet):
    """A fleet with further methods, which need a process of call_worker.py."""

    async def answer_calls(self) -> None:
        """Make the only spoke the back end."""
        await self._call("answer_calls")

    async def start_calls(self, hosts: Sequence[int]) -> None:
        """Let the spokes on these hosts each call the back end about once a second."""
        await self._call("start_calls", hosts=hosts)

    async def stop_calls(self) -> None:
        """Start no further calls, and wait for those in progress."""
        await self._call("stop_calls")

    async def calls(self) -> list[Call]:
        """Return all calls so far."""
        return [Call(*fields) for fields in await self._call("calls")]


def slow_lines(lines: Mapping[range, Line]) -> list[range]:
    """Return the hosts of each slow line, beginning with the line that has the least uplink for each device."""
    slow = (hosts for hosts, line in lines.items() if line.up <= SLOW_MBIT)
    return sorted(slow, key=lambda hosts: lines[hosts].up / len(hosts))


def choose_tills(lines: Mapping[range, Line]) -> list[int]:
    """Return hosts on the slowest lines and on a few others. At least half of all hosts are left without calls."""
    slow = slow_lines(lines)[:SLOW_LINES_WITH_TILLS]
    others = [hosts for hosts in lines if hosts not in slow][-OTHER_TILLS:]
    # Each line gets its first till before any gets a second.
    tills = [hosts[0] for hosts in (*slow, *others)]
    tills += [host for hosts in slow for host in hosts[1:TILLS_ON_SLOW_LINE]]
    return tills[: sum(map(len, lines)) // 2]


def summarise_calls(calls: Iterable[Call], outages: Sequence[Outage]) -> Figure:
    """Return the figures of the calls that no outage excuses. The slowest may be one that failed."""
    counted = [call for call in calls if not any(outage.excuses(call) for outage in outages)]
    failures = Counter(call.failure for call in counted if call.failure)
    return {
        "calls": len(counted),
        "slowest_call": round(max((call.ended - call.began for call in counted), default=0), 3),
        "failed_calls": failures.total(),
        **({"call_failures": dict(failures)} if failures else {}),
    }
