"""Dials tickets: resolves their host names at each dial, and gets past addresses that now belong to another node.

The known addresses are dialled immediately, and those of the host names are added as they arrive.

iroh sends one handshake to every address that its socket has ever had for a NodeId, and the first answer decides. A
former address where another node answers can therefore fail every dial. The remedy is a *search*: move to a new socket,
which knows no addresses, add the candidates one at a time, and rule out the one that brings the wrong answer. A new
socket interrupts other connections (see `ext.Endpoint.dial`), so what a search has found is kept for a growing time.

Whenever something has changed for a dial, `Connector._try_candidates` takes the first step that applies:

1. *Wait*, if all candidates are ruled out and this dial has had a wrong answer. Only a lookup can still help.
2. *Start a search*, if the socket is tainted and a candidate is not ruled out. Each wrong answer taints the socket.
3. *Continue the search* with the next candidate, once the previous one has failed or has had `SEARCH_STEP`.
4. Outside a search, *dial all candidates together*, if any is new.
"""

from __future__ import annotations

import asyncio
import itertools
import logging
from collections.abc import Callable, Collection
from dataclasses import dataclass, field
from typing import Final, NamedTuple, Protocol

from broker import _gossip_ext as ext
from broker.discovery.resolver import RESOLVE_TIMEOUT, ResolveError, last_answer, resolve
from broker.errors import Closed
from broker.protocol.address import is_private
from broker.protocol.dial_findings import DialFinding, Fact, as_message, facts_of, findings_of
from broker.protocol.ticket import Ticket
from broker.protocol.wire import CloseCode
from broker.runtime.clock import Clock, Timer

__all__ = ["Connector"]

log = logging.getLogger("broker.addresses")

SEARCH_STEP: Final = 0.25
"""Seconds that one address has to answer in a search before the next is added, as in Happy Eyeballs (RFC 8305)."""
SEARCH_GRACE: Final = 2.0
"""Seconds that a search waits after adding its last address, before it reports the wrong answer that started it,
unless the peer may be elsewhere (`_Dial.may_be_elsewhere`)."""
FIRST_EXCLUSION: Final = 30.0
"""Seconds for which the addresses that a search has ruled out are left out. The time doubles at each expiry."""
MAX_EXCLUSION: Final = 3_600.0
"""The seconds at which that doubling stops."""
MAX_CONFLICTS: Final = 64
"""Maximum number of peers for which the result of a search is remembered."""
MIN_TIMEOUT: Final = 1.0
"""Seconds that an address has to answer if it is added near the end of a dial."""
RELAYS: Final = ""
"""The last candidate of a ticket with relays. It stands for a dial without any address."""

_spare_tokens = itertools.count(-2, -1)
"""The tokens of a dial's further attempts. They are unique in the process, because an endpoint may change owners."""


class _Transport(Protocol):
    def dial(self, token: int, node_id: str, addrs: list[str], relay_urls: list[str], timeout: float) -> None: ...
    def close_connection(self, conn: int, code: int, reason: str) -> None: ...


class _Failure(NamedTuple):
    kind: str
    code: int | None
    message: str


@dataclass(slots=True)
class _Conflict:
    """The wrong and the newest addresses of a peer for which another node has answered."""

    expires: float
    exclusion: float = FIRST_EXCLUSION
    wrong: set[str] = field(default_factory=set)
    """The addresses that a search has ruled out."""
    newest: frozenset[str] = frozenset()
    """The addresses that the peer was last said to have. One that becomes new again is no longer ruled out."""
    tainted: bool = True
    """Whether the current socket knows an address where another node answers."""

    def set_newest(self, addresses: frozenset[str]) -> None:
        self.wrong -= addresses - self.newest
        self.newest = addresses


