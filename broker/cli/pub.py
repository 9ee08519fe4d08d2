"""``broker pub``: publishes one event, or one for each line of a file or of stdin."""

from __future__ import annotations

import asyncio
import signal
import time
from dataclasses import dataclass
from typing import Annotated, Any

import typer

from broker import Published, Spoke
from broker.cli.ndjson import EARLIER_LINES_PUBLISHED, Lines, ProgressBar, json_lines, stdin_is_redirected
from broker.cli.options import (
    Carrier,
    CarrierOption,
    ClientOptions,
    DrainTimeout,
    HeaderOption,
    TicketArgument,
    parse_headers,
    read_json,
)
from broker.cli.parsing import duration_option
from broker.cli.pub_receipts import FailFast, MaxOffline, ReceiptWait
from broker.cli.running import INTERRUPTED, run, stop_signal, wait_for_either
from broker.cli.scraping import device_command
from broker.errors import CallTimeout, ConnectionLost, EventTooLarge, UsageError
from broker.protocol.timeouts import ProgressTimeout
from broker.protocol.topics.retention import event_options

__all__ = ["pub"]

DATAGRAMS_PER_YIELD = 64
"""Number of datagrams to send before yielding to the event loop. It is far below what QUIC can buffer."""
ACK_TIMEOUT = ProgressTimeout(60.0)


@device_command
def pub(
    ticket: TicketArgument,
    topic: Annotated[str, typer.Argument(metavar="TOPIC", help="The topic to publish to.")],
    data: Annotated[
        str | None,
        typer.Argument(
            metavar="[DATA]",
            help="The event's payload as JSON, or @FILE with it. Without DATA or --file, each line of a redirected "
            "stdin is an event; otherwise the payload is null.",
        ),
    ] = None,
    file: Annotated[
        str | None,
        typer.Option(
            "--file", "-f", metavar="FILE|-", help="Publish each line of this file, or of stdin, as an event (NDJSON)."
        ),
    ] = None,
    rate: Annotated[
        float | None, typer.Option("--rate", metavar="N", min=0.001, help="Maximum number of events per second.")
    ] = None,
    carrier: CarrierOption = "auto",
    event_key: Annotated[
        str | None,
        typer.Option(metavar="KEY", help="Ordering key: a consumer group processes events with the same key in order."),
    ] = None,
    ttl: Annotated[float | None, duration_option(help="Seconds after which the stored event expires.")] = None,
    header: HeaderOption = None,
    timeout: Annotated[
        float,
        duration_option(
            "--timeout",
            min=0.001,
            help="Seconds to wait for the hub's acknowledgement. The default counts only time without progress.",
        ),
    ] = ACK_TIMEOUT,
    receipts: Annotated[
        float | None,
        duration_option(
            min=0.0,
            help="Wait up to S seconds until every subscriber has the events, and print who is missing. "
            "Status 1 if any is missing or there is no subscriber.",
        ),
    ] = None,
    max_offline: MaxOffline = None,
    fail_fast: FailFast = False,
    drain_timeout: DrainTimeout = 10.0,
    *,
    common: ClientOptions,
) -> int:
    """Publish one event, or one for each line of a file, and wait until the hub has acknowledged them.

    With --carrier datagram, each event is sent once and is not acknowledged.
    """
    if data is not None and file is not None:
        raise UsageError("give the event as DATA or a --file of them, not both")
    if receipts is not None and carrier == "datagram":
        raise UsageError("--receipts does not work with --carrier datagram: datagrams are not reported")
    wait = ReceiptWait.from_options(topic, receipts, max_offline, fail_fast=fail_fast)
    common.check_carrier(carrier)
    try:
        options = event_options(event_key, ttl, carrier) | {"headers": parse_headers(header)}
    except ValueError as error:
        raise UsageError(str(error)) from None
    if data is None and file is None and stdin_is_redirected():
        file = "-"
    if file is not None:
        events = json_lines(file, ProgressBar.on_terminal(file, quiet=common.json))
    else:
        events = _one(read_json(data, "DATA"))
    publishing = _Publishing(topic, carrier, rate, timeout, options)
    return run(_pub(common, ticket, events, publishing, drain_timeout, wait))


async def _one(value: Any) -> Lines:
    yield [("", value)]


