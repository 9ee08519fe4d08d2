"""The loop that keeps a spoke connected: which hub it dials, when, and for how long.

Dials overlap. The loop moves on from a hub that does not answer soon, but that dial goes on, so a slow link delays no
failover and a quick failover cuts off no slow handshake. The first connection that opens ends all other dials. The loop
does not wait at all for hubs that the cluster no longer lists, since most of them are gone for good.

A handshake that nobody answers costs about 10 kB. So only a hub's first dial in an outage, and few later ones, are
*blind*. The others *knock* first, with 15 bytes, and begin the handshake when that is answered.

With a cluster ticket, a `MemberSearch` runs beside the loop, and replaces the hubs that it dials.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import logging
import math
from collections import Counter
from collections.abc import Callable, Sequence
from random import Random
from typing import Final, NamedTuple, Protocol

from broker.discovery.connector import Connector
from broker.discovery.member_list import MemberListError, fetch_members
from broker.discovery.relays import with_relays
from broker.discovery.routes import NetworkReader, NetworkWatch
from broker.discovery.ticket_file import POLL_INTERVAL
from broker.errors import Closed, ConnectError, ConnectionLost, Unreachable
from broker.protocol.backoff import backoff_delay
from broker.protocol.dial_findings import DialFinding, Fact, describe, facts_of, findings_of, is_turned_away
from broker.protocol.ticket import ClusterAddress, Ticket
from broker.protocol.timeouts import RECONNECT_TIME
from broker.runtime.clock import Clock, Timer
from broker.runtime.ffi import explain
from broker.runtime.files import FileWatcher
from broker.spoke.link.connections import HANDSHAKE_LINGER
from broker.spoke.link.failures import DialProgress, FailureLog, refusal_error, unreachable_error
from broker.spoke.link.hubs import KnownHubs
from broker.spoke.link.upkeep import EndpointUpkeep
from broker.spoke.options import SpokeOptions

__all__ = ["HubDialler"]

log = logging.getLogger("broker.spoke")

STABLE_AFTER = 5.0
"""Seconds that a connection to the hub must last before the reconnect backoff is reset, so that one that fails
immediately is not redialled at the shortest delay forever."""
FAILOVER_DELAY: Final = 3.0
"""Seconds that one hub has to answer before the next is dialled too."""
DIAL_POLL_INTERVAL: Final = 0.1
"""Seconds between checks whether a dial has already failed at every address, while that would end the wait for it."""
LONG_DIAL_TIMEOUT: Final = 30.0
"""The least seconds that a long dial lasts. It gets through a link that is too slow for ``dial_timeout``."""
LONG_DIAL_INTERVAL: Final = 8
"""A hub's second dial in an outage is a long one, and then one in this many, since each costs traffic."""
MIN_BLIND_INTERVAL: Final = 120.0
MAX_BLIND_INTERVAL: Final = 600.0
"""Seconds between two blind dials of a hub, which doubles from the first to the second. They get through a network that
drops only knocks."""
REPORT_TIMEOUT: Final = 10.0
"""Seconds beyond a dial's timeout within which its result must be reported."""
MAX_SWARM_BACKOFF: Final = 3.0
"""Maximum reconnect backoff, in seconds, for a member of a gossip swarm. Split swarms merge through the hub and should
do so within 10 s after a partition, and a dial that is in progress can take that long to fail."""
HURRIED_BACKOFF: Final = 1.0
"""Maximum reconnect backoff, in seconds, while the program waits for the hub (`HubDialler.hurry`)."""
MEMBER_LIST_WAIT: Final = 1.0
"""Seconds that a starting spoke waits for its cluster's member list, before it dials the hubs that its ticket names."""
NETWORK_JITTER: Final = 0.25
"""The longest random wait, in seconds, between a change of the network and the dial, since a whole site shares it."""
MIN_MEMBER_LIST_INTERVAL: Final = 0.5
"""The least seconds between two requests for the member list to one URL."""
MEMBER_LIST_DELAY: Final = 1.0
"""Seconds after a disconnect before the first such request. A failover to a known hub needs none."""


class _Link(Protocol):
    """The part of `Link` that the dialler uses."""

    clock: Clock
    rng: Random
    options: SpokeOptions
    hubs: KnownHubs
    connector: Connector
    upkeep: EndpointUpkeep | None
    hub_node_id: str
    connects: int
    conn: int | None
    former_conn: int | None
    up: bool

    @property
    def node_id(self) -> str: ...
    def failure(self) -> ConnectError | Closed | None: ...
    def set_failure(self, failure: ConnectError) -> None: ...
    def dial_progress(self, node_id: str) -> DialProgress: ...
    def network_reader(self) -> NetworkReader | None: ...


