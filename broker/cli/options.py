"""The arguments and options that several commands share, and the code that parses them."""

from __future__ import annotations

import functools
import inspect
import logging
import os
import sys
import time
from collections.abc import Callable
from contextlib import AbstractAsyncContextManager, suppress
from dataclasses import dataclass
from datetime import datetime, timedelta
from pathlib import Path
from typing import IO, Annotated, Any, Literal

import typer

from broker import Spoke, connect, keys
from broker.cli.logs import LogFormat, LogLevel, start_logging
from broker.cli.output import LineWriter, note
from broker.cli.parsing import any_path, duration_option, readable_path
from broker.discovery.ticket_file import read_ticket
from broker.errors import TicketError, UsageError
from broker.protocol.headers import check_headers
from broker.protocol.text import NotUtf8
from broker.protocol.ticket import Ticket
from broker.protocol.timeouts import CONNECT_TIMEOUT
from broker.protocol.units import parse_duration
from broker.protocol.values import loads
from broker.runtime.files import read_text
from broker.spoke.options import SpokeOptions

__all__ = [
    "PAST",
    "Carrier",
    "CarrierOption",
    "ClientOptions",
    "ConnectTimeout",
    "DrainTimeout",
    "HeaderOption",
    "Json",
    "KeyFile",
    "LogFormatOption",
    "LogLevelOption",
    "Metered",
    "NoGossip",
    "RelayCaOption",
    "RelaysOption",
    "SpokeName",
    "TicketArgument",
    "check_invite_has_key",
    "client_command",
    "load_key",
    "parse_headers",
    "parse_past",
    "read_json",
    "relay_urls",
    "split_commas",
]

TicketArgument = Annotated[
    str,
    typer.Argument(
        metavar="TICKET",
        help="The hub's ticket, NODE_ID@HOST:PORT or wss:// URL, or @FILE to read it from a file. Can be left out if "
        "BROKER_TICKET is set.",
    ),
]
Json = Annotated[bool, typer.Option("--json", help="Print only JSON to stdout, one value per line.")]
LogLevelOption = Annotated[
    LogLevel | None,
    typer.Option("--log-level", envvar="BROKER_LOG_LEVEL", help="Lowest level that is logged to stderr."),
]
LogFormatOption = Annotated[
    LogFormat | None, typer.Option("--log-format", envvar="BROKER_LOG_FORMAT", help="Format of the log on stderr.")
]
KeyFile = Annotated[
    Path | None,
    typer.Option(
        "--key",
        envvar="BROKER_KEY",
        metavar="FILE",
        help="Identity file, from `broker key new FILE`; with an invite it is created if it is missing. Without it, "
        "each run has a new identity.",
        parser=any_path,  # the error of `keys.load` names the uid and the owner
    ),
]
SpokeName = Annotated[
    str | None, typer.Option("--name", metavar="NAME", help="Display name of this spoke in `broker ls`.")
]
CommandName = Annotated[
    str | None,
    typer.Option(
        "--spoke-name",
        envvar="BROKER_SPOKE_NAME",
        metavar="NAME",
        help="Name of this spoke, which a fleet's invite records. \\[default: the command's name]",
    ),
]

HeaderOption = Annotated[
    list[str] | None, typer.Option("--header", metavar="NAME=VALUE", help="A header to send. Can be repeated.")
]

PAST = "a duration ago (90s, 15m, 1h30m, 1d) or a time (2031-05-04T12:00)"


