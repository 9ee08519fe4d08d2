"""Generates the plan of a file storm from its seed: the receivers, and rounds of sends and faults.

A fault waits for bytes on its target's line and not for a time, so it meets a transfer on a machine of any speed.
"""

from __future__ import annotations

import hashlib
import random
from dataclasses import dataclass, field, replace
from functools import cached_property
from typing import Any, Final, Literal

from tests.faults.storm.plan import IDLE_TIMEOUT, Fault, FaultKind

__all__ = ["MAX_FILE_BYTES", "SENDERS", "Plan", "Round", "Send", "Strike", "draw"]

SENDERS: Final = ("sender1", "sender2")
RECEIVERS: Final[dict[str, dict[str, Any]]] = {
    "plain": {},
    "limited": {"keywords": {"limit_rate": 1_500_000}},
    "installer": {"installs": True},
    "night": {"installs": True, "postpones": True, "keywords": {"may_postpone": True}},
    "metered": {"metered": True},
    "websocket": {"websocket": True, "installs": True, "postpones": True},
}
"""The first four exchange pieces with each other. One that ``postpones`` does so while the window is closed."""
MAX_FILE_BYTES: Final = 11_000_000
SMALL: Final = range(1_500_000, 3_000_000)
LARGE: Final = range(9_000_000, MAX_FILE_BYTES)
"""The sizes of files whose patches have more than one segment."""
EDITS: Final = 3
"""The places at which an edit changes a file."""
EDIT_BYTES: Final = 80_000
ROUNDS_PER_PURGE: Final = 6
BRIEF: Final = 0.3
LONG: Final = 1.5 * IDLE_TIMEOUT
"""The length of a freeze or cut that ends the connection."""
FAULTS: Final[tuple[tuple[FaultKind, float], ...]] = (
    *(("kill", BRIEF), ("kill", LONG)),
    *(("freeze", BRIEF), ("freeze", LONG)),
    *(("cut", BRIEF), ("cut", LONG)),
)

Change = Literal["new", "edit", "repeat", "rollback"]
Window = Literal["closed", "open", "opens"]
"""The window during a round. One that ``opens`` does so when the round has settled, which it then does again."""


@dataclass(frozen=True)
class Send:
    sender: str
    change: Change
    content: bytes = field(repr=False)
    retries: bool = True
    """Whether the sender sends the file again after a kill."""

    @cached_property
    def sha256(self) -> str:
        return hashlib.sha256(self.content).hexdigest()


@dataclass(frozen=True)
class Strike:
    """A fault that is due when its target has sent or received ``after_bytes`` in the round."""

    fault: Fault
    after_bytes: float


@dataclass(frozen=True)
class Round:
    sends: list[Send]
    """The sends, which overlap if there are two."""
    strikes: list[Strike]
    settles: bool = True
    """Whether the next round waits until all receivers have the newest file."""
    window: Window = "closed"
    purge: Fault | None = None
    """If the topic is purged before the sends, a fault that lasts beyond the purge."""
    absence: Fault | None = None
    """A fault that begins before the sends, so that a receiver with a postponed file does not hear of them."""


@dataclass(frozen=True)
class Plan:
    seed: int
    receivers: dict[str, dict[str, Any]]
    """The arguments of each receiver, by name."""
    rounds: list[Round]
    uninstallable: list[str]
    """The hashes of the files for which the installer fails."""
    is_long: bool
    """Whether it waits for the product's slow timers."""


def draw(seed: int, random_rounds: int) -> Plan:
    planner = _Planner(random.Random(seed), list(RECEIVERS))
    rounds = planner.certain_rounds()
    for number in range(random_rounds):
        if number % ROUNDS_PER_PURGE == 0:
            rounds[-1] = replace(rounds[-1], settles=True, window="closed")
            rounds.append(planner.purge_round())
        else:
            rounds.append(planner.random_round())
    rounds[-1] = replace(rounds[-1], settles=True, window="opens")
    edits = [send.sha256 for one in rounds for send in one.sends if send.change == "edit"]
    return Plan(seed, RECEIVERS, rounds, uninstallable=edits[::4], is_long=bool(random_rounds))


