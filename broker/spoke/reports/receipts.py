"""Turns the arguments of `Spoke.receipts` into a query, which broker/receipts.py polls."""

from __future__ import annotations

import math
from typing import Any

from broker.errors import OperationNotFound
from broker.protocol.reports.message import ANY_AGE, RECEIPTS
from broker.receipts import QUERY_TIMEOUT, Receipt, Receipts, poll_receipts
from broker.spoke.calls.client import CallClient
from broker.spoke.link.link import Link
from broker.spoke.plain_hub import unsupported
from broker.spoke.topics.publisher import Published

__all__ = ["Receipt", "Receipts", "fetch_receipts"]


async def fetch_receipts(
    calls: CallClient,
    link: Link,
    topic: str,
    first: Published | None,
    last: Published | None,
    *,
    timeout: float,
    max_offline: float | None,
    fail_fast: bool,
) -> Receipts:
    """Poll the receipts of the events ``first`` to ``last`` or, without those, of the topic's newest file or event."""
    if not timeout >= 0:
        raise ValueError(f"timeout must be 0 or more seconds, not {timeout!r}")
    if max_offline == math.inf or (max_offline is None and first is None):
        max_offline = ANY_AGE
    query = {"topic": topic, "maxOffline": max_offline}
    if first is not None and last is not None:
        if not first.seq:
            raise ValueError("a datagram has no receipts: publish with another carrier")
        if last.epoch != first.epoch or last.seq < first.seq:
            raise ValueError(f"last must be a later event of the same epoch: {last} does not follow {first}")
        query |= {"epoch": first.epoch, "seq": first.seq, "last": last.seq}

    async def ask(input: dict[str, Any]) -> Any:
        if link.up and link.hub_is_plain:
            raise OperationNotFound(unsupported("receipts"))
        return await calls.call(RECEIPTS, input, timeout=QUERY_TIMEOUT, parent=None)

    return await poll_receipts(ask, query, timeout, fail_fast=fail_fast)
