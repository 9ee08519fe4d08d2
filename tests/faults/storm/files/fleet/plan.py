"""Generates the plan of a storm's fleet from its seed: a list of steps, each of which is a method of the runner.

A *channel* has a topic of files and one of events, and a version is sent on both. Each episode ends with all devices
running, so that any other can follow it.
"""

from __future__ import annotations

import random
from dataclasses import dataclass
from typing import Any, Final

from tests.faults.storm.restores import ANSWERS

__all__ = ["CHANNELS", "PLANNED_ERROR", "PROGRAMS", "WITH_HANDLER", "Plan", "Step", "draw", "draw_restores", "topics"]

CHANNELS: Final = ("stable", "beta")
PROGRAMS: Final[dict[str, dict[str, Any]]] = {
    "kiosk": {"key": "kiosk", "channel": "stable", "has_handler": True, "limit_rate": 50_000},
    "twin-a": {"key": "twin", "channel": "stable", "has_handler": True},
    "twin-b": {"key": "twin", "channel": "stable", "has_handler": True},
    "mover": {"key": "mover", "channel": "stable"},
    "visitor": {"key": "visitor", "channel": None},
    "cron": {"key": "cron", "channel": None, "is_command": True},
}
"""A program without a handler reads its events in a loop. The last one is a ``broker receive`` for each fetch."""
TWINS: Final = ("twin-a", "twin-b")
WITH_HANDLER: Final = ("kiosk", *TWINS)
PLANNED_ERROR: Final = "the plan lets this fail"
SLOW_DOWNLOAD: Final = 800_000
"""The size of a file for which the kiosk needs 16 s."""
SEVERAL_EVENTS: Final = 120_000
"""The size of a file that is more than its topic's last value."""
REVERTS: Final = 5.0
"""Seconds in which a device would go back to a restored version."""

Step = tuple[Any, ...]
"""The name of a method of `runner.Fleet`, and its arguments."""
SETTLE: Final = ("settle",)


def topics(channel: str) -> tuple[str, str]:
    """Return a channel's topic of files, and its topic of events."""
    return f"files.{channel}", f"config.{channel}"


@dataclass(frozen=True)
class Plan:
    seed: int
    steps: list[Step]
    is_long: bool
    """Whether it has the episodes that wait for the product's slow timers."""


def draw(seed: int, random_rounds: int) -> Plan:
    planner = _Planner(random.Random(seed))
    twin = planner.rng.choice(TWINS)
    steps = planner.certain_steps(twin)
    if random_rounds:
        steps += [("up", twin), SETTLE]
        slow = [planner.damage, planner.broken_updater, planner.crash, planner.short_leave, planner.silent_clone]
        slow += [planner.restore, planner.restore]
        quick = [planner.failure, planner.failing_clone, planner.interruption, planner.overtaken_download]
        episodes = slow + planner.rng.choices([*quick, *quick, planner.move, planner.weeks_off], k=random_rounds)
        planner.rng.shuffle(episodes)
        steps += [step for episode in episodes for step in episode()]
    return Plan(seed, steps, is_long=bool(random_rounds))


def draw_restores(seed: int, count: int) -> Plan:
    """Plan nothing but restores, which leaves the other rules unexercised."""
    planner = _Planner(random.Random(seed))
    return Plan(seed, [*BEGIN, *(step for _ in range(count) for step in planner.restore())], is_long=True)


def _send(channel: str = "stable", **behaviour: Any) -> Step:
    """Plan a version. ``fails`` and ``slow`` name the programs whose handler and installer fail or take their time."""
    return ("send", channel, behaviour)


BEGIN: Final = (_send(), _send("beta"), ("fetch", "beta"), SETTLE)


