"""Decides which sequences the reply to a subscribe request omits, so that its size does not depend on the publishers
that have departed. omissions.py names them later.

A reply omits a topic's sequences only if the subscriber can resume from its watermark alone, wants nothing from before
that, and has no other source of the topic's events: no swarm, and no second subscription on its connection.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from broker.hub.sessions import Sessions
from broker.hub.topics.compact_positions import Continuations
from broker.hub.topics.lagging import LaggingSubscribers
from broker.hub.topics.omissions import Omission, StartRow
from broker.hub.topics.requests import SubscribeRequest
from broker.hub.topics.state import TopicState
from broker.hub.topics.watermarks import StartPosition, Watermarks
from broker.protocol.topics.cursor import RingSequence

__all__ = ["Abridger", "with_unnamed"]

MAX_LISTED_DEPARTED: Final = 64
"""The most sequences of departed publishers that a reply lists. A subscriber that knows a sequence has exact losses and
no duplicates, whatever happens to the store."""

Listed = dict[TopicState, list[RingSequence]]


class Abridger:
    """Chooses the sequences that a reply lists, and records that the others are omitted."""

    def __init__(self, lagging: LaggingSubscribers, watermarks: Watermarks, sessions: Sessions) -> None:
        self._lagging, self._watermarks, self._sessions = lagging, watermarks, sessions
        self.max_listed = MAX_LISTED_DEPARTED

    def abridge(self, request: SubscribeRequest, starts: Mapping[TopicState, StartPosition]) -> Listed:
        """Queue the ``topic.starts`` that must precede the reply to a request, if any. Return the sequences to list,
        for each topic on which there may be others."""
        if not request.supports_starts:
            return {}
        peer, omissions = request.peer, self._lagging.omissions
        from_watermark = request.since is None or request.continuations is not None
        may_omit = from_watermark and self._watermarks.can_cover and not request.overtakes
        may_begin = may_omit and not self._lagging.owes_old_events(peer)
        listed: Listed = {}
        added: dict[TopicState, Omission] = {}
        for state, start in starts.items():
            is_plain = start.since is None and state.durable and state.ingress.is_direct
            omission = Omission(request.subscription, state.ring.next_index if start.after is None else start.after)
            if (earlier := omissions.get(state, peer)) is None:
                if may_begin and is_plain and not state.streams_to(peer):
                    listed[state] = self._present(state, omission.before)
                    if len(listed[state]) < len(state.ring.sequences):
                        added[state] = omission
            elif may_omit and is_plain and earlier.subscription == request.subscription:
                listed[state] = self._present(state, omission.before)
                omissions.add(state, peer, min(earlier, omission))
            else:
                omissions.name_all(state, [peer])
        omitted = sum(len(state.ring.sequences) - len(listed[state]) for state in added)
        rows: list[StartRow] = []
        if request.resubscribe and request.continuations:
            rows = _continued(request, request.continuations, starts, listed)
        elif omitted <= self.max_listed:
            return {state: sequences for state, sequences in listed.items() if state not in added}
        for state, omission in added.items():
            omissions.add(state, peer, omission)
        self._lagging.queue_reply(peer, omissions.frames(request.subscription, rows))
        return listed

    def _present(self, state: TopicState, index: int) -> list[RingSequence]:
        """Return a topic's sequences that have a connected publisher, announced events, or events from the topic index
        ``index`` on."""
        table = state.ring.sequences
        for key in [key for key in table.active if state.publishers.get(key) not in self._sessions]:
            table.deactivate(key)
        announced = filter(None, (table.get(*key) for key in state.announced))
        return list(dict.fromkeys([*table.recent(index), *announced]))


def _continued(
    request: SubscribeRequest, found: Continuations, starts: Mapping[TopicState, StartPosition], listed: Listed
) -> list[StartRow]:
    """Return the starts for an abridged subscription that resubscribes: of the sequences that are not omitted, those
    that have events before its watermark. The reply itself has only the changed ones, and cannot confirm a start."""
    rows, unsure = list[StartRow](), set(found.unsure)
    for state, start in starts.items():
        after = start.after or 0
        for one in listed[state] if state in listed else state.ring.sequences.all() if state.durable else ():
            if one.newest_index >= after or not request.settle:
                key = state.topic, one.publisher, one.epoch
                if key not in unsure and (first := found.first(state.topic, one, after)) > one.first:
                    rows.append((*key, first))
    return rows


def with_unnamed(state: TopicState, start: StartPosition, found: Continuations) -> StartPosition:
    """Return a start whose positions, if it has any, also name the publishers for which its watermark stands. They
    would otherwise be sent again from their beginning."""
    if not (isinstance(start.since, Mapping) and state.stored):
        return start
    positions, unfinished = dict[str, tuple[str, int]](), set[str]()
    for one in state.ring.sequences.all():
        if one.publisher not in unfinished:
            positions[one.publisher] = one.epoch, (received := found.first(state.topic, one, start.after or 0) - 1)
            if received < one.newest:
                unfinished.add(one.publisher)
    return start._replace(since={**positions, **start.since})
