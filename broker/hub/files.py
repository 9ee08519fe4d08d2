"""The operation ``hub.files``, which finds a topic's newest file among its events (protocol/files.py).

It only reads. Without it, a receiver would have to download all that the topic retains to find that file.
Receipts, coverage and retention use the same search, so that all mean the same file.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import Future
from dataclasses import replace
from functools import partial
from itertools import islice
from typing import Any, Final, NamedTuple, TypeVar

from broker import _gossip_ext as ext
from broker.config import TopicsConfig
from broker.errors import AccessDenied, ExecutionFailed, FrameError, TopicError, ValidationFailed
from broker.events import Event
from broker.hub.access.admission import Admission
from broker.hub.calls.operations import HubOperations
from broker.hub.cluster_queries import Row
from broker.hub.file_space import STORED_RATIO, FileSpace, SizeSearch
from broker.hub.history.losses import Losses
from broker.hub.store import StoredRun, StoreReader
from broker.hub.store.retention import KeptFiles, KeptSearch
from broker.hub.store.shared_store import SharedStore
from broker.hub.store.shortage import FILES_SHARE
from broker.hub.store.stored_topic import StoredTopic
from broker.hub.store.topic_store import TopicStore
from broker.hub.topics.state import TopicState
from broker.protocol.codec import decode
from broker.protocol.files import (
    MAX_READS,
    FileList,
    Found,
    Newest,
    Piece,
    Searched,
    Send,
    Transfer,
    convert_once,
    find_transfers,
)
from broker.protocol.messages import Name, Number, Schema, Seq
from broker.protocol.topics.cursor import RingSequence
from broker.protocol.topics.patterns import check_topic
from broker.protocol.topics.positions import Origin
from broker.runtime.clock import Clock

__all__ = ["PIECE_MARK", "FileSearch", "decode_contents"]

MAX_PENDING: Final = 256
"""The most calls of ``hub.files`` that wait for the store. Further callers try again."""
WITNESS_WAIT: Final = 44.0
"""Seconds after the hub's start for which installers wait with older files. A device that has rebooted has no stamp,
and may arrive before one whose stamp reveals a restore (history/witnesses.py). Those need up to 30 s to try again."""
TOPICS_PER_READ: Final = 1_000
MAX_EARLIER: Final = 3
"""The different files before a topic's newest from which a patch is made."""
MAX_EARLIER_SENDS: Final = 16
"""The sends among which those files are sought, since the same file may have been sent several times."""
PIECE_MARK: Final = b'"sha256"'
"""Bytes that every encoded piece contains."""
MAX_HEADS: Final = MAX_READS + MAX_EARLIER_SENDS + 1
"""The newest sequences that can affect a search: those that it reads or skips, and one to show that there are more."""

T = TypeVar("T")
_Heads = list[tuple[int, Origin]]
_Read = Callable[[Origin], Found | None]
_ReadFrom = Callable[[StoreReader | None, Origin], Found | None]
_Key = tuple[str, str]
_IsEndOfFile = Callable[[tuple[str, str, str], int], bool]


class _FilesQuery(Schema):
    """The input of ``hub.files``. ``after`` is an event that the caller has received, which the answer must cover."""

    TYPE = FileList.TYPE
    topic: str
    positions: bool = False
    after: tuple[Name, Name, Seq] | None = None
    restored: bool = False
    """Whether the caller heeds `FileList.is_restored`. Other callers are not told of such a file."""
    size: Number | None = None
    """The size of a file that the caller is about to send, for `FileList.warning`."""


class _Span(NamedTuple):
    """The oldest and newest sequence number that the hub has of a sequence, and the topic index of its newest event."""

    oldest: int
    newest: int
    newest_index: int
    is_trimmed: bool = False