@dataclass(slots=True)
class _Publishing:
    """The settings and the progress of one run of ``broker pub``."""

    topic: str
    carrier: Carrier
    rate: float | None
    timeout: float
    options: dict[str, Any]
    count: int = 0
    first: int = 0
    last: int = 0
    epoch: str = ""
    dropped: int = 0

    async def publish_all(self, spoke: Spoke, batches: Lines) -> None:
        started = time.monotonic()
        async for batch in batches:
            for location, detail in batch:
                try:
                    await self._publish_one(spoke, detail)
                except EventTooLarge as error:
                    message = f"{location}: {error}\n{EARLIER_LINES_PUBLISHED}" if location else str(error)
                    raise EventTooLarge(message, size=error.size, limit=error.limit) from None
                except ValueError as error:  # nested too deeply
                    raise UsageError(
                        f"{location}: {error}\n{EARLIER_LINES_PUBLISHED}" if location else f"DATA: {error}"
                    ) from None
                if self.rate is not None:
                    await asyncio.sleep(max(0.0, started + self.count / self.rate - time.monotonic()))
            await asyncio.sleep(0)  # publish() may never suspend, so let the event loop send
        self.dropped = spoke.counts()["datagrams_unsent"]

    async def _publish_one(self, spoke: Spoke, detail: Any) -> None:
        self.epoch, seq = await spoke.publish(
            self.topic, detail, carrier=self.carrier, timeout=self.timeout, **self.options
        )
        self.count += 1
        self.first, self.last = self.first or seq, seq
        if self.carrier == "datagram" and self.count % DATAGRAMS_PER_YIELD == 0:
            await asyncio.sleep(0)

    def unacknowledged_error(self, error: CallTimeout, trouble: str | None) -> CallTimeout | ConnectionLost:
        """Build the error that reports how many published events the hub has not acknowledged. ``trouble`` is the
        reason why the spoke is disconnected, or None if it is connected."""
        left = error.details["unacknowledged"]
        message = (
            f"{left:,} of {self.count:,} events on {self.topic} are not acknowledged and may be lost: "
            f"from seq {self.last - left + 1} on, epoch {self.epoch}"
        )
        return CallTimeout(message) if trouble is None else ConnectionLost(f"{message}\n{trouble}")

    def describe(self, seconds: float) -> str:
        if self.carrier == "datagram":
            return (
                f"{self.count - self.dropped:,} datagrams on {self.topic} sent, "
                f"{self.dropped:,} dropped locally; datagrams are not acknowledged"
            )
        return (
            f"{self.count:,} event(s) on {self.topic}, acknowledged by the hub in {seconds:.2f} s "
            f"({self.count / seconds:,.0f}/s): seq {self.first} to {self.last}, epoch {self.epoch}"
        )

    def summary(self, publisher: str) -> dict[str, Any]:
        return {
            "event": "published",
            "count": self.count,
            "first_seq": self.first,
            "last_seq": self.last,
            "epoch": self.epoch,
            "author": publisher,
            **({"carrier": "datagram", "dropped": self.dropped} if self.carrier == "datagram" else {}),
        }


async def _pub(
    common: ClientOptions,
    ticket: str,
    events: Lines,
    publishing: _Publishing,
    drain_timeout: float,
    wait: ReceiptWait | None,
) -> int:
    async with common.connect(ticket, "broker pub") as spoke:
        if wait is not None:
            await wait.check(spoke)
        try:
            status = await _publish(common, spoke, events, publishing, drain_timeout)
        except (CallTimeout, asyncio.CancelledError) as error:
            trouble = None if spoke.connected else spoke.trouble()
            await spoke.close(0)  # do not wait again: the timeout has passed, or the user interrupted
            if isinstance(error, CallTimeout):
                raise publishing.unacknowledged_error(error, trouble) from None
            raise
        if status or wait is None:
            return status
        if not publishing.count:
            raise UsageError("--receipts: the input had no events")
        first, last = Published(publishing.epoch, publishing.first), Published(publishing.epoch, publishing.last)
        return await wait.confirm(common, spoke, first, last)


async def _publish(
    common: ClientOptions, spoke: Spoke, events: Lines, publishing: _Publishing, drain_timeout: float
) -> int:
    started = time.monotonic()
    with stop_signal() as stop:
        work = asyncio.create_task(publishing.publish_all(spoke, events))
        try:
            interrupted = await wait_for_either(work, stop)
        except (UsageError, EventTooLarge):
            # The lines before the bad one were published, so flush and report them first.
            if publishing.count:
                await _flush_until_signal(spoke, publishing.timeout, stop)
                await _finish(common, spoke, publishing, drain_timeout, started)
            raise
        finally:
            work.cancel()
        if interrupted is None:
            await _flush_until_signal(spoke, publishing.timeout, stop)  # which leaves only drain_timeout
        await _finish(common, spoke, publishing, drain_timeout, started)
    return 0 if interrupted is None else INTERRUPTED


async def _flush_until_signal(spoke: Spoke, timeout: float, stop: asyncio.Future[signal.Signals]) -> None:
    flushing = asyncio.create_task(spoke.flush(timeout))
    try:
        await wait_for_either(flushing, stop)
    finally:
        flushing.cancel()


async def _finish(common: ClientOptions, spoke: Spoke, publishing: _Publishing, timeout: float, started: float) -> None:
    await spoke.flush(timeout)  # returns immediately for datagrams
    seconds = time.monotonic() - started
    await common.print_result(publishing.summary(spoke.node_id), lambda: publishing.describe(seconds))
