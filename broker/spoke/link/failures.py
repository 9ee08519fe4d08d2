"""Turns a failed dial or a hub's close code into the error that a spoke reports."""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence
from typing import Final, NamedTuple

from broker.errors import ConnectError, Refused, Unreachable
from broker.protocol.dial_findings import (
    ADDRESS_WORDING,
    DialFinding,
    Fact,
    may_pass,
    names_a_cause,
    read_hub_refusal,
    udp_advice,
    unanswered,
    with_advice,
)
from broker.protocol.wire import CloseCode

__all__ = [
    "MAX_IMPATIENT_WAIT",
    "POLL_INTERVAL",
    "DialProgress",
    "FailureLog",
    "is_refusal",
    "refusal_error",
    "refusal_text",
    "unreachable_error",
]

ADMISSION_CODES = (CloseCode.NOT_ADMITTED, CloseCode.BANNED, CloseCode.KICKED)
PROTOCOL_ERROR_CODES = range(CloseCode.EMPTY_FRAME, CloseCode.BAD_MESSAGE + 1)
QUESTION: Final = "is it running, and is the ticket its current one?"
NAME_ADVICE: Final = "to give this program a name of its own, use --spoke-name (--name for serve), or Spoke(NAME)"
MAX_IMPATIENT_WAIT: Final = 10.0
"""The longest wait for a connection, in seconds, that a relay's refusal ends early. A program that waits longer is
taken to wait for an operator too."""
POLL_INTERVAL: Final = 0.25
"""Seconds between two looks at a dial in progress during such a wait."""
MAX_LOGGED_FAILURES: Final = 8
"""Maximum number of different failures that are logged during one outage."""


class DialProgress(NamedTuple):
    """The findings so far of a spoke's dials that have neither succeeded nor failed yet."""

    findings: Sequence[DialFinding] = ()
    is_final: bool = False
    """Whether the only hub's relays have all given a verdict, and nothing else may lead to it."""

    @property
    def is_hopeless(self) -> bool:
        """Whether only a change of settings can let a dial succeed."""
        return self.is_final and not may_pass(self.findings)

    def cause(self) -> str | None:
        """Return one line on why the dials are failing, or None if they may only be slow."""
        return str(unreachable_error(self.findings)) if names_a_cause(self.findings) else None


class FailureLog:
    """Decides which failed dials of one outage are logged: the first of each type, and each new cause.

    Failures of the ``known`` types are logged only if they name a cause.
    """

    def __init__(self, known: Iterable[type[ConnectError]] = ()) -> None:
        self._seen: set[tuple[type, tuple[str, ...] | None]] = {(kind, None) for kind in known}
        self._latest: Exception | None = None

    def is_new(self, failure: Exception, findings: Sequence[DialFinding] = ()) -> bool:
        """Record a failure with the findings behind it, and return whether to log it."""
        # Times, and the results of addresses, change from one dial to the next.
        lasting = (one for one in findings if one.fact is not Fact.UNANSWERED and one.fact not in ADDRESS_WORDING)
        cause = tuple(re.sub(r"\d+", "", " ".join(one)) for one in lasting)
        key = (type(failure), cause if names_a_cause(findings) else None)
        # The dialler passes a failure a second time without its findings, which can give it another key.
        is_repeated = failure is self._latest
        self._latest = failure
        if is_repeated or key in self._seen or len(self._seen) >= MAX_LOGGED_FAILURES:
            return False
        self._seen.add(key)
        return True


def unreachable_error(findings: Sequence[DialFinding], timeout: float | None = None) -> Unreachable:
    """Build the error for a hub that has not answered, within ``timeout`` seconds if those have ended the wait."""
    within = "" if timeout is None else f" within {round(timeout, 1) or round(timeout, 2):g} s"
    text = with_advice(unanswered(findings, within), findings, QUESTION)
    advice = udp_advice(findings)
    return Unreachable(f"{text} ({advice})" if advice else text)


def is_refusal(code: int | None, *, registered: bool) -> bool:
    """Return whether a connection's close code means that the hub refuses this spoke, so that reconnecting would fail
    in the same way.

    A protocol error counts only until the hub has sent its registration (``registered``). Before that, its only
    possible cause is this spoke's own ``hub.register``.
    """
    return code in ADMISSION_CODES or (code in PROTOCOL_ERROR_CODES and not registered)


def refusal_text(code: int | None, reason: str, node_id: str) -> str:
    """Reword a hub's reason for refusing the spoke with this NodeId."""
    if read_hub_refusal(reason).is_about_origin:
        return f"{reason}; add the scheme, host and port of this URL to web.origins, such as http://HOST:PORT for ws://"
    if code in ADMISSION_CODES:  # the transport words its reason for any kind of endpoint, and includes the NodeId
        return reason.replace(f"NodeId {node_id} is not on this node's", "it is not on the hub's")
    return reason


def refusal_error(code: int | None, reason: str, node_id: str, *, has_invite: bool = False) -> Refused:
    """Build the Refused error for a hub's close code and reason, with advice if the spoke was not admitted."""
    text = f"the hub refused this spoke: {refusal_text(code, reason, node_id)}"
    refusal = read_hub_refusal(reason)
    if code in ADMISSION_CODES and not refusal.is_about_origin:
        text += f" (code {code}); its NodeId is {node_id}: "
        text += NAME_ADVICE if refusal.is_about_name else "ask whoever runs the hub to admit it"
        if code == CloseCode.NOT_ADMITTED and not has_invite:
            text += ", or use an admitted key, as with --key DATA/admin.key on the hub's machine"
        # A hub with no unspent invite refuses before it sees this one. Otherwise its reason is about the invite.
        if has_invite and code == CloseCode.NOT_ADMITTED and not refusal.is_about_invite:
            text += ". The ticket's invite may be spent or expired; if an earlier run has used it, give that run's key"
    return Refused(text, close_code=code or 0, reason=reason)
