"""Keeps a path at a topic's newest file.

Arriving pieces only go into parts (target.py). Whenever a transfer ends, lacks a piece or falls silent, the receiver
asks the hub which file is the newest. That becomes its *goal*: it replaces the path if its part is whole, and otherwise
it fetches the pieces that it lacks. So all receivers of a hub end with the same file, in whatever order the events
reach them. Without an installer, a goal whose pieces are on their way is finished first, or a slow device might never
get any file. A file that the path loses is fetched again (watch.py), unless the installer has moved or changed it.

A fetcher (fetcher.py) brings the pieces: from an exchange or, where that is not possible or has failed, as events.

An operator relies on being able to withdraw a file. So an installer runs only straight after an answer of the hub by
which the goal is the newest file and beyond doubt. Its receiver:

- finishes no older goal first, and asks again after it has replaced the path, which can take minutes
- asks again if the answer has come late, as after an outage (answer_age.py)
- waits while another file is being sent, which may be a rollback
- does not trust a restored hub or one that has only an older file, even if the path has that very file
- waits with a file from before the hub's start, until other spokes have had time to reveal a restore
- takes a file whose start the hub has deleted for withdrawn

A receiver *follows* a topic if it goes on to each later file, as with ``--follow``. `Follower` is something else: the
side of an exchange that every receiver has, also for a single download.
"""

from __future__ import annotations

import asyncio
import inspect
import logging
import math
from collections import deque
from collections.abc import AsyncIterator
from contextlib import AbstractContextManager, asynccontextmanager, suppress
from pathlib import Path
from subprocess import CalledProcessError
from typing import Final

from broker.errors import BrokerError, CallError, CallTimeout, FileError, Postpone, UsageError
from broker.protocol.files import FileList, Transfer
from broker.protocol.topics.positions import Origin
from broker.runtime.tasks import in_background
from broker.spoke.files.answer_age import AnswerAge
from broker.spoke.files.events import EventFetcher
from broker.spoke.files.failure import CommandFailed, Failure, Postponement
from broker.spoke.files.fetcher import Context, ExchangeFetcher, Fetcher, Unavailable
from broker.spoke.files.follower import Follower
from broker.spoke.files.paced import PacedFetcher
from broker.spoke.files.results import Installer, Progress, ReceivedFile
from broker.spoke.files.search import list_files
from broker.spoke.files.stalled import StalledPart
from broker.spoke.files.status import StatusReporter
from broker.spoke.files.target import PathHeld, PathInUse, Target
from broker.spoke.files.watch import PathWatch
from broker.spoke.runtime import SpokeRuntime

__all__ = ["Receiver", "follow", "receiving"]

log = logging.getLogger("broker.spoke")

RESTORED_INTERVAL: Final = 30.0
"""Seconds after which a hub is asked again whether an operator has accepted its loss of events."""
HELD_INTERVAL: Final = 5.0
"""Seconds between a following receiver's attempts at a path that another program holds open."""
QUICK_RETRY: Final = 1.0
"""Seconds within which an installer that postpones again costs the hub no further query."""
TIMER_SLACK: Final = 0.01
"""Seconds that are added to the wait for a retry, because a timer may fire a little early."""
MAX_PAST_GOALS: Final = 64
LAST_QUERY_TIMEOUT: Final = 5.0
"""Seconds for which a failing receiver waits to learn from the hub which send it has failed to get."""


@asynccontextmanager
async def receiving(
    runtime: SpokeRuntime,
    topic: str,
    path: Path,
    install: Installer | None = None,
    rate: float = math.inf,
    *,
    follows: bool = False,
    may_postpone: bool = True,
) -> AsyncIterator[Receiver]:
    """Open a path for receiving a topic's files, with at most ``rate`` bytes a second in each direction."""
    receiver = Receiver(runtime, topic, path, install, rate, may_postpone=may_postpone)
    has_raised = False
    try:
        await receiver.start(follows=follows)
        yield receiver
    except Exception:
        has_raised = True
        raise
    finally:
        await receiver.close(has_raised=has_raised)