class _Dial(NamedTuple):
    node_id: str
    started: float
    is_long: bool
    overdue: float
    """The time at which the dial is given up if its transport has not reported it."""


class MemberSearch:
    """Asks each URL of a cluster ticket for the cluster's present hubs, with backoff, until it is stopped.

    Args:
        is_reconnect: Whether the spoke has had a hub, and so knows a recent list.
        on_result: Called after each request with the verified hubs, or with none if it has failed.
    """

    def __init__(
        self,
        cluster: ClusterAddress,
        options: SpokeOptions,
        rng: Random,
        on_result: Callable[[list[Ticket]], None],
        *,
        is_reconnect: bool,
    ) -> None:
        self.cluster = cluster
        self._options = options
        self._rng = rng
        self._on_result = on_result
        self._results: dict[str, MemberListError | None] = {}
        """The outcome of the latest request to each URL; None for a success."""
        delay = MEMBER_LIST_DELAY if is_reconnect else 0.0
        self._tasks = [asyncio.create_task(self._poll(url, delay), name="broker-members") for url in cluster.urls]

    @property
    def has_answer(self) -> bool:
        """Whether a URL has given a list, or all have failed."""
        return None in self._results.values() or self._results.keys() >= set(self.cluster.urls)

    def problems(self, *, pending: bool) -> list[DialFinding]:
        """Return why each URL has given no list, unless one has. ``pending`` includes those without an answer."""
        if None in self._results.values():
            return []
        return [
            DialFinding(Fact.LOOKUP_FAILED if error else Fact.LOOKUP_PENDING, detail=str(error or MemberListError(url)))
            for url in self.cluster.urls
            if (error := self._results.get(url)) or pending
        ]

    def stop(self) -> None:
        for task in self._tasks:
            task.cancel()

    async def _poll(self, url: str, delay: float) -> None:
        options = self._options
        for attempt in itertools.count():
            await asyncio.sleep(delay)
            try:
                hubs = await fetch_members(url, self.cluster.key, options.hub_ca)
                self._results[url] = None
            except MemberListError as error:
                hubs = []
                self._results[url] = error
            self._on_result(hubs)
            backoff = backoff_delay(self._rng.uniform, attempt, options.backoff_first, options.backoff_most)
            delay = max(backoff, MIN_MEMBER_LIST_INTERVAL)


