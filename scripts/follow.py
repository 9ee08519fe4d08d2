"""Counts the Python functions on the path of a routed call, an event with three subscribers, and a repaired gap.

``python -m scripts.follow`` prints the number of functions and files for each path; ``--list`` names them. Hub and
spokes run in one process, and each path is taken several times after a warm-up. Only functions that are called every
time count, which excludes timers and cache misses.
"""

from __future__ import annotations

import argparse
import asyncio
import sys
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack
from pathlib import Path
from types import CodeType, FrameType
from typing import Any

import broker
from broker import Hub, HubConfig, Spoke, connect
from broker.spoke import Subscription

PACKAGE = str(Path(broker.__file__).parent)
TURNS = 4


class Ways:
    """A hub with an answering spoke, an author and three subscribers."""

    def __init__(self, spoke: Spoke, subscriptions: list[Subscription]) -> None:
        self._spoke, self._subscriptions = spoke, subscriptions

    async def call(self) -> None:
        await self._spoke.call("ping")

    async def event(self) -> None:
        await self._spoke.publish("news", 1)
        await self._read()
        await self._spoke.flush()

    async def repair(self) -> None:
        """One event does not reach the subscribers, and the next one shows it."""
        for subscription in self._subscriptions:
            _lose_one(subscription)
        await self._spoke.publish("news", 2)
        await self._spoke.publish("news", 3)
        await self._read()
        await self._read()
        await self._spoke.flush()

    async def _read(self) -> None:
        for subscription in self._subscriptions:
            await anext(subscription)


def _lose_one(subscription: Subscription) -> None:
    """The next event is dropped on its way to a subscription, as a connection that breaks does."""
    receive = subscription.receive

    def drop(topic: str, author: str, epoch: str, first: int, events: Any, now: float, size: int = 0) -> None:
        vars(subscription).pop("receive")
        if events[1:]:
            receive(topic, author, epoch, first + 1, events[1:], now, size)

    vars(subscription)["receive"] = drop


async def follow(way: Callable[[], Awaitable[None]]) -> set[CodeType]:
    """What was called each time."""
    found: list[set[CodeType]] = []
    for _ in range(TURNS):
        passed: set[CodeType] = set()

        def note(frame: FrameType, event: str, _argument: Any, passed: set[CodeType] = passed) -> None:
            if event == "call" and frame.f_code.co_filename.startswith(PACKAGE):
                passed.add(frame.f_code)

        await way()  # warm
        sys.setprofile(note)
        try:
            await way()
        finally:
            sys.setprofile(None)
        found.append(passed)
        await asyncio.sleep(0.1)
    return set.intersection(*found)


async def ways() -> dict[str, set[CodeType]]:
    async with AsyncExitStack() as stack:
        hub = await stack.enter_async_context(Hub(HubConfig(open=True, http="")))
        answering = await stack.enter_async_context(connect(hub.ticket, name="answering"))

        @answering.operation("ping", quick=True)
        def ping() -> str:
            return "pong"

        spokes = [await stack.enter_async_context(connect(hub.ticket)) for _ in range(4)]
        subscriptions = [await stack.enter_async_context(one.subscribe("news")) for one in spokes[1:]]
        for one in (answering, *spokes):
            await one.call("hub.topics")
        there = Ways(spokes[0], subscriptions)
        return {name: await follow(getattr(there, name)) for name in ("call", "event", "repair")}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--list", action="store_true", help="name the functions")
    listed = parser.parse_args().list
    for name, passed in asyncio.run(ways()).items():
        files = {code.co_filename for code in passed}
        print(f"{name:7} {len(passed):4} functions in {len(files):3} files")
        for file in sorted(files) if listed else ():
            names = sorted(code.co_qualname for code in passed if code.co_filename == file)
            print(f"    {Path(file).relative_to(PACKAGE)}: {', '.join(names)}")


if __name__ == "__main__":
    main()
