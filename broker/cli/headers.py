"""The ``--header`` option of the commands that publish events and make calls."""

from __future__ import annotations

from typing import Annotated

import typer

from broker.errors import UsageError
from broker.protocol.headers import check_headers

__all__ = ["HeaderOption", "parse_headers"]

HeaderOption = Annotated[
    list[str] | None, typer.Option("--header", metavar="NAME=VALUE", help="A header to send. Can be repeated.")
]


def parse_headers(options: list[str] | None) -> dict[str, str] | None:
    """Return the headers that the ``--header`` options give, or None if there are none. Raises UsageError."""
    if not options:
        return None
    headers: dict[str, str] = {}
    for option in options:
        name, equals, value = option.partition("=")
        if not equals:
            raise UsageError(f"--header must be NAME=VALUE, such as request-id=42, not {option!r:.60}")
        if name in headers:
            raise UsageError(f"--header {name!r:.60} is given twice; a header has one value")
        headers[name] = value
    try:
        return check_headers(headers)
    except ValueError as error:
        raise UsageError(f"--header: {error}") from None