class HubDialler:
    """Dials a link's hubs whenever it has no connection.

    Args:
        is_urgent: Returns whether the backoff must stay short.
        will_delay: Returns the seconds after which a hub calls this spoke offline; infinite if it has no presence.
    """

    def __init__(self, link: _Link, is_urgent: Callable[[], bool], will_delay: Callable[[], float]) -> None:
        self._link = link
        self._is_urgent = is_urgent
        self._will_delay = will_delay
        self._dials: dict[int, _Dial] = {}
        """The dials in progress, by token."""
        self._dial_counts = Counter[str]()
        """How often each hub has been dialled in this outage."""
        self._blind_dials: dict[str, tuple[float, float]] = {}
        """When each hub was last dialled blind in this outage, and the seconds until that is due again."""
        self._replaced: set[str] = set()
        """The hubs at whose address another node has answered in this outage."""
        self._abandoned_at = self._hurried_until = -math.inf
        self._logged = FailureLog()
        self._restart_delay: float | None = None
        """Set when the loop is to start afresh: the seconds to wait before that."""
        self._watch: NetworkWatch | None = None
        self._file_poll: Timer | None = None
        self._search: MemberSearch | None = None
        self._listed: set[str] = set()
        """The hubs that member lists have named in this outage."""
        self._changed = asyncio.Event()
        self._task: asyncio.Task[None] | None = None

    def start(self) -> None:
        self._task = asyncio.create_task(self._stay_connected(), name="broker-link")

    async def stop(self) -> None:
        caller = asyncio.current_task()
        assert caller is not None
        cancellations = caller.cancelling()
        if self._task is not None:
            self._task.cancel()
            with contextlib.suppress(asyncio.CancelledError):
                await self._task
        self._stop_search()
        self._stop_dialling()
        if caller.cancelling() > cancellations:  # the caller's own cancellation was suppressed too
            raise asyncio.CancelledError

    @property
    def was_started(self) -> bool:
        return self._task is not None

    def is_dialling(self, token: int) -> bool:
        return token in self._dials

    @property
    def has_unanswered_dials(self) -> bool:
        """Whether QUIC may still keep the handshake of a dial that was given up. Closing would wait for it."""
        return self._link.clock.monotonic() < self._abandoned_at + HANDSHAKE_LINGER

    def lookup_problems(self) -> list[DialFinding]:
        """Return the URLs that have given no member list, and the host names that the dials have not resolved."""
        hosts = (one for token in self._dials for one in self._link.connector.lookup_problems(token))
        return [*(self._search.problems(pending=True) if self._search else ()), *dict.fromkeys(hosts)]

    # Events.

    def on_link_changed(self) -> None:
        """Handle a hub connection that has opened, been registered or ended."""
        if self._link.conn is not None:
            self._stop_dialling()
        if self._link.up:
            self._stop_search()
        self._changed.set()

    def on_dial_failed(self, token: int, kind: str, code: int | None, message: str) -> None:
        node_id = self._dials.pop(token).node_id
        hubs = self._link.hubs
        findings = findings_of(message)
        failure = None
        if Fact.WRONG_NODE in facts_of(findings):
            self._replaced.add(node_id)
            # A refusal would end the program's wait.
            if self._search is not None or not self._replaced.issuperset(hubs.dial_order()):
                failure = Unreachable(f"hub {node_id[:10]} is skipped: {explain(message)}")
        if failure is None and kind == "refused":
            has_invite = hubs.invite_for(node_id) is not None
            self._fail(refusal_error(code, explain(message), self._link.node_id, has_invite=has_invite))
            return
        failure = failure or unreachable_error(findings)
        problems = self._search.problems(pending=False) if self._search else []
        self._fail(Unreachable(f"{describe(problems)}; {failure}") if problems else failure, [*problems, *findings])

    def _on_member_list(self, hubs: list[Ticket]) -> None:
        """Use the result of a request for the member list, and dial immediately if it names a new hub."""
        known = self._link.hubs
        if hubs and self._link.conn is None:
            expected = set(known.dial_order()).difference(known.unlisted) | self._listed
            if any(one.node_id not in expected for one in hubs):
                self._restart()
            self._listed.update(one.node_id for one in hubs)
            known.on_member_list(hubs)
            for token in [token for token, dial in self._dials.items() if dial.node_id not in known]:
                self._cancel_dial(token)
        self._changed.set()

    def on_network_change(self, presumed_dead: bool) -> None:
        """Dial soon, without backoff. ``presumed_dead`` says that the relay connection must be renewed as well."""
        if (upkeep := self._link.upkeep) is not None and upkeep.renewal is not None:
            upkeep.renewal.on_network_change(presumed_dead)
        self._restart(self._link.rng.uniform(0.0, NETWORK_JITTER))

    def _poll_ticket_file(self, watcher: FileWatcher) -> None:
        """Dial afresh if the file has another ticket. Rewriting the same one must not cut off a slow dial."""
        self._file_poll = self._link.clock.call_later(POLL_INTERVAL, self._poll_ticket_file, watcher)
        if watcher.changed() and self._link.hubs.rewritten_ticket() is not None:
            self._restart()

    def hurry(self, seconds: float) -> None:
        """Limit the backoff, including one that has begun, to `HURRIED_BACKOFF` for the next ``seconds``."""
        self._hurried_until = max(self._hurried_until, self._link.clock.monotonic() + seconds)
        self._changed.set()

    def _restart(self, delay: float = 0.0) -> None:
        """Make the loop give up its dials and its backoff, and dial the first hub after ``delay`` seconds."""
        self._restart_delay = delay
        self._changed.set()

    # The loop.

    async def _stay_connected(self) -> None:
        """Keep the spoke connected to a hub, reconnecting until cancelled. After a failure, try the next hub
        immediately, and back off once all have been tried."""
        link = self._link
        attempt = 0
        tried: set[str] = set()
        lost: str | None = None
        has_answered = False
        if (search := self._search_members()) is not None:
            await self._wait(MEMBER_LIST_WAIT, lambda: search.has_answer)
        while True:
            if link.conn is None and self._restart_delay is not None:
                await asyncio.sleep(self._restart_delay)
                self._cancel_dials()
                self._dial_counts.clear()
                self._blind_dials.clear()
                self._restart_delay = None
                attempt = 0
                tried = set()
                lost = None
            if link.conn is None:
                await self._prepare()
                self._search_members()
            if link.conn is None:
                order = link.hubs.dial_order(lost, link.rng)
                node_id = next((one for one in order if one not in tried), order[0])
                tried.add(node_id)
                if (ticket := link.hubs.find(node_id)) is not None:
                    await self._dial(ticket)
            if link.conn is not None:
                is_stable = await self._wait_for_disconnect()
                if is_stable or not has_answered:  # the backoff for a hub that was away ends when it is back
                    attempt = 0
                if is_stable:
                    tried = set()
                has_answered = not is_stable
                lost = link.hub_node_id
                tried.add(link.hub_node_id)
            if len(link.hubs) > 1 and not tried.issuperset(link.hubs.dial_order()):
                continue
            tried.clear()
            maximum = link.options.backoff_most
            if self._is_urgent():
                maximum = min(maximum, MAX_SWARM_BACKOFF)
            delay = backoff_delay(link.rng.uniform, attempt, link.options.backoff_first, maximum)
            await self._wait(min(delay, HURRIED_BACKOFF))
            if delay > HURRIED_BACKOFF:
                await self._wait(delay - HURRIED_BACKOFF, self._is_hurried)
            attempt += 1

    def _search_members(self) -> MemberSearch | None:
        """Start asking for the member list if the ticket has URLs for it, and return the search that is running."""
        link = self._link
        cluster = self._link.hubs.cluster
        if self._search is not None and self._search.cluster != cluster:  # the ticket file has been rewritten
            self._stop_search()
        if self._search is None and cluster is not None and cluster.urls and link.conn is None:
            self._search = MemberSearch(
                cluster, link.options, link.rng, self._on_member_list, is_reconnect=link.connects > 0
            )
        return self._search

    def _stop_search(self) -> None:
        if self._search is not None:
            self._search.stop()
            self._search = None
            self._listed.clear()

    async def _prepare(self) -> None:
        """Watch the network and the ticket file, and bring the endpoint up to date with what is known of the hubs."""
        link = self._link
        if self._watch is None and (read := link.network_reader()) is not None:
            self._watch = NetworkWatch(read, link.clock, self.on_network_change)
        if self._file_poll is None and link.hubs.ticket_file is not None:
            self._poll_ticket_file(link.hubs.ticket_file.watcher())
        if (upkeep := link.upkeep) is None:
            link.hubs.reload_ticket_file()
            return
        upkeep.follow_ticket_file()
        await upkeep.replace_if_needed(self._restart)
        if link.upkeep is not upkeep:
            self._dials.clear()  # they ended with the former endpoint
            return
        upkeep.update_relays()
        if upkeep.renewal is not None and upkeep.renewal.is_due(link.former_conn):
            self._cancel_dials()
            upkeep.renewal.renew()

    async def _dial(self, ticket: Ticket) -> None:
        """Dial a hub unless a recent dial of it is in progress, and wait until it is time to move on."""
        link = self._link
        timeout = self._link.options.dial_timeout
        now = link.clock.monotonic()
        is_listed = ticket.node_id not in link.hubs.unlisted
        for overdue in [token for token, dial in self._dials.items() if now >= dial.overdue]:
            link.connector.cancel(overdue)
            del self._dials[overdue]
        own = {token: dial for token, dial in self._dials.items() if dial.node_id == ticket.node_id}
        token = next((one for one, dial in own.items() if not dial.is_long or now < dial.started + timeout), None)
        if token is None:
            token = link.rng.getrandbits(62)
            is_long = not own and self._dial_counts[ticket.node_id] % LONG_DIAL_INTERVAL == 1
            self._dial_counts[ticket.node_id] += 1
            try:
                limit = max(LONG_DIAL_TIMEOUT, 3 * timeout) if is_long else timeout
                ticket = with_relays(ticket, link.options.relays)
                knock = not self._goes_blind(ticket.node_id, now)
                # A hub's successor often has its address, and a search would interrupt the other dials.
                link.connector.dial(token, ticket, limit, search=is_listed or is_long, hub_link=True, knock=knock)
            except ValueError as error:
                self._fail(Unreachable(f"the ticket cannot be dialled: {error}"))
                return
            self._dials[token] = _Dial(ticket.node_id, now, is_long, now + limit + REPORT_TIMEOUT)
        if len(link.hubs) > 1:
            await self._wait_for_dial(token, min(timeout, FAILOVER_DELAY))
        else:  # an ordinary dial reports its own timeout
            seconds = timeout if self._dials[token].is_long else timeout + REPORT_TIMEOUT
            await self._wait_for_dial(token, seconds)
        if link.conn is None and token not in self._dials and ticket.node_id in link.hubs:
            self._log_failure()  # the connection has opened and closed within one batch

    def _goes_blind(self, node_id: str, now: float) -> bool:
        """Return whether the dial of a hub that begins now is a blind one, and record that."""
        last, interval = self._blind_dials.get(node_id, (-math.inf, MIN_BLIND_INTERVAL / 2))
        # Where knocks are dropped, a longer interval would bring the spoke back after its will.
        if is_due := now >= last + min(interval, self._will_delay() - RECONNECT_TIME):
            self._blind_dials[node_id] = now, min(2 * interval, MAX_BLIND_INTERVAL)
        return is_due

    async def _wait_for_dial(self, token: int, seconds: float) -> None:
        """Wait for at most ``seconds`` for the result of a dial, and for less if it has failed at every address.

        Such a dial does not delay a hub that has not been dialled in this outage. While the program waits for the hub
        it is also given up, because a new dial finds a restarted hub sooner than its retransmissions do.
        """
        link = self._link
        dial = self._dials[token]
        may_skip = len(self._dial_counts) < len(link.hubs)
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                while token in self._dials and link.conn is None and self._restart_delay is None:
                    if dial.node_id in link.hubs.unlisted:
                        return
                    if not (may_skip or self._is_hurried()):
                        await self._wait(seconds, lambda: token not in self._dials or self._is_hurried())
                        continue
                    findings = link.dial_progress(dial.node_id).findings
                    may_find_more = link.options.lookup or link.connector.lookup_problems(token)
                    if is_turned_away(findings) and not may_find_more:
                        if may_skip:
                            return
                        if link.clock.monotonic() >= dial.started + HURRIED_BACKOFF:
                            self._cancel_dial(token)
                            self._fail(unreachable_error(findings), findings)
                            return
                    await self._wait(DIAL_POLL_INTERVAL, lambda: token not in self._dials)

    def _is_hurried(self) -> bool:
        return self._link.clock.monotonic() < self._hurried_until

    async def _wait(self, seconds: float, is_over: Callable[[], bool] = lambda: False) -> None:
        """Wait for at most ``seconds``, until a connection opens, the loop restarts or ``is_over()``."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                await self._wait_until(
                    lambda: self._link.conn is not None or self._restart_delay is not None or is_over()
                )

    async def _wait_for_disconnect(self) -> bool:
        """Wait until the connection has ended, and return whether it was stable."""
        link = self._link
        await self._wait_until(lambda: link.up or link.conn is None)
        if not link.up:
            self._log_failure()
            return False
        since = link.clock.monotonic()
        if link.connects > 1:  # at the same level as the message about the disconnect
            log.warning("connected to hub %s", link.hub_node_id[:10])
        await self._wait_until(lambda: link.conn is None)
        log.warning("%s; connecting again", link.failure())
        self._logged = FailureLog(known=(ConnectionLost, Unreachable))
        return link.clock.monotonic() - since >= STABLE_AFTER

    async def _wait_until(self, condition: Callable[[], bool]) -> None:
        while not condition():
            self._changed.clear()
            await self._changed.wait()

    def _fail(self, failure: ConnectError, findings: Sequence[DialFinding] = ()) -> None:
        self._link.set_failure(failure)
        self._log_failure(findings)

    def _log_failure(self, findings: Sequence[DialFinding] = ()) -> None:
        failure = self._link.failure()
        if failure is None or isinstance(failure, Closed):  # the spoke is connected, or tries no more
            return
        if self._logged.is_new(failure, findings):
            log.warning("not connected yet, still trying: %s", failure)

    def _cancel_dial(self, token: int) -> None:
        del self._dials[token]
        if self._link.connector.cancel(token):
            self._abandoned_at = self._link.clock.monotonic()

    def _cancel_dials(self) -> None:
        for token in list(self._dials):
            self._cancel_dial(token)

    def _stop_dialling(self) -> None:
        self._cancel_dials()
        self._dial_counts.clear()
        self._blind_dials.clear()
        self._replaced.clear()
        self._restart_delay = None
        if self._watch is not None:
            self._watch.stop()
            self._watch = None
        if self._file_poll is not None:
            self._file_poll.cancel()
            self._file_poll = None
        if self._link.upkeep is not None:
            self._link.upkeep.stop_trial()
