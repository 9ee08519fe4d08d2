"""``broker send`` and ``broker receive``: broadcast a file, and keep a path at a topic's newest file."""

from __future__ import annotations

import time
from pathlib import Path
from typing import Annotated

import typer

from broker.cli.ndjson import ProgressBar
from broker.cli.options import ClientOptions, TicketArgument, client_command
from broker.cli.output import LineWriter
from broker.cli.pub_receipts import MaxOffline, ReceiptWait
from broker.cli.running import INTERRUPTED, run, until_stopped
from broker.cli.spoke_http import HttpOption, http_address, optional_spoke_http
from broker.errors import UsageError
from broker.protocol.topics.patterns import check_topic
from broker.spoke import ReceivedFile, Spoke
from broker.spoke.files.receiving import receiving

__all__ = ["receive", "send"]

Topic = Annotated[str, typer.Argument(metavar="TOPIC", help="The topic of the file.")]


@client_command
def send(
    ticket: TicketArgument,
    topic: Topic,
    file: Annotated[Path, typer.Argument(metavar="FILE", help="The file to send.")],
    receipts: Annotated[
        float | None,
        typer.Option(
            metavar="S",
            min=0.0,
            help="Then wait up to S seconds until every receiver has the file, and print who lacks it. "
            "Status 1 if any does or there is no receiver.",
        ),
    ] = None,
    max_offline: MaxOffline = None,
    *,
    common: ClientOptions,
) -> int:
    """Send a file to everybody who runs `broker receive` on a topic, now or later."""
    wait = ReceiptWait.from_options(topic, receipts, max_offline)

    async def main() -> int:
        writer, bar = LineWriter(), ProgressBar.on_terminal("-", quiet=common.json)
        async with common.connect(ticket, "broker send") as spoke:
            started = time.monotonic()
            try:
                with bar.shown():
                    sent = await spoke.send_file(topic, file, progress=bar.update)
            except BaseException:
                await spoke.close(0)  # the queued pieces are of no use
                raise
            if common.plain(writer):
                await writer.json({"event": "sent", "size": sent.size, "sha256": sent.sha256, "author": spoke.node_id})
            else:
                await writer.text(
                    f"{sent.size:,} bytes on {topic}, acknowledged by the hub in {time.monotonic() - started:.1f} s: "
                    f"SHA-256 {sent.sha256}"
                )
            return 0 if wait is None else await wait.confirm(common, spoke, sent.first, sent.last)

    return run(main())


@client_command
def receive(
    ticket: TicketArgument,
    topic: Topic,
    path: Annotated[Path, typer.Argument(metavar="PATH", help="The file to create or replace.")],
    follow: Annotated[
        bool, typer.Option("--follow", help="Keep running, and print a line whenever a new file has replaced PATH.")
    ] = False,
    timeout: Annotated[
        float | None, typer.Option(metavar="S", min=0.001, help="Give up after S seconds, with status 3.")
    ] = None,
    http: HttpOption = None,
    *,
    common: ClientOptions,
) -> int:
    """Replace PATH with the newest file of a topic, or wait for the first. A later run resumes an interrupted one."""
    if follow and timeout is not None:
        raise UsageError("--follow runs until it is stopped, so it takes no --timeout")
    check_topic(topic)
    address = http_address(http)

    async def main() -> int:
        async with common.connect(ticket, "broker receive") as spoke, optional_spoke_http(address, spoke):
            interrupted = await until_stopped(receive_files(spoke))
        return INTERRUPTED if interrupted and not follow else 0

    async def receive_files(spoke: Spoke) -> None:
        async with receiving(spoke._runtime, topic, path) as receiver:
            while True:
                bar = ProgressBar.on_terminal("-", quiet=common.json)
                with bar.shown():
                    received = await receiver.receive(until_changed=follow, timeout=timeout, progress=bar.update)
                await _print_received(common, path, received)
                if not follow:
                    return

    return run(main())


async def _print_received(common: ClientOptions, path: Path, received: ReceivedFile) -> None:
    outcome = "now has" if received.changed else "already has"
    text = f"{path} {outcome} the newest file: {received.size:,} bytes, SHA-256 {received.sha256}"
    await common.print_result({"event": "received", **received._asdict()}, lambda: text)
