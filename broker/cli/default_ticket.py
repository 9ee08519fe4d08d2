"""Lets a command's TICKET argument be left out when ``BROKER_TICKET`` is set."""

from __future__ import annotations

import os
import re
from typing import Any, Final

from broker.discovery.ticket_file import TICKET_VARIABLE
from broker.protocol.url import is_url

__all__ = ["with_default_ticket"]

TICKET_LIKE: Final = re.compile(r"\s*(@|hub\d[a-z0-9\s]{32}|[0-9a-f]{32,}@|.*@.*:\d+\s*$)", re.IGNORECASE)
"""The beginning of ``@FILE``, of a ticket, or of ``NODE_ID@HOST:PORT``, even a mistyped one."""


def with_default_ticket(command: Any, context: Any, args: list[str]) -> list[str]:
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
