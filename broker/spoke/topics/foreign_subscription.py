"""A subscription that is read on another event loop than its spoke's."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from functools import partial
from types import TracebackType
from typing import Any, Self, TypeVar

from broker.events import Event
from broker.protocol.topics.verdict import Summary, Verdict
from broker.runtime.owner_loop import OwnerLoop
from broker.spoke.topics.readable import ONE_READER, Readable
from broker.spoke.topics.subscription import Subscription

__all__ = ["Foreign", "ForeignSubscription"]

T = TypeVar("T")


class Foreign(Readable):
    """A subscription for a reader on another event loop, which runs every access on the spoke's loop.

    This is a subclass so that readers on the spoke's own loop pay nothing for it. A read has two steps: a wait that can
    be cancelled, and a take that cannot. So a cancelled read never removes an event from the queue without returning
    it.
    """

    def __init__(self, owner_loop: OwnerLoop, patterns: tuple[str, ...], **options: Any) -> None:
        super().__init__(patterns, **options)
        self._owner_loop = owner_loop

    @property
    def verdicts(self) -> list[Verdict]:
        return self._owner_loop.call(lambda: super(Foreign, self).verdicts)

    @property
    def summary(self) -> Summary:
        return self._owner_loop.call(lambda: super(Foreign, self).summary)

    @property
    def verdict(self) -> str:
        return self._owner_loop.call(lambda: super(Foreign, self).verdict)

    @property
    def why(self) -> str:
        return self._owner_loop.call(lambda: super(Foreign, self).why)

    def positions(self) -> dict[str, dict[str, tuple[str, int]]]:
        return self._owner_loop.call(super().positions)

    async def settle(self, timeout: float = 5.0) -> str:
        return await self._owner_loop.run(partial(super().settle, timeout))

    async def __aenter__(self) -> Self:
        try:
            await self._owner_loop.run(super().__aenter__)
        except BaseException:
            if self._owner_loop.call(lambda: self._entered):
                await self.__aexit__(None, None, None)
            raise
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._without_waiting(partial(super().__aexit__, kind, error, trace))

    async def __anext__(self) -> Event:
        if not await self._owner_loop.run(self._wait_readable):
            raise StopAsyncIteration
        return self._without_waiting(super().__anext__)

    def batches(self) -> AsyncIterator[list[Event]]:
        return self._read(super().batches())

    def details(self) -> AsyncIterator[list[Any]]:
        return self._read(super().details())

    def runs(self) -> AsyncIterator[Sequence[Event]]:
        return self._read(super().runs())

    async def _read(self, items: AsyncIterator[T]) -> AsyncIterator[T]:
        while await self._owner_loop.run(self._wait_readable):
            yield self._without_waiting(items.__anext__)

    def _without_waiting(self, function: Callable[[], Awaitable[T]]) -> T:
        """Run a coroutine function on the spoke's event loop in one step, and return its result. It must
        not suspend."""

        def step() -> Any:
            try:
                function().__await__().send(None)
            except StopIteration as done:
                return done.value
            raise RuntimeError(ONE_READER)

        result: T = self._owner_loop.call(step)
        return result


class ForeignSubscription(Foreign, Subscription):
    """A subscription to topics for a reader on another event loop."""
