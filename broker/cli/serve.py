"""``broker serve``: runs a spoke that offers an application's operations or external commands, until a
signal arrives."""

from __future__ import annotations

import asyncio
import importlib
import os
import signal
import sys
import traceback
from contextlib import AsyncExitStack, suppress
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Final

import typer

from broker import keys
from broker.cli.execute import offer_commands
from broker.cli.logs import start_logging
from broker.cli.options import (
    DrainTimeout,
    Json,
    KeyFile,
    LogFormatOption,
    LogLevelOption,
    Metered,
    NoGossip,
    RelayCaOption,
    RelaysOption,
    SpokeName,
    check_invite_has_key,
    load_key,
    relay_urls,
    split_commas,
)
from broker.cli.output import LineWriter, note
from broker.cli.running import INTERRUPTED, run, stop_signal, wait_for_either
from broker.cli.spoke_http import HttpOption, http_address, spoke_http
from broker.errors import ConfigError, ConnectError, UsageError
from broker.protocol.address import bind_addresses
from broker.protocol.url import is_url
from broker.runtime.binding import join_flags

if TYPE_CHECKING:
    from broker import Spoke

__all__ = ["serve"]

POLL_INTERVAL: Final = 0.25
"""Seconds between checks whether a hub that refused this spoke has since accepted it."""


def _commands_option(flag: str, text: str) -> Any:
    """Declare a repeatable ``NAME=COMMAND`` option of ``broker serve``.

    The option's environment variable holds one command per line. It is parsed here, because typer would split it at
    spaces.
    """
    variable = "BROKER_SERVE_" + flag.removeprefix("--").replace("-", "_").upper()

    def given(commands: list[str] | None) -> list[str]:
        return commands or [line for line in os.environ.get(variable, "").splitlines() if line.strip()]

    help = f"{text} \\[{variable}: one per line]"
    return typer.Option(flag, metavar="NAME=COMMAND", help=help, callback=given, allow_from_autoenv=False)


