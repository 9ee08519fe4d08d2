"""Tells the hub how far a receiver is: its receipt at each step and, sparingly, the progress in between."""

from __future__ import annotations

import hashlib
import math
from collections.abc import Callable
from contextlib import AbstractContextManager
from dataclasses import replace
from typing import Final

from broker.protocol.files import FileVersion, Transfer
from broker.protocol.reports.files import FileProgress, FileReceipt, Installed, Step, error_line
from broker.runtime.clock import Alarm
from broker.spoke.files.failure import Failure, Postponement
from broker.spoke.files.target import Target
from broker.spoke.runtime import SpokeRuntime

__all__ = ["StatusReporter"]

PROGRESS_INTERVAL: Final = 3.0
"""Seconds between two looks at a download."""
PROGRESS_PERCENT: Final = 5
"""The gain that is reported at the next look."""
SLOW_PROGRESS_INTERVAL: Final = 30.0
"""Seconds after which a gain of one percent is enough."""
REASON_INTERVAL: Final = 600.0
"""The least seconds between two changes of the reason for postponing one file. A reason may hold the time of day."""
MIN_QUIET_RETRY: Final = 5.0
MAX_QUIET_RETRY: Final = 60.0
"""With `MIN_QUIET_RETRY`, the bounds of the seconds for which a postponed installer runs again without a report."""