@dataclass(slots=True, eq=False)
class _Dial:
    """One call of `Connector.dial`. It makes one or more attempts, which are dials of the transport."""

    token: int
    ticket: Ticket
    timeout: float
    deadline: float
    may_search: bool
    hub_link: bool
    knock: bool
    resolved: dict[str, tuple[str, ...]]
    lookups: dict[str, asyncio.Task[None]] = field(default_factory=dict)
    problems: list[DialFinding] = field(default_factory=list)
    attempts: set[int] = field(default_factory=set)
    """The tokens of the attempts whose failure still matters."""
    tried: list[str] = field(default_factory=list)
    """The candidates that this dial has given to the current socket, in order."""
    searching: bool = False
    timer: Timer | None = None
    """Runs while a search waits for an answer."""
    failure: _Failure | None = None
    """The latest failure in which nobody answered."""
    wrong_answer: _Failure | None = None
    """The first failure in which another node answered."""

    @property
    def named(self) -> list[str]:
        """The addresses of the ticket's host names."""
        return [address for addresses in self.resolved.values() for address in addresses]

    @property
    def candidates(self) -> list[str]:
        """Everything to try, with the most likely first."""
        relays = [RELAYS] if self.ticket.relays else []
        return list(dict.fromkeys((*self.named, *self.ticket.addrs, *relays)))

    def may_be_elsewhere(self, wrong: Collection[str]) -> bool:
        """Return whether wrong answers at these addresses leave a way to the peer that may work later: a relay, a host
        name, or a public address beside private ones, which every site has."""
        if self.ticket.relays or self.problems or any(one not in wrong for one in self.named):
            return True
        only_private_are_wrong = bool(wrong) and all(map(is_private, wrong))
        return only_private_are_wrong and not all(map(is_private, self.ticket.addrs))


