"""Shows the topics whose last value or newest file a banned NodeId published, and the commands that remove them."""

from __future__ import annotations

import logging
import shlex
from dataclasses import replace
from typing import Any, Final

from broker.cli.options import ClientOptions
from broker.cli.output import print_stderr, warn_unanswered
from broker.protocol.text import escape_unprintable
from broker.protocol.ticket import Ticket

__all__ = ["add_commands", "describe_leftovers", "warn_incomplete"]

_WHAT: Final = "last values and newest files"
_REASONS: Final = {
    "store": "a hub's store fails or does not answer; repeat the ban when it works",
    "timeout": "a hub or its store took too long; remove any that are listed, and repeat the ban",
    "limit": "one answer cannot hold them all; remove those that are listed, and repeat the ban",
    "pending": "some of its events still wait at a hub; repeat the ban shortly",
    "busy": "a hub is searching for too many other bans; repeat the ban shortly",
}
_PURGE: Final = (
    "`broker purge` deletes ALL stored events of the topic, also those of other publishers, whether older or newer. "
    "If `until_acked` protects some, it needs --force. Devices keep what they have received, so then publish the "
    "right value or file."
)
_REPLACE: Final = (
    "A purge does not reach a topic that is not stored, so replace what it has: give the right value in place of null, "
    "and the right file as FILE."
)


def add_commands(leftovers: dict[str, Any], ticket: str, common: ClientOptions) -> None:
    """Give each row of ``leftovers`` the ``command`` that stops its delivery, quoted for a POSIX shell."""
    own = _without_secret(ticket)
    given = [("--key", common.key), ("--relay-ca", common.relay_ca), *(("--relay", url) for url in common.relays)]
    options = [word for flag, value in given if value is not None for word in (flag, str(value))]
    for row in leftovers["topics"]:
        verb, *more = ["purge"] if row["stored"] else ["send", "FILE"] if row["file"] else ["pub", "null"]
        arguments = [own, row["topic"], *more]
        words = [*options, "--", *arguments] if row["topic"].startswith("-") else [*arguments, *options]
        row["command"] = shlex.join(["broker", verb, *words])


def _without_secret(ticket: str) -> str:
    if ticket.startswith("@"):
        return ticket
    given = Ticket.read(ticket)
    return given.url or (ticket if given.secret is None else replace(given, secret=None).encode())


def warn_incomplete(leftovers: dict[str, Any] | None) -> None:
    """Warn of each reason why the list may lack topics. A hub of an earlier release has no list."""
    if leftovers is None:
        print_stderr(logging.WARNING, [f"warning: this hub is too old to list the NodeId's {_WHAT}"])
        return
    warn_unanswered(leftovers["unanswered"], f"the list of {_WHAT} is incomplete")
    for reason in leftovers["incomplete"]:
        if reason != "cluster":
            why = _REASONS.get(reason, "a hub's search failed; see its log")
            print_stderr(logging.WARNING, [f"warning: the list of {_WHAT} is incomplete: {why}"])


def describe_leftovers(leftovers: dict[str, Any]) -> str:
    """Return the list for a terminal, after `add_commands`."""
    rows = leftovers["topics"]
    if not rows and leftovers["incomplete"]:
        return f"the search for its {_WHAT} is incomplete, so devices may still get some"
    if not rows:
        return "no topic has a last value or newest file from it"
    lines = ["devices still get what it published on these topics; check each, and remove it if it is wrong:", ""]
    for row in rows:
        kinds = " and ".join(text for key, text in (("value", "last value"), ("file", "newest file")) if row[key])
        lines += [f"# {row['topic']}: {kinds}", row["command"]]
    lines.append("")
    lines += [_PURGE] if any(row["stored"] for row in rows) else []
    lines += [_REPLACE] if not all(row["stored"] for row in rows) else []
    lines += ["This list is incomplete."] if leftovers["incomplete"] else []
    return "\n".join(map(escape_unprintable, lines))
