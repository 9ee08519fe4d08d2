"""Rewords typer's usage errors, so that they say what is allowed and do not advertise old names."""

from __future__ import annotations

import difflib
import os
import re
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Any

import typer
from pydantic_core import ValidationError

__all__ = ["ParserError", "describe_usage_error"]

ParserError: Any = next(base for base in typer.BadParameter.__mro__ if Exception in base.__bases__)
"""The base class of typer's usage errors. Older versions of typer do not export it."""

NOUNS = {int: "a whole number", float: "a number", bool: "true or false"}
"""How an error message names the values of each type of option."""


def describe_usage_error(error: Any, args: Sequence[str]) -> str:
    """Return the message for a usage error that typer raised for the command line ``args``."""
    message: str = error.format_message()
    command = getattr(getattr(error, "ctx", None), "command", None)
    if command is None:
        return message
    if isinstance(error, typer.BadParameter) and isinstance(error.__cause__, ValidationError):
        with suppress(AttributeError):  # typer's description of a parameter's type is not a public interface
            return _describe_bad_value(error, error.__cause__.errors()[0], args)
    if type(error).__name__ == "NoSuchOption":
        flags = {flag: flag for one in command.get_params(error.ctx) for flag in (*one.opts, *one.secondary_opts)}
        flags |= {old: one.opts[0] for one in command.params if isinstance(one.envvar, list) for old in one.opts}
        hint = _suggest(error.option_name, {k: v for k, v in flags.items() if k.startswith("--")})
        return f"No such option: {error.option_name}{hint}"
    if unknown := re.match(r"No such command '(.*?)'", message):
        names = {name: one.callback.__name__ if one.hidden else name for name, one in command.commands.items()}
        return f"{unknown[0]}{_suggest(unknown[1], names)}"
    return message


def _suggest(typed: str, current_names: Mapping[str, str]) -> str:
    """Return a hint with the current name of the flag or command that is most like ``typed``, or "" if none is."""
    near = difflib.get_close_matches(typed, current_names, n=1)
    return f". Did you mean {current_names[near[0]]}?" if near else ""


def _describe_bad_value(error: Any, problem: Mapping[str, Any], args: Sequence[str]) -> str:
    """Name the flag as it was typed or the variable that set it, what is allowed, and the value that was given."""
    parameter = error.param
    if parameter.param_type_name == "option":
        typed = [flag for arg in args if (flag := arg.partition("=")[0]) in parameter.opts]
        name = repr(typed[-1] if typed else parameter.opts[0])
        variables = parameter.envvar or f"{error.ctx.auto_envvar_prefix}_{parameter.name.upper()}"
        found = [one for one in ([variables] if isinstance(variables, str) else variables) if os.environ.get(one)]
        if found and not typed:
            name += f" (from {found[0]})"
    else:
        name = parameter.get_error_hint()
    if (allowed := _allowed_values(parameter)) is None:
        return f"Invalid value for {name}: {error.message.removeprefix('Value error, ')}"
    return f"Invalid value for {name}: must be {allowed}; got {problem['input']!r:.80}"


def _allowed_values(parameter: Any) -> str | None:
    """Describe the values that a choice, number or boolean accepts. Return None for a parameter of another type."""
    kind = parameter.type_descriptor
    if kind.choices is not None:
        # A parameter that hides its choices lists them in its metavar, without the old names.
        choices = kind.choices if parameter.show_choices else parameter.metavar.strip("[]").split("|")
        return f"one of {', '.join(map(str, choices))}"
    if (noun := NOUNS.get(kind.annotation)) is None:
        return None
    noun, joint = (f"{noun} of seconds", ",") if parameter.metavar == "S" else (noun, " of")
    low, high = kind.parameter_info.min, kind.parameter_info.max
    if low is not None and high is not None:
        return f"{noun} from {low:.15g} to {high:.15g}"
    if low is not None:
        return f"{noun}{joint} at least {low:.15g}"
    return noun if high is None else f"{noun}{joint} at most {high:.15g}"
