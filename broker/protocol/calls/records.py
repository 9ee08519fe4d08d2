"""The records of the hub's call table (table.py): its peers, calls and legs, and the effects that it returns."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any, Final, TypeAlias

from broker.protocol.calls.balancing import Provider
from broker.protocol.registration import Kind

__all__ = [
    "HUB",
    "CallEnded",
    "CallPeer",
    "Effect",
    "Leg",
    "Peer",
    "RoutedCall",
    "SendHubError",
    "SendToPeer",
    "TargetedCall",
]

Peer: TypeAlias = int
HUB: Final[Peer] = 0
"""The peer id of the hub itself, as a caller and as the provider of the ``hub.*`` operations."""


@dataclass(slots=True)
class SendToPeer:
    """An instruction from the hub's call table to send a message to a peer. A message for ``HUB`` goes to the hub's own
    operations."""

    peer: Peer
    type: str
    detail: dict[str, Any]


@dataclass(slots=True)
class CallEnded:
    """A notice from the hub's call table that a call has ended, with ``OK`` or an error code. Refused calls are
    reported too, without an ``answerer``."""

    operation: str
    kind: Kind | None
    code: str
    seconds: float
    caller: Peer
    answerer: Peer | None
    request_id: str = field(default="", compare=False)
    """The request id that the caller chose."""


@dataclass(slots=True)
class SendHubError:
    """An instruction from the hub's call table to send a ``hub.error`` to a peer whose mistake does not end its
    connection."""

    peer: Peer
    code: str
    message: str
    about: str | None


Effect: TypeAlias = SendToPeer | CallEnded | SendHubError


class CallPeer(Provider):
    """The hub's RPC state for one connected peer: the operations that it provides, the requests that it is working on,
    and its own calls.

    A provider at another hub has a record too. Its ``link`` is the connection to that hub, ``peer`` is that of the
    link, and ``number`` is its peer id at that hub. Each of its legs is also among those of the link.
    """

    __slots__ = ("calls", "is_link", "link", "live", "number", "outgoing_legs", "peer")

    def __init__(self, peer: Peer, node_id: str, name: str | None):
        super().__init__(node_id, name)
        self.peer = peer
        self.live = True
        self.is_link = False
        self.link: CallPeer | None = None
        self.number = 0
        self.outgoing_legs = 0
        self.calls: dict[str, RoutedCall] = {}
        self.legs: dict[str, Leg] = {}

    def to_json(self) -> dict[str, Any]:
        """Return the peer's id and name, as the responses to a scatter-gather call show them."""
        return {"id": self.node_id, "name": self.name}


class RoutedCall:
    """An RPC call that the hub has accepted, with the requests (``legs``) that it has forwarded to providers for it."""

    __slots__ = (
        *("auto_window", "caller", "due", "windowed", "kind", "legs", "live"),
        *("missing", "operation", "parent", "request_id", "returns", "started", "streaming"),
    )

    def __init__(
        self,
        caller: CallPeer,
        request_id: str,
        operation: str,
        kind: Kind,
        started: float,
        is_roll_call: bool,
        stream: bool | None,
    ):
        self.caller = caller
        self.request_id = request_id
        self.operation = operation
        self.kind = kind
        self.started = started
        self.due: float | None = None
        self.returns = 0
        """How often another hub has returned this call without delivering it."""
        self.live = True
        self.legs: dict[str, Leg] = {}
        self.parent: Leg | None = None
        self.missing: list[CallPeer] | None = [] if is_roll_call else None
        """For a scatter-gather call, the unreachable hubs and the disconnected or absent providers; otherwise None."""
        self.streaming = not is_roll_call and (kind == "subscription" if stream is None else stream)
        """Whether the call returns a stream of responses, which ends with ``call.completed``, instead of a
        single one."""
        self.windowed = self.streaming and kind == "subscription"
        """Whether the call's responses are subject to flow control, which applies when it streams from a subscription
        operation."""
        self.auto_window = 0
        """The most stream items that a provider may have in flight when the hub does flow control on the caller's
        behalf.

        It is 0 unless this is a streaming call whose caller sends no flow control messages (``call.credit``).
        """

    def missing_responders(self) -> list[dict[str, Any]]:
        """Return the providers that have not responded to a scatter-gather call: the disconnected ones, then the late
        ones."""
        late = [leg.spoke for leg in self.legs.values()]
        return [spoke.to_json() for spoke in (*(self.missing or ()), *late)]

    def remove_leg(self, leg: Leg) -> None:
        """Remove the request to one provider from this call and from that provider; the requests to other providers
        continue."""
        del self.legs[leg.id], leg.spoke.legs[leg.id]
        if leg.spoke.link is not None:
            del leg.spoke.link.legs[leg.id]
        self.caller.outgoing_legs -= 1


class TargetedCall(RoutedCall):
    """A call that names its provider in ``target``, and so never goes to another spoke."""

    __slots__ = ()


class Leg:
    """The request that the hub forwarded to one provider for a call, under an id that the hub chose."""

    __slots__ = ("call", "children", "credit", "id", "spoke")

    def __init__(self, id: str, call: RoutedCall, spoke: CallPeer, credit: int):
        self.id = id
        self.call = call
        self.spoke = spoke
        self.credit = credit
        self.children: dict[RoutedCall, None] | None = None
        """The nested calls that the provider made while handling this request, oldest first."""

    def add_child(self, child: RoutedCall) -> None:
        child.parent = self
        if self.children is None:
            self.children = {}
        self.children[child] = None

    def grant_credit(self, more: int, effects: list[Effect]) -> None:
        """Allow the provider ``more`` further responses, and append the ``call.credit`` to ``effects``."""
        if more > 0:
            self.credit += more
            effects.append(SendToPeer(self.spoke.peer, "call.credit", {"requestId": self.id, "n": more}))