async def follow(
    runtime: SpokeRuntime,
    topic: str,
    path: Path,
    install: Installer | None,
    progress: Progress | None,
    rate: float,
    *,
    may_postpone: bool,
) -> None:
    """Receive a topic's files until the spoke closes."""
    try:
        async with receiving(runtime, topic, path, install, rate, follows=True, may_postpone=may_postpone) as receiver:
            while True:
                await receiver.receive(until_changed=True, timeout=None, progress=progress)
    except BrokerError:
        if not runtime.is_ending:
            raise


class Receiver:
    """Receives one topic's files at one path. Create it with `receiving`."""

    def __init__(
        self,
        runtime: SpokeRuntime,
        topic: str,
        path: Path,
        install: Installer | None,
        rate: float,
        *,
        may_postpone: bool,
    ) -> None:
        self._runtime = runtime
        self._topic = topic
        self._path = path
        self._installer = install
        self._may_postpone = may_postpone
        self._target = Target(path)
        self._watch = PathWatch(runtime.link.clock, self._target)
        self._stalled = StalledPart(self._target)
        self._follower = Follower(runtime, topic, self._target, rate)
        self._status = StatusReporter(
            runtime,
            topic,
            self._target,
            self._follower.count_bytes,
            self._subscribed,
            has_installer=install is not None,
        )
        self._context = Context(
            runtime, topic, path, self._target, self._stalled, lambda: self._goal, self._status.send, self._log_once
        )
        self._by_exchange = ExchangeFetcher(self._context, self._follower)
        self._by_events = EventFetcher(self._context) if rate == math.inf else PacedFetcher(self._context, rate)
        self._fetcher: Fetcher = self._by_exchange
        """The one of those two that is in use."""
        self._files: FileList | None = None
        """The hub's last answer."""
        self._answer_age = AnswerAge(runtime.link.clock)
        self._is_following = False
        self._goal: Transfer | None = None
        self._past_goals = deque[Origin](maxlen=MAX_PAST_GOALS)
        """The goals so far, with the latest last. A hub that names an earlier one has only an older file."""
        self._last_goal_at = 0.0
        self._attempted: Origin | None = None
        """The transfer for which the installer has run last, unless it has postponed that or another has followed."""
        self._is_used_up = False
        """Whether that run has moved or changed the file."""
        self._failure: Failure | None = None
        """How that run has failed, if it has."""
        self._postponed: dict[Origin, Postponement] = {}
        """The transfer that the installer's last run has postponed, if it has."""
        self._hindrance = ""
        """Why the last answer about the goal has not let the installer run, if it has not."""
        self._replaced: ReceivedFile | None = None
        """The file with which the current call of `receive` has replaced the path."""
        self._is_path_new = False
        """Whether the path has been replaced since the installer has last run without postponing."""
        self._logged = ""

    @property
    def has_failed(self) -> bool:
        """Whether the installer's last run has failed."""
        return self._failure is not None

    async def start(self, *, follows: bool) -> None:
        self._status.set_purpose(follows=follows)
        try:
            with suppress(PathHeld):  # `receive` tries again
                await self._target.run(self._fetcher.refresh)
        except PathInUse as error:  # the other receiver's receipt must stay
            raise FileError(str(error)) from None
        except (FileError, UsageError) as error:
            # Otherwise a rollout would be complete without this device. A single download may be somebody's typo.
            is_device = follows or self._installer is not None
            if is_device and self._runtime.link.up and await self._by_exchange.start():
                await self._report_error(str(error), None)
            raise
        self._status.start()

    async def close(self, *, has_raised: bool) -> None:
        try:
            self._status.close()
            await self._by_exchange.stop()
            await self._by_events.stop()
            self._status.leave(has_raised=has_raised)
        finally:
            # These refer back to this receiver.
            del self._context, self._status, self._fetcher, self._by_exchange, self._by_events
            await self._target.release()

    async def receive(self, *, until_changed: bool, timeout: float | None, progress: Progress | None) -> ReceivedFile:
        """Return when the path has the newest file or, with ``until_changed``, when it has been replaced."""
        self._replaced = None
        self._is_following = until_changed
        limit = asyncio.timeout(timeout)
        try:
            async with limit:
                return await self._receive_when_free(until_changed, progress)
        except (FileError, UsageError) as error:
            await self._report_error(str(error), limit.when())
            raise
        except TimeoutError:
            if not limit.expired():
                raise
            if self._replaced and self._status.receipt.is_installed:  # it was only waiting for an overlapping transfer
                return self._replaced
            kept = "; what has arrived is kept for the next attempt" if self._target.parts else ""
            message = f"no file of {self._topic} was installed at {self._path} in {timeout:g} s{kept}"
            self._status.on_unavailable(message)
            if self._hindrance and self._is_ready_to_install():
                message += f"; the installer has waited, because {self._hindrance}"
            if self._goal and self._status.is_postponed(self._goal):  # a later start may install it, as from cron
                message += f"; the installer has postponed it: {self._status.receipt.error}"
            elif self._goal and self._awaits_installer(self._goal):
                self._status.on_failed(self._goal, message)
            raise CallTimeout(message) from None

    async def _receive_when_free(self, until_changed: bool, progress: Progress | None) -> ReceivedFile:
        """Receive a file. A following receiver reports a path that is held, and outlasts the program that holds it."""
        while True:
            try:
                return await self._receive(until_changed, progress)
            except PathHeld as error:
                if not until_changed:
                    raise
                message = f"{error}; still trying"
            if self._replaced:
                return self._replaced
            self._goal = None  # a newer file takes its place, or a withdrawn build would still be installed
            self._log_once(logging.WARNING, message)
            await self._report_error(message, None)
            await asyncio.sleep(HELD_INTERVAL)

    async def _receive(self, until_changed: bool, progress: Progress | None) -> ReceivedFile:
        """Ask the hub, install what is whole, request what is lacking and wait, until `receive` may return."""
        # A transfer that ran beside the newest file will replace it. One that began later need not be waited for.
        awaited = set[str]()
        while True:
            self._answer_age.on_asking()
            async with in_background(self._watch_path()):
                files = self._files = await self._ask()
            self._report_loss()
            sending = {one.sha256 for one in files.with_state("sending")}
            if self._replaced is None:
                awaited |= sending
            is_kept = self._keeps_own_file(files)
            if is_kept and files.newest:
                self._status.on_kept(files.newest)
            must_ask = await self._advance(files, None if is_kept else files.newest, progress)
            if until_changed and self._replaced:
                return self._replaced
            if must_ask:
                continue
            if delay := self._watch.until_due(self._goal):
                self._report_delay()
            if self._is_unconfirmed(files):
                delay = max(delay, files.unconfirmed_for)
            wanted = files.with_state("sending") if delay else self._wanted(files)
            awaits_overlapping = bool(awaited & sending)
            held = self._held()
            is_waiting = is_kept and not self._target.sha256
            is_final = not (until_changed or self._lacking() or awaits_overlapping or held or is_waiting)
            try:
                if held and _is_cut(held) and not wanted:
                    raise self._not_retained(files)
                if not wanted:
                    self._check_stalled(files, set() if self._replaced else awaited)
                if is_final and files.newest is not None:
                    return await self._result(files.newest, is_kept=is_kept)
                await self._fetcher.want(wanted, files)
                if files.newest is not None and files.newest in wanted and not self._has_failed_at(files.newest):
                    self._status.on_downloading(files.newest)
            except Unavailable as error:
                if not until_changed:
                    raise FileError(str(error)) from None
                self._report_unavailable(error)
                wanted = []
                awaited.clear()
            if not (files.transfers or files.is_cut or wanted) and (self._installer is not None or not until_changed):
                self._log_once(logging.INFO, f"{self._topic} has no file yet; waiting for one")
            patience = RESTORED_INTERVAL if is_kept else self._until_retry(files)
            if delay and not wanted:
                patience = delay + TIMER_SLACK
            # Nothing announces that a send has stalled, which ends the installer's wait for it.
            expects_pieces = bool(wanted or (held and sending))
            await self._wait(progress, expects_pieces=expects_pieces, patience=patience)

    def _now(self) -> float:
        return self._runtime.link.clock.monotonic()

    async def _ask(self) -> FileList:
        """Choose the fetcher, and return the hub's files."""
        while True:
            if await self._by_exchange.start():
                self._fetcher = self._by_exchange
                await self._by_events.stop()
            else:
                self._fetcher = self._by_events
            if (files := await self._fetcher.ask()) is not None:
                return files

    async def _wait(self, progress: Progress | None, *, expects_pieces: bool, patience: float | None) -> None:
        async with in_background(self._watch_path()):
            await self._fetcher.wait(progress, expects_pieces=expects_pieces, patience=patience)

    async def _watch_path(self) -> None:
        """Run while the receiver waits, even for a connection, on which it would otherwise repeat a false receipt."""
        await self._watch.wait_for_loss(self._fetcher.refresh)
        self._report_loss()
        self._fetcher.interrupt()

    async def _result(self, newest: Transfer, *, is_kept: bool) -> ReceivedFile:
        if is_kept:
            status = await self._target.run(self._path.stat)
            return ReceivedFile(status.st_size, self._target.sha256, "", self._replaced is not None)
        return ReceivedFile(newest.size, newest.sha256, newest.author, self._replaced is not None)

    # Choosing.

    def _lacking(self) -> list[Transfer]:
        """Return the goal if it has yet to be fetched."""
        return [self._goal] if self._goal and not self._has(self._goal) else []

    def _wanted(self, files: FileList) -> list[Transfer]:
        """Return the files to fetch. A goal that is not on its way is skipped for files that are being sent."""
        lacking = self._lacking()
        if any(one.sha256 in self._fetcher.coming for one in lacking):
            return lacking
        return files.with_state("sending") or lacking

    def _wanted_during_install(self, files: FileList) -> list[Transfer]:
        newest = [] if self._keeps_own_file(files) else files.with_state("finished")
        if newest and not self._has(newest[0]):
            self._status.watch(newest[0])
        return [*newest, *files.with_state("sending")]

    def _has(self, transfer: Transfer) -> bool:
        """Return whether a file need not be fetched, because the path has it or the installer has used it up."""
        return transfer.sha256 == self._target.sha256 or (self._is_used_up and _origin(transfer) == self._attempted)

    def _is_whole(self, transfer: Transfer) -> bool:
        return self._has(transfer) or self._target.has(transfer)

    def _is_coming(self, transfer: Transfer) -> bool:
        """Return whether all pieces of a requested file have arrived or are on their way."""
        if transfer.sha256 not in self._fetcher.coming:
            return False
        # The losses come last, because counting them visits every sequence of a subscription.
        return self._is_whole(transfer) or not self._fetcher.has_lost_pieces()

    def _keeps_own_file(self, files: FileList) -> bool:
        """Return whether the device's file may be newer than the hub's, and log why."""
        newest = files.newest
        has_own_file = self._target.sha256 or self._attempted
        if newest is None or not (has_own_file or files.is_withheld):
            return False
        if (self._has(newest) or self._watch.expects(newest)) and not self._awaits_installer(newest):
            return False
        if files.is_restored or self._last_goal_at < files.lost_at:
            self._past_goals.clear()  # an operator decides, or has decided
        if files.is_restored:
            why = "the hub's store was restored or has lost events, so its file may be older"
        elif _origin(newest) in list(self._past_goals)[:-1]:
            why = "this hub has only an older one"
        else:
            return False
        keeps = f"{self._path} {'keeps its' if has_own_file else 'gets no'} file"
        if self._installer:
            keeps += ", and the installer does not run"
        accept = ", or release the hub's with `broker group TICKET --accept-loss`" if files.is_restored else ""
        self._log_once(logging.WARNING, f"{keeps}: {why}; send the right file to {self._topic}{accept}")
        return True

    async def _advance(self, files: FileList, newest: Transfer | None, progress: Progress | None) -> bool:
        """Choose the goal, and install it if its part is whole. Return whether ``files`` is out of date after that."""
        await self._drop_unlisted(files)
        if files.newest is not None and not (self._has(files.newest) or self._has_failed_at(files.newest)):
            self._status.on_lacking(files.newest)
        if newest is None:
            self._goal = None
            return False
        while not self._is_whole(newest) and await self._fetcher.write_backlog(progress):
            pass
        goal = self._choose_goal(newest)
        if not self._is_whole(goal):
            return False
        self._fetcher.coming.discard(goal.sha256)
        if self._is_unconfirmed(files):
            self._hold(logging.INFO, "the hub has just started, and has yet to learn whether its store was restored")
            return False
        file = ReceivedFile(goal.size, goal.sha256, goal.author, not self._has(goal))
        if file.changed and not await self._replace(goal, file, progress):
            return True
        if not (self._is_used_up and _origin(goal) == self._attempted):
            self._watch.expect(goal)
        must_ask = goal is not newest
        if self._awaits_installer(goal) and self._may_install(goal, files):
            if file.changed:
                return True
            if not self._answer_age.accept():
                self._hold(logging.WARNING, f"the hub's answer about {self._topic} came too late to install on it")
                return True
            must_ask |= await self._install(goal, file._replace(changed=self._is_path_new))
        self._report_outcome(goal)
        return must_ask

    async def _drop_unlisted(self, files: FileList) -> None:
        """Give up the files that are neither the goal, the newest nor being sent."""
        listed = {one.sha256 for one in (*files.transfers, self._goal) if one and one.state != "stalled"}
        self._follower.keep(listed)
        await self._target.run(self._delete_parts, files, listed)
        self._fetcher.coming &= listed

    def _delete_parts(self, files: FileList, listed: set[str]) -> None:
        self._stalled.choose(files, listed)
        self._target.keep({*listed, self._stalled.sha256} - {self._target.sha256})

    def _choose_goal(self, newest: Transfer) -> Transfer:
        """Make the newest file the goal. Without an installer, one on its way comes before an incomplete one."""
        goal = self._goal
        may_finish = self._installer is None
        if goal is None or not may_finish or self._has(goal) or self._is_whole(newest) or not self._is_coming(goal):
            self._goal = goal = newest
        if _origin(goal) not in self._past_goals:
            self._past_goals.append(_origin(goal))
            self._last_goal_at = goal.at
            self._logged = ""
        return goal

    # Installing.

    async def _replace(self, goal: Transfer, file: ReceivedFile, progress: Progress | None) -> bool:
        """Replace the path with a whole part. Return False if that was damaged."""
        if not await self._target.run(self._target.replace, file.sha256):
            log.warning("%s: the file does not match its hash, and is fetched again", self._topic)
            self._follower.use_events()
            return False
        self._replaced = file
        if _origin(goal) != self._attempted:  # a file that is only put back is not installed again
            self._is_path_new = True
            self._attempted = None
        self._follower.prefers_events = False
        self._fetcher.on_replaced(progress)
        return True

    def _awaits_installer(self, transfer: Transfer) -> bool:
        return self._installer is not None and self._attempted != _origin(transfer)

    def _is_ready_to_install(self) -> bool:
        """Return whether the goal has arrived whole, and its installer has yet to run."""
        goal = self._goal
        return goal is not None and self._awaits_installer(goal) and self._is_whole(goal)

    def _is_unconfirmed(self, files: FileList) -> bool:
        """Return whether the goal is ready for the path and the installer, but the hub asks installers to wait."""
        return bool(files.unconfirmed_for) and self._is_ready_to_install()

    def _has_failed_at(self, transfer: Transfer) -> bool:
        """Return whether the installer has failed or begun a reboot for a file, which its download must not hide."""
        return self.has_failed and self._attempted == _origin(transfer)

    def _held(self) -> Transfer | None:
        """Return the goal if the path has it, and its installer has yet to run or to run again."""
        goal = self._goal
        return goal if goal and self._has(goal) and self._awaits_installer(goal) else None

    def _may_install(self, goal: Transfer, files: FileList) -> bool:
        """Return whether the hub's answer lets the installer run now."""
        self._hindrance = ""
        if files.with_state("sending"):
            self._hold(logging.INFO, f"another file is being sent to {self._topic}")
        if _is_in_doubt(goal, files):
            return False
        postponement = self._postponed.get(_origin(goal))
        return postponement is None or postponement.retry_at <= self._answer_age.asked_at

    def _hold(self, level: int, why: str) -> None:
        self._hindrance = why
        self._log_once(level, f"the installer of {self._path} waits, because {why}")

    def _until_retry(self, files: FileList) -> float | None:
        """Return the seconds until the hub must be asked for a postponed installer, if that waits only for its time."""
        held = self._held()
        if held is None or _is_in_doubt(held, files) or (postponement := self._postponed.get(_origin(held))) is None:
            return None
        return max(postponement.retry_at - self._now(), 0.0) + TIMER_SLACK

    async def _install(self, goal: Transfer, file: ReceivedFile) -> bool:
        """Run the installer. Meanwhile the next file goes into its part. Return whether the hub must be asked again."""
        if last := self._postponed.get(_origin(goal)):
            self._status.on_retrying(goal, last)
        else:
            self._status.on_installing(goal, is_repeat=not (file.changed or self._attempted or self._postponed))
        async with in_background(self._call_installer(file)) as installing:
            if last:  # the fetcher keeps any news for its next `wait`
                await asyncio.wait([installing], timeout=QUICK_RETRY)
            if is_slow := not installing.done():
                await self._fetcher.fetch_during(installing, self._wanted_during_install)
            outcome = installing.result()
        if isinstance(outcome, Postponement):
            self._postponed = {_origin(goal): outcome}
            self._attempted = self._failure = None
            return is_slow
        self._postponed = {}
        self._attempted = _origin(goal)
        self._failure = outcome
        self._is_path_new = False
        await self._look_after_install(goal)
        return True

    async def _look_after_install(self, goal: Transfer) -> None:
        """Find out whether the installer has used the file up, before another program can have changed it."""
        self._is_used_up = True  # also if the path cannot be read
        self._watch.forget()
        self._report_outcome(goal)  # hashing a changed file can take longer than a shutdown
        await self._target.run(self._fetcher.refresh)
        if self._target.sha256 == goal.sha256:
            self._is_used_up = False
            self._watch.expect(goal)

    async def _call_installer(self, file: ReceivedFile) -> Failure | Postponement | None:
        install = self._installer
        assert install is not None
        began_at = self._now()
        # A coroutine that a thread returns after a cancellation would never be awaited, and Python warns of that.
        is_async = inspect.iscoroutinefunction(install) or inspect.iscoroutinefunction(type(install).__call__)
        try:
            if inspect.isawaitable(result := install(file) if is_async else await asyncio.to_thread(install, file)):
                await result
        except (Exception, SystemExit) as error:
            if isinstance(error, Postpone) and self._may_postpone:
                return Postponement.of(error, began_at, self._now(), self._runtime.link.rng)
            failure = Failure.of(error, self._now(), is_following=self._is_following)
            self._log_failure(error, failure)
            return failure
        return None

    # Reporting.

    def _report_outcome(self, goal: Transfer) -> None:
        """Report that the path has the goal, unless its installer has yet to run for the first time."""
        if not self._awaits_installer(goal):
            self._status.on_finished(goal, self._failure)
        elif (postponement := self._postponed.get(_origin(goal))) and self._status.on_postponed(goal, postponement.why):
            log.info("%s is not installed yet: %s", self._path, self._status.receipt.error)

    def _report_loss(self) -> None:
        """Withdraw the receipt for a file that the path has lost, even if the hub has deleted that file."""
        if lost := self._watch.take_loss():
            log.warning("%s was deleted or changed, so it lacks the file of %s", self._path, self._topic)
            if self._status.receipt.send == lost.send and not self._has_failed_at(lost):
                self._status.on_lacking(lost)

    def _report_delay(self) -> None:
        assert self._goal is not None
        message = f"{self._path} keeps being deleted or changed, so it is fetched again later; stop what changes it"
        self._log_once(logging.WARNING, message)
        if not self._has_failed_at(self._goal):
            self._status.on_failed(self._goal, message)

    def _subscribed(self) -> AbstractContextManager[None]:
        return self._fetcher.subscribed()

    async def _report_error(self, message: str, deadline: float | None) -> None:
        """Tell the hub why this receiver fails. A piece can fail to be written before the hub has named its send."""
        self._report_loss()
        files = self._files
        latest = asyncio.get_running_loop().time() + LAST_QUERY_TIMEOUT
        with suppress(BrokerError, TimeoutError):
            async with asyncio.timeout_at(min(latest, deadline or latest)):
                files = await list_files(self._runtime, self._topic, patience=0)
        sends = [*files.with_state("sending"), *files.with_state("finished")] if files else []
        message = message.replace("\n", ". ")
        if lacking := [one for one in sends if not self._has(one)]:
            self._status.on_failed(lacking[0], message)
        else:
            self._status.on_unavailable(message)

    def _report_unavailable(self, error: Unavailable) -> None:
        lines = str(error).splitlines()
        self._log_once(logging.ERROR, ". ".join(lines))
        self._status.on_unavailable(lines[0])  # a receipt has no room for the details

    def _log_failure(self, error: BaseException, failure: Failure) -> None:
        if failure.is_reboot:
            log.warning("%s was not installed yet, and a reboot is expected: %s", self._path, failure.text)
        elif isinstance(error, CommandFailed):
            log.error("%s was not installed: %s: %s", self._path, self._topic, failure.text)
        else:
            cause = failure.text if isinstance(error, CalledProcessError) and error.stderr else error
            log.error("%s was not installed: %s", self._path, cause, exc_info=not isinstance(error, CallError))

    def _check_stalled(self, files: FileList, awaited: set[str]) -> None:
        """Report why there is nothing to receive, if that is a fault."""
        for one in files.with_state("stalled"):
            message = f"{one.author[:10]} stopped halfway through sending a file to {self._topic}; send the file again"
            if one.sha256 in awaited or (files.newest is None and not files.is_cut):
                raise Unavailable(f"{self._path} is unchanged: {message}")
            self._log_once(logging.WARNING, message)
        if files.newest is None and files.is_cut:
            raise self._not_retained(files)

    def _not_retained(self, files: FileList) -> Unavailable:
        if self._installer is not None and self._attempted is None:
            return self._context.not_retained(files, f"the installer of {self._path} does not run")
        return self._context.not_retained(files)

    def _log_once(self, level: int, message: str) -> None:
        if message != self._logged:
            self._logged = message
            log.log(level, "%s", message)


def _origin(transfer: Transfer) -> Origin:
    return Origin(transfer.author, transfer.epoch, transfer.first)


def _is_cut(transfer: Transfer) -> bool:
    """Return whether the hub has deleted the start of a file."""
    return transfer.first < transfer.oldest


def _is_in_doubt(newest: Transfer, files: FileList) -> bool:
    """Return whether the newest file may have been withdrawn, or may be about to be replaced."""
    return _is_cut(newest) or bool(files.with_state("sending"))
