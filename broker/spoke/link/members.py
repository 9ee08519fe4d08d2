"""Asks the URLs of a cluster ticket for the cluster's present hubs, for as long as a spoke has no hub."""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Callable
from random import Random
from typing import Final

from broker.discovery.member_list import MemberListError, fetch_members
from broker.protocol.backoff import backoff_delay
from broker.protocol.ticket import ClusterAddress, Ticket
from broker.spoke.options import SpokeOptions

__all__ = ["MemberSearch"]

MIN_INTERVAL: Final = 0.5
"""The least seconds between two requests to one URL."""
RECONNECT_DELAY: Final = 1.0
"""Seconds after a disconnect before the first request. A failover to a known hub needs none."""


class MemberSearch:
    """Polls each URL with backoff until it is stopped.

    Args:
        is_reconnect: Whether the spoke has had a hub, and so knows a recent list.
        on_result: Called after each request with the verified hubs, or with none if it has failed.
    """

    def __init__(
        self,
        cluster: ClusterAddress,
        options: SpokeOptions,
        rng: Random,
        on_result: Callable[[list[Ticket]], None],
        *,
        is_reconnect: bool,
    ) -> None:
        self.cluster, self._options, self._rng, self._on_result = cluster, options, rng, on_result
        self._results: dict[str, MemberListError | None] = {}
        """The outcome of the latest request to each URL; None for a success."""
        delay = RECONNECT_DELAY if is_reconnect else 0.0
        self._tasks = [asyncio.create_task(self._poll(url, delay), name="broker-members") for url in cluster.urls]

    @property
    def has_answer(self) -> bool:
        """Whether a URL has given a list, or all have failed."""
        return None in self._results.values() or self._results.keys() >= set(self.cluster.urls)

    def problems(self, *, pending: bool) -> list[str]:
        """Describe why each URL has given no list, unless one has. ``pending`` includes those that have not
        answered."""
        if None in self._results.values():
            return []
        urls = [url for url in self.cluster.urls if pending or url in self._results]
        return [str(self._results.get(url) or MemberListError(url)) for url in urls]

    def stop(self) -> None:
        for task in self._tasks:
            task.cancel()

    async def _poll(self, url: str, delay: float) -> None:
        options = self._options
        for attempt in itertools.count():
            await asyncio.sleep(delay)
            try:
                hubs, self._results[url] = await fetch_members(url, self.cluster.key, options.hub_ca), None
            except MemberListError as error:
                hubs, self._results[url] = [], error
            self._on_result(hubs)
            backoff = backoff_delay(self._rng.uniform, attempt, options.backoff_first, options.backoff_most)
            delay = max(backoff, MIN_INTERVAL)