ConnectTimeout = Annotated[
    float,
    duration_option(
        "--connect-timeout",
        envvar="BROKER_CONNECT_TIMEOUT",
        min=0.1,
        help="Seconds to wait for a connection to the hub.",
    ),
]
RelaysOption = Annotated[
    list[str] | None,
    typer.Option(
        "--relay",
        envvar="BROKER_RELAYS",
        metavar="URL",
        help="Relay to use in addition to those in the ticket. Repeatable.",
    ),
]
RelayCaOption = Annotated[
    Path | None,
    typer.Option(
        "--relay-ca",
        envvar="BROKER_RELAY_CA",
        metavar="F",
        parser=readable_path,
        help="PEM file of the CAs to trust for relays; the public web's if not given.",
    ),
]
NoGossip = Annotated[
    bool,
    typer.Option("--no-gossip", help="Join no gossip swarm: send and receive events only through the hub."),
]
Metered = Annotated[
    bool,
    typer.Option(
        "--metered",
        envvar="BROKER_METERED",
        help="For paid traffic: join no gossip swarm, and keep no spare path through a relay.",
    ),
]
DrainTimeout = Annotated[
    float,
    duration_option(
        "--drain-timeout",
        envvar="BROKER_DRAIN_TIMEOUT",
        min=0.0,
        help="Seconds for work in flight to finish at shutdown.",
    ),
]
Carrier = Literal["auto", "stream", "gossip", "datagram"]
CarrierOption = Annotated[Carrier, typer.Option("--carrier", help="Delivery mode of the events.")]

log = logging.getLogger("broker.cli")


@dataclass(frozen=True, slots=True, kw_only=True)
class ClientOptions:
    """The options that all client commands share: the output format, the identity, and how to connect to the hub."""

    json: bool
    key: Path | None = None
    spoke_name: str | None = None
    connect_timeout: float = CONNECT_TIMEOUT
    relays: tuple[str, ...] = ()
    relay_ca: Path | None = None
    gossip: bool = True
    metered: bool = False

    @staticmethod
    def start(
        *,
        json: Json = False,
        key: KeyFile = None,
        spoke_name: CommandName = None,
        connect_timeout: ConnectTimeout = CONNECT_TIMEOUT,
        relay: RelaysOption = None,
        relay_ca: RelayCaOption = None,
        no_gossip: NoGossip = False,
        metered: Metered = False,
        log_level: LogLevelOption = None,
        log_format: LogFormatOption = None,
    ) -> ClientOptions:
        """Start logging, and build the options that all client commands share from their flags. These parameters are
        the flags of every `client_command`."""
        start_logging(log_level or "warning", log_format or "text")
        return ClientOptions(
            json=json,
            key=key,
            spoke_name=spoke_name,
            connect_timeout=connect_timeout,
            relays=relay_urls(relay),
            relay_ca=relay_ca,
            gossip=not (no_gossip or metered),
            metered=metered,
        )

    def connect(
        self, ticket: str, name: str, *, insist: bool = False, observer: bool = False
    ) -> AbstractAsyncContextManager[Spoke]:
        """Return a context manager that connects a spoke, by default called ``name``, to the ticket's hub.

        With ``insist`` the spoke keeps trying in the background, unless the user has given ``--connect-timeout``.
        An ``observer`` is left out of receipts.
        """
        log.info("connecting")
        connection = connect(
            check_invite_has_key(ticket, self.key),
            name=self.spoke_name or name,
            secret=load_key(self.key, ticket),
            timeout=self.connect_timeout,
            options=SpokeOptions(relays=self.relays, relay_ca=self.relay_ca, gossip=self.gossip, metered=self.metered),
        )
        connection._insists = insist and self.connect_timeout is CONNECT_TIMEOUT
        connection._is_observer = observer
        return connection

    def plain(self, writer: LineWriter) -> bool:
        """Return whether to print JSON, which is the case with ``--json`` or when stdout is not a terminal."""
        return self.json or not writer.terminal

    async def print_result(self, row: Any, describe: Callable[[], Any]) -> None:
        """Print a command's result: ``row`` as JSON if that is `plain`, otherwise the text from ``describe``."""
        writer = LineWriter()
        await (writer.json(row) if self.plain(writer) else writer.text(describe()))

    def check_carrier(self, carrier: Carrier) -> None:
        """Raise UsageError for ``--carrier gossip`` together with ``--no-gossip`` or ``--metered``."""
        if carrier == "gossip" and not self.gossip:
            raise UsageError(
                f"{'--metered' if self.metered else '--no-gossip'} and --carrier gossip exclude each other"
            )


