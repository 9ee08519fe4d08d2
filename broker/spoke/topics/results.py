"""Follows the events that one job of a consumer group has published on one topic (see handlers/results.py)."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field

from broker.errors import AccessDenied, BrokerError
from broker.runtime.owner_loop import Caller
from broker.spoke.handlers.results import Results
from broker.spoke.topics.send_buffer import SendBuffer

__all__ = ["BufferedResults"]


@dataclass(eq=False, slots=True)
class BufferedResults:
    """The `TopicResults` in one send buffer, between the sequence numbers ``first`` and ``last``.

    Attributes:
        wait_for: The publisher's wait for them.
        callers: The tasks and threads that have published them.
    """

    box: SendBuffer
    wait_for: Callable[[BufferedResults, Results], Awaitable[bool]]
    first: int
    last: int = 0
    callers: set[Caller] = field(default_factory=set)

    @property
    def topic(self) -> str:
        return self.box.publication.topic

    @property
    def is_acknowledged(self) -> bool:
        return self.box.publication.acked >= self.last and self.failure() is None

    def add(self, seq: int, caller: Caller) -> None:
        self.last = seq
        self.callers.add(caller)

    def failure(self) -> BrokerError | None:
        box = self.box
        if box.given_up is not None and self.first <= box.given_up[0]:
            return box.given_up[1]
        if box.refused is not None and box.publication.acked < self.last:
            return AccessDenied(f"{self.topic}: {box.refused.removeprefix(f'{AccessDenied.code}: ')}")
        return None

    def wait(self, results: Results) -> Awaitable[bool]:
        return self.wait_for(self, results)
