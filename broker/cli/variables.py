"""Warns of ``BROKER_*`` environment variables that look like a mistyped setting.

A variable that resembles none is left alone, because other programs use the prefix too, as in ``BROKER_URL``.
"""

from __future__ import annotations

import difflib
import logging
import os
import re
from collections.abc import Iterator
from typing import Any, Final

import typer

from broker.config import ENVIRONMENT_PREFIX, HubConfig, describe_keys
from broker.config.loading import spellings

__all__ = ["warn_of_mistyped_variables"]

log = logging.getLogger("broker.config")

OTHER_VARIABLES: Final = ("BROKER_TICKET", "BROKER_CONTAINER")
"""The variables that are neither a config key nor an option of a command."""
KUBERNETES_SERVICE: Final = re.compile(r".*_(SERVICE_HOST|SERVICE_PORT(_.*)?|PORT_\d+_(TCP|UDP|SCTP)(_.*)?)")
"""Matches the variables that Kubernetes creates for each service, except ``NAME_PORT``, whose value is a URL."""
MIN_SIMILARITY: Final = 0.75


def warn_of_mistyped_variables(context: Any) -> None:
    """Log a warning for each variable that no command reads, but that resembles one. ``context`` is typer's."""
    given = {one for one in os.environ if one.upper().startswith(ENVIRONMENT_PREFIX)}.difference(OTHER_VARIABLES)
    if not given:  # the rest loads every command
        return
    from broker.relay import RELAY_PREFIX, RelayConfig

    settings = [
        prefix + spelling.upper().replace(".", "_")
        for model, prefix in ((HubConfig, ENVIRONMENT_PREFIX), (RelayConfig, RELAY_PREFIX))
        for one in describe_keys(model, prefix)
        for spelling in spellings(model, one.key)
    ]
    known = [*settings, *OTHER_VARIABLES, *_option_variables(typer.main.get_command(context.obj()))]
    for variable in sorted(given.difference(known)):
        if KUBERNETES_SERVICE.fullmatch(variable) or os.environ[variable].startswith(("tcp://", "udp://")):
            continue
        if (meant := _closest(variable, settings, known)) is not None:
            log.warning("%s is not a setting, so it is ignored; did you mean %s?", variable, meant)


def _option_variables(command: Any) -> Iterator[str]:
    """Yield the variables of all options of a command and its subcommands."""
    prefix = command.context_settings.get("auto_envvar_prefix")
    for option in command.params:
        yield from [option.envvar] if isinstance(option.envvar, str) else option.envvar or ()
        if prefix:
            yield f"{prefix}_{option.name.upper()}"
    for subcommand in getattr(command, "commands", {}).values():
        yield from _option_variables(subcommand)


def _closest(variable: str, settings: list[str], known: list[str]) -> str | None:
    """Return the known variable that ``variable`` was probably meant to be: one of ``settings`` that has the name of a
    table in addition, or one with similar spelling."""
    name = variable.upper().removeprefix(ENVIRONMENT_PREFIX)
    names = [one.removeprefix(ENVIRONMENT_PREFIX) for one in known]
    in_table = [one for one in names[: len(settings)] if name in (one, one.partition("_")[2])]
    near = in_table or difflib.get_close_matches(name, names, n=1, cutoff=MIN_SIMILARITY)
    return ENVIRONMENT_PREFIX + near[0] if near else None
