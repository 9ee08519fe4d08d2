"""``broker relay``: runs an iroh relay until SIGINT or SIGTERM. The server itself is in broker/relay/."""

from __future__ import annotations

import logging
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer
from rich.text import Text

from broker.cli.options import Json, LogFormatOption, LogLevelOption
from broker.cli.output import LineWriter, join_lines, labelled, note
from broker.cli.parsing import duration_option, readable_path
from broker.cli.running import exit_status, run, stop_signal, wait_for_either
from broker.cli.settings import Settings
from broker.runtime.container import no_health_endpoint
from broker.runtime.tasks import in_background

if TYPE_CHECKING:
    from broker.relay import RelayConfig, RelayServer

__all__ = ["relay"]

log = logging.getLogger("broker.cli")


def _flag(name: str, metavar: str, text: str) -> Any:
    """Declare a ``broker relay`` option that overrides a config key.

    The help text names the key's environment variable, but typer does not read it, because the config loader does.
    """
    variable = "BROKER_RELAY_" + name.removeprefix("--").replace("-", "_").upper()
    help = f"{text} \\[{variable}]"
    if metavar == "S":
        return duration_option(name, help=help)
    return typer.Option(name, metavar=metavar, help=help, parser=readable_path if metavar in ("F", "DIR") else None)


def relay(
    context: typer.Context,
    config: Annotated[
        Path | None,
        typer.Option(
            "--config",
            envvar="BROKER_RELAY_CONFIG",
            metavar="F",
            parser=readable_path,
            help="TOML config file; `broker check --relay` validates it.",
        ),
    ] = None,
    data: Annotated[
        Path | None,
        _flag("--data", "DIR", "Directory for the relay's own keys. Gives it TLS, and a ticket that admits hubs."),
    ] = None,
    bind: Annotated[
        str | None,
        _flag(
            "--bind",
            "HOST:PORT",
            "TCP and UDP address to listen on; 127.0.0.1:3340 if not given. \\[::]:PORT serves IPv4 and IPv6.",
        ),
    ] = None,
    tls_cert: Annotated[
        Path | None,
        _flag("--tls-cert", "F", "PEM certificate chain. Without it or --data: plain HTTP, for tests only."),
    ] = None,
    tls_key: Annotated[Path | None, _flag("--tls-key", "F", "PEM private key of the certificate.")] = None,
    http: Annotated[
        str | None,
        _flag("--http", "HOST:PORT", "Address for metrics and health checks, or `off`; 127.0.0.1:9465 if not given."),
    ] = None,
    name: Annotated[
        str | None, _flag("--name", "HOST", "Public host name or IPv4 address, for the relay's URL.")
    ] = None,
    open_: Annotated[
        bool | None, typer.Option("--open/--closed", help="Admit every NodeId. \\[BROKER_RELAY_OPEN]")
    ] = None,
    allow: Annotated[list[str] | None, _flag("--allow", "NODE_ID", "Admit this NodeId. Repeatable.")] = None,
    allow_file: Annotated[
        Path | None, _flag("--allow-file", "F", "File of NodeIds to admit, one per line; reloaded when it changes.")
    ] = None,
    drain_timeout: Annotated[
        float | None,
        _flag("--drain-timeout", "S", "Seconds for closing connections cleanly at shutdown; 10 if not given."),
    ] = None,
    json: Json = False,
    log_level: LogLevelOption = None,
    log_format: LogFormatOption = None,
) -> int:
    """Run a relay, through which hubs and spokes behind NAT or a firewall reach each other.

    SIGHUP reloads admission and the TLS certificate.
    """
    from broker.relay import RELAY_PREFIX, RelayConfig

    settings = Settings(
        RelayConfig,
        RELAY_PREFIX,
        config,
        flags={
            "data": data,
            "bind": bind,
            "tls_cert": tls_cert,
            "tls_key": tls_key,
            "http": http,
            "name": name,
            "open": open_,
            "allow": allow,
            "allow_file": allow_file,
            "drain_timeout": drain_timeout,
            "log_level": log_level,
            "log_format": log_format,
        },
    )
    return run(_serve(settings.start(context), settings, json))


async def _serve(config: RelayConfig, settings: Settings[RelayConfig], json: bool) -> int:
    from broker.relay import RelayServer

    writer = LineWriter()
    with stop_signal() as stop:
        async with RelayServer(config) as server:
            with settings.reloading(server.reload):
                await _announce(server, writer, json)
                with no_health_endpoint():  # has no effect if the relay has an HTTP server
                    async with in_background(server.serve_forever()) as serving:
                        stopped = await wait_for_either(serving, stop)
            _announce_stop(server)
    return exit_status(stopped)


async def _announce(server: RelayServer, writer: LineWriter, json: bool) -> None:
    row = {
        "event": "ready",
        "url": server.url,
        "address": server.relay.address(),
        "quic": server.relay.quic_address(),
        "http": server.http_address,
    }
    # Only a terminal gets the relay ticket: it is secret, and a server's other output ends up in logs.
    if server.ticket_file is not None:
        row["ticket_file"] = str(server.ticket_file)
        if json or not writer.terminal:
            log.info("the relay ticket for `broker hub --relay` is in %s; keep it secret", server.ticket_file)
    if json:
        await writer.json(row)
    elif not writer.terminal:
        await writer.write(f"{server.url}\n".encode())
    else:
        metrics = f"http://{server.http_address}/metrics" if server.http_address else "off"
        udp = f", {row['quic']} UDP" if row["quic"] else "; NO TLS, for a lab"
        lines: list[str | Text] = [
            Text("The relay accepts connections.", "bold green"),
            "",
            labelled("relay", server.url),
            labelled("ports", f"{row['address']} TCP{udp}"),
            labelled("metrics", metrics),
            "",
            *_next_step(server),
        ]
        await writer.text(join_lines(lines), wrap=False)


def _next_step(server: RelayServer) -> list[str]:
    """Return the start-up output lines that say how to start a hub with this relay."""
    if server.ticket is None:
        return ["Next, on the hub's machine:", f"  broker hub --relay {server.url} --bind 0.0.0.0:0"]
    return [
        "Next, on the hub's machine. The relay ticket admits any hub that has it, so keep it secret:",
        f"  broker hub --data hub-data --bind 0.0.0.0:0 --ticket-file hub.ticket --relay {server.ticket}",
    ]


def _announce_stop(server: RelayServer) -> None:
    """Mark the relay as draining, and print how many clients it disconnects.

    There is nothing to wait for: a relay forwards packets immediately, and clients stay connected until it closes.
    """
    server.draining = True
    clients = server.relay.counters()["clients"]
    note(f"stopping; disconnecting {clients} clients" if clients else "stopping")
