"""``broker send`` and ``broker receive``: broadcast a file, and keep a path at a topic's newest file."""

from __future__ import annotations

import logging
import time
from pathlib import Path
from typing import Annotated, Final

import typer

from broker.cli.execute import Command, ExitStatuses
from broker.cli.ndjson import ProgressBar
from broker.cli.options import ClientOptions, TicketArgument, client_command
from broker.cli.output import LineWriter
from broker.cli.parsing import duration_option, readable_path
from broker.cli.pub_receipts import FailFast, MaxOffline, ReceiptWait
from broker.cli.running import INTERRUPTED, run, until_stopped
from broker.cli.scraping import device_command
from broker.cli.spoke_http import HttpOption, http_address, optional_spoke_http
from broker.errors import Postpone, UsageError
from broker.protocol.files import check_label
from broker.protocol.topics.patterns import check_topic
from broker.protocol.wire import RECEIVE_COMMAND_NAME
from broker.spoke import ReceivedFile, Spoke
from broker.spoke.files.failure import REBOOT_STATUS, CommandFailed
from broker.spoke.files.limit_rate import read_limit_rate
from broker.spoke.files.receiving import receiving

__all__ = ["receive", "send"]

log = logging.getLogger("broker.cli")

POSTPONE_AFTER: Final = 60.0
"""The default of ``--postpone-after``, in seconds."""

Topic = Annotated[str, typer.Argument(metavar="TOPIC", help="The topic of the file.")]


@client_command
def send(
    ticket: TicketArgument,
    topic: Topic,
    file: Annotated[Path, typer.Argument(metavar="FILE", parser=readable_path, help="The file to send.")],
    receipts: Annotated[
        float | None,
        duration_option(
            min=0.0,
            help="Then wait up to S seconds until every receiver has the file, and print who lacks it. "
            "Status 1 if any does or there is no receiver.",
        ),
    ] = None,
    max_offline: MaxOffline = None,
    label: Annotated[
        str | None, typer.Option(metavar="TEXT", help="A name for this version, such as 2.4.1, which receipts show.")
    ] = None,
    fail_fast: FailFast = False,
    *,
    common: ClientOptions,
) -> int:
    """Send a file to everybody who runs `broker receive` on a topic, now or later."""
    check_label(label)
    wait = ReceiptWait.from_options(topic, receipts, max_offline, fail_fast=fail_fast)

    async def main() -> int:
        writer = LineWriter()
        bar = ProgressBar.on_terminal("-", quiet=common.json)
        async with common.connect(ticket, "broker send") as spoke:
            started = time.monotonic()
            try:
                with bar.shown():
                    sent = await spoke.send_file(topic, file, label=label, progress=bar.update)
            except BaseException:
                await spoke.close(0)  # the queued pieces are of no use
                raise
            if common.plain(writer):
                row = {"event": "sent", "size": sent.size, "sha256": sent.sha256, "author": spoke.node_id}
                await writer.json(row | ({"label": label} if label else {}))
            else:
                await writer.text(
                    f"{sent.size:,} bytes on {topic}, acknowledged by the hub in {time.monotonic() - started:.1f} s: "
                    f"SHA-256 {sent.sha256}" + (f", label {label}" if label else "")
                )
            return 0 if wait is None else await wait.confirm(common, spoke, sent.first, sent.last, is_file=True)

    return run(main())


@device_command
def receive(
    ticket: TicketArgument,
    topic: Topic,
    path: Annotated[str, typer.Argument(metavar="PATH", help="The file to create or replace.")],
    follow: Annotated[
        bool, typer.Option("--follow", help="Keep running, and print a line whenever a new file has replaced PATH.")
    ] = False,
    timeout: Annotated[float | None, duration_option(min=0.001, help="Give up after S seconds, with status 3.")] = None,
    exec: Annotated[
        str | None,
        typer.Option(
            "--exec",
            metavar="COMMAND",
            help="Install the file with COMMAND, at each start and after each send. The receipt waits for status 0. "
            "Status 75 announces a reboot.",
        ),
    ] = None,
    postpone_status: Annotated[
        int | None,
        typer.Option(
            "--postpone-status",
            metavar="N",
            min=1,
            max=255,
            help="With --exec: the exit status that has COMMAND run again later, if the file is still the newest.",
        ),
    ] = None,
    postpone_after: Annotated[
        str | None,
        typer.Option(
            "--postpone-after",
            metavar="DURATION",
            help="With --postpone-status: the delay before COMMAND runs again. \\[default: 60s]",
        ),
    ] = None,
    limit_rate: Annotated[
        str | None,
        typer.Option(metavar="RATE", help="Use at most RATE bytes a second in each direction, such as 500kB or 4Mbit."),
    ] = None,
    http: HttpOption = None,
    *,
    common: ClientOptions,
) -> int:
    """Replace PATH with the newest file of a topic, or wait for the first. A later run resumes an interrupted one."""
    if follow and timeout is not None:
        raise UsageError("--follow runs until it is stopped, so it takes no --timeout")
    if exec is None and postpone_status is not None:
        raise UsageError("--postpone-status needs a command: add --exec COMMAND")
    if postpone_status == REBOOT_STATUS:
        raise UsageError(f"--postpone-status {REBOOT_STATUS}: that status announces a reboot; choose another one")
    statuses = ExitStatuses.parse(None, postpone_status, postpone_after, POSTPONE_AFTER)
    check_topic(topic)
    rate = read_limit_rate(limit_rate, "--limit-rate")
    address = http_address(http)
    target = Path(path)
    command = None if exec is None else Command.from_command_line(topic, exec, "--exec")
    if path == "-" or (path.endswith("/") and not target.is_dir()):
        log.warning("PATH is neither stdout nor a directory: this writes a file named %r", str(target))
    status = 0
    variables = {"BROKER_FILE": str(target.absolute())}

    async def install(file: ReceivedFile) -> None:
        assert command is not None
        try:
            await command.install(file._asdict(), variables | {"BROKER_FILE_SHA256": file.sha256})
        except CommandFailed as error:
            if error.returncode == statuses.postpone:
                raise Postpone(statuses.postpone_after, error.last_line) from None
            raise

    async def main() -> int:
        connection = common.connect(ticket, RECEIVE_COMMAND_NAME, insist=follow)
        async with connection as spoke, optional_spoke_http(address, spoke):
            interrupted = await until_stopped(receive_files(spoke))
        return INTERRUPTED if interrupted and not follow else status

    async def receive_files(spoke: Spoke) -> None:
        nonlocal status
        installer = install if command else None
        async with receiving(spoke._runtime, topic, target, installer, rate, follows=follow) as receiver:
            while True:
                bar = ProgressBar.on_terminal("-", quiet=common.json or command is not None)
                with bar.shown():
                    received = await receiver.receive(until_changed=follow, timeout=timeout, progress=bar.update)
                await _print_received(common, target, received)
                if not follow:
                    status = int(command is not None and (receiver.has_failed or not received.author))
                    return

    return run(main())


async def _print_received(common: ClientOptions, path: Path, received: ReceivedFile) -> None:
    outcome = f"{'now' if received.changed else 'already'} has the newest" if received.author else "keeps its"
    text = f"{path} {outcome} file: {received.size:,} bytes, SHA-256 {received.sha256}"
    await common.print_result({"event": "received", **received._asdict()}, lambda: text)