class Connector:
    """Dials tickets on one transport. Its owner passes it the transport's ``opened`` and ``dial_failed`` events.

    Args:
        endpoint: The iroh endpoint behind ``transport``, or None if there is none.
        on_failed: Called with the token, kind, close code and message when a dial has failed at all addresses.
    """

    def __init__(
        self,
        transport: _Transport,
        endpoint: ext.Endpoint | None,
        clock: Clock,
        on_failed: Callable[[int, str, int | None, str], None],
    ) -> None:
        self._transport = transport
        self._endpoint = endpoint
        self._clock = clock
        self._on_failed = on_failed
        self._dials: dict[int, _Dial] = {}
        self._attempts: dict[int, _Dial] = {}
        """The dial of each attempt that the transport has not reported yet, even if that dial is over."""
        self._conflicts: dict[str, _Conflict] = {}

    def dial(
        self,
        token: int,
        ticket: Ticket,
        timeout: float = 10.0,
        *,
        search: bool = True,
        hub_link: bool = False,
        knock: bool = False,
    ) -> None:
        """Start connecting to a ticket's node. ``token`` must not be negative. Without ``search``, the socket is never
        replaced. ``hub_link`` marks a connection between a spoke and its hub, which survives an outage. With
        ``knock``, such a dial sends a handshake only once something has answered a knock.

        Raises:
            ValueError: An address is malformed.
            Closed: The transport is closed.
        """
        now = self._clock.monotonic()
        resolved = {host: last_answer(host) for host in ticket.hosts}
        may_search = search and self._endpoint is not None
        dial = _Dial(token, ticket, timeout, now + timeout, may_search, hub_link, knock, resolved)
        conflict = self._conflicts.get(ticket.node_id)
        if conflict is not None and now >= conflict.expires:
            conflict.exclusion = min(2 * conflict.exclusion, MAX_EXCLUSION)
            conflict.expires = now + conflict.exclusion
            if len(dial.candidates) > 1:  # a single address is dialled even if it is ruled out
                conflict.wrong.clear()
        if not dial.candidates and not ticket.hosts:
            self._attempt(dial, [])  # a lookup service may know the NodeId
        else:
            self._try_candidates(dial)
        self._dials[token] = dial
        for host in resolved:
            dial.lookups[host] = asyncio.create_task(self._resolve(dial, host), name="broker-resolve")

    def lookup_problems(self, token: int) -> list[DialFinding]:
        """Return the host names that a dial in progress has not resolved, and the addresses that it has ruled out."""
        if (dial := self._dials.get(token)) is None:
            return []
        wrong = self._ruled_out(dial)
        pending = (f"the host name {host.rpartition(':')[0]} is not resolved yet" for host in dial.lookups)
        return [
            *([DialFinding(Fact.ADDRESS_TAKEN, ", ".join(wrong))] if wrong else ()),
            *dial.problems,
            *(DialFinding(Fact.LOOKUP_PENDING, detail=text) for text in pending),
        ]

    def cancel(self, token: int) -> bool:
        """Give up a dial, and return whether it was in progress. Nothing more is reported for it, and a connection that
        it still makes is closed."""
        if (dial := self._dials.pop(token, None)) is None:
            return False
        self._end_attempts(dial)
        for task in dial.lookups.values():
            task.cancel()
        return True

    def close(self) -> None:
        """Give up all dials."""
        for token in list(self._dials):
            self.cancel(token)

    # Events of the transport.

    def on_opened(self, conn: int, token: int) -> int | None:
        """Return the token of the dial that has made this connection, or close it and return None if that dial is over.
        A token that is not this connector's is returned unchanged."""
        dial = self._attempts.pop(token, None)
        if dial is None and token >= 0:
            return token
        if dial is None or self._dials.get(dial.token) is not dial:
            self._transport.close_connection(conn, CloseCode.NORMAL, "this connection is no longer needed")
            return None
        self.cancel(dial.token)
        return dial.token

    def on_dial_failed(self, token: int, kind: str, code: int | None, message: str) -> None:
        """Continue or fail the dial that this attempt belongs to. A token that is not this connector's goes to
        ``on_failed`` unchanged."""
        if (dial := self._attempts.pop(token, None)) is None:
            self._on_failed(token, kind, code, message)
            return
        if token not in dial.attempts:
            return
        dial.attempts.remove(token)
        failure = _Failure(kind, code, message)
        if Fact.WRONG_NODE in facts_of(findings_of(message)):
            dial.wrong_answer = dial.wrong_answer or failure
            if dial.may_search:
                self._on_wrong_answer(dial)
        elif kind != "unreachable" or code is not None:  # the peer itself has answered, or the transport has closed
            self._fail(dial, failure)
            return
        else:
            dial.failure = failure
        self._continue(dial)

    # The course of a dial.

    async def _resolve(self, dial: _Dial, host: str) -> None:
        try:
            dial.resolved[host] = await resolve(host, min(dial.timeout, RESOLVE_TIMEOUT))
        except ResolveError as error:
            dial.problems.append(DialFinding(Fact.LOOKUP_FAILED, detail=str(error)))
        del dial.lookups[host]
        self._continue(dial)

    def _continue(self, dial: _Dial) -> None:
        """Try what is left to try, and fail the dial if there is nothing to wait for."""
        try:
            self._try_candidates(dial)
        except (ValueError, Closed) as error:
            self._fail(dial, _Failure("closed" if isinstance(error, Closed) else "unreachable", None, str(error)))
            return
        if not dial.attempts and not dial.lookups:
            self._fail(dial, self._explain(dial))

    def _try_candidates(self, dial: _Dial) -> None:
        """Take a dial's next step. The module's docstring lists them."""
        candidates = dial.candidates
        conflict = self._conflicts.get(dial.ticket.node_id)
        if conflict is None or not dial.may_search:
            self._try_untried(dial, candidates)
            return
        conflict.set_newest(frozenset((*dial.named, *dial.ticket.addrs[:1])))
        usable = [one for one in candidates if one not in conflict.wrong]
        if usable and conflict.tainted:
            self._start_search(dial, conflict, usable[0])
        elif usable:
            self._try_untried(dial, usable)
        elif candidates and dial.wrong_answer is None:
            # All are ruled out, so see whether the peer is back at one of them. The socket then knows them again.
            conflict.tainted = True
            self._try_untried(dial, candidates)

    def _try_untried(self, dial: _Dial, candidates: list[str]) -> None:
        """Make an attempt if a candidate has not been tried: with all together, or in a search with the next one."""
        untried = [one for one in candidates if one not in dial.tried]
        if not untried:
            return
        if dial.searching:
            # A wrong answer is blamed on the address that was added last, so each needs its own turn.
            awaits_answer = dial.timer is not None and bool(dial.attempts)
            if not awaits_answer:
                self._search(dial, untried[0])
        else:
            dial.tried += untried
            self._attempt(dial, candidates)

    def _start_search(self, dial: _Dial, conflict: _Conflict, address: str) -> None:
        """Give up a dial's attempts, and begin again with one address on a new socket."""
        conflict.tainted = False
        self._end_attempts(dial)
        dial.searching = True
        dial.tried = []
        self._search(dial, address, new_socket=True)

    def _search(self, dial: _Dial, address: str, *, new_socket: bool = False) -> None:
        """Add one address to a search, and give it time to answer."""
        assert self._endpoint is not None
        dial.tried.append(address)
        # Gossip has a list of addresses too, which every socket consults.
        self._endpoint.learn(dial.ticket.node_id, _addresses(dial.tried), dial.ticket.relays)
        self._attempt(dial, dial.tried, new_socket=new_socket)
        self._set_timer(dial, SEARCH_STEP, self._on_step_ended)

    def _on_timer(self, dial: _Dial, if_idle: Callable[[_Dial], None]) -> None:
        """Add the next address to a search, or call ``if_idle`` if it is only waiting for answers."""
        self._clear_timer(dial)
        self._continue(dial)
        if dial.timer is None and dial.attempts:
            if_idle(dial)

    def _on_step_ended(self, dial: _Dial) -> None:
        if dial.wrong_answer is not None:
            self._set_timer(dial, SEARCH_GRACE, self._on_grace_ended)

    def _on_grace_ended(self, dial: _Dial) -> None:
        # Setting up a relay connection takes many round trips, so it gets the whole timeout.
        if not dial.lookups and not dial.may_be_elsewhere(self._ruled_out(dial)):
            self._fail(dial, self._explain(dial))

    def _on_wrong_answer(self, dial: _Dial) -> None:
        node_id = dial.ticket.node_id
        if (conflict := self._conflicts.get(node_id)) is None:
            if len(self._conflicts) >= MAX_CONFLICTS:
                del self._conflicts[next(iter(self._conflicts))]
            conflict = self._conflicts[node_id] = _Conflict(self._clock.monotonic() + FIRST_EXCLUSION)
        if dial.searching:
            # A relay delivers by NodeId, so the answer came from an address, even if that was slow.
            address = next((one for one in reversed(dial.tried) if one != RELAYS), RELAYS)
            conflict.wrong.add(address)
            log.info("%s is not the address of %s: another node answers there", address, node_id[:10])
        elif not conflict.tainted:
            conflict.wrong.clear()  # an address has changed hands since the last search
        conflict.tainted = True
        self._end_attempts(dial)

    def _attempt(self, dial: _Dial, candidates: list[str], *, new_socket: bool = False) -> None:
        is_first = dial.token not in self._dials
        if is_first:
            token = dial.token
            timeout = dial.timeout
        else:
            token = next(_spare_tokens)
            remaining = round(dial.deadline - self._clock.monotonic(), 1)
            timeout = max(remaining, MIN_TIMEOUT)
        ticket = dial.ticket
        addrs = _addresses(candidates)
        relays = list(ticket.relays)
        if self._endpoint is not None and (new_socket or dial.hub_link):
            self._endpoint.dial(
                token,
                ticket.node_id,
                addrs,
                relays,
                timeout,
                new_socket=new_socket,
                hub_link=dial.hub_link,
                knock=dial.knock,
            )
        else:
            self._transport.dial(token, ticket.node_id, addrs, relays, timeout=timeout)
        self._attempts[token] = dial
        dial.attempts.add(token)

    def _set_timer(self, dial: _Dial, delay: float, if_idle: Callable[[_Dial], None]) -> None:
        self._clear_timer(dial)
        dial.timer = self._clock.call_later(delay, self._on_timer, dial, if_idle)

    def _end_attempts(self, dial: _Dial) -> None:
        dial.attempts.clear()
        self._clear_timer(dial)

    @staticmethod
    def _clear_timer(dial: _Dial) -> None:
        if dial.timer is not None:
            dial.timer.cancel()
            dial.timer = None

    def _ruled_out(self, dial: _Dial) -> list[str]:
        conflict = self._conflicts.get(dial.ticket.node_id)
        if conflict is None:
            return []
        return [one for one in _addresses(dial.candidates) if one in conflict.wrong]

    def _explain(self, dial: _Dial) -> _Failure:
        """Return the reason why a dial has reached its peer nowhere."""
        wrong = self._ruled_out(dial)
        if dial.wrong_answer is not None and not dial.may_be_elsewhere(wrong):
            return dial.wrong_answer
        findings = list(dial.problems)
        if dial.failure is not None:
            findings += findings_of(dial.failure.message)
        others = [one for one in _addresses(dial.tried) if one not in wrong]
        if dial.wrong_answer is not None and not wrong:
            findings.append(DialFinding(Fact.ADDRESS_TAKEN, f"one of {', '.join(others)}"))
        elif dial.failure is None and others:
            findings.append(DialFinding(Fact.UNANSWERED, ", ".join(others)))
        if wrong:
            findings.append(DialFinding(Fact.ADDRESS_TAKEN, ", ".join(wrong)))
        return _Failure("unreachable", None, as_message(findings))

    def _fail(self, dial: _Dial, failure: _Failure) -> None:
        self.cancel(dial.token)
        self._on_failed(dial.token, *failure)


def _addresses(candidates: list[str]) -> list[str]:
    return [one for one in candidates if one != RELAYS]
