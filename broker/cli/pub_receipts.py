"""``broker receipts`` and the option ``--receipts``: wait for the subscribers, and print who lacks the events."""

from __future__ import annotations

import math
import time
from collections import Counter
from dataclasses import dataclass
from typing import Annotated, Any, Final

import typer

from broker import Published, Spoke
from broker.cli.options import ClientOptions, TicketArgument, client_command
from broker.cli.output import Columns, LineWriter
from broker.cli.parsing import duration_option
from broker.cli.running import run
from broker.errors import UsageError
from broker.protocol.reports.steps import ADVICE
from broker.protocol.topics.patterns import check_topic
from broker.receipts import receipt_to_json
from broker.spoke import Receipts

__all__ = ["FailFast", "MaxOffline", "ReceiptWait", "receipts"]

MaxOffline = Annotated[
    float | None,
    duration_option(
        min=0.0,
        help="With --receipts: ignore subscribers offline for S seconds or longer. By default, only those without "
        "a key are ignored, after 24 hours.",
    ),
]
FailFast = Annotated[
    bool, typer.Option("--fail-fast", help="End the wait, with status 1, as soon as a receiver or handler has failed.")
]
MAX_NAMED: Final = 5
"""The most failed devices that the line of ``--fail-fast`` names. The table has all."""
PARTIAL: Final = {
    "cluster": "not every hub of the cluster has listed its subscribers",
    "restarted": "the hub has just restarted without a complete list, so subscribers may still be reconnecting",
    "forgotten": (
        "a hub has dropped offline subscribers that may have had this topic, or could not read their list. Once they "
        "have connected again, run `broker forget TICKET forgotten`"
    ),
    "restored": (
        "a hub's store was restored or has lost data, so the hub may not know offline devices that subscribed after "
        "the backup. Once they have connected again, run `broker group TICKET --accept-loss`"
    ),
}
NOTHING: Final = "has no whole file or event; if a purge or retention has deleted it, send it again"
LEFT_OUT: Final = {
    "offline": "offline for longer than --max-offline, or for a day without a key",
    "closed": "without a key that closed normally",
    "observer": "that only looked or fetched once",
}


@client_command
def receipts(
    ticket: TicketArgument,
    topic: Annotated[str, typer.Argument(metavar="TOPIC", help="The topic of the file or event.")],
    wait: Annotated[float, duration_option(min=0.0, help="Wait up to S seconds until all have it.")] = 0.0,
    max_offline: Annotated[
        float | None, duration_option(min=0.0, help="Ignore subscribers offline for S seconds or longer.")
    ] = None,
    fail_fast: FailFast = False,
    *,
    common: ClientOptions,
) -> int:
    """Show who lacks a topic's newest file or event. Status 1 if any subscriber does, or if none has it."""
    if fail_fast and not wait:
        raise UsageError("--fail-fast needs --wait")
    check_topic(topic)

    async def main() -> int:
        async with common.connect(ticket, "broker receipts") as spoke:
            found = await spoke.receipts(topic, timeout=wait, max_offline=max_offline, fail_fast=fail_fast)
        has_steps = any(one.step and one.status != "missed" for one in found.subscribers)
        is_file = bool(found.newest and found.newest.sha256) or has_steps
        if common.plain(writer := LineWriter()):
            received = [receipt_to_json(one, is_file=is_file) for one in found.received]
            await _print_receipts(writer, found, plain=True, is_file=is_file, newest=found.newest, received=received)
        elif (one := found.newest) is None:
            lacks = "may have a newer file or event at another hub" if found.partial else NOTHING
            await writer.text(f"{topic} {lacks}")
        else:
            what = f"{one.size:,} bytes, SHA-256 {one.sha256}" if one.sha256 else f"event {one.last}"
            sent = f", sent {_format_time(one.sent_at)}" if one.sent_at else ""
            label = f", label {one.label}" if one.label else ""
            deleted = " (deleted at the hub)" if one.is_deleted else ""
            await writer.text(f"{topic}: {what}, from {one.author[:10]}{sent}{label}{deleted}")
            await _print_receipts(writer, found, plain=False, is_file=is_file, fail_fast=fail_fast)
        return 0 if found.complete else 1

    return run(main())


