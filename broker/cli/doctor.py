"""``broker doctor``: tests every way to a hub, and prints what works, what does not, and what to do."""

from __future__ import annotations

from rich.text import Text

from broker.cli.logs import start_logging
from broker.cli.options import (
    ConnectTimeout,
    Json,
    KeyFile,
    LogFormatOption,
    LogLevelOption,
    RelayCaOption,
    RelaysOption,
    TicketArgument,
    load_key,
    relay_urls,
)
from broker.cli.output import LineWriter
from broker.cli.running import run
from broker.discovery.ticket_file import read_ticket
from broker.protocol.diagnosis import Finding, diagnose, exit_status
from broker.protocol.text import escape_unprintable
from broker.protocol.ticket import Ticket

__all__ = ["doctor"]

STYLES = {"ok": "green", "unknown": "dim", "warning": "yellow", "failed": "bold red"}
STATUS_WIDTH = 9
CHECK_WIDTH = 16
RELAY_DETAILS = ("certificate", "admission", "discovery")
"""The checks that follow a relay's own line, and so need not repeat its URL."""


def doctor(
    ticket: TicketArgument,
    json: Json = False,
    key: KeyFile = None,
    connect_timeout: ConnectTimeout = 10.0,
    relay: RelaysOption = None,
    relay_ca: RelayCaOption = None,
    log_level: LogLevelOption = None,
    log_format: LogFormatOption = None,
) -> int:
    """Find out why a hub cannot be reached, or is reached only through a relay.

    Contacts only what the ticket and the options name, and does not spend an invite. The exit status is 0 if the hub
    can be used, 1 if it can but a check has failed, and 3 if it cannot.
    """
    from broker.spoke.link.examination import examine
    from broker.spoke.options import SpokeOptions

    start_logging(log_level or "warning", log_format or "text")
    hub = Ticket.read(read_ticket(ticket))
    secret = load_key(key, ticket)
    options = SpokeOptions(relays=relay_urls(relay), relay_ca=relay_ca, dial_timeout=connect_timeout)

    async def report() -> int:
        findings = diagnose(await examine(hub, secret, options))
        writer = LineWriter()
        if json:
            await writer.lines(one._asdict() for one in findings)
        else:
            await writer.text(Text("\n").join(map(_format, findings)), wrap=False)
        return exit_status(findings)

    return run(report())


def _format(finding: Finding) -> Text:
    is_detail = finding.check in RELAY_DETAILS
    check = f"  {finding.check}" if is_detail else finding.check
    text = finding.text if is_detail or not finding.subject else f"{finding.subject}: {finding.text}"
    line = Text.assemble(
        (f"{finding.status:<{STATUS_WIDTH}}", STYLES[finding.status]),
        (f"{check:<{CHECK_WIDTH}}", "bold"),
        escape_unprintable(text),
    )
    if finding.advice:
        line.append(f"\n{'':<{STATUS_WIDTH + CHECK_WIDTH}}-> {finding.advice}")
    return line
