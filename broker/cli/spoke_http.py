"""The ``--http`` option of the commands that run a spoke."""

from __future__ import annotations

import logging
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Annotated

import typer

from broker import Spoke
from broker.errors import UsageError
from broker.spoke.http import spoke_http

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
