"""Names at whichever hub deals them. To the door (names/part.py) this is `Names`: it hands what members say to this
hub's own, or passes it to the dealer's and the answers back. When the dealer changes, members are told to join again.

Between hubs it is ``hub.dealer {text}``, in parts; the text is a JSON list whose first word says what it is. Not here:
who deals (terms.py).
"""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Callable
from concurrent.futures import Future
from dataclasses import dataclass, field
from functools import partial
from itertools import count
from typing import Any, Final

import orjson

from broker.errors import CallError, ExecutionFailed, FrameError, ValidationFailed
from broker.hub.groups import administration
from broker.hub.groups.names import SEND_AGAIN, Names, Peer
from broker.hub.part import Agenda, Part
from broker.hub.session import Session
from broker.hub.sessions import Sessions
from broker.protocol.chunks import MORE, chunks
from broker.protocol.messages import Shape
from broker.protocol.groups.messages import REJOIN, Join, Report, Standing
from broker.protocol.values import adapter
from broker.protocol.wire import CloseCode

__all__ = ["Dealers"]

log = logging.getLogger("broker.hub")

TYPE: Final = "hub.dealer"
NO_GOSSIP: Final = (
    "this hub cannot connect to the hub that coordinates consumer groups, because one of the two has "
    "gossip.enabled = false; enable gossip at all hubs, or use the other hub"
)
WINDOW: Final = 1_048_576
"""Bytes for one connection at another hub that its lane has not taken yet; and one frame."""
MAX_TEXT: Final = 64 * 1_048_576
"""Of a message whose last part is not there."""
MAX_ASKED: Final = 64
"""Changes of names that wait for their answer."""


@dataclass(frozen=True)
class _Said(Shape):
    TYPE = TYPE
    text: str
    more: bool = False


@dataclass(slots=True, eq=False)
class _Link:
    """Another hub, and its connections that have members here."""

    session: Session
    sessions: Sessions
    peers: dict[int, _Far] = field(default_factory=dict)
    text: bytearray = field(default_factory=bytearray)
    told: dict[str, Any] | None = None
    """The names as it has heard of them from this hub."""

    @property
    def crowded(self) -> bool:
        return self.sessions.crowded(self.session.peer, 0)

    def say(self, *words: Any) -> None:
        detail = {"text": orjson.dumps(words).decode()}
        for frame in chunks(TYPE, detail, self.sessions.max_frame_bytes, cut=("text",), first=MORE):
            self.sessions.queue(self.session.peer, frame)


@dataclass(slots=True, eq=False)
class _Far:
    """A `Peer` at another hub."""

    link: _Link
    number: int
    node_id: str
    label: str
    under_way: int = 0

    def send(self, frames: list[bytes]) -> bool:
        if self.under_way > WINDOW or self.link.crowded:
            return False
        for frame in frames:
            self.under_way += len(frame)
            self.link.say("frame", self.number, frame.decode())
        return True


