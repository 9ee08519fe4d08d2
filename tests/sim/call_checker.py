"""Checks the guarantees for calls in a simulated run, and raises `Failure` when one is violated.

A call ends exactly once, before its deadline, and with its own response. Its handler runs at most once and sees the
caller's true identity. A stream delivers all its items in order. Events are checked in checker.py.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any

from tests.sim.world import Failure, World

__all__ = ["CallChecker", "CallRecord"]

SLACK = 0.001


@dataclass(eq=False)
class CallRecord:
    """The checker's record of one call. ``kind`` is "call", "stream" or "roll" (a roll call, sent to every
    provider)."""

    id: str
    caller: str
    node_id: str
    kind: str
    operation: str
    items: int
    deadline: float | None
    """World time by which the call must have ended, whatever happens."""
    outcome: str = ""
    received: list[Any] = field(default_factory=list)
    ran_at: list[str] = field(default_factory=list)
    gone: bool = False
    """Whether the calling process ended before the call did."""


class CallChecker:
    """Records the start, handler runs, items and end of every call, and checks each as it happens."""

    def __init__(self, world: World) -> None:
        self.world = world
        self.all: dict[str, CallRecord] = {}
        self.counts: dict[str, int] = {}
        self.hub_ended_calls = self.hub_started_calls = self.hub_forwarded_calls = 0
        self.may_be_late = False
        """Whether calls may miss their deadline, because the run has freezes, partitions or heavy loss."""

    def on_start(self, call: CallRecord) -> None:
        self.all[call.id] = call

    def on_handler_run(self, id: str, spoke: str, identity: dict[str, Any] | None) -> None:
        """Record that ``spoke`` runs the handler for a call, and check the identity and that it has not run before."""
        call = self.all[id]
        if identity is None or identity.get("id") != call.node_id:
            raise Failure(f"call {id}: its handler at {spoke} sees the identity {identity}, expected {call.node_id}")
        if spoke in call.ran_at or (call.ran_at and call.kind != "roll"):
            raise Failure(f"call {id}: run at {spoke}, and before at {call.ran_at}")
        call.ran_at.append(spoke)

    def on_item(self, id: str, output: Any) -> None:
        """Record that the calling application has consumed a stream item, and check its order."""
        call = self.all[id]
        if call.outcome:
            raise Failure(f"call {id}: an item after its end ({call.outcome})")
        if output.get("call") != id or (call.kind == "stream" and output.get("item") != len(call.received)):
            raise Failure(f"call {id}: item {len(call.received)} is {output}")
        call.received.append(output)

    def on_end(self, id: str, outcome: str, output: Any = None) -> None:
        """Record that the calling application saw the call end, or cancelled it."""
        call = self.all[id]
        if call.outcome:
            raise Failure(f"call {id}: ends with {outcome}, and had ended with {call.outcome}")
        call.outcome = outcome
        self.counts[outcome] = self.counts.get(outcome, 0) + 1
        if outcome == "answered" and output.get("call") != id:
            raise Failure(f"call {id}: got another call's response: {output}")
        if outcome == "answered" and not call.ran_at:
            raise Failure(f"call {id}: answered, and no handler ran")
        if outcome == "finished" and call.kind == "stream" and len(call.received) != call.items:
            raise Failure(f"call {id}: finished after {len(call.received)} of {call.items} items")
        if (
            call.kind == "call"
            and call.deadline is not None
            and self.world.now > call.deadline + SLACK
            and not self.may_be_late
        ):
            raise Failure(f"call {id}: {outcome} at {self.world.now:.3f}, its deadline was {call.deadline:.3f}")

    def on_caller_gone(self, caller: str) -> None:
        for call in self.all.values():
            if call.caller == caller and not call.outcome:
                call.gone = True

    def check_final(self, undisturbed: bool) -> None:
        """Check that every call has ended. If the run was ``undisturbed``, the hubs must also have counted each."""
        for call in self.all.values():
            if not call.outcome and not call.gone:
                raise Failure(f"call {call.id} of {call.caller} ({call.kind} {call.operation}) never ended")
        if self.hub_started_calls != self.hub_ended_calls:
            raise Failure(f"the hubs started {self.hub_started_calls} calls and ended {self.hub_ended_calls}")
        if undisturbed and (counted := self.hub_ended_calls - self.hub_forwarded_calls) != len(self.all):
            raise Failure(f"the hubs count {counted} calls, {len(self.all)} were made")
