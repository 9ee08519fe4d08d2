"""Serves a spoke's metrics and health checks, for ``broker serve --http``. The metrics are in ``broker.monitoring``."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from typing import TYPE_CHECKING

from broker.errors import UsageError

if TYPE_CHECKING:
    from prometheus_client.registry import Collector

    from broker import Spoke

__all__ = ["spoke_http"]


def spoke_http(
    address: str,
    spoke: Spoke,
    *,
    not_ready_reason: Callable[[], str | None] = lambda: None,
    collectors: Sequence[Collector] = (),
) -> AbstractAsyncContextManager[str]:
    """Return a context manager that serves the spoke's metrics and health checks, and yields the bound address.

    Args:
        address: The ``host:port`` to bind.
        spoke: The spoke to report on. It is not ready while it is disconnected from its hub.
        not_ready_reason: Returns any other reason why the spoke cannot take work, or None.
        collectors: Additional Prometheus collectors.
    """
    from broker.config import split_address
    from broker.monitoring.direct import DirectCollector
    from broker.monitoring.extension import ExtensionCollector
    from broker.monitoring.http import serve_http
    from broker.monitoring.process import watch_loop_lag
    from broker.monitoring.spoke import SpokeGauges, SpokeMetrics
    from broker.monitoring.swarms import SwarmCollector
    from broker.version import VERSION

    try:
        split_address(address)
    except ValueError as error:
        raise UsageError(f"--http: {error}") from None
    metrics = SpokeMetrics(VERSION, gauges=lambda: SpokeGauges(connected=spoke.connected, **spoke.counts()))
    spoke.on_call_ended(metrics.call_ended)
    own = (SwarmCollector(spoke), DirectCollector(spoke), ExtensionCollector(lambda: spoke.endpoint))
    for collector in (*own, *collectors):
        metrics.registry.register(collector)

    def not_ready() -> str | None:
        if reason := not_ready_reason():
            return reason
        return None if spoke.connected else f"no connection to the hub: {spoke.trouble() or 'connecting'}"

    def status() -> str:
        hub = spoke.hub_node_id if spoke.connected else "not connected"
        return (
            f"broker spoke {spoke.name or ''}\nnode_id  {spoke.node_id}\nhub      {hub}\n\n/metrics /healthz /readyz\n"
        )

    @asynccontextmanager
    async def serve() -> AsyncIterator[str]:
        lag = asyncio.create_task(watch_loop_lag(metrics.record_loop_lag), name="broker-loop-lag")
        try:
            async with serve_http(address, registry=metrics.registry, not_ready=not_ready, status=status) as bound:
                yield bound
        finally:
            lag.cancel()
            await asyncio.gather(lag, return_exceptions=True)

    return serve()
