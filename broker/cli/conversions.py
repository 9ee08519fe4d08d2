"""Lets options be written like config values: durations and sizes with a unit, and paths with ``~``.

An option's metavar says what it holds: ``S`` is a duration, and ``BYTES`` a size.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any, Final, get_type_hints

import typer

from broker.cli.options import CommandWithOldFlags
from broker.protocol.units import parse_duration, parse_size

__all__ = ["ConvertingCommand"]

PARSERS: Final[dict[str, Callable[[str], object]]] = {"S": parse_duration, "BYTES": parse_size}
DURATION_HELP: Final = "S is a number of seconds, or a duration such as 500ms, 30s, 1h30m or 7d."


class ConvertingCommand(CommandWithOldFlags):
    """A command that converts the text of its options before typer checks their types and ranges."""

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
        if (
            parse is not None and get_type_hints(self.callback).get(option.name) is not str
        ):  # text is passed on as it is
            return str(parse(text)).removesuffix(".0")
        if text.startswith("~") and get_type_hints(self.callback).get(option.name) in (Path, Path | None):
            from broker.config.paths import expand_home

            return str(expand_home(Path(text)))
        return text