class Dealers(Part):
    """See the module. Without any dealer, members wait."""

    def __init__(self, names: Names, sessions: Sessions, agenda: Agenda) -> None:
        self._names, self._sessions, self._agenda = names, sessions, agenda
        self._moved: Callable[[Report], Report] | None = None
        """While this hub deals: a report in this hub's places."""
        self._links: dict[int, _Link] = {}
        self._dealers: dict[_Link, None] = {}
        """Hubs that say they deal. The last counts; a wrong one stores nothing, and finds out."""
        self._way: _Link | None = None
        self._rows: dict[str, dict[str, Any]] = {}
        """The names as the last dealer had them."""
        self._warned_of_gossip = False
        self._count = count()
        self._numbers: dict[Peer, int] = {}
        self._peers: dict[int, Peer] = {}
        self._unsent: dict[int, deque[bytes]] = {}
        self._asked: dict[int, Future[dict[str, Any]]] = {}
        self.controls = {TYPE: self._said}

    # This hub's terms.

    def begin(self, moved: Callable[[Report], Report] = lambda report: report) -> None:
        self._moved = moved
        self._names.start()
        self._choose(anew=True)
        self.tell()

    def end(self) -> None:
        if self._moved is not None:
            self._moved, self._rows = None, self._names.rows()
            self._names.stop()
            for link in self._links.values():
                link.peers, link.told = {}, None
                link.say("ends")
            self._choose(anew=True)
            self._agenda.touch(self)

    def tell(self) -> None:
        """The other hubs hear that this one deals, if it does, and how the names stand."""
        if self._moved is not None and (hubs := self._sessions.hubs()):
            rows = self._names.rows()
            for link in map(self._link, hubs):
                if link.told != rows and not link.crowded:
                    link.told = rows
                    link.say("deals", rows)
            self._agenda.touch(self)

    def on_loss_accepted(self, loss: float) -> None:
        """Record that a loss was accepted at another hub, so that it stays accepted if this hub takes over."""
        self._names.accept_loss(loss)

    def _choose(self, *, anew: bool = False) -> None:
        way = None if self._moved else next(reversed(self._dealers), None)
        if anew or way is not self._way:
            for peer in list(self._numbers):
                self._rejoin(peer)
            self._way, self._warned_of_gossip = way, False
            while self._asked:
                why = "another hub deals the names now: look whether it was done"
                self._asked.popitem()[1].set_exception(ExecutionFailed(why, retryable=True))

    # What the door asks.

    def join(self, peer: Peer, join: Join) -> None:
        self._pass(peer, "join", join)
        if self._moved:
            self._names.join(peer, join)
        elif self._way is None and self._names.lacks_gossip and not self._warned_of_gossip:
            self._warned_of_gossip = True
            log.warning("members of consumer groups wait, the first of them for %s: %s", join.name, NO_GOSSIP)

    def handled(self, peer: Peer, report: Report) -> None:
        self._pass(peer, "handled", report)
        if self._moved:
            self._names.handled(peer, self._moved(report))

    def left(self, peer: Peer) -> None:
        self._names.left(peer)
        if (number := self._numbers.pop(peer, None)) is not None:
            del self._peers[number]
            self._unsent.pop(number, None)
            if self._way is not None:
                self._way.say("left", number)

    def rows(self) -> dict[str, dict[str, Any]]:
        return self._names.rows() if self._moved else self._rows

    def change(self, input: Any) -> Future[dict[str, Any]]:
        if self._moved is None and self._way is None:
            if self._names.lacks_gossip:
                raise ExecutionFailed(NO_GOSSIP, retryable=True)
            raise ExecutionFailed("no hub deals the names now: Redis is away, or one takes them over", retryable=True)
        if len(self._asked) >= MAX_ASKED:
            raise ExecutionFailed(f"{MAX_ASKED} changes of names wait for the store", retryable=True)
        number = next(self._count)
        answer = self._asked[number] = Future()
        if self._way is None:
            self._change(input, partial(self._answered, number))
        else:
            self._way.say("change", number, input)
        return answer

    def _change(self, input: Any, answer: Callable[[Any], None]) -> None:
        """The answer is the output, or a text that says what is wrong."""
        try:
            changed = administration.change(self._names, input)
        except CallError as error:
            answer(error.message)
        else:
            changed.add_done_callback(lambda done: answer(str(done.exception() or "") or done.result()))

    def _answered(self, number: int, answer: Any) -> None:
        if (asked := self._asked.pop(number, None)) is None:
            return
        if isinstance(answer, str):
            asked.set_exception(ValidationFailed(answer))
        else:
            asked.set_result(answer)

    def _number(self, peer: Peer) -> int:
        if peer not in self._numbers:
            self._numbers[peer] = next(self._count)
            self._peers[self._numbers[peer]] = peer
        return self._numbers[peer]

    def _pass(self, peer: Peer, word: str, said: Join | Report) -> None:
        number = self._number(peer)
        if self._way is not None and self._way.crowded:
            self._rejoin(peer)
        elif self._way is not None:
            shape: Any = type(said)
            detail = adapter(shape).dump_python(said, mode="json", by_alias=True)
            self._way.say(word, number, peer.node_id, peer.label, detail)

    def _rejoin(self, peer: Peer) -> None:
        """Under a new number, so that nothing reaches it which was meant for it before."""
        self.left(peer)
        self._unsent[self._number(peer)] = deque([Standing("", code=REJOIN).frame()])
        self._agenda.touch(self)

    # What other hubs say.

    def _link(self, session: Session) -> _Link:
        return self._links.setdefault(session.peer, _Link(session, self._sessions))

    def _said(self, session: Session, detail: Any) -> None:
        if not session.hub:
            self._sessions.complain(session.peer, "ACCESS_DENIED", f"{TYPE} is for hubs of this realm", None)
            return
        link = self._link(session)
        said = _Said.read(detail)
        link.text += said.text.encode()
        try:
            if len(link.text) > MAX_TEXT:
                raise ValueError(f"more than {MAX_TEXT} bytes")
            if said.more:
                return
            words, link.text = orjson.loads(link.text), bytearray()
        except ValueError as error:
            raise FrameError(f"{TYPE} needs a text of JSON: {error}", close_code=CloseCode.BAD_MESSAGE) from None
        match words:
            case ["deals", dict(rows)]:
                self._dealers[link], self._rows = None, rows
            case ["ends"]:
                self._dealers.pop(link, None)
            case ["frame", int(number), str(frame)] if link is self._way and number in self._peers:
                self._unsent.setdefault(number, deque()).append(frame.encode())
            case ["changed", int(number), answer]:
                self._answered(number, answer)
            case _ if self._moved:
                self._deal(link, words, self._moved)
        self._choose()

    def _deal(self, link: _Link, words: Any, moved: Callable[[Report], Report]) -> None:
        match words:
            case ["join" | "handled" as word, int(number), str(node_id), str(label), detail]:
                peer = link.peers.setdefault(number, _Far(link, number, node_id, label))
                if word == "join":
                    self._names.join(peer, Join.read(detail))
                else:
                    self._names.handled(peer, moved(Report.read(detail)))
            case ["took", int(number), int(size)] if number in link.peers:
                link.peers[number].under_way -= size
            case ["left", int(number)] if number in link.peers:
                self._names.left(link.peers.pop(number))
            case ["change", int(number), input]:
                self._change(input, partial(link.say, "changed", number))

    def gone(self, session: Session, code: int | None, reason: str) -> None:
        if (link := self._links.pop(session.peer, None)) is not None:
            for peer in link.peers.values():
                self._names.left(peer)
            self._dealers.pop(link, None)
            self._choose()

    def settle(self, now: float) -> float | None:
        for number, frames in list(self._unsent.items()):
            size = 0
            while frames and self._peers[number].send([frames[0]]):
                size += len(frames.popleft())
            if size and self._way is not None:
                self._way.say("took", number, size)
            if not frames:
                del self._unsent[number]
        return now + SEND_AGAIN if self._unsent else None