class _Planner:
    def __init__(self, rng: random.Random, receivers: list[str]) -> None:
        self._rng = rng
        self._receivers = receivers
        self._history: list[bytes] = []

    def certain_rounds(self) -> list[Round]:
        """Plan each kind of send and of fault, and a kill of each kind of process."""
        faults: list[tuple[Change, list[tuple[FaultKind, str, float]]]] = [
            ("new", [("kill", "sender1", BRIEF), ("kill", "hub", BRIEF), ("kill", "installer", BRIEF)]),
            ("edit", [("kill", "metered", BRIEF), ("cut", "plain", LONG), ("freeze", "websocket", LONG)]),
            ("rollback", [("freeze", "hub", BRIEF), ("kill", "limited", BRIEF)]),
            ("repeat", [("cut", "sender1", BRIEF)]),
            ("new", [("cut", "installer", BRIEF)]),  # the first one's kills leave neighbours little to exchange
        ]
        rounds = []
        for change, chosen in faults:
            send = Send("sender1", change, self._content(change, SMALL))
            strikes = [self._strike(send, *fault, latest=0.6) for fault in chosen]
            absence = Fault(0, "cut", "night", LONG) if change == "rollback" else None
            rounds.append(Round([send], strikes, absence=absence))
        return rounds

    def random_round(self) -> Round:
        rng = self._rng
        senders = rng.sample(SENDERS, rng.choice((1, 1, 1, 2)))
        sends = []
        for sender in senders:
            change: Change = rng.choice(("new", "new", "edit", "edit", "edit", "repeat", "rollback"))
            content = self._content(change, rng.choice((SMALL, SMALL, LARGE)))
            sends.append(Send(sender, change, content, retries=rng.random() < 0.7))
        targets = rng.sample(self._receivers, rng.randint(1, 3))
        targets += [name for name in ("hub", *senders) if rng.random() < 0.4]
        strikes = []
        for target in targets:
            what, seconds = rng.choice(FAULTS)
            strikes.append(self._strike(sends[0], what, target, seconds * rng.uniform(0.5, 1.5), latest=1.1))
        window: Window = rng.choice(("closed", "closed", "open", "opens"))
        absence = self._absence()
        return Round(sends, strikes, rng.random() < 0.5, window, absence=None if absence.target in targets else absence)

    def purge_round(self) -> Round:
        """Plan a purge of a postponed file while one of its receivers is away, and the next send."""
        rng = self._rng
        change: Change = rng.choice(("new", "rollback", "repeat"))
        send = Send("sender1", change, self._content(change, SMALL))
        return Round([send], [], window=rng.choice(("closed", "open")), purge=self._absence())

    def _absence(self) -> Fault:
        what, _ = self._rng.choice(FAULTS)
        target = self._rng.choice([name for name, one in RECEIVERS.items() if one.get("postpones")])
        return Fault(0, what, target, LONG)

    def _strike(self, send: Send, what: FaultKind, target: str, seconds: float, *, latest: float) -> Strike:
        """Plan a fault within the share ``latest`` of the bytes that its target is expected to transfer."""
        download = len(send.content) if send.change == "new" else EDITS * EDIT_BYTES
        if target in SENDERS:
            expected = len(send.content)
        elif target == "hub":
            expected = len(send.content) + download * len(self._receivers)
        else:
            expected = download
        return Strike(Fault(0, what, target, seconds), expected * self._rng.uniform(0.1, latest))

    def _content(self, change: Change, sizes: range) -> bytes:
        """Return the next file. A tenth of a new one is zeros, so that only some of its pieces compress."""
        rng = self._rng
        if change == "new":
            size = rng.choice(sizes)
            content = self._splice(rng.randbytes(size), size // 10, bytes(size // 10))
        elif change == "edit":
            content = self._history[-1]
            for _ in range(EDITS):
                removed = int(EDIT_BYTES * rng.uniform(0.9, 1.1))
                content = self._splice(content, removed, rng.randbytes(EDIT_BYTES))
        elif change == "rollback":
            content = rng.choice([one for one in self._history if one != self._history[-1]][-4:])
        else:
            content = self._history[-1]
        self._history.append(content)
        return content

    def _splice(self, content: bytes, removed: int, inserted: bytes) -> bytes:
        at = self._rng.randrange(len(content) - removed)
        return content[:at] + inserted + content[at + removed :]
