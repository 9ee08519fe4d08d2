"""A spoke's own HTTP port, with its metrics and health checks.

prometheus_client and aiohttp are imported on first use, so that other programs start without them.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from contextlib import AbstractAsyncContextManager
from typing import TYPE_CHECKING, Protocol

if TYPE_CHECKING:
    from prometheus_client import CollectorRegistry
    from prometheus_client.core import Metric
    from prometheus_client.registry import Collector

__all__ = ["spoke_http"]


class _Spoke(Protocol):
    """The members of `Spoke` that the HTTP port reports."""

    name: str | None

    @property
    def node_id(self) -> str: ...
    @property
    def hub_node_id(self) -> str: ...
    @property
    def connected(self) -> bool: ...
    def export_metrics(self, registry: CollectorRegistry | None = None) -> None: ...
    def _not_ready(self) -> str | None: ...


class _Union:
    """A collector of the metrics of two registries. Where both have a name, the first one's metric is used."""

    def __init__(self, first: CollectorRegistry, second: CollectorRegistry) -> None:
        self._first = first
        self._second = second

    def collect(self) -> Iterable[Metric]:
        families = list(self._first.collect())
        names = {family.name for family in families}
        return [*families, *(family for family in self._second.collect() if family.name not in names)]


def spoke_http(
    address: str,
    spoke: _Spoke,
    *,
    not_ready_reason: Callable[[], str | None] = lambda: None,
    collectors: Sequence[Collector] = (),
    default_registry: bool = False,
) -> AbstractAsyncContextManager[str]:
    """Return a context manager that serves the spoke's metrics and health checks, and yields the bound address.

    Args:
        address: The ``host:port`` to bind.
        spoke: The spoke to report on.
        not_ready_reason: Returns a reason besides the spoke's own why the program cannot take work, or None.
        collectors: Additional Prometheus collectors.
        default_registry: Also serve the application's metrics in ``prometheus_client.REGISTRY``.
    """
    from prometheus_client import REGISTRY, CollectorRegistry, ProcessCollector

    from broker.http_server.server import serve_http

    registry = CollectorRegistry()
    spoke.export_metrics(registry)
    for collector in (ProcessCollector(registry=None), *collectors):
        registry.register(collector)
    if default_registry:
        union = _Union(registry, REGISTRY)
        registry = CollectorRegistry()
        registry.register(union)

    def status() -> str:
        hub = spoke.hub_node_id if spoke.connected else "not connected"
        return (
            f"broker spoke {spoke.name or ''}\nnode_id  {spoke.node_id}\nhub      {hub}\n\n/metrics /healthz /readyz\n"
        )

    return serve_http(
        address, registry=registry, not_ready=lambda: not_ready_reason() or spoke._not_ready(), status=status
    )