@dataclass(frozen=True, slots=True)
class ReceiptWait:
    """Waits for subscribers to confirm the published events (receipts), as the options ``--receipts`` and
    ``--max-offline`` request."""

    topic: str
    timeout: float
    max_offline: float | None
    fail_fast: bool

    @classmethod
    def from_options(
        cls, topic: str, receipts: float | None, max_offline: float | None, *, fail_fast: bool = False
    ) -> ReceiptWait | None:
        if receipts is None and fail_fast:
            raise UsageError("--fail-fast needs --receipts")
        if receipts is None and max_offline is not None:
            raise UsageError("--max-offline needs --receipts")
        if math.isnan(receipts or 0) or math.isnan(max_offline or 0):
            raise UsageError("--receipts and --max-offline need a number of seconds, not nan")
        return None if receipts is None else cls(topic, receipts, max_offline, fail_fast)

    async def check(self, spoke: Spoke) -> None:
        """Check, before anything is published, that the hub supports and allows delivery receipts for the topic. Raise
        an error if not."""
        check_topic(self.topic)
        await spoke.receipts(self.topic, Published("0" * 16, 1), max_offline=0)

    async def confirm(
        self, common: ClientOptions, spoke: Spoke, first: Published, last: Published, *, is_file: bool = False
    ) -> int:
        """Wait until the subscribers confirm these events, print their receipts, and return the exit status."""
        receipts = await spoke.receipts(
            self.topic, first, last, timeout=self.timeout, max_offline=self.max_offline, fail_fast=self.fail_fast
        )
        writer = LineWriter()
        await _print_receipts(writer, receipts, plain=common.plain(writer), is_file=is_file, fail_fast=self.fail_fast)
        return 0 if receipts.complete else 1


async def _print_receipts(
    writer: LineWriter, receipts: Receipts, *, plain: bool, is_file: bool, fail_fast: bool = False, **fields: object
) -> None:
    """Print how many subscribers confirmed the published events, and which did not: as one JSON line if ``plain``, else
    as text and a table."""
    missing = [receipt_to_json(one, is_file=is_file) for one in receipts.missing]
    if plain:
        counts = Counter(one.status for one in receipts.subscribers)
        summary = {"complete": receipts.complete, "partial": receipts.partial, "counts": counts, "missing": missing}
        unanswered = {"unanswered": receipts.unanswered} if receipts.unanswered else {}
        await writer.json({"event": "receipts", **summary, "left_out": receipts.left_out, **unanswered, **fields})
        return
    expected = len(receipts.received) + len(missing)
    line = f"received by {len(receipts.received):,} of {expected:,} subscribers" if expected else "no subscribers"
    for reason, count in receipts.left_out.items():
        line += f"; left out {count:,} {LEFT_OUT.get(reason, reason)}"
    if receipts.unanswered:
        line += f"; the list may be incomplete: these hubs did not answer: {', '.join(receipts.unanswered)}"
    elif receipts.partial is not None:
        line += f"; the list may be incomplete: {PARTIAL.get(receipts.partial, receipts.partial)}"
    await writer.text(line)
    if missing:
        columns: Columns = {
            "name": "name",
            "NodeId": lambda row: f"{row['node_id'][:10]}…",
            "status": "status",
            "offline s": lambda row: None if row["offline_for"] is None else round(row["offline_for"]),
        }
        if is_file:
            columns = {**columns, "step": _format_step, "installed": _format_installed}
        elif any("step" in row for row in missing):
            columns = {**columns, "step": lambda row: row.get("step")}
        await writer.table("Missing", columns, missing)
    explained = [row for row in missing if row.get("error") not in (None, *ADVICE.values())]
    if reasons := Counter(row["error"] for row in explained if row["step"] == "postponed"):
        rows = [{"devices": count, "reason": reason} for reason, count in reasons.most_common()]
        await writer.table("Postponed", {"devices": "devices", "reason": "reason"}, rows)
    if errors := [row for row in explained if row["step"] != "postponed"]:
        await writer.table("Errors", {"name": "name", "error": "error"}, errors)
    steps = {one.step for one in receipts.missing}
    if is_file and receipts.newest and receipts.newest.is_deleted:  # a new device could not get it either
        steps.add("unavailable")
    for step, advice in ADVICE.items():  # once, and not for each device of a fleet
        if step in steps:
            await writer.text(f"{step}: {advice}")
    hidden = {one.step for one in receipts.missing if one.error is None}
    if verbs := [step for step in ("failed", "postponed") if step in hidden]:
        await writer.text(
            f"only administrators see why a device has {' or '.join(verbs)}: give an administrator's --key"
        )
    if fail_fast and (failed := [one.name for one in receipts.missing if one.step == "failed"]):
        more = f" and {len(failed) - MAX_NAMED:,} more" if len(failed) > MAX_NAMED else ""
        await writer.text(f"the wait has ended at the failure of {', '.join(failed[:MAX_NAMED])}{more}")


def _format_step(row: dict[str, Any]) -> str:
    has_share = row["step"] == "downloading" and row["downloaded"] is not None
    return f"downloading {row['downloaded']:.0%}" if has_share else row["step"] or ""


def _format_installed(row: dict[str, Any]) -> str:
    if (version := row["installed"]) is None:
        return ""
    sent = version["sent_at"] and _format_time(version["sent_at"])
    return ", ".join(filter(None, [version["label"], sent, version["sha256"][:10]]))


def _format_time(unix_time: float) -> str:
    return time.strftime("%Y-%m-%d %H:%M:%S %Z", time.localtime(unix_time))