def serve(
    first: Annotated[
        str | None,
        typer.Argument(
            metavar="[TICKET]",
            help="The hub's ticket or NODE_ID@HOST:PORT, or @FILE to read it from a file.",
            show_default=False,
        ),
    ] = None,
    second: Annotated[
        str | None,
        typer.Argument(
            metavar="[MODULE:APP]", help="Import path of the Spoke object, such as shop.stock:app.", show_default=False
        ),
    ] = None,
    execs: Annotated[
        list[str] | None,
        _commands_option(
            "--exec", "Offer COMMAND as the operation NAME, with JSON on its stdin and stdout. Repeatable."
        ),
    ] = None,
    exec_streams: Annotated[
        list[str] | None,
        _commands_option("--exec-stream", "Like --exec, but stream each line of stdout as one item. Repeatable."),
    ] = None,
    name: SpokeName = None,
    http: HttpOption = None,
    key: KeyFile = None,
    listen: Annotated[
        bool, typer.Option("--listen", help="Wait for a hub to connect to this spoke (`broker hub --dial`).")
    ] = False,
    bind: Annotated[
        list[str] | None,
        typer.Option("--bind", metavar="HOST:PORT", help="This spoke's UDP address. Once each for IPv4 and IPv6."),
    ] = None,
    advertise: Annotated[
        list[str] | None,
        typer.Option(
            "--advertise",
            metavar="HOST:PORT",
            help="With --listen: public address or host name for the ticket. A name is resolved at each dial. "
            "Repeatable.",
        ),
    ] = None,
    allow_hub: Annotated[
        list[str] | None,
        typer.Option(
            "--allow-hub",
            metavar="NODE_ID",
            help="With --listen: admit this hub without the ticket's secret, as for NODE_ID@HOST:PORT. Repeatable.",
        ),
    ] = None,
    ticket_file: Annotated[
        Path | None,
        typer.Option("--ticket-file", metavar="F", help="With --listen: write this spoke's ticket to this file."),
    ] = None,
    relay: RelaysOption = None,
    relay_ca: RelayCaOption = None,
    no_gossip: NoGossip = False,
    metered: Metered = False,
    lookup: Annotated[
        str | None,
        typer.Option(
            "--lookup",
            envvar="BROKER_LOOKUP",
            metavar="URL",
            help="pkarr service for looking up the hub and, with --listen, publishing this spoke's address.",
            show_default=False,
        ),
    ] = None,
    address_book: Annotated[
        Path | None,
        typer.Option(
            "--address-book",
            envvar="BROKER_ADDRESS_BOOK",
            metavar="F",
            help="File that stores the hub's last known address for the next start.",
            show_default=False,
        ),
    ] = None,
    direct: Annotated[
        bool | None,
        typer.Option(
            "--direct/--no-direct",
            help="Let frequent calls bypass the hub over direct connections. \\[default: the app's setting]",
            show_default=False,
        ),
    ] = None,
    drain_timeout: DrainTimeout = 10.0,
    json: Json = False,
    log_level: LogLevelOption = None,
    log_format: LogFormatOption = None,
) -> int:
    """Run a spoke that offers a Python app's operations, or external commands. It reconnects indefinitely.

    Give TICKET MODULE:APP, TICKET --exec NAME=COMMAND, or --listen MODULE:APP.
    """
    start_logging(log_level or "info", log_format or "text")
    ticket, module = (None, first) if listen else (first, second)
    if listen and second is not None:
        raise UsageError(
            "--listen takes no ticket: give the ticket that this spoke prints to `broker hub --dial` instead"
        )
    if not listen and (ticket is None or (":" in ticket and "@" not in ticket and not is_url(ticket))):
        raise UsageError("no hub is given: put its TICKET before MODULE:APP, or use --listen to be dialled")
    if module is None and not execs and not exec_streams:
        raise UsageError("nothing to offer: give MODULE:APP or --exec NAME=COMMAND")
    http = http_address(http)
    secret = load_key(key, ticket)
    spoke = _spoke(module)
    given: dict[str, Any] = {"relays": relay_urls(relay) or None, "relay_ca": relay_ca, "lookup": lookup}
    given |= {
        "accept": listen,
        "address_book": address_book,
        "direct": direct,
        "gossip": False if no_gossip or metered else None,
    }
    given |= _addresses(bind, advertise) | {"hubs": _node_ids(allow_hub) or None, "metered": metered or None}
    options = replace(spoke.options, **{key: value for key, value in given.items() if value is not None})
    spoke.configure(name=name, secret=secret, options=options)
    offer_commands(spoke, execs or [], exec_streams or [])
    server = _Server(spoke, LineWriter(), json, drain_timeout)
    if ticket is None:
        return run(server.listen(ticket_file, http))
    if not module:  # an app may have an identity of its own
        check_invite_has_key(ticket, key)
    return run(server.serve(ticket, http))


def _addresses(bind: list[str] | None, advertise: list[str] | None) -> dict[str, Any]:
    """Return the spoke's options for ``--bind`` and ``--advertise``, with None for a flag that is not given."""
    from broker.spoke.listening import advertised
    from broker.spoke.options import SpokeOptions

    local, public = join_flags(bind or ()), tuple(split_commas(advertise))
    try:
        advertised(SpokeOptions(advertise=public))
    except ValueError as error:
        raise UsageError(f"--{error}") from None
    try:
        return {"bind": ",".join(bind_addresses(local)) if local else None, "advertise": public or None}
    except ValueError as error:
        raise UsageError(f"--bind: {error}") from None


def _node_ids(values: list[str] | None) -> tuple[str, ...]:
    from broker import _gossip_ext as ext

    node_ids = tuple(text.lower() for text in split_commas(values))
    if wrong := [text for text in node_ids if len(text) != 64 or not ext.is_node_id(text)]:
        raise UsageError(f"--allow-hub: {wrong[0][:80]!r} is not a NodeId; `broker ticket show TICKET` prints a hub's")
    return node_ids


def _spoke(module: str | None) -> Spoke:
    from broker import Spoke

    return Spoke() if module is None else load_app(module)


def load_app(path: str) -> Spoke:
    """Import and return the Spoke at ``module:attribute``. The working directory is added to the import path."""
    from broker import Spoke

    module_name, colon, attribute = path.partition(":")
    if not colon or not module_name or not attribute:
        raise UsageError(f"{path!r} is not MODULE:APP, as in shop.stock:app")
    if (here := str(Path.cwd())) not in sys.path:
        sys.path.insert(0, here)
    app: Any = _import(module_name)
    for part in attribute.split("."):
        if not hasattr(app, part):
            raise UsageError(f"the module {module_name} has no {attribute}{_spokes_in(app, Spoke)}")
        app = getattr(app, part)
    if not isinstance(app, Spoke):
        raise UsageError(f"{path} is a {type(app).__name__}, not a Spoke")
    return app


