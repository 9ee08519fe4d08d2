"""Fuzz targets that drive the Hypothesis state machines of tests/protocol with a script.

Each move reads its arguments from the script and calls one rule. The checks are those of the machine itself: its
assertions, its invariants and its teardown.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from typing import Any, Final

from broker.protocol.calls.table import HUB
from tests.fuzz.script import Drawn, Script, run_script
from tests.protocol.calls.calls_model_rig import VERBS, CallTableMachine
from tests.protocol.calls.result_cache_model_rig import Calling
from tests.protocol.calls.rig import ANN, BOB, CARL, NOW_MS
from tests.protocol.calls.streams_rig import Streams
from tests.protocol.topics.ring_model_rig import BLOCK, CUT, DROP
from tests.protocol.topics.ring_model_rig import Against as RingMachine
from tests.protocol.topics.sequence_model_rig import Against as SequenceMachine

__all__ = ["calls", "resumption", "ring", "sequence", "streams"]

Move = Callable[[Any, Script], None]

# The hub's call table.

PEERS: Final = (HUB, ANN, BOB, CARL)
OPERATIONS: Final = ("get", "put", "watch", "hub.ls")
MORE: Final[dict[str, tuple[Any, ...]]] = {
    "timeoutMs": (-1, 1, 500, 2_000, "x", 10**400, None, 0, 1.5),
    "deadline": (NOW_MS - 1, NOW_MS + 700, True, None, "x", 2**63),
    "all": (True, False),
    "stream": (True, False),
    "credit": (*range(-1, 10), 2**63, None, "x"),
}
CREDITS: Final = (1, 2, 50, 10**30, 0, -3, "x", True)


def _request(machine: CallTableMachine, script: Script) -> None:
    peer, id, operation = script.one(PEERS), script.one("12345"), script.one(OPERATIONS)
    more = {key: script.one(MORE[key]) for key in script.some(tuple(MORE))}
    parent = script.number(0, 30) if script.flag() else None
    machine.request(peer=peer, request_id=id, operation=operation, more=more, parent=parent)


def _answer(machine: CallTableMachine, script: Script) -> None:
    peer, which, verb = script.one(PEERS), script.number(0, 30), script.one(VERBS[1:5])
    machine.answer(peer=peer, which=which, verb=verb, output=script.byte())


CALLS: Final[tuple[Move, ...]] = (
    _request,
    _request,
    _answer,
    _answer,
    lambda m, s: m.register(peer=s.one(PEERS), ids=set(s.some(OPERATIONS))),
    lambda m, s: m.give_up(peer=s.one(PEERS), request_id=s.one("12345")),
    lambda m, s: m.credit(peer=s.one(PEERS), request_id=s.one("12345"), n=s.one(CREDITS)),
    lambda m, s: m.leave(peer=s.one(PEERS)),
    lambda m, s: m.wait(dt=s.one((0.0, 0.1, 0.5, 0.7, 1.0, 31.0))),
    lambda m, s: m.wait_for_the_next() if m.table.next_deadline() is not None else None,
    lambda m, s: m.undeliverable(which=s.number(0, 30), full=s.flag()),
)


def calls(data: bytes) -> None:
    """Check that an accepted call ends exactly once, leaves no state behind, and respects every limit."""
    run_script(
        CallTableMachine(),
        CALLS,
        (CallTableMachine.agree, CallTableMachine.no_child_of_an_aborted_call_lives),
        Script(data),
    )


# Streaming calls from a caller through the hub to a callee.

STREAMS: Final[tuple[Move, ...]] = (
    lambda m, s: m.deliver(which=s.number(0, 9), times=s.number(1, 5)),
    lambda m, s: m.produce(which=s.number(0, 9), times=s.number(1, 20)),
    lambda m, s: m.consume(which=s.number(0, 9), n=s.number(1, 9)),
    lambda m, s: m.give_up(which=s.number(0, 3)),
)


def streams(data: bytes) -> None:
    """Check that a stream delivers every item once and in order, with at most a window of items in flight."""
    script, machine = Script(data), Streams()
    windows = [script.number(1, 9) for _ in range(script.number(1, 3))]
    machine.open(windows=windows, length=script.number(0, 60))
    run_script(machine, STREAMS, (Streams.in_order_once_and_within_the_window,), script)


# A callee's cache of results, for calls that are resumed after their connection broke.


def _on_one_call(rule: Callable[..., None], candidates: Callable[[Calling], Collection[str]]) -> Move:
    """Return a move that applies ``rule`` to one of the calls that ``candidates`` lists."""

    def move(machine: Calling, script: Script) -> None:
        if some := sorted(candidates(machine)):
            rule(machine, data=Drawn(script.one(some)))

    return move


def _give_credit(machine: Calling, script: Script) -> None:
    if not machine.over and (some := sorted(one for one, owed in machine.owed.items() if owed)):
        one = script.one(some)
        machine.give_credit(data=Drawn(one, script.number(1, machine.owed[one])))


def _produce(machine: Calling, script: Script) -> None:
    if some := sorted(machine.making()):
        machine.items(data=Drawn(script.one(some)), n=script.number(1, 4))


def _request_call(machine: Calling, script: Script) -> None:
    if not machine.over and machine.may_ask():
        machine.ask(stream=script.flag())


RESUMPTION: Final[tuple[Move, ...]] = (
    _request_call,
    lambda m, s: m.arrive() if not m.over and m.asked else None,
    _produce,
    _on_one_call(Calling.end, lambda m: m.running),
    lambda m, s: m.denied() if not m.over else None,
    lambda m, s: m.hear(n=s.number(1, 4)) if not m.over and m.answers else None,
    _give_credit,
    lambda m, s: m.cut() if not m.over else None,
    _on_one_call(Calling.ask_again, lambda m: m.open - set(m.following) if m.over else ()),
    _on_one_call(Calling.follow, lambda m: m.following),
    lambda m, s: m.arrive_late() if m.over and m.asked else None,
)


def resumption(data: bytes) -> None:
    """Check that a call runs once and a stream delivers each item once and in order, wherever its connection broke."""
    machine = Calling()
    machine.begin()
    run_script(machine, RESUMPTION, (Calling.nothing_runs_twice_and_little_is_kept,), Script(data))


# The ring of one topic at the hub.

POLICIES: Final = (BLOCK, DROP, CUT)


def _seek(machine: RingMachine, script: Script) -> None:
    reader, options = script.number(1, 3), script.one(POLICIES)
    since: Any = "start"
    if form := script.number(0, 2):
        since = script.number(0, 12)
        if form == 2:
            since = {publisher: (script.one("1234"), script.number(0, 12)) for publisher in script.some("abc")}
    machine.seek(reader=reader, options=options, data=Drawn(since))


def _read(machine: RingMachine, script: Script) -> None:
    events, size, back = script.one((1, 2, 5)), script.one((1, 100, 10**6)), script.number(0, 2)
    if machine.readers:
        reader = script.one(sorted(machine.readers))
        machine.read(data=Drawn(reader, script.flag()), events=events, size=size, back=back)


def _pause(machine: RingMachine, script: Script) -> None:
    if machine.readers:
        machine.pause(data=Drawn(script.one(sorted(machine.readers))))


def _append(machine: RingMachine, script: Script) -> None:
    publisher, epoch, skip = script.one("ab"), script.one("123"), script.one((0, 0, 0, 0, 1, 2, -1, 30))
    machine.append(
        publisher=publisher, epoch=epoch, skip=skip, size=script.one((10, 10, 10, 50, 200)), count=script.number(1, 4)
    )


RING: Final[tuple[Move, ...]] = (
    _append,
    _append,
    lambda m, s: m.refuse(reader=s.number(1, 3), back=s.number(0, 6), options=s.one(POLICIES)),
    _seek,
    _read,
    _read,
    _pause,
    lambda m, s: m.tick(seconds=s.one((0.0, 0.3, 1.0, 5.0))),
    lambda m, s: m.acknowledge(),
    lambda m, s: m.repair(publisher=s.one("ab"), epoch=s.one("123"), a=s.number(1, 12), count=s.number(1, 8)),
)


def ring(data: bytes) -> None:
    """Check that a subscriber gets each due event once and in order or is told it is lost, and that the ring is
    bounded."""
    script, machine = Script(data), RingMachine()
    machine.begin(events=script.number(1, 8), size=script.one((60, 300, 10**6)))
    run_script(machine, RING, (RingMachine.bounded,), script)


# A subscriber's sequence.


def _drop(machine: SequenceMachine, script: Script) -> None:
    if known := sorted(set(machine.out) - machine.dropped):
        machine.drop(data=Drawn(script.one(known)))


SEQUENCE: Final[tuple[Move, ...]] = (
    lambda m, s: m.event(seq=s.number(1, 40)),
    lambda m, s: m.event(seq=s.number(1, 40)),
    lambda m, s: m.run(seq=s.number(1, 40), count=s.number(1, 10)),
    lambda m, s: m.left_out(seq=s.number(1, 45)),
    lambda m, s: m.head(seq=s.number(0, 50)),
    lambda m, s: m.lost(a=s.number(1, 45), count=s.number(1, 8)),
    _drop,
    lambda m, s: m.wait(seconds=s.one((0.05, 0.5, 1.0, 20.0))),
    lambda m, s: m.answered(),
)


def sequence(data: bytes) -> None:
    """Check that events are delivered in order and once, and that ``complete`` means that none is missing or lost."""
    script, machine = Script(data), SequenceMachine()
    machine.begin(held=script.one((1, 3, 50)), ranges=script.one((1, 2, 50)), start=script.number(0, 3))
    run_script(machine, SEQUENCE, (SequenceMachine.holds,), script)
