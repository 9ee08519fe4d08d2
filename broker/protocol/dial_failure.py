"""Reads the message of a dial that nobody answered, to decide what is still an open question.

The extension writes it (gossip_ext/src/endpoint/findings.rs) as clauses joined by ``; ``::

    nobody answered at 10.0.0.1:4433 (no reply), [fd00::1]:4433 (no route); the relay URL cannot be used: REASON
"""

from __future__ import annotations

import re
from typing import Final

__all__ = ["address_results", "is_turned_away", "may_pass", "names_a_cause", "unanswered", "with_advice"]

_ADDRESS: Final = re.compile(r"(\S+:\d+) \((no reply|port closed|rejected by a firewall|no route|no local socket)\)")
_FAILED_RELAY: Final = re.compile(r"the relay \S+ (?:cannot be used|refuses this NodeId): ")
_FAILED_LIST: Final = re.compile(r"member list at \S+ cannot be used: (?!no answer yet)")
_SLOW_RELAY: Final = re.compile(r"the relay \S+ (?:has not answered|has not finished|took \d+ s)")
_WORKING_RELAY: Final = re.compile(r"the relay \S+ works")
_PASSING_REFUSAL: Final = re.compile(r"refuses this NodeId: (?:key in use|hub not connected|hub not admitted|busy):")
_ANOTHER_NODE: Final = "another node answers"
_NETWORK_QUESTION: Final = "is this machine's network up?"
_HUB_REFUSES: Final = re.compile(r"refuses this NodeId: (?:invite \w+|banned):")
_HUB_IS_AWAY: Final = re.compile(r"refuses this NodeId: hub not (?:connected|admitted):")
_REFUSAL_SECOND: Final = re.compile(r"(nobody answered[^;]*); (the relay \S+ refuses this NodeId: .*)", re.DOTALL)


def address_results(message: str) -> dict[str, str]:
    """Return the result that a message gives for each address."""
    return dict(_ADDRESS.findall(message))


def _has_no_route(message: str) -> bool:
    results = set(address_results(message).values())
    return "no route" in results and results <= {"no route", "no local socket"} and not _WORKING_RELAY.search(message)


def is_turned_away(message: str) -> bool:
    """Return whether a message shows that a dial has failed at every address, and has no relay to try."""
    results = set(address_results(message).values())
    return bool(results) and "no reply" not in results and "the relay " not in message


def names_a_cause(message: str) -> bool:
    """Return whether a message names a fault on this side of the peer: of a relay, a host name, a member list or
    the network."""
    return (
        bool(_FAILED_RELAY.search(message) or _FAILED_LIST.search(message))
        or "cannot be resolved" in message
        or _has_no_route(message)
    )


def may_pass(message: str) -> bool:
    """Return whether a relay's refusal in the message can end without anybody changing a setting."""
    return bool(_PASSING_REFUSAL.search(message))


def unanswered(message: str, within: str = "") -> str:
    """Return the error for a hub that a dial has not reached. A relay's refusal comes first, because the silence of a
    hub behind NAT follows from it."""
    if (refused := _REFUSAL_SECOND.fullmatch(message)) and not _WORKING_RELAY.search(message):
        return f"the hub was not reached{within}: {refused[2]} ({refused[1]})"
    return f"the hub did not answer{within}: {message}" if message else f"the hub did not answer{within}"


def with_advice(message: str, question: str) -> str:
    """Append to a message what the user should check. ``question`` asks whether the peer is running, and is appended
    only if no finding explains the failure."""
    results = set(address_results(message).values())
    if _has_no_route(message):
        return f"{message}; {question if _ANOTHER_NODE in message else _NETWORK_QUESTION}"
    if _HUB_IS_AWAY.search(message) or _HUB_REFUSES.search(message):
        return message  # the relay's reason asks the question, or shows that the hub is running
    if "port closed" in results or _WORKING_RELAY.search(message):
        return f"{message}; {question}"
    if names_a_cause(message) or _SLOW_RELAY.search(message) or (results and "no reply" not in results):
        return message
    return f"{message}; {question}"