def _import(name: str) -> Any:
    try:
        return importlib.import_module(name)
    except ModuleNotFoundError as error:
        missing = error.name or name
        if name == missing or name.startswith(f"{missing}."):
            raise UsageError(f"module {name!r} was not found in {Path.cwd()} or on sys.path") from None
        raise UsageError(f"{name} needs the module {missing}, which is not installed") from None
    except Exception as error:
        frame = traceback.extract_tb(error.__traceback__)[-1]
        where = f"{frame.filename}:{frame.lineno}"
        raise UsageError(f"importing {name} failed with {type(error).__name__}: {error}\nin {where}") from error


def _spokes_in(module: Any, kind: type) -> str:
    found = [name for name, value in vars(module).items() if isinstance(value, kind)]
    return f"; its Spokes are {', '.join(found)}" if found else ", nor any Spoke"


class _Server:
    """Runs the spoke of ``broker serve`` and its HTTP port until a signal arrives, and then lets its calls in progress
    finish."""

    def __init__(self, spoke: Spoke, writer: LineWriter, json: bool, drain_timeout: float) -> None:
        self._spoke, self._writer, self._json, self._drain_timeout = spoke, writer, json, drain_timeout
        self._draining = False

    async def serve(self, ticket: str, http: str | None) -> int:
        return await self._until_stopped(lambda: self._spoke.run(ticket, insist=True), http)

    async def listen(self, ticket_file: Path | None, http: str | None) -> int:
        return await self._until_stopped(lambda: self._wait_for_hub(ticket_file), http)

    async def _until_stopped(self, work: Any, http: str | None) -> int:
        async with AsyncExitStack() as stack:
            stop = stack.enter_context(stop_signal())
            address = await stack.enter_async_context(self._http(http)) if http else None
            running = asyncio.create_task(work())
            announcing = asyncio.create_task(self._announce(address))
            stack.push_async_callback(_cancel_and_wait, running, announcing)
            stopped = await wait_for_either(running, stop)
            if stopped is not None:
                await self._drain()
        return INTERRUPTED if stopped is signal.SIGINT else 0

    async def _wait_for_hub(self, ticket_file: Path | None) -> None:
        ticket = self._spoke.listen().encode()
        if ticket_file is not None:
            try:
                # whoever has this ticket can act as the spoke's hub
                keys.write_atomically(ticket_file, ticket.encode() + b"\n", mode=0o600)
            except OSError as error:
                raise ConfigError(f"{ticket_file} cannot be written: {error.strerror}", key="--ticket-file") from None
        row = {"event": "listening", "node_id": self._spoke.node_id, "ticket": ticket}
        await (self._writer.json(row) if self._json else self._writer.write(f"{ticket}\n".encode()))
        try:
            await asyncio.Event().wait()
        finally:
            await self._spoke.close()

    async def _announce(self, http: str | None) -> None:
        """Wait until the spoke is connected, and print the ready message. Connection failures appear in the log."""
        while not self._spoke.connected:
            with suppress(ConnectError):  # a hub that refused this spoke may admit it later
                await self._spoke.wait_connected()
            await asyncio.sleep(POLL_INTERVAL)
        offered = [one for one in self._spoke.operations if one not in self._spoke.denied]
        row = {
            "event": "ready",
            "node_id": self._spoke.node_id,
            "hub": self._spoke.hub_node_id,
            "operations": offered,
            "http": http,
        }
        if self._json:
            await self._writer.json(row)
        else:
            offering = f", offering {', '.join(offered)}" if offered else " (no RPC operations offered)"
            note(f"connected to hub {self._spoke.hub_node_id[:10]}…{offering}")

    async def _drain(self) -> None:
        self._draining = True
        cancelled = await self._spoke.drain(self._drain_timeout)
        note(f"dropped: {cancelled} running call(s) or job(s)" if cancelled else "drained; nothing was dropped")

    def _http(self, address: str) -> Any:
        return spoke_http(address, self._spoke, not_ready_reason=lambda: "draining" if self._draining else None)


async def _cancel_and_wait(*tasks: asyncio.Task[Any]) -> None:
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)