class FileSearch:
    """Serves ``hub.files`` to callers that may publish or subscribe to the topic.

    Args:
        only_receives: Returns whether all connections of a NodeId subscribe to a topic or follow it.
        on_found: Takes a topic and the transfers that a call or `search` has found, so that followers hear of changes.
    """

    def __init__(
        self,
        config: TopicsConfig,
        topics: Mapping[str, TopicState],
        store: TopicStore,
        admission: Admission,
        operations: HubOperations,
        clock: Clock,
        only_receives: Callable[[str, str], bool],
        on_found: Callable[[str, list[Transfer]], None],
        losses: Losses,
    ) -> None:
        self._only_receives = only_receives
        self._on_found = on_found
        self._losses = losses
        self._refreshing: set[str] = set()
        """The topics that `refresh` is searching."""
        self._config = config
        self._topics = topics
        self._store = store
        self._admission = admission
        self._clock = clock
        self._started_at = clock.monotonic()
        self._head_at_start = store.head
        self._pending = 0
        """The number of answers that wait for the store."""
        self._space = FileSpace(store, self._find_size)
        store.retention.find_file = self._find_kept  # so that retention can spare a topic's newest file
        operations.add(FileList.TYPE, "Find the newest file that was sent to a topic", self._answer)

    def _answer(self, input: Any, caller: str) -> Future[Row]:
        """Answer a query for a topic's files, or an administrator's for the topics with files from before a loss."""
        if input == {"restored": True} and self._admission.policy.is_admin(caller):
            names = list(self._topics) if self._losses.accepted < self._store.last_loss else []
            self._list_restored(names, [], answer := Future[Row]())
            return answer
        try:
            check_topic((query := _FilesQuery.read(input)).topic)
        except (FrameError, TopicError) as error:
            raise ValidationFailed(str(error)) from None
        permissions = self._admission.permissions_of(caller)
        if not (permissions.may("subscribe", query.topic) or permissions.may("publish", query.topic)):
            raise AccessDenied(f"the files of {query.topic!r} are only for NodeIds that may publish or subscribe to it")
        is_receiver = self._only_receives(caller, query.topic) or not permissions.may("publish", query.topic)

        def search(answer: Future[Row]) -> None:
            then = partial(self._search, query, is_receiver, answer)
            # A sender asks whether its file fits.
            if query.size is not None and permissions.may("publish", query.topic):
                self._space.check(query.topic, query.size, then)
            else:
                then(None)

        return self._when_stored(query.topic, search)

    def _is_restored(self, transfers: list[Transfer]) -> bool:
        """Return whether the newest file is from before a loss that nobody has accepted."""
        losses = self._losses
        if losses.restore.at >= self._store.last_loss:  # which may have been noticed only after later sends
            return self._is_withheld(transfers)
        finished = (one.at for one in transfers if one.state == "finished")
        return any(max(at, losses.accepted) < self._store.last_loss for at in finished)

    def _is_withheld(self, transfers: list[Transfer]) -> bool:
        return self._losses.is_withholding and _is_newest_before(transfers, self._losses.restore.end)

    def _unconfirmed_for(self, transfers: list[Transfer]) -> float:
        """Return the seconds until it is likely that a witness would have shown the newest file to be out of date."""
        left = self._started_at + WITNESS_WAIT - self._clock.monotonic()
        return round(max(left, 0.0), 3) if _is_newest_before(transfers, self._head_at_start) else 0.0

    def _list_restored(self, names: list[str], found: list[str], answer: Future[Row]) -> None:
        """Answer with the topics whose newest file is from before an unaccepted loss, and with the other subscribed
        ones whose last value is withheld."""
        if not names:
            states = self._topics.values()
            subscribed = (one for one in states if one.fan_out_set.members() or one.gossip_subscribers or one.lagging)
            values = {one.topic for one in subscribed if one.stored and self._losses.withholds(one.stored)}
            lists = {"topics": found, "values": values.difference(found)}
            answer.set_result({key: sorted(topics)[:TOPICS_PER_READ] for key, topics in lists.items()})
            return
        some = filter(None, map(self._topics.get, names[:TOPICS_PER_READ]))
        searches = [(one.topic, *self._prepare(one)) for one in some if one.stored and _may_have_files(one)]

        def search(store: StoreReader) -> list[str]:
            return [
                topic
                for topic, heads, read_from in searches
                if _ends_with_piece(heads, read := partial(read_from, store))
                and self._is_restored(find_transfers(heads, read)[0])
            ]

        self._store.query(search, lambda more: self._list_restored(names[TOPICS_PER_READ:], found + more, answer))

    def _when_stored(self, topic: str, search: Callable[[Future[Row]], None]) -> Future[Row]:
        """Once the store is current, call ``search`` with the answer."""
        if self._pending >= MAX_PENDING:
            raise ExecutionFailed(f"too many calls of {FileList.TYPE} wait for the store; try again", retryable=True)
        self._pending += 1
        answer = Future[Row]()
        answer.add_done_callback(self._on_answered)
        state = self._topics.get(topic)
        store = self._store
        # Subscribers receive an event before it is stored, and a commit also reads what other hubs have stored.
        is_unstored = state and state.stored and state.stored.stored < state.stored.next
        is_unread = isinstance(store, SharedStore) and store.may_be_behind and store.policy_for(topic)
        if (is_unstored or is_unread) and not store.failure:  # while it fails, only what it has can be found
            store.when_stored(partial(search, answer))
        else:
            search(answer)
        return answer

    def _on_answered(self, _answer: Future[Row]) -> None:
        self._pending -= 1

    def _search(self, query: _FilesQuery, is_receiver: bool, answer: Future[Row], warning: str | None) -> None:
        state = self._topics.get(query.topic)
        if query.after and not (state and _has_reached(state, Origin(*query.after))):
            answer.set_exception(ExecutionFailed(f"the hub does not have that event of {query.topic}", retryable=True))
            return
        positions = _positions(state) if query.positions else None

        def finish(transfers: list[Transfer], is_cut: bool) -> None:
            self._on_found(query.topic, transfers)
            stored = transfers if state and state.stored else []
            is_restored = self._is_restored(stored)
            if is_restored and not query.restored:
                transfers = [one for one in transfers if one.state == "sending"]
            max_bytes, max_events, text = self._limits(query.topic)
            if is_cut and state and not state.file_search.has_files and is_receiver:
                text = f"{query.topic} has other events, and the hub looks for a file only among the last {MAX_READS}"
            lost_at = self._store.last_loss if state and state.stored else 0.0
            files = FileList(
                tuple(transfers), is_cut, max_bytes, max_events, text, positions, is_restored,
                self._is_withheld(stored), self._unconfirmed_for(stored), lost_at, warning,
            )  # fmt: skip
            answer.set_result(files.to_json())

        self._find(state, finish, expects_files=True)

    def find_newest(self, topic: str, is_end_of_file: _IsEndOfFile) -> Future[Row]:
        """Return a topic's ``newest`` file or event, or ``partial`` if another hub may have a newer one."""

        def finish(answer: Future[Row]) -> None:
            newest = self.newest(topic) or self._end_of_deleted_file(topic, is_end_of_file)
            answer.set_result({"newest": newest, "partial": None})

        def search(answer: Future[Row]) -> None:
            state = self._topics.get(topic)
            if state and state.is_replaced:
                answer.set_result({"newest": None, "partial": "cluster"})
            else:
                self._find(state, lambda *_: finish(answer))

        return self._when_stored(topic, search)

    def _end_of_deleted_file(self, topic: str, is_end_of_file: _IsEndOfFile) -> Newest | None:
        """Return a topic's last event if it is deleted and has ended a file. A restart leaves no more of that file."""
        state = self._topics.get(topic)
        if state is None or (last := state.ring.origin_before(state.ring.next_index)) is None:
            return None
        event = Newest(*last, last.seq, is_deleted=True)
        if self.is_deleted(topic, event._send) and is_end_of_file((topic, event.author, event.epoch), event.last):
            return event
        return None

    def newest(self, topic: str, *, or_sending: bool = False) -> Newest | None:
        """Return a topic's newest file as of the last search or, if it is no topic of files, its newest event.

        With ``or_sending``, return the newest event also if it may belong to a file that is still being sent.
        """
        if (state := self._topics.get(topic)) is None:
            return None
        found = state.file_search
        end = state.ring.next_index
        if found.has_files and not (or_sending and (found.is_sending or found.end != end)):
            newest = found.file
        else:
            newest = (origin := state.ring.origin_before(end)) and Newest(*origin, origin.seq)
        if newest and self.is_deleted(topic, newest._send):
            return replace(newest, is_deleted=True)
        return newest

    def is_deleted(self, topic: str, send: Send) -> bool:
        """Return whether the start of a send is gone. One that has yet to reach this hub is not deleted."""
        if (state := self._topics.get(topic)) is None:
            return False
        author, epoch, first, _ = send
        if span := _span_of(state, author, epoch).get((author, epoch)):
            return first < span.oldest
        found = state.file_search.file
        return found is not None and found._send == send  # even its sequence is forgotten

    def is_newest(self, key: tuple[str, str, str]) -> bool:
        """Return whether the sequence of a topic, publisher and epoch has the topic's newest file or event."""
        if (state := self._topics.get(key[0])) is None:
            return False
        file = state.file_search.file
        sequence = state.ring.sequences.get(*key[1:])
        has_file = file is not None and (file.author, file.epoch) == key[1:]
        return has_file or (sequence is not None and sequence.newest_index == state.ring.next_index - 1)

    def has_published(self, peer: int, topic: str) -> bool:
        """Return whether a connection has published to a topic."""
        return topic in self._topics and peer in self._topics[topic].publishers.values()

    def refresh(self, state: TopicState) -> bool:
        """Search a topic again if it may have a new file. Return False until its first search has ended."""
        if state.file_search.end == state.ring.next_index or not _may_have_files(state):
            return True
        if state.topic not in self._refreshing:
            self._refreshing.add(state.topic)
            self._find(state, lambda *_: self._refreshing.remove(state.topic))
        return state.file_search.end >= 0

    def search(self, topic: str, then: Callable[[], None]) -> None:
        """Search a topic and pass its transfers to ``on_found``, as each call of ``hub.files`` does."""

        def finish(transfers: list[Transfer], _is_cut: bool) -> None:
            self._on_found(topic, transfers)
            then()

        self._find(self._topics.get(topic), finish, expects_files=True)

    def count_arrived(self, topic: str, transfer: Transfer) -> int:
        """Return how many of a transfer's pieces need not be waited for, because they can be read or are gone."""
        state = self._topics.get(topic)
        if not (state and (sequence := state.ring.sequences.get(transfer.author, transfer.epoch))):
            return transfer.count
        return min(transfer.count, (sequence.stored if state.stored else sequence.newest) + 1 - transfer.first)

    def is_stored(self, topic: str) -> bool:
        return topic in self._store.topics

    def is_cut(self, topic: str, transfer: Transfer) -> bool:
        """Return whether the first piece of a transfer is gone."""
        state = self._topics.get(topic)
        spans = _span_of(state, transfer.author, transfer.epoch) if state else {}
        return not any(span.oldest <= transfer.first for span in spans.values())

    def read_pieces(
        self,
        topic: str,
        transfer: Transfer,
        indexes: Sequence[int],
        convert: Callable[[list[bytes]], T],
        then: Callable[[T | None], None],
    ) -> None:
        """Pass ``then`` some pieces, converted in the store's thread, or None if one is gone or wrong."""

        def job(read: _Read) -> T | None:
            events = (read(transfer.origin(transfer.first + index)) for index in indexes)
            contents = decode_contents(transfer, indexes, [found.detail if found else None for found in events])
            return None if contents is None else convert(contents)

        if state := self._topics.get(topic):
            spans = _span_of(state, transfer.author, transfer.epoch)
            are_consecutive = indexes[-1] - indexes[0] == len(indexes) - 1
            read_ahead = len(indexes) * transfer.step * 4 // 3 if are_consecutive else 1
            self._read_later(state, self._reader(state, spans, read_ahead), job, then)
        else:
            self._clock.call_soon(then, None)

    def find_earlier(self, topic: str, later: Transfer, sha256: str, then: Callable[[Transfer | None], None]) -> None:
        """Pass ``then`` the file with this hash, if it is among the last ones before another."""

        def search(heads: _Heads, read: _Read) -> Transfer | None:
            one = later
            seen = {later.sha256}
            for _ in range(MAX_EARLIER_SENDS):
                if one.sha256 == sha256 or len(seen) > MAX_EARLIER:
                    break
                before = one.origin(one.first - 1)
                heads = [(index, before if head[:2] == before[:2] else head) for index, head in heads]
                found, _ = find_transfers([head for head in heads if head[1].seq], read)
                if not found or found[0].state != "finished":
                    break
                one = found[0]
                seen.add(one.sha256)
            return one if one.sha256 == sha256 else None

        if state := self._topics.get(topic):
            heads, read_from = self._prepare(state)
            self._read_later(state, read_from, partial(search, heads), then)
        else:
            self._clock.call_soon(then, None)

    def _read_later(
        self, state: TopicState, read_from: _ReadFrom, job: Callable[[_Read], T], then: Callable[[T], None]
    ) -> None:
        if state.stored:
            self._store.query(lambda store: job(partial(read_from, store)), then)
        else:
            self._clock.call_soon(then, job(partial(read_from, None)))

    def _find(
        self,
        state: TopicState | None,
        then: Callable[[list[Transfer], bool], None],
        *,
        expects_files: bool = False,
        is_repeat: bool = False,
    ) -> None:
        """Search a topic, remember the result, and pass that of `find_transfers` to ``then``."""
        if state is None:
            then([], False)
            return
        end = state.stored.stored if state.stored else state.ring.next_index
        earlier = state.file_search
        expects_files |= earlier.has_files
        heads, read = self._prepare(state)
        bounds = _stored_bounds(state)

        def search(store: StoreReader | None) -> tuple[list[Transfer], bool]:
            is_plain = not (expects_files or _ends_with_piece(heads, partial(read, store)))
            return ([], False) if is_plain else find_transfers(heads, partial(read, store))

        def finish(found: tuple[list[Transfer], bool]) -> None:
            is_overtaken = state.file_search is not earlier and state.file_search.end > end
            # A read of a shared log brings its news, which after an outage can be minutes old. One repeat covers
            # all that happened before the first read; with more, a search would last as long as an upload.
            has_news = isinstance(self._store, SharedStore) and not is_repeat and _stored_bounds(state) != bounds
            if is_overtaken or has_news:
                self._find(state, then, expects_files=expects_files, is_repeat=True)
                return
            by_state = {one.state: one for one in found[0]}
            # Devices keep a file that the hub has deleted.
            file = state.file_search.file
            if one := by_state.get("finished"):
                file = Newest(*one.send, one.size, one.sha256, one.label, one.version.sent_at)
            has_files = bool(by_state) or (expects_files and not state.has_last(self._store.now()))
            state.file_search = Searched(end, has_files, file, "sending" in by_state, state.file_search.ordinary_end)
            if has_files:
                _deactivate_old_senders(state)
            then(*found)

        if state.stored is None:
            finish(search(None))
        else:
            self._store.query(search, finish)

    def _find_kept(self, topic: StoredTopic) -> KeptSearch | None:
        """Return the read that finds where a topic's newest whole file begins, or an earlier one that is being sent."""
        state = self._topics.get(topic.name)
        policy = topic.policy
        if state is None or policy.until_acked or state.file_search.ordinary_end == state.ring.next_index:
            return None
        searched = state.file_search
        # Uncommitted events are not searched, and a shared log may yet put others in their place.
        end = topic.stored if topic.stored == state.ring.next_index else -1
        if not _may_have_files(state):
            searched.ordinary_end = end  # for when the ring is empty
            return None
        heads, read_from = self._prepare(state)
        stored = topic.stored

        def fits(one: Transfer) -> bool:
            return not (0 < policy.bytes < one.size * 4 // 3 or 0 < policy.events <= one.last - one.first)

        def search(store: StoreReader, newest: bytes | None = None) -> KeptFiles | None:
            read = partial(read_from, store)
            is_ordinary = (newest is not None and PIECE_MARK not in newest) or not _ends_with_piece(heads, read)
            searched.ordinary_end = end if is_ordinary else -1  # a shared log repeats a read that was not valid
            transfers = [] if is_ordinary else find_transfers(heads, read)[0]
            starts = (read(one.origin(one.first)) for one in transfers if one.state != "stalled" and fits(one))
            has_cut_file = any(one.first < one.oldest for one in transfers)  # of which nothing is worth keeping
            kept_from = min((start.topic_index for start in starts if start), default=stored if has_cut_file else None)
            return None if kept_from is None else KeptFiles(kept_from, int(_whole_size(transfers) * STORED_RATIO))

        return search

    def _find_size(self, topic: str) -> SizeSearch | None:
        """Return the read that finds the size of a topic's newest whole file, if it may have one."""
        state = self._topics.get(topic)
        if state is None or not _may_have_files(state):
            return None
        heads, read_from = self._prepare(state)

        def search(store: StoreReader) -> int:
            read = partial(read_from, store)
            transfers = find_transfers(heads, read)[0] if _ends_with_piece(heads, read) else []
            return _whole_size(transfers)

        return search

    def _prepare(self, state: TopicState) -> tuple[_Heads, _ReadFrom]:
        """Return where a search starts, and the function with which it reads."""
        spans = dict(islice(_spans(state, state.ring.sequences.newest_first()), MAX_HEADS))
        heads = [(span.newest_index, Origin(*key, span.newest)) for key, span in spans.items()]
        # A newer file that this hub cannot get may have replaced those before it.
        return [] if state.is_replaced else heads, self._reader(state, spans)

    def _reader(self, state: TopicState, spans: Mapping[_Key, _Span], read_ahead: int = 1) -> _ReadFrom:
        """Return a function that reads an event of these spans from the store or, with None, from the ring.

        Its first read of the store fetches rows with ``read_ahead`` bytes, and each later one a single row.
        """
        ring = state.ring
        # Senders need time to return to a hub that has just started.
        now = self._store.now()
        max_age = self._clock.monotonic() - self._started_at
        runs: list[StoredRun] = []

        def read_store(store: StoreReader, origin: Origin) -> Found | None:
            if origin[:2] not in spans:
                return None
            if not any(
                (run.publisher, run.epoch) == origin[:2] and run.first <= origin.seq <= run.last for run in runs
            ):
                runs[:] = store.find(state.topic, *origin, 1 if runs else read_ahead)
            for run in runs:
                span = spans[origin[:2]]
                if max(run.first, span.oldest) <= origin.seq <= run.last and not run.loss_reason(now):
                    detail = decode(run.frames[origin.seq - run.first]).detail
                    index = run.start + origin.seq - run.first
                    age = min(now - run.at, max_age)
                    offset = run.offsets[origin.seq - run.first]
                    return Found(index, detail, age, span.oldest, run.at, span.is_trimmed, offset)
            return None

        def read_ring(origin: Origin) -> Found | None:
            for frame in ring.read_range(*origin, origin.seq).frames:
                event = decode(frame, Event)
                sequence = ring.sequences.get(*origin[:2])
                span = spans[origin[:2]]
                at = event.timestamp or now  # a ring has no times of arrival
                index = ring.index_after({sequence: origin.seq - 1}) if sequence else 0
                return Found(index, event.detail, min(now - at, max_age), span.oldest, at, span.is_trimmed)
            return None

        return lambda store, origin: read_ring(origin) if store is None else read_store(store, origin)

    def _limits(self, topic: str) -> tuple[int, int, str]:
        """Return the fields of a `FileList` that describe retention."""
        config = self._config
        retention = self._store.retention
        if (policy := self._store.policy_for(topic)) is None:
            text = (
                f"{topic} is not stored, so the hub retains topics.ring_bytes = {config.ring_bytes} of it in memory; "
                "give it a rule in topics.retention"
            )
            return min(config.ring_bytes, config.log_bytes_total), config.ring_events, text
        stored = self._store.topics.get(topic)
        room = retention.capacity
        if not (policy.until_acked or retention.consumption.is_consumed(topic)):
            others = self._store.size - (stored.size if stored else 0)
            room = max(room - others, int(room * FILES_SHARE))
        text = f"{retention.policies.describe(topic)}, and the whole store has room for {room} bytes"
        text += f" ({retention.limit_name}; the newest files of all topics share half of a full store)"
        return int(min(policy.bytes or math.inf, room)), policy.events, text


def decode_contents(transfer: Transfer, indexes: Sequence[int], details: Sequence[Any]) -> list[bytes] | None:
    """Return the bytes of a transfer's pieces from their events' payloads, or None if one is not the right piece."""
    pieces = []
    for index, detail in zip(indexes, details, strict=True):
        piece = Piece.of(detail)
        right = transfer.sha256, transfer.size, transfer.step, index * transfer.step
        if piece is None or (piece.sha256, piece.size, piece.step, piece.offset) != right:
            return None
        pieces.append(piece)
    contents = []
    for piece, decoded in zip(pieces, convert_once(ext.decode_pieces, (one.data for one in pieces)), strict=True):
        content = piece.decode() if decoded is None else decoded  # Python also accepts line breaks
        if content is None or len(content) != piece.length:
            return None
        contents.append(content)
    return contents


def _is_newest_before(transfers: list[Transfer], offset: int) -> bool:
    return any(one.state == "finished" and one.log_offset < offset for one in transfers)


def _stored_bounds(state: TopicState) -> tuple[int, int] | None:
    return (state.stored.first, state.stored.stored) if state.stored else None


def _whole_size(transfers: list[Transfer]) -> int:
    """Return the size of the newest file that has all its pieces, or 0."""
    return next((one.size for one in transfers if one.state == "finished" and one.oldest <= one.first), 0)


def _may_have_files(state: TopicState) -> bool:
    """Return False if a topic is known to have ordinary events without reading the store."""
    if state.file_search.has_files:
        return True
    ring = state.ring
    if ring.first_index == ring.next_index:
        return state.file_search.ordinary_end != ring.next_index
    return PIECE_MARK in ring.newest_frame()


def _ends_with_piece(heads: _Heads, read: Callable[[Origin], Found | None]) -> bool:
    return bool(heads and (newest := read(max(heads)[1])) and Piece.of(newest.detail))


def _deactivate_old_senders(state: TopicState) -> None:
    """Deactivate the sequences that no search reaches any more, because each search sorts the active ones."""
    table = state.ring.sequences
    if len(table.active) > MAX_HEADS:
        for one in sorted(table.active.values(), key=lambda one: one.newest_index)[:-MAX_HEADS]:
            if one.newest_index < state.ring.stored:  # a shared log may still move later events
                table.deactivate((one.publisher, one.epoch))


def _has_reached(state: TopicState, event: Origin) -> bool:
    return any(span.newest >= event.seq for span in _span_of(state, event.publisher, event.epoch).values())


def _positions(state: TopicState | None) -> dict[str, tuple[str, int]]:
    """Return each publisher's last epoch, in the order in which positions treat epochs, and its newest number."""
    spans = _spans(state, state.ring.sequences.all()) if state else ()
    return {publisher: (epoch, span.newest) for (publisher, epoch), span in spans}


def _span_of(state: TopicState, publisher: str, epoch: str) -> dict[_Key, _Span]:
    sequence = state.ring.sequences.get(publisher, epoch)
    return dict(_spans(state, [sequence] if sequence else []))


def _spans(state: TopicState, sequences: Iterable[RingSequence]) -> Iterator[tuple[_Key, _Span]]:
    """Yield what can be read of each sequence, except of those that have had no event to read."""
    for one in sequences:
        oldest = max(one.first, one.removed + 1) if state.stored else state.ring.oldest_seq(one)
        if (newest := one.stored if state.stored else one.newest) >= one.first:
            yield (one.publisher, one.epoch), _Span(oldest, newest, one.newest_index, oldest > one.first)