class _Planner:
    def __init__(self, rng: random.Random) -> None:
        self.rng = rng
        self._channel = "stable"
        """The mover's channel."""

    def certain_steps(self, twin: str) -> list[Step]:
        """Plan what every storm has, which leaves a twin off. The failures fill the time that a leave takes."""
        failures = [_send(fails=["kiosk", twin], slow=["kiosk", twin]), SETTLE, ("down", twin, "stop"), SETTLE]
        return [*BEGIN, *self.move(*failures, *self.overtaken_download()), *self.weeks_off()]

    def failure(self) -> list[Step]:
        return [_send(fails=["kiosk"], slow=["kiosk"]), SETTLE]

    def failing_clone(self, fault: str = "stop") -> list[Step]:
        """Plan a clone that fails after the other has succeeded, and then no longer counts."""
        twin = self.rng.choice(TWINS)
        failure = [_send(), SETTLE, _send(fails=[twin], slow=[twin]), SETTLE]
        return [*failure, ("down", twin, fault), SETTLE, ("up", twin), SETTLE]

    def silent_clone(self) -> list[Step]:
        return self.failing_clone(self.rng.choice(("kill", "freeze", "cut")))

    def overtaken_download(self) -> list[Step]:
        return [_send(size=SLOW_DOWNLOAD), ("await_download", "kiosk"), _send(), SETTLE]

    def move(self, *meanwhile: Step) -> list[Step]:
        old = self._channel
        (self._channel,) = set(CHANNELS) - {old}
        return [("visit", old), ("move", self._channel), *meanwhile, _send(old), ("await_leaves",)]

    def weeks_off(self) -> list[Step]:
        """Plan a device that misses a version, and returns when that is older than the default retention."""
        name = self.rng.choice(("kiosk", "mover")) if self._channel == "stable" else "kiosk"
        off = [("down", name, self.rng.choice(("kill", "stop"))), _send(size=SEVERAL_EVENTS), _send("beta"), SETTLE]
        jump = ("jump", self.rng.randint(2, 6))
        return [*off, jump, SETTLE, ("up", name), ("fetch", "beta"), SETTLE]

    def interruption(self) -> list[Step]:
        """Plan a fault while handlers and installers run."""
        rng = self.rng
        name = rng.choice((*WITH_HANDLER, "mover", "hub"))
        fault = "stop" if name == "hub" else rng.choice(("kill", "stop", "freeze", "cut"))
        send = _send(slow=rng.sample(WITH_HANDLER, 2), fails=rng.sample(WITH_HANDLER, rng.randint(0, 1)))
        away = ("pause", rng.uniform(0, 8))
        return [send, ("pause", rng.uniform(0, 3)), ("down", name, fault), away, ("up", name), SETTLE]

    def crash(self) -> list[Step]:
        off = [("down", "kiosk", "kill"), ("await_save",), _send(slow=TWINS), ("pause", self.rng.uniform(0, 3))]
        return [*off, ("down", "hub", "kill"), ("up", "hub"), SETTLE, ("up", "kiosk"), SETTLE]

    def restore(self) -> list[Step]:
        """Plan a restore from an unmarked copy with a withdrawn version. Two devices reboot meanwhile, and so are no
        witnesses: one may return before the first witness, and the other returns after it."""
        rng = self.rng
        early, late = rng.sample(WITH_HANDLER, 2)
        bad = _send(slow=rng.sample(WITH_HANDLER, 1))
        copy = [("await_save",), bad, ("pause", rng.uniform(0, 3)), ("copy",), SETTLE]
        restart = [("down", "hub", "stop"), ("up", "hub")] * (rng.random() < 0.3)
        withdrawal = [*restart, _send(), SETTLE, ("replace_sender",), ("witness", ANSWERS)]
        off = [("down", name, rng.choice(("kill", "stop"))) for name in (early, late)]
        back = [("restore", early, rng.choice((0, 2, 5))), ("witness", 1), ("up", late), ("pause", REVERTS)]
        by_send = [_send(), ("await_version", late), ("accept_loss",)]
        by_acceptance = [("accept_loss",), ("pause", rng.uniform(0, 3)), _send()]
        return [*copy, *withdrawal, *off, *back, *rng.choice((by_send, by_acceptance)), SETTLE]

    def short_leave(self) -> list[Step]:
        """Plan a device that stops following and is switched off soon after, so that it remains a member."""
        off = [("move", None), ("pause", self.rng.uniform(0, 4)), ("down", "mover", self.rng.choice(("kill", "stop")))]
        back = [("up", "mover"), ("move", self._channel), SETTLE]
        return [*off, _send(self._channel), ("outwait_leaves",), SETTLE, *back]

    def broken_updater(self) -> list[Step]:
        """Plan a device that restarts and does not follow its topics, so that it remains a member."""
        broken = [("down", "kiosk", self.rng.choice(("kill", "stop"))), ("up_broken", "kiosk"), _send()]
        return [*broken, ("outwait_leaves",), SETTLE, ("down", "kiosk", "stop"), ("up", "kiosk"), SETTLE]

    def damage(self) -> list[Step]:
        deleted, changed = self.rng.sample(WITH_HANDLER, 2)
        return [_send(), SETTLE, ("damage", {deleted: "deleted", changed: "changed"}), SETTLE]