def client_command(command: Callable[..., int]) -> Callable[..., int]:
    """Decorate a command so that it has the flags that all client commands share (those of `ClientOptions.start`). It
    receives them together as its argument ``common``."""
    shared = inspect.signature(ClientOptions.start, eval_str=True).parameters
    own = [one for one in inspect.signature(command, eval_str=True).parameters.values() if one.name != "common"]

    @functools.wraps(command)
    def with_flags(**arguments: Any) -> int:
        common = ClientOptions.start(**{name: arguments.pop(name) for name in shared})
        return command(common=common, **arguments)

    # Typer reads a command's flags from these two.
    signature = vars(with_flags)["__signature__"] = inspect.Signature([*own, *shared.values()])
    with_flags.__annotations__ = {name: one.annotation for name, one in signature.parameters.items()}
    return with_flags


def split_commas(values: list[str] | None) -> list[str]:
    """Return the items of a repeatable option, each of whose values may be a comma-separated list."""
    return [item.strip() for text in values or () for item in text.split(",") if item.strip()]


def relay_urls(options: list[str] | None) -> tuple[str, ...]:
    """Return the normalised URLs of ``--relay``; each value may be a comma-separated list. Raises UsageError."""
    if not options:  # the config models are slow to import
        return ()
    from broker.config.values import relay_setting

    try:
        return tuple(map(relay_setting, split_commas(options)))
    except ValueError as error:
        raise UsageError(f"--relay: {error}") from None


def load_key(key: Path | None, ticket: str | None) -> bytes | None:
    """Return the secret key in the file of ``--key``, or None without that option.

    A missing file is created only for an invite, which admits a new identity. Otherwise its name is likely mistyped.
    """
    if key is None:
        return None
    if os.path.exists(key) or ticket is None or Ticket.read(read_ticket(ticket)).secret is None:
        return keys.load(key)
    secret = keys.load_or_create(key)
    note(f"created the identity file {key}; keep it, because the hub knows this client by it")
    return secret


def _is_invite(ticket: str) -> bool:
    try:
        return Ticket.read(read_ticket(ticket)).secret is not None
    except TicketError:
        return False


def check_invite_has_key(ticket: str, key: Path | None) -> str:
    """Return ``ticket`` unchanged. Raise UsageError if it is an invite that a user at a terminal is about to spend on a
    temporary identity; elsewhere the spoke only warns."""
    if key is None and sys.stderr.isatty() and _is_invite(ticket):
        raise UsageError(
            "this ticket is an invite, and without --key the identity that it admits is lost when this command ends\n"
            "give --key me.key each time; the first run creates that file"
        )
    return ticket


def read_json(argument: str | None, what: str) -> Any:
    """Parse a JSON argument, reading ``@FILE`` from that file and ``-`` from stdin. ``what`` names it in errors."""
    if argument is None:
        return None
    if argument == "-":
        return _read_json_file(sys.stdin.buffer, "stdin", what)
    if argument.startswith("@"):
        return _read_json_file(argument[1:], argument[1:], what)
    try:
        return loads(argument)
    except NotUtf8:
        raise UsageError(f"{what} is not UTF-8 text; use a UTF-8 locale") from None
    except ValueError as error:
        raise UsageError(
            f"{what} is not JSON: {error}\ntext needs its own quotes inside the shell's, as in '\"hello\"'"
        ) from None


def _read_json_file(source: str | IO[bytes], name: str, what: str) -> Any:
    try:
        return loads(read_text(source))
    except OSError as error:
        raise UsageError(f"{what} cannot be read from {name}: {error.strerror}") from None
    except ValueError as error:
        raise UsageError(f"{what} from {name} is not JSON: {error}") from None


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


def parse_past(option: str, text: str, *, forms: str = PAST, if_future: str = "") -> datetime | timedelta:
    """Return the time, or how long ago it was. Errors name the ``option``, list its ``forms``, and end in ``if_future``
    for a time in the future."""
    if text[:1].isdigit() and text[-1].isalpha():  # a plain number could be a date or a Unix time
        with suppress(ValueError, OverflowError):
            return timedelta(seconds=parse_duration(text))
    try:
        is_future = (at := datetime.fromisoformat(text)).timestamp() > time.time()
    except (ValueError, OverflowError):
        raise UsageError(f"{option} {text[:80]}: give {forms}") from None
    if is_future:
        raise UsageError(f"{option} {text}: that time is in the future{if_future}")
    return at
