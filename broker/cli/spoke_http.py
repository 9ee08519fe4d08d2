"""Serves a spoke's metrics and health checks, for the ``--http`` option of the commands that run a spoke."""

from __future__ import annotations

import logging
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from typing import TYPE_CHECKING, Annotated

import typer

from broker.errors import UsageError

if TYPE_CHECKING:
    from prometheus_client.registry import Collector

    from broker import Spoke

__all__ = ["HttpOption", "http_address", "optional_spoke_http", "spoke_http"]

log = logging.getLogger("broker.cli")

HttpOption = Annotated[
    str | None,
    typer.Option("--http", metavar="HOST:PORT", help="Address for /metrics, /healthz and /readyz. \\[default: off]"),
]


def http_address(option: str | None) -> str | None:
    """Return the address that ``--http`` gives, or None if it is off. Raises UsageError if it is malformed."""
    if not option or option == "off":
        return None
    from broker.config import split_address

    try:
        split_address(option)
    except ValueError as error:
        raise UsageError(f"--http: {error}") from None
    return option


@asynccontextmanager
async def optional_spoke_http(address: str | None, spoke: Spoke) -> AsyncIterator[None]:
    """Serve the spoke's metrics and health checks if there is an address, and log where."""
    if address is None:
        yield
        return
    async with spoke_http(address, spoke) as bound:
        log.info("serving metrics at http://%s/metrics", bound)
        yield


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
    from prometheus_client import CollectorRegistry, ProcessCollector

    from broker.monitoring.http import serve_http

    http_address(address)
    registry = CollectorRegistry()
    spoke.export_metrics(registry)
    for collector in (ProcessCollector(registry=None), *collectors):
        registry.register(collector)

    def not_ready() -> str | None:
        if reason := not_ready_reason():
            return reason
        return None if spoke.connected else f"no connection to the hub: {spoke.trouble() or 'connecting'}"

    def status() -> str:
        hub = spoke.hub_node_id if spoke.connected else "not connected"
        return (
            f"broker spoke {spoke.name or ''}\nnode_id  {spoke.node_id}\nhub      {hub}\n\n/metrics /healthz /readyz\n"
        )

    return serve_http(address, registry=registry, not_ready=not_ready, status=status)
