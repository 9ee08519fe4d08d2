"""The queue of unread events returns each event once and in order, whichever way it is read."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from broker.events import Event
from broker.protocol.codec import Run
from broker.spoke.topics.unread import UnreadQueue

AUTHOR, EPOCH = "a" * 64, "e" * 16


def run_of(first: int, count: int) -> Run[Event]:
    return Run(range(first, first + count), "t", AUTHOR, EPOCH, Event)


Steps = st.lists(
    st.one_of(
        st.tuples(st.just("add"), st.integers(0, 5)),
        st.tuples(st.just("add a list"), st.integers(0, 5)),
        st.tuples(st.just("next"), st.integers(1, 3)),
        st.tuples(st.sampled_from(["run", "runs"]), st.just(0)),
    ),
    max_size=60,
)


@given(Steps)
def test_each_event_is_read_once_and_in_order(steps: list[tuple[str, int]]) -> None:
    """The queue is compared with a plain list of numbers."""
    unread, waiting, newest = UnreadQueue(), list[int](), 0
    for what, number in steps:
        match what:
            case "add" | "add a list":
                run = run_of(newest + 1, number)
                unread.add(run if what == "add" else list(run))
                waiting += range(newest + 1, newest + number + 1)
                newest += number
            case "next":
                for _ in range(number):
                    assert unread.refill() is bool(waiting)
                    if waiting:
                        assert unread.next.popleft().seq == waiting.pop(0)
            case "run":
                if waiting:
                    read = [event.seq for event in unread.pop_run()]
                    assert read
                    assert read == waiting[: len(read)]
                    del waiting[: len(read)]
            case _:
                assert [event.seq for run in unread.pop_all_batches() for event in run] == waiting
                waiting.clear()
        assert len(unread) == len(waiting)


def test_runs_are_returned_unchanged() -> None:
    """No event object is built for a reader that accesses none."""
    unread, run, events = UnreadQueue(), run_of(1, 3), list(run_of(4, 2))
    for _ in range(2):
        unread.add(run)
        unread.add(events)
    assert unread.pop_run() is run
    assert unread.pop_run() is events
    assert [one is other for one, other in zip(unread.pop_all_batches(), (run, events), strict=True)] == [True, True]


def test_the_rest_of_a_partly_read_run_comes_first() -> None:
    unread = UnreadQueue()
    unread.add(run_of(1, 3))
    unread.add(run_of(4, 2))
    assert unread.refill()
    unread.next.popleft()
    assert [[event.seq for event in unread.pop_run()] for _ in range(2)] == [[2, 3], [4, 5]]
    assert not unread.refill()
    assert len(unread) == 0
