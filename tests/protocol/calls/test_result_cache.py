"""The result cache by example: a resumed call runs once, a resumed stream continues where it was, or the status is
UNKNOWN."""

from __future__ import annotations

from typing import Any

import pytest

from broker.protocol.calls import result_cache as module
from broker.protocol.calls.result_cache import (
    FRAME_OVERHEAD_BYTES,
    MAX_CONNECTIONS,
    MAX_CONNECTIONS_PER_CALLER,
    RETENTION_SECONDS,
    CallResults,
    ConnectionResults,
    ResultCache,
    ResumeStatus,
)


def opened(outcomes: ResultCache, connection: str = "c") -> ConnectionResults:
    life = outcomes.open("ann", connection)
    assert life is not None
    return life


def answered(outcomes: ResultCache, life: ConnectionResults, request_id: str, answer: bytes = b"x") -> None:
    assert outcomes.begin_call(life, request_id, "get")
    assert outcomes.end_call(life, request_id, answer)
    outcomes.on_sent(life, request_id)


def streamed(outcomes: ResultCache, life: ConnectionResults, request_id: str, items: str) -> CallResults:
    assert outcomes.begin_call(life, request_id, "watch", stream=True)
    asked = life.calls[request_id]
    for item in items:
        outcomes.add_item(asked, item.encode())
    return asked


def rest(outcomes: ResultCache, request_id: str, heard: int, operation: str = "get", connection: str = "c") -> Any:
    """Return the responses that the cache currently has for a resumed call."""
    found = outcomes.resume("ann", connection, request_id, heard, operation)
    if isinstance(found, ResumeStatus):
        return found
    given = []
    while isinstance(frame := outcomes.pop_response(found), bytes):
        given.append(frame)
    return given if frame is None else frame


def test_each_result_of_a_resume() -> None:
    outcomes = ResultCache()
    life = opened(outcomes)
    answered(outcomes, life, "1", b"done")
    outcomes.begin_call(life, "2", "get")
    assert rest(outcomes, "1", 0, connection="other") is ResumeStatus.UNKNOWN
    assert outcomes.resume("bob", "c", "1", 0, "get") is ResumeStatus.UNKNOWN, (
        "another caller's calls are not to be had"
    )
    assert rest(outcomes, "1", 0) == [b"done"]
    assert rest(outcomes, "2", 0) == [], "it runs"
    assert rest(outcomes, "3", 0) is ResumeStatus.NEW
    assert [rest(outcomes, request_id, 0) for request_id in "123"] == [ResumeStatus.UNKNOWN] * 3, (
        "who was first goes on"
    )


def test_the_first_resume_seals_the_connection() -> None:
    outcomes = ResultCache()
    life = opened(outcomes)
    assert rest(outcomes, "1", 0) is ResumeStatus.NEW
    assert not outcomes.begin_call(life, "1", "get"), "it was under way, and runs elsewhere by now"
    assert not outcomes.begin_call(life, "2", "get")


def test_a_request_id_is_run_once() -> None:
    outcomes = ResultCache()
    life = opened(outcomes)
    answered(outcomes, life, "1")
    assert not outcomes.begin_call(life, "1", "get")
    outcomes.begin_call(life, "2", "get")
    assert not outcomes.begin_call(life, "2", "get")
    assert not outcomes.end_call(life, "1", b"y")


def test_an_evicted_call_that_may_be_unreceived_is_unknown(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "MAX_FINISHED_CALLS", 2)
    outcomes = ResultCache()
    life = opened(outcomes)
    for request_id in "1234":
        answered(outcomes, life, request_id)
    assert rest(outcomes, "1", 1) is ResumeStatus.UNKNOWN
    assert rest(outcomes, "5", 1) is ResumeStatus.UNKNOWN, "for all that is known it is one of those"
    assert rest(outcomes, "5", 5) is ResumeStatus.UNKNOWN, "nobody has heard what was not sent"
    assert rest(outcomes, "3", 2) == [b"x"]
    assert rest(outcomes, "5", 2) is ResumeStatus.NEW, "it had heard all that was dropped"


