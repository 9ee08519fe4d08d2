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


class CodePaths:
    """The code paths to count. One spoke calls and publishes, and three others subscribe."""

    def __init__(self, spoke: Spoke, subscriptions: list[Subscription]) -> None:
        self._spoke, self._subscriptions = spoke, subscriptions

    async def call(self) -> None:
        await self._spoke.call("ping")

    async def event(self) -> None:
        await self._spoke.publish("news", 1)
        await self._read()
        await self._spoke.flush()

    async def repair(self) -> None:
        """Drop one event at each subscriber, and publish another that reveals the gap."""
        for subscription in self._subscriptions:
            _drop_next_event(subscription)
        await self._spoke.publish("news", 2)
        await self._spoke.publish("news", 3)
        await self._read()
        await self._read()
        await self._spoke.flush()

    async def _read(self) -> None:
        for subscription in self._subscriptions:
            await anext(subscription)


def _drop_next_event(subscription: Subscription) -> None:
    """Drop the next event before it reaches the subscription, as a broken connection would."""
    receive = subscription.receive

    def drop(topic: str, publisher: str, epoch: str, first: int, events: Any, now: float, size: int = 0) -> None:
        vars(subscription).pop("receive")
        if events[1:]:
            receive(topic, publisher, epoch, first + 1, events[1:], now, size)

    vars(subscription)["receive"] = drop


async def follow(path: Callable[[], Awaitable[None]]) -> set[CodeType]:
    """Run ``path`` several times, and return the package's functions that were called every time."""
    found: list[set[CodeType]] = []
    for _ in range(TURNS):
        called: set[CodeType] = set()

        def on_profile_event(frame: FrameType, event: str, _argument: Any, called: set[CodeType] = called) -> None:
            if event == "call" and frame.f_code.co_filename.startswith(PACKAGE):
                called.add(frame.f_code)

        await path()  # warm-up
        sys.setprofile(on_profile_event)
        try:
            await path()
        finally:
            sys.setprofile(None)
        found.append(called)
        await asyncio.sleep(0.1)
    return set.intersection(*found)


async def count_paths() -> dict[str, set[CodeType]]:
    async with AsyncExitStack() as stack:
        hub = await stack.enter_async_context(Hub(HubConfig(open=True, http="")))
        provider = await stack.enter_async_context(connect(hub.ticket, name="answering"))

        @provider.operation("ping", quick=True)
        def ping() -> str:
            return "pong"

        spokes = [await stack.enter_async_context(connect(hub.ticket)) for _ in range(4)]
        subscriptions = [await stack.enter_async_context(one.subscribe("news")) for one in spokes[1:]]
        for one in (provider, *spokes):
            await one.call("hub.topics")
        paths = CodePaths(spokes[0], subscriptions)
        return {name: await follow(getattr(paths, name)) for name in ("call", "event", "repair")}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--list", action="store_true", help="name the functions")
    listed = parser.parse_args().list
    for name, called in asyncio.run(count_paths()).items():
        files = {code.co_filename for code in called}
        print(f"{name:7} {len(called):4} functions in {len(files):3} files")
        if listed:
            for file in sorted(files):
                names = sorted(code.co_qualname for code in called if code.co_filename == file)
                print(f"    {Path(file).relative_to(PACKAGE)}: {', '.join(names)}")


if __name__ == "__main__":
    main()
