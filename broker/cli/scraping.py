"""The options ``--allow-scrape`` and ``--exporter`` of the commands that can run on a device."""

from __future__ import annotations

import functools
import inspect
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass, fields
from typing import Annotated, Any, NamedTuple

import typer

from broker import Spoke
from broker.cli.options import ClientOptions, client_command
from broker.errors import UsageError

__all__ = ["AllowScrape", "Exporters", "Scraping", "device_command"]

AllowScrape = Annotated[
    bool,
    typer.Option("--allow-scrape", help="Let Prometheus read this spoke's metrics through the hub."),
]
Exporters = Annotated[
    list[str] | None,
    typer.Option(
        "--exporter",
        metavar="NAME=URL",
        help="With --allow-scrape: also pass on the metrics at URL, such as node_exporter's. Repeatable.",
    ),
]


class Scraping(NamedTuple):
    """A command's choice whether Prometheus may scrape it, and the URLs of its exporters by name."""

    is_allowed: bool
    exporters: dict[str, str]

    @staticmethod
    def parse(allow_scrape: AllowScrape = False, exporter: Exporters = None) -> Scraping:
        """Read the two flags, or raise UsageError."""
        if exporter and not allow_scrape:
            raise UsageError("--exporter needs --allow-scrape")
        return Scraping(allow_scrape, _parse_exporters(exporter) if exporter else {})

    def apply(self, spoke: Spoke) -> None:
        """Opt a spoke in, with the default registry, if the flags say so."""
        if self.is_allowed:
            spoke.export_metrics(allow_scrape=True, exporters=self.exporters)


def _parse_exporters(options: list[str]) -> dict[str, str]:
    from broker.spoke.exporters import EXAMPLE_URL, check_exporters

    exporters: dict[str, str] = {}
    for option in options:
        name, equals, url = option.partition("=")
        if not equals or name in exporters:
            raise UsageError(f"each --exporter must be NAME=URL with a name of its own, such as node={EXAMPLE_URL}")
        exporters[name] = url
    try:
        check_exporters(exporters)
    except ValueError as error:
        raise UsageError(f"--exporter: {error}") from None
    return exporters


@dataclass(frozen=True, kw_only=True)
class _ScrapedOptions(ClientOptions):
    """The options of a client command whose spoke opts in."""

    scraping: Scraping

    @asynccontextmanager
    async def connect(self, *args: Any, **kwargs: Any) -> AsyncIterator[Spoke]:
        async with super().connect(*args, **kwargs) as spoke:
            self.scraping.apply(spoke)
            yield spoke


def device_command(command: Callable[..., int]) -> Callable[..., int]:
    """Decorate a command as `client_command` does, and add the two flags, which apply to ``common.connect``."""
    own = inspect.signature(command, eval_str=True).parameters.values()
    flags = inspect.signature(Scraping.parse, eval_str=True).parameters.values()

    @functools.wraps(command)
    def with_flags(*, common: ClientOptions, allow_scrape: bool, exporter: list[str] | None, **arguments: Any) -> int:
        scraping = Scraping.parse(allow_scrape, exporter)
        if scraping.is_allowed:
            shared = {one.name: getattr(common, one.name) for one in fields(common)}
            common = _ScrapedOptions(**shared, scraping=scraping)
        return command(common=common, **arguments)

    added = [one.replace(kind=one.KEYWORD_ONLY) for one in flags]
    vars(with_flags)["__signature__"] = inspect.Signature([*own, *added])
    return client_command(with_flags)