def test_resumes_beyond_the_limit_of_calls_are_unknown(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "MAX_FINISHED_CALLS", 2)
    outcomes = ResultCache()
    life = opened(outcomes)
    for request_id in "12":
        answered(outcomes, life, request_id)
    assert [rest(outcomes, request_id, 2) for request_id in "345"] == [
        ResumeStatus.NEW,
        ResumeStatus.NEW,
        ResumeStatus.UNKNOWN,
    ]
    assert len(life.calls) == 4


def test_a_second_response_to_a_finished_call_is_counted_and_changes_nothing(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """This happens when a caller reuses a request id for an operation that its grant does not cover."""
    monkeypatch.setattr(module, "MAX_FINISHED_CALLS", 2)
    outcomes = ResultCache()
    life = opened(outcomes)
    answered(outcomes, life, "1")
    outcomes.on_sent(life, "1")
    for request_id in "234":
        answered(outcomes, life, request_id)
    assert rest(outcomes, "4", 4) == [b"x"]


def test_cached_bytes_are_bounded_over_all_connections(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "MAX_BYTES", 100 + FRAME_OVERHEAD_BYTES)
    outcomes = ResultCache()
    one, other = opened(outcomes, "one"), opened(outcomes, "other")
    answered(outcomes, one, "1", b"x" * 60)
    answered(outcomes, other, "1", b"y" * 60)
    assert outcomes.bytes == 60 + FRAME_OVERHEAD_BYTES
    assert rest(outcomes, "1", 0, connection="one") is ResumeStatus.UNKNOWN
    assert rest(outcomes, "1", 0, connection="other") == [b"y" * 60]
    assert outcomes.bytes == 0
    third = opened(outcomes, "third")
    answered(outcomes, third, "1", b"x" * 60)
    outcomes.forget(third)
    assert outcomes.bytes == 0


def test_a_resumed_stream_delivers_unreceived_and_new_items() -> None:
    outcomes = ResultCache()
    life = opened(outcomes)
    stream = streamed(outcomes, life, "1", "ab")
    answered(outcomes, life, "2")
    for item in "cd":
        outcomes.add_item(stream, item.encode())
    assert outcomes.resume("ann", "c", "1", 4, "watch") is stream, "a, b, the answer and c"
    assert (outcomes.pop_response(stream), outcomes.pop_response(stream)) == (b"d", None)
    outcomes.add_item(stream, b"e")
    outcomes.end_call(life, "1", b"end")
    assert [outcomes.pop_response(stream) for _ in range(3)] == [b"e", b"end", None]


def test_items_are_cached_until_the_caller_gives_credit() -> None:
    outcomes = ResultCache()
    life = opened(outcomes)
    stream = streamed(outcomes, life, "1", "abcd")
    for no_credit in (None, "3", 0, -1, True, 1.0):
        outcomes.on_credit(life, "1", no_credit)
    outcomes.on_credit(life, "2", 2)
    assert len(stream.frames) == 4
    outcomes.on_credit(life, "1", 3)
    assert outcomes.bytes == 1 + FRAME_OVERHEAD_BYTES
    outcomes.on_credit(life, "1", 10**30)
    assert (outcomes.bytes, stream.confirmed) == (0, 4), "credit for more than was sent says nothing"
    outcomes.add_item(stream, b"e")
    outcomes.end_call(life, "1", b"end")
    outcomes.on_credit(life, "1", 1)
    outcomes.on_credit(life, "1", 1)
    assert rest(outcomes, "1", 3, "watch") is ResumeStatus.UNKNOWN, "d was not heard, though there was credit for it"
    assert rest(outcomes, "1", 5, "watch") == [b"end"], "for the end there is none"


def test_a_resume_with_the_wrong_operation_or_count_gets_nothing() -> None:
    outcomes = ResultCache()
    life = opened(outcomes)
    streamed(outcomes, life, "1", "abcd")
    assert rest(outcomes, "1", 0, "get") is ResumeStatus.UNKNOWN, "whether it may call that was asked, and not of watch"
    assert rest(outcomes, "1", 5, "watch") is ResumeStatus.UNKNOWN
    assert outcomes.resume("bob", "c", "1", 0, "watch") is ResumeStatus.UNKNOWN
    assert rest(outcomes, "1", 3, "watch", connection="other") is ResumeStatus.UNKNOWN
    assert rest(outcomes, "1", 3, "watch") == [b"d"]


def test_an_aborted_stream_caches_nothing() -> None:
    outcomes = ResultCache()
    life = opened(outcomes)
    stream = streamed(outcomes, life, "1", "abcd")
    outcomes.drop(life, "1")
    assert (outcomes.bytes, outcomes.end_call(life, "1", b"end"), stream.frames) == (0, False, [])


def test_cached_items_are_bounded_and_an_evicted_item_ends_the_stream(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(module, "MAX_BYTES", 4 * (1 + FRAME_OVERHEAD_BYTES))
    outcomes = ResultCache()
    one, other = opened(outcomes, "one"), opened(outcomes, "other")
    old = streamed(outcomes, one, "1", "abc")
    new = streamed(outcomes, other, "1", "abc")
    assert (len(old.frames), len(new.frames)) == (2, 2), "the one that is still longer gives way up to a share"
    assert rest(outcomes, "1", 0, "watch", connection="one") is ResumeStatus.UNKNOWN
    assert outcomes.resume("ann", "one", "1", 1, "watch") is old
    assert outcomes.pop_response(old) == b"b"
    for number in range(3):
        answered(outcomes, other, str(2 + number))
    assert outcomes.pop_response(old) is ResumeStatus.UNKNOWN, "c is gone, and what comes after it would be a lie"
    outcomes.add_item(old, b"d")
    assert outcomes.pop_response(old) is ResumeStatus.UNKNOWN
    outcomes.drop(one, "1")
    outcomes.forget(other)
    assert outcomes.bytes == 0


def test_a_large_stream_does_not_evict_other_calls(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "MAX_BYTES", 10 * (1 + FRAME_OVERHEAD_BYTES))
    outcomes = ResultCache()
    life, other = opened(outcomes), opened(outcomes, "other")
    quiet = streamed(outcomes, other, "1", "ab")
    for request_id in "234":
        answered(outcomes, other, request_id)
    large = streamed(outcomes, life, "1", "abcdefghijklmnopqrstuvwxyz")
    assert ([frame for _, frame in large.frames], len(quiet.frames)) == ([b"v", b"w", b"x", b"y", b"z"], 2)
    for request_id in "5678":
        answered(outcomes, other, request_id)
    assert (len(large.frames), len(quiet.frames)) == (5, 0), "what is small takes the room of what is old"
    assert [rest(outcomes, request_id, 0, connection="other") for request_id in "2345678"] == [
        *[ResumeStatus.UNKNOWN] * 2,
        *[[b"x"]] * 5,
    ]
    assert rest(outcomes, "1", 21, "watch") == [b"v", b"w", b"x", b"y", b"z"]


def test_cached_connections_are_limited_in_time_and_number() -> None:
    outcomes = ResultCache()
    lives = [opened(outcomes, str(number)) for number in range(MAX_CONNECTIONS_PER_CALLER)]
    assert outcomes.open("ann", "one more") is None
    for number in range(MAX_CONNECTIONS - MAX_CONNECTIONS_PER_CALLER):
        assert outcomes.open(f"bob {number}", "0") is not None, "one caller does not take the room of others"
    assert outcomes.open("cid", "0") is None
    assert outcomes.open("ann", "0") is None
    outcomes.begin_call(lives[0], "1", "get")
    taken = streamed(outcomes, lives[0], "2", "ab")
    streamed(outcomes, lives[0], "3", "ab")
    assert outcomes.resume("ann", "0", "2", 1, "watch") is taken
    outcomes.on_closed(lives[0], 10.0)
    assert outcomes.tick(10.0 + RETENTION_SECONDS - 0.1) == []
    assert outcomes.tick(10.0 + RETENTION_SECONDS) == [lives[0]]
    assert rest(outcomes, "1", 0, connection="0") is ResumeStatus.UNKNOWN
    assert not outcomes.end_call(lives[0], "1", b"late")
    assert (outcomes.pop_response(taken), outcomes.bytes) == (b"b", 0), "who has asked by then goes on"
    outcomes.add_item(taken, b"c")
    assert outcomes.end_call(lives[0], "2", b"end")
    assert (outcomes.pop_response(taken), outcomes.pop_response(taken), outcomes.bytes) == (b"c", b"end", 0)
    opened(outcomes, "one more")
