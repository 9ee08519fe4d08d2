"""Adds to typer's parsing of a command line: units, ``~`` in paths, old names of options, and a default ticket.

An option's metavar says what it holds: ``S`` is a duration, and ``BYTES`` a size. Both are written as in a config.
TICKET can be left out when ``BROKER_TICKET`` is set.
"""

from __future__ import annotations

import logging
import os
import re
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Any, Final, get_type_hints

import typer
from typer.core import TyperCommand

from broker.cli.logs import start_logging
from broker.discovery.ticket_file import TICKET_VARIABLE
from broker.protocol.units import parse_duration, parse_size
from broker.protocol.url import is_url

__all__ = ["ConvertingCommand"]

log = logging.getLogger("broker.cli")

PARSERS: Final[dict[str, Callable[[str], object]]] = {"S": parse_duration, "BYTES": parse_size}
DURATION_HELP: Final = "S is a number of seconds, or a duration such as 500ms, 30s, 1h30m or 7d."

TICKET_LIKE: Final = re.compile(r"\s*(@|hub\d[a-z0-9\s]{32}|[0-9a-f]{32,}@|.*@.*:\d+\s*$)", re.IGNORECASE)
"""The beginning of ``@FILE``, of a ticket, or of ``NODE_ID@HOST:PORT``, even a mistyped one."""


class ConvertingCommand(TyperCommand):
    """A command that converts the text of its options before typer checks their types and ranges.

    It also accepts the old names of its renamed options, but hides them from the help. Declare such an option as
    ``typer.Option("--new", "--old", envvar=["NEW", "OLD"])``.
    """

    def __init__(self, *args: Any, **options: Any) -> None:
        super().__init__(*args, **options)
        for option in self.params:
            vars(option)["process_value"] = partial(self._process_value, option, option.process_value)
        if any(option.metavar == "S" for option in self.params):
            self.epilog = "\n\n".join(filter(None, (self.epilog, DURATION_HELP)))

    def _process_value(self, option: Any, process: Callable[[Any, Any], Any], ctx: Any, value: Any) -> Any:
        try:
            converted = self._convert(option, value) if isinstance(value, str) else value
        except ValueError as error:
            raise typer.BadParameter(str(error), ctx, option) from None
        return process(ctx, converted)

    def _convert(self, option: Any, text: str) -> str:
        parse = PARSERS.get(option.metavar)
        # An option of the type str takes its text as it is.
        if parse is not None and get_type_hints(self.callback).get(option.name) is not str:
            return str(parse(text)).removesuffix(".0")
        if text.startswith("~") and get_type_hints(self.callback).get(option.name) in (Path, Path | None):
            from broker.config.paths import expand_home

            return str(expand_home(Path(text)))
        return text

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        ctx.meta["conflicts"] = list(self._describe_conflicts(args))
        return super().parse_args(ctx, _with_default_ticket(self, ctx, args))

    def invoke(self, ctx: Any) -> Any:
        for conflict in ctx.meta["conflicts"]:
            start_logging(ctx.params.get("log_level") or "warning", ctx.params.get("log_format") or "text")
            log.warning("%s", conflict)
        return super().invoke(ctx)

    def _describe_conflicts(self, args: list[str]) -> Iterator[str]:
        """Yield a warning for each option that is given by both of its flags, or by two variables that differ."""
        flags = [arg.partition("=")[0] for arg in args]
        for option in self.params:
            if not isinstance(option.envvar, list):
                continue
            typed = [flag for flag in flags if flag in option.opts]
            if len(set(typed)) > 1:
                new, old = option.opts
                yield f"{old} is the old name of {new}, and both are given; using the last one, {typed[-1]}"
            elif not typed and len({os.environ.get(name) or None for name in option.envvar} - {None}) > 1:
                new, old = option.envvar
                yield f"{old} is the old name of {new}, and both are set; using {new}"

    def format_help(self, ctx: Any, formatter: Any) -> None:
        for option in self.params:  # typer builds the command anew for each run, and the help ends the run
            if isinstance(option.envvar, list):
                option.opts, option.envvar = option.opts[:1], option.envvar[0]
        super().format_help(ctx, formatter)


def _with_default_ticket(command: Any, context: Any, args: list[str]) -> list[str]:
    """Return a command's arguments, with the ticket in ``BROKER_TICKET`` first unless they begin with another one."""
    positional = [one.name for one in command.params if one.param_type_name == "argument"]
    if positional[:1] != ["ticket"] or not (default := os.environ.get(TICKET_VARIABLE, "").strip()):
        return args
    first = command.make_parser(context).parse_args(args=list(args))[0].get("ticket")
    return args if isinstance(first, str) and _is_meant_as_ticket(first) else [default, *args]


def _is_meant_as_ticket(argument: str) -> bool:
    """Return whether an argument names a hub, rather than a topic, an operation, a group or a NodeId.

    A ticket file without its ``@`` counts, so that it is reported and the command does not go to another hub.
    """
    is_ticket_file = argument.endswith("ticket") and os.path.isfile(argument)
    return bool(TICKET_LIKE.match(argument)) or is_url(argument) or is_ticket_file