class StatusReporter:
    """Owns one receiver's receipt. A spoke's open receivers of a topic share the one receipt that the hub keeps.

    Args:
        count_bytes: Returns how much of a file has arrived.
        subscribed: Returns a context in which the hub accepts a receipt.
    """

    def __init__(
        self,
        runtime: SpokeRuntime,
        topic: str,
        target: Target,
        count_bytes: Callable[[Transfer], int],
        subscribed: Callable[[], AbstractContextManager[None]],
        *,
        has_installer: bool,
    ) -> None:
        self._runtime = runtime
        self._clock = runtime.link.clock
        self._target = target
        self._count_bytes = count_bytes
        self._subscribed = subscribed
        name = hashlib.sha256(bytes(target.given)).hexdigest()[:16]
        self.receipt = FileReceipt(topic, name, has_installer)
        self._has_started = self._is_held_back = False
        """The latter is whether the hub lacks this receiver's receipt, only because of another path."""
        self._alarm = Alarm(self._clock, self._on_due)
        self._undecided: tuple[Transfer, Failure] | None = None
        """An installer's failure that may yet turn out to be a reboot."""
        self._retry: Transfer | None = None
        """The file for which a postponed installer runs again, until that is reported."""
        self._retry_alarm = Alarm(self._clock, self._report_retry)
        self._reason_changed_at = -math.inf
        self._download: Transfer | None = None
        self._progress: FileProgress | None = None
        self._progress_at = 0.0

    def set_purpose(self, *, follows: bool) -> None:
        self.receipt = replace(self.receipt, follows=follows)

    def start(self) -> None:
        self._has_started = True
        self._runtime.following.receivers.setdefault(self.receipt.topic, []).append(self)

    @property
    def _open(self) -> list[StatusReporter]:
        return self._runtime.following.receivers.get(self.receipt.topic, [])

    def _counted(self) -> list[StatusReporter]:
        """Return the receivers that the receipt waits for: those with an installer, or else followers, or else all."""
        receivers = dict.fromkeys([*self._open, self])
        most = max(_weight(one.receipt) for one in receivers)
        return [one for one in receivers if _weight(one.receipt) == most]

    def leave(self, *, has_raised: bool) -> None:
        """Stay a member of the topic, or leave it. Call this last, when the receiver has unsubscribed."""
        runtime = self._runtime
        own = self.receipt
        has_failed = own.step in ("failed", "kept")
        is_broken = has_raised and (self._has_started or has_failed) if own.follows else has_failed
        if is_broken:
            runtime.following.on_receiver_failed(own.topic, own.receiver, follows=own.follows)
            return
        if self._has_started and runtime.following.on_receiver_ended(own.topic, own.receiver, follows=own.follows):
            runtime.reporter.on_files_left(own.topic)

    def close(self) -> None:
        try:
            if self._undecided is not None and self.receipt.step != "rebooting":
                transfer, failure = self._undecided
                self._report(transfer, "rebooting", failure.text, is_downloaded=True, is_guess=True)
            self._report_retry()  # it may have begun a reboot, and no alert would miss a postponed device
        finally:
            self._alarm.cancel()
            self._retry_alarm.cancel()
            del self._alarm, self._retry_alarm  # they refer back to this object
            if self._has_started:
                self._open.remove(self)
                if not self._open:
                    del self._runtime.following.receivers[self.receipt.topic]
        for other in self._open:
            if other._is_held_back and not self._runtime.is_ending:
                other.send()

    # Steps.

    def on_lacking(self, transfer: Transfer) -> None:
        """Withdraw the receipt for a file that has yet to be fetched. The reason why it is not fetched stays."""
        if not (self.receipt.send == transfer.send and self.receipt.step in ("failed", "kept")):
            self.on_downloading(transfer)

    def on_kept(self, transfer: Transfer) -> None:
        """Report that the path keeps its own file, because this one may be older."""
        self._report(transfer, "kept")

    def on_downloading(self, transfer: Transfer) -> None:
        self._report(transfer, "downloading")
        self.watch(transfer)

    def on_installing(self, transfer: Transfer, *, is_repeat: bool) -> None:
        """Report that the installer runs. Its repeat at each start must not withdraw the receipt."""
        if is_repeat:
            self._download = None
            self._report_progress(transfer, 100, is_installing=True)
        else:
            self._report(transfer, "installing", is_downloaded=True)

    def on_retrying(self, transfer: Transfer, last: Postponement) -> None:
        """Report that a postponed installer runs again, but only once it takes much longer than it took to postpone.

        Most such runs postpone again, and the hub saves each receipt.
        """
        self._retry = transfer
        quiet = min(max(2 * last.seconds, MIN_QUIET_RETRY), MAX_QUIET_RETRY)
        self._retry_alarm.set(self._clock.monotonic() + quiet)

    def _report_retry(self) -> None:
        if self._retry is not None:
            self._report(self._retry, "installing", is_downloaded=True)

    def on_postponed(self, transfer: Transfer, why: str) -> bool:
        """Report that the installer has postponed a file. Return whether that has changed the receipt."""
        self._end_retry()
        now = self._clock.monotonic()
        if not self.is_postponed(transfer):
            self._reason_changed_at = -math.inf
        elif error_line(why) == self.receipt.error or now - self._reason_changed_at < REASON_INTERVAL:
            return False
        else:
            self._reason_changed_at = now
        self._report(transfer, "postponed", why, is_downloaded=True)
        return True

    def is_postponed(self, transfer: Transfer) -> bool:
        return self.receipt.step == "postponed" and self.receipt.send == transfer.send

    def _end_retry(self) -> None:
        self._retry = None
        self._retry_alarm.cancel()

    def on_finished(self, transfer: Transfer, failure: Failure | None) -> None:
        """Report that the path has a file, and how any installer has ended."""
        if failure is None:
            self._report(transfer, "installed", is_downloaded=True)
        elif self._clock.monotonic() >= failure.final_at:
            self._report(transfer, "failed", failure.text, is_downloaded=True)
        else:
            step: Step = "rebooting" if failure.is_reboot else "installing"
            self._report(transfer, step, is_downloaded=True, is_guess=not failure.is_reboot)
            self._undecided = transfer, failure
            self._alarm.set(failure.final_at)

    def on_failed(self, transfer: Transfer, text: str) -> None:
        """Report a failure that is not the installer's."""
        self._report(transfer, "failed", text, is_downloaded=self._target.has(transfer))

    def on_unavailable(self, text: str) -> None:
        """Report that the current download, if there is one, cannot go on."""
        if self._download is not None and self._download.send == self.receipt.send:
            self.on_failed(self._download, text)

    # The receipt.

    def _report(
        self,
        transfer: Transfer,
        step: Step,
        error: str | None = None,
        *,
        is_downloaded: bool = False,
        is_guess: bool = False,
    ) -> None:
        """Send a changed receipt. A step that ``is_guess`` must not delay an alert."""
        before = self.receipt
        self.receipt = FileReceipt(
            before.topic,
            before.receiver,
            before.has_installer,
            *transfer.send,
            follows=before.follows,
            is_installed=step == "installed",
            is_installing=step in ("installing", "rebooting") and not is_guess,
            step=step,
            is_downloaded=is_downloaded,
            error=error and error_line(error),
            installed=Installed(transfer.version, transfer.send) if step == "installed" else self._installed(),
        )
        self._undecided = None
        self._end_retry()
        if self.receipt != before:
            self._download = self._progress = None
            self.send()

    def _installed(self) -> Installed | None:
        """Return the version that the installer has last accepted or, without one, that of the path."""
        known = self.receipt.installed
        sha256 = self._target.sha256
        if self.receipt.has_installer or (known and known.version and known.version.sha256 == sha256):
            return known
        return Installed(FileVersion(sha256) if sha256 else None)

    def send(self) -> None:
        """Send the receipt and any progress, as each new connection and subscription needs."""
        counted = self._counted()
        if self not in counted:
            self._is_held_back = True
            return
        for other in self._open:  # this receipt replaces theirs
            other._is_held_back |= other not in counted
        receipt = self._shared_receipt([one.receipt for one in counted])
        self._is_held_back = self.receipt.is_installed and not receipt.is_installed
        with self._subscribed():
            self._runtime.reporter.report_file(receipt)
        self._send_progress()

    def _shared_receipt(self, receipts: list[FileReceipt]) -> FileReceipt:
        """Return the receipt for all paths that count. Once this one has the file, another's step is shown."""
        own = self.receipt
        if any(one.installed != own.installed for one in receipts):
            own = replace(own, installed=None)
        lacking = [one for one in receipts if not (one.is_installed and one.send == own.send)]
        if not (own.is_installed and lacking):
            return own
        working = [one for one in lacking if one.send == own.send]
        idle = replace(own, step="waiting", is_downloaded=False)
        shown = max(working, key=lambda one: one.step == "failed", default=idle)
        return replace(shown, receiver=own.receiver, is_installed=False, installed=None)

    # Progress.

    def watch(self, transfer: Transfer) -> None:
        """Report the progress of a download, until the next step."""
        self._download = transfer
        self._alarm.set(self._clock.monotonic() + PROGRESS_INTERVAL)

    def _on_due(self) -> None:
        if self._undecided is not None:
            self.on_finished(*self._undecided)
        if (transfer := self._download) is not None:
            percent = min(100, 100 * self._count_bytes(transfer) // max(transfer.size, 1))
            if self._is_news(transfer, percent):
                self._report_progress(transfer, percent)
            self.watch(transfer)

    def _is_news(self, transfer: Transfer, percent: int) -> bool:
        if self._progress is None or self._progress.send != transfer.send:
            return percent > 0
        is_old = self._clock.monotonic() - self._progress_at >= SLOW_PROGRESS_INTERVAL
        return abs(percent - self._progress.percent) >= (1 if is_old else PROGRESS_PERCENT)

    def _report_progress(self, transfer: Transfer, percent: int, *, is_installing: bool = False) -> None:
        own = self.receipt
        self._progress = FileProgress(
            own.topic, own.receiver, own.has_installer, *transfer.send, percent, is_installing, follows=own.follows
        )
        self._progress_at = self._clock.monotonic()
        self._send_progress()

    def _send_progress(self) -> None:
        link = self._runtime.link
        if self._progress is not None and link.up and not link.hub_is_plain and self in self._counted():
            link.send_control_frame(self._progress.frame())


def _weight(receipt: FileReceipt) -> int:
    return 2 if receipt.has_installer else receipt.follows
