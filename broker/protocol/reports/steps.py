"""Derives the step, share, installed version and error in a file's receipt from what its receiver has said.

docs/decisions/0065-the-steps-of-a-rollout.md gives the reasons.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final, NamedTuple

from broker.protocol.files import FileVersion, Send
from broker.protocol.reports.files import REBOOT_SECONDS, FileProgress, FileReceipt, Installed, Step

__all__ = ["ADVICE", "FileDetails", "FileState", "merge_details", "merge_step_since"]

ADVICE: Final[Mapping[Step | None, str]] = {
    "copied": (
        "a single download has the file, and this key's receipt waits for a follower or installer at another path. "
        "Start that one or, if it is gone for good, run `broker forget TICKET NODE_ID --topic TOPIC`"
    ),
    "kept": (
        "the device keeps its own file, because the hub's may be older, as after a restore. Send the right file, "
        "or let devices go back to the backup's with `broker group TICKET --accept-loss`"
    ),
    "unavailable": (
        "the hub no longer has this file, so devices that lack it cannot get it. Send it again, or another one. "
        "Unless it was purged, first raise the limit in topics.retention or store.bytes, "
        "or give the store more disk space or Redis a higher maxmemory"
    ),
}
"""The cause and the remedy of the steps that wait for an operator. They hold no secrets, so everybody sees them."""


class FileDetails(NamedTuple):
    """The fields that a receipt of a file adds to its status. Hubs exchange them as a list."""

    step: Step | None
    downloaded: float | None = None
    error: str | None = None
    installed: FileVersion | None = None
    installed_at: float = 0.0

    @property
    def needs_hub(self) -> bool:
        """Whether the device can only go on while the hub has the file. A postponed installer waits for its word."""
        return self.step == "postponed" or (self.step is not None and self.downloaded != 1)

    def to_row(self) -> dict[str, Any]:
        error = self.error or ADVICE.get(self.step)
        return {"step": self.step, "downloaded": self.downloaded, "installed": self.installed, "error": error}


@dataclass(slots=True)
class FileState:
    """A hub's knowledge of one NodeId's receiver of one topic. Only the receipt is saved."""

    receipt: FileReceipt
    progress: FileProgress | None = None
    copy: FileReceipt | None = None
    """A later receipt that does not count, because it is of a single download to another path."""

    @property
    def is_installing(self) -> bool:
        """Whether the installer runs. A run at a receiver's start is only progress, even if it ends a postponement."""
        if self.receipt.step == "postponed":
            return self.progress is not None and self.progress.is_installing
        return self.receipt.is_installing

    def has_postponed(self, send: Send) -> bool:
        return self.receipt.step == "postponed" and self.receipt.send == send and not self.is_installing

    def describe(
        self,
        send: Send,
        version: FileVersion | None,
        now: float,
        *,
        is_received: bool,
        is_deleted: bool,
        with_errors: bool = False,
    ) -> FileDetails:
        """Return the details for one send. Its ``version`` completes a receipt that names none."""
        receipt = self.receipt
        installed = receipt.installed or Installed()
        if receipt.is_installed and receipt.is_about(send) and version:
            installed = Installed(version, send, receipt.at)
        work = FileDetails("installed", 1.0) if is_received else self._work(send, now)
        is_copied = self.copy is not None and self.copy.is_installed and self.copy.is_about(send)
        if is_copied and work.step in ("waiting", "downloading", None):
            work = FileDetails("copied", 1.0)
        if is_deleted and work.needs_hub:
            # The reason for postponing would hide the advice, and suggest that the installer runs again.
            work = work._replace(step="unavailable", error=None if work.step == "postponed" else work.error)
        error = work.error if with_errors else None
        return FileDetails(work.step, work.downloaded, error, installed.version, installed.at)

    def step_since(self, send: Send, step: Step | None) -> float | None:
        """Return the Unix time at which a step of a send began, if the receipt tells."""
        receipt = self.receipt
        if step in (None, "waiting") or not receipt.is_about(send):
            return None
        if step == receipt.step:
            return receipt.since or receipt.at
        if (receipt.step, step) == ("rebooting", "failed"):  # it has not returned from a guessed reboot
            return receipt.at + REBOOT_SECONDS
        return None

    def _work(self, send: Send, now: float) -> FileDetails:
        progress = self.progress
        if progress is not None and progress.is_about(send):
            return FileDetails("installing" if progress.is_installing else "downloading", progress.percent / 100)
        receipt = self.receipt
        if not receipt.is_about(send) or receipt.is_installed or receipt.step == "installed":
            return FileDetails("waiting")
        if receipt.step is None and receipt.is_installing:
            return FileDetails("installing", 1.0)
        return FileDetails(receipt.step_at(now), 1.0 if receipt.is_downloaded else None, receipt.error)


def merge_details(rows: Sequence[Mapping[str, Any]], status: str) -> FileDetails:
    """Return the details of a device with this merged status, from the ``file`` in the rows of several hubs.

    At least one row must have a ``file``.
    """
    oldest_first = sorted(rows, key=_recency)
    found = [FileDetails(*row["file"]) for row in oldest_first if "file" in row]
    last_install = max(found, key=lambda one: one.installed_at)
    if status == "received":
        return FileDetails("installed", 1.0, None, last_install.installed)
    # It does not matter that a hub which the device has left lacks the file.
    earlier = [one for one in found[:-1] if one.step != "unavailable"]
    # "waiting" says only that one hub knows of no work on this file, and the status has overruled "installed".
    working = [one for one in (*earlier, found[-1]) if one.step not in ("waiting", "installed")]
    work = working[-1] if working else FileDetails("waiting")
    # The status is not "received", so a later receipt has undone this install, as after a fallback to old firmware.
    is_withdrawn = last_install.step == "installed"
    return work._replace(installed=None if is_withdrawn else last_install.installed)


def merge_step_since(rows: Sequence[Mapping[str, Any]], step: Step | None) -> float | None:
    """Return when a device first reported its merged step, which it repeats to each hub that it moves to."""
    at_step = (row for row in rows if "file" in row and FileDetails(*row["file"]).step == step)
    return min(filter(None, (row.get("step_since") for row in at_step)), default=None)


def _recency(row: Mapping[str, Any]) -> tuple[bool, float, float]:
    """Order rows by whether the device is connected, then by its latest receipt (``rank``), then by when it left."""
    offline_for = row["offline_for"]
    return offline_for is None, row.get("rank", 0), -(offline_for or 0)
