"""A stream that moves from a direct connection to the hub delivers every item once and in order, and never buffers more
than its window."""

from __future__ import annotations

from collections import deque
from typing import Any

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from broker.protocol.calls.answering import CreditAdded, IncomingCalls, StartCall
from broker.protocol.calls.caller import OutgoingCalls, Send, StreamFinished, StreamItem
from broker.protocol.calls.result_cache import FRAME_OVERHEAD_BYTES, CallResults, ResultCache

pytestmark = pytest.mark.slow

MOVES = ("make", "hear", "read", "credit")
SCRIPT = st.lists(st.tuples(st.sampled_from(MOVES), st.integers(1, 12)), max_size=20)


class StreamModel:
    """A model of one stream: its reader, its producer and the messages between them, wired together as in a spoke."""

    def __init__(self, window: int, items: int, most: int) -> None:
        self.window, self.items, self.most = window, items, most
        self.caller, self.maker, self.outcomes = OutgoingCalls(), IncomingCalls(), ResultCache()
        detail = self.caller.start("1", "watch", None, 0.0, stream=True, window=window)
        self.way = self.maker
        """The state machines that send the items: the direct connection's, and after the cut the hub connection's."""
        assert isinstance(self.maker.on_requested(detail), StartCall)
        life = self.outcomes.open("ann", "c")
        assert life is not None
        self.life = life
        assert self.outcomes.begin_call(life, "1", "watch", stream=True)
        self.asked: CallResults = life.calls["1"]
        self.taken: str | None = None
        """Taken for sending through the hub, and not sent yet."""
        self.there: deque[tuple[str, Any]] = deque()
        self.back: deque[dict[str, Any]] = deque()
        self.heard = self.made = 0
        self.queue: deque[int] = deque()
        self.got: list[int] = []
        self.finished = False

    def make(self) -> bool:
        """Advance the producer, or the task that forwards its items to the caller, by one step."""
        moved = self._makes()
        return self._passes() or moved if self.asked.resumed else moved

    def _makes(self) -> bool:
        if not self.asked.running:
            return False
        if self.made == self.items:
            self.maker.finish("1")
            self.outcomes.end_call(self.life, "1", b"end")
            if not self.asked.resumed:
                self.outcomes.on_sent(self.life, "1")
                self.there.append(("call.completed", {"requestId": "1"}))
            return True
        effects = self.maker.send_item("1", self.made)
        if effects is None:
            return False
        self.outcomes.add_item(self.asked, b"%d" % self.made)
        if not self.asked.resumed:
            self.there.extend((send.type, send.detail) for send in effects if isinstance(send, Send))
        self.made += 1
        return True

    def _passes(self) -> bool:
        if self.taken is None:
            answer = self.outcomes.pop_response(self.asked)
            if answer is None:
                more = 2 - self.maker.credit("1")
                return bool(more > 0 and self.maker.on_message("call.credit", {"requestId": "1", "n": more}, 0.0))
            assert isinstance(answer, bytes)
            self.taken = answer.decode()
        if self.taken == "end":
            effects: Any = self.way.finish("1")
        else:
            effects = self.way.send_item("1", int(self.taken))
        if effects is None:
            return False
        self.taken = None
        self.there.extend((send.type, send.detail) for send in effects)
        return True

    def hear(self) -> bool:
        if not self.there:
            return False
        self.heard += 1
        for effect in self.caller.on_message(*self.there.popleft(), 0.0):
            match effect:
                case StreamItem(output=output):
                    self.queue.append(output)
                case StreamFinished():
                    self.finished = True
        assert len(self.queue) <= self.window
        return True

    def read(self) -> bool:
        if not self.queue:
            return False
        self.got.append(self.queue.popleft())
        self.back.extend(send.detail for send in self.caller.on_consumed("1") if isinstance(send, Send))
        return True

    def credit(self) -> bool:
        if not self.back:
            return False
        detail = self.back.popleft()
        if not self.asked.resumed:
            self.outcomes.on_credit(self.life, "1", detail["n"])
        added = self.way.on_message("call.credit", detail, 0.0)
        assert all(isinstance(effect, CreditAdded) for effect in added)
        return True

    def cut(self) -> None:
        """Cut the connection: messages in flight are lost, and the caller resumes through the hub."""
        self.there.clear()
        self.back.clear()
        self.maker.pause_streams()
        assert self.maker.send_item("1", None) in (None, []), "it waits until somebody goes on with it"
        if self.finished:
            return
        detail = {"requestId": "1", "operationId": "watch", "credit": self.caller.reroute_stream("1", self.most)}
        assert self.outcomes.resume("ann", "c", "1", self.heard, "watch") is self.asked
        self.way = IncomingCalls()
        assert isinstance(self.way.on_requested(detail), StartCall)


@settings(max_examples=400, deadline=None)
@given(st.integers(1, 9), st.integers(0, 40), st.integers(0, 10), SCRIPT, SCRIPT)
@example(4, 40, 9, [("make", 6), ("hear", 6)], [("make", 12), ("hear", 12)])
@example(4, 40, 2, [("make", 6), ("hear", 6)], [("read", 4), ("credit", 2), ("make", 12), ("hear", 12)])
def test_a_stream_resumes_at_the_right_item_wherever_it_is_cut(
    window: int, items: int, most: int, before: list[tuple[str, int]], after: list[tuple[str, int]]
) -> None:
    model = StreamModel(window, items, most)
    for script in (before, after):
        for move, times in script:
            for _ in range(times):
                getattr(model, move)()
            assert len(model.asked.frames) <= window + 1
            assert script is before or len(model.there) <= max(most, 1) + 1, "and the end"
        if script is before:
            model.cut()
    while any(getattr(model, move)() for move in MOVES):
        pass
    assert model.got == list(range(items))
    assert model.finished
    assert model.outcomes.bytes == sum(len(frame) + FRAME_OVERHEAD_BYTES for _number, frame in model.asked.frames)
