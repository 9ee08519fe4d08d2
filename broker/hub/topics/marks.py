"""What subscribers are told so that they guess nothing: where each sequence begins, and marks.

A mark is a number of this hub's. Who holds one knew of all that came before it: each subscribe is answered with one,
and each second with events everybody gets one who has nothing left to read. So who comes back says its mark, and is
told of what has spoken since; that the hub has forgotten some of it is told too, as a gap. A new life has new numbers:
after a crash nobody can say what came last. With a store that lasts the life goes on however a process ends, and what
is forgotten is the topics that were not kept. Not here: which events a subscriber reads (readers.py), and old spokes,
which say their positions and are told heads (topics.py).
"""

from __future__ import annotations

import logging
from collections.abc import Mapping, Sequence
from random import Random
from typing import Any, Final, NamedTuple

from broker.runtime.clock import Clock
from broker.hub.cluster.inherited import InheritedHistory, UnknownHistory
from broker.hub.store.kept import Kept
from broker.hub.topics.channel import Channel
from broker.hub.topics.fan_out import FanOut
from broker.hub.topics.readers import Readers
from broker.keys import HubState
from broker.protocol.chunks import MORE, chunks
from broker.protocol.codec import encode
from broker.protocol.groups.name import KIND as GROUP_RECORDS
from broker.protocol.topics.keeping import keeps_all
from broker.protocol.topics.patterns import Subscriptions
from broker.protocol.topics.positions import MARKS, Beginning, RingSince
from broker.protocol.wire import HUB_TOPICS

__all__ = ["LIFE", "Marks"]

log = logging.getLogger("broker.hub")

EVERY: Final = 1.0
"""Seconds between marks: as much of a stream comes twice after a connection broke."""
SWARM_EVERY: Final = 10
"""Every so many of them go to members of swarms too, with how far each sequence is there: the hub does not see what
they heard."""
MAX_ROWS: Final = 1_000
"""Sequences that members are told of at a time; when more have spoken, they keep the mark that they have."""
MAX_ENDED: Final = 4_096
"""Topics ended for room that are remembered by name; of those beyond it everybody is taken to have missed something."""
LIFE: Final = ("marks", "life")
ENDED: Final = "ended"
"""In the store: one record, and a kind of them."""
LEAP: Final = 2**32
"""From the newest number in the store to the first of a process: more than the one before can have told since."""
MAX_ERAS: Final = 16
"""Sets of keep rules that are remembered; under an older one nothing is taken to have been kept."""
MAX_OWED: Final = 1_000
"""Questions of one peer that wait until it has read everything. An older one is not asked any more."""


class Start(NamedTuple):
    """Where a subscriber goes on in one topic: by the ring's own rules for ``since``, and, if ``after`` is given, where
    it knew everything before that place of the ring. ``fed``: it is sent what came then, else it asks for it.
    ``after`` stands for a ``mark``, or else is the place of the topic's last event."""

    since: RingSince
    after: int | None = None
    fed: bool = True
    mark: int | None = None

    def beginnings(self, channel: Channel, *, moved: bool = False) -> list[Beginning]:
        if self.after is not None and self.mark is None:
            return channel.from_last()
        return channel.beginnings(self.since, self.after, moved=moved)


class Marks:
    """All marks of a hub. ``most``: bytes of a frame for its subscribers."""

    def __init__(
        self,
        node_id: str,
        fan_out: FanOut,
        readers: Readers,
        subscriptions: Subscriptions,
        kept: Kept,
        most: int,
        clock: Clock,
        chance: Random,
    ) -> None:
        self._node_id, self._most, self._clock = node_id, most, clock
        self._fan_out, self._readers, self._subscriptions = fan_out, readers, subscriptions
        self.life, self._number, self._forgot = chance.randbytes(8).hex(), 1, -1
        self._kept = kept
        self._eras: list[tuple[dict[str, bool], int]] = []
        """Keep rules, the present ones last, each with the mark up to which what it did not keep is forgotten."""
        self._ended: dict[str, int] = {}
        """The last mark before the newest event of topics that were ended for room."""
        self.inherited = InheritedHistory()
        self._evicting: dict[Channel, list[Beginning]] = {}
        """Evicted topics whose deletion is not committed yet, with where their sequences end. A crash would bring their
        events back, so a new subscriber is told that it begins after them."""
        self.owed: dict[int, dict[str, None]] = {}
        """By peer, the tags of what it is told when it has read everything."""
        self._told_at = self._clock.monotonic()
        self._turns = 0
        self._late = False
        """Somebody has an old mark."""

    def restarted(self, last: tuple[str, int] | None) -> None:
        """There was a process before this one. ``last``: its last mark, if it ended in order. The first mark of all, 1,
        is that of a hub to which nothing ever came."""
        if last is None:
            self._number = 2
        else:
            self.life, self._number = last
        self._forgot = self._number - 1 if self._number > 1 else -1

    def restore(self, last: HubState, newest: int, *, alone: bool) -> None:
        """The same with a store that lasts, whose events go up to the mark ``newest``. Not ``alone``: other hubs have
        taken events meanwhile."""
        kind, key = LIFE
        record, rules = self._kept.records(kind).get(key), self._kept.rules
        self._ended = dict(sorted(self._kept.records(ENDED).items(), key=lambda one: one[1]))
        self._number = max(newest, record["number"] if record else 0) + LEAP
        self._eras = [(rules, -1)]
        if record and (last.port is None or last.life == record["life"]):
            self.life, forgot = record["life"], (last.mark[1] if last.mark else self._number) - 1
            self._forgot = record["forgot"] if alone else max(forgot, record["forgot"])
            eras = [*record["eras"][:-1], (record["eras"][-1][0], forgot)]
            self._eras = [*((of, mark) for of, mark in eras if of != rules), (rules, forgot)]
            if len(self._eras) > MAX_ERAS:
                self._forgot = max(self._forgot, self._eras.pop(0)[1])
        else:
            if newest or last.port is not None:
                self._forgot = self._number - 1
            self._report_loss(last, has_life=bool(record), has_events=bool(newest))
        self._save()

    def _report_loss(self, last: HubState, *, has_life: bool, has_events: bool) -> None:
        """Record a loss if a store that does not continue the hub's last run lacks something; a first store does not.
        The record is committed together with the new incarnation id, so no restart can forget it."""
        has_groups = bool(self._kept.records(GROUP_RECORDS))
        if not has_life and (has_events or has_groups):
            cause = "was restored from a backup"
        elif not has_life and last.life:
            cause = "is empty, although the hub has had one before"
        elif has_life and (last.life or has_groups):
            cause = "is not the one that the hub last ran with"
        else:
            return
        log.error("the store %s: acknowledged events may be missing, and earlier history is `unknown`", cause)
        self._kept.doubt(max(self._kept.now(), self._kept.loss + 0.001))

    def _save(self) -> None:
        forgot = max(self._forgot, 0) if self.inherited.unknown else self._forgot
        self._kept.put(*LIFE, {"life": self.life, "number": self._number, "forgot": forgot, "eras": self._eras})

    def unknown_history(self) -> UnknownHistory:
        """Return the topics of which this hub itself may have forgotten or lost events."""
        crowded = [topic for topic, one in self._fan_out.channels.items() if one.ring.authors.forgot >= 0]
        return UnknownHistory(
            all=self._forgot >= 0,
            rules=[rules for rules, forgot in self._eras if forgot >= 0 and not all(rules.values())],
            topics=[topic for topic in (*self._ended, *crowded) if not topic.startswith(HUB_TOPICS)],
        )

    def inherit(self, unknown: UnknownHistory) -> bool:
        """Take over another hub's unknown history. Return whether any of it is new."""
        if (is_new := self.inherited.add(unknown)) and self._kept.lasting:
            self._save()
        return is_new

    # -- numbers

    @property
    def number(self) -> int:
        """The newest that anybody may have been told."""
        return self._number

    def now(self) -> int:
        """The mark of this moment. What has not been fanned out yet comes after it."""
        moved = self._fan_out.moved
        if moved:
            self._number += 1
            for channel in moved:
                channel.ring.mark(self._number)
            moved.clear()
        return self._number

    def ended(self, channel: Channel) -> None:
        """A topic is ended for room; maybe once more, and with nothing new in it."""
        self.now()
        self._forget(channel.topic, channel.ring.spoke - 1)
        if channel.kept:
            self._evicting[channel] = channel.beginnings(None)
            self._kept.when_stored(lambda: self._evicting.pop(channel, None))

    def missed(self, topic: str) -> None:
        """Another hub had events of it that this one will never know."""
        self._number = self.now() + 1
        self._forget(topic, self._number - 1)

    def missed_any(self) -> None:
        """The same may be so of any topic. Who is subscribed hears that at once."""
        self._forgot = self.now()
        self._number += 1
        self._save()
        for peer in list(self._readers.marked):
            self._readers.tell_ahead(peer, [encode("topic.begin", {"gap": "forgot"})])

    def _forget(self, name: str, mark: int) -> None:
        self._ended[name] = max(self._ended.pop(name, -1), mark)
        changed = [name]
        if len(self._ended) > MAX_ENDED:
            changed.append(next(iter(self._ended)))
            self._forgot = max(self._forgot, self._ended.pop(changed[-1]))
        if self._kept.lasting:
            self._save()
            for topic in changed:
                self._kept.put(ENDED, topic, self._ended.get(topic))

    def known(self, since: Any) -> int | None:
        """The mark that a subscriber names, if it is one of ours. 0: it asks for all that ever was."""
        if not isinstance(since, Mapping) or MARKS not in since:
            return 0
        life, number = since[MARKS].get(self._node_id, ("", 0))
        return number if life == self.life and number <= self._number else None

    # -- answers

    def start(self, channel: Channel, since: Any) -> Start:
        """Where a subscriber with this ``since`` goes on."""
        if since == "last":
            there = channel.kept.has_last(self._kept.now()) if channel.kept else channel.ring.next_index > 0
            return Start(None, channel.ring.next_index - 1 if there else None)
        if not isinstance(since, Mapping):
            return Start(since)
        if MARKS not in since:
            return Start(since.get(channel.topic, {}))
        known = self.known(since)
        return Start(since.get(channel.topic), channel.ring.after(known or 0), known is not None, known or 0)

    def answer(
        self,
        peer: int,
        channels: Sequence[Channel],
        since: Any,
        tag: str | None,
        *,
        again: bool,
        patterns: Sequence[str],
        refused: bool,
    ) -> None:
        """Tells a subscriber where it begins in each sequence. ``again``: it knows those that were there at its
        mark."""
        number, known = self.now(), self.known(since)
        marked = self._readers.marked.setdefault(peer, number)
        rows: list[list[Any]] = []
        for channel in channels:
            starts = self.start(channel, since).beginnings(channel, moved=again)
            rows += [[channel.topic, *one] for one in self._readers.rows_for(channel, peer, starts)]
        for channel, ends in self._evicting.items() if since is None else ():
            if peer in self._subscriptions.match(channel.topic):
                rows += [[channel.topic, *one] for one in ends]
        # Who asks about some topics again hears others by gossip, and keeps the mark that it has.
        detail: dict[str, Any] = {"at": rows, "mark": [self.life, marked if again else number]}
        if tag is not None:
            detail["tag"] = tag
        whole = () if since == "last" else channels  # of a last value it does not matter who spoke before
        if refused:  # the complaint takes another lane, and may come later
            detail["gap"] = "refused"
        elif since is not None and (known is None or self._forgot_since(peer, patterns, whole, known)):
            detail["gap"] = "life" if known is None else "forgot"
        elif since is not None and known == 0 and (gap := self.inherited.gap(patterns)):
            detail["gap"] = gap
        self.owe(peer)
        self._fan_out.answers.setdefault(peer, []).extend(
            chunks("topic.begin", detail, self._most, cut=("at",), first=MORE)
        )

    def say(self) -> None:
        """Sends the answers of this batch. Nothing that came after a question may overtake its answer."""
        answers, self._fan_out.answers = self._fan_out.answers, {}
        for peer, frames in answers.items():
            self._readers.tell_ahead(peer, frames)

    def _forgot_since(self, peer: int, patterns: Sequence[str], channels: Sequence[Channel], mark: int) -> bool:
        """Whether something may have come after this mark that nobody knows of any more."""
        return (
            self._forgot >= mark
            or any(not keeps_all(rules, one) for rules, forgot in self._eras if forgot >= mark for one in patterns)
            or any(one.ring.authors.forgot >= one.ring.after(mark) for one in channels)
            or any(at >= mark and peer in self._subscriptions.match(topic) for topic, at in self._ended.items())
        )

    def owe(self, peer: int, tag: str = "") -> None:
        """It gets a mark when it has read everything; with a ``tag`` that answers its question."""
        owed = self.owed.setdefault(peer, {})
        owed[tag] = None
        if len(owed) > MAX_OWED:
            del owed[next(iter(owed))]

    def pay(self) -> None:
        """Tells those who have read everything, with the mark that they have: of what came by gossip since then the hub
        does not know whether they heard it."""
        behind = self._readers.behind
        for peer in [peer for peer in self.owed if peer not in behind]:
            owed, number = self.owed[peer], self._readers.marked.get(peer, self._number)
            self._late = self._late or number < self._number
            mark = [self.life, number]
            details = [{"mark": mark, "tag": tag} if tag else {"mark": mark} for tag in owed]
            if self._readers.tell(peer, [encode("topic.begin", detail) for detail in details]):
                del self.owed[peer]

    # -- time

    def due(self) -> float | None:
        return self._told_at + EVERY if self._fan_out.moved or self._late else None

    def tick(self, now: float) -> None:
        """Everybody who has nothing left to read gets a mark, members of swarms in some turns."""
        if (self._fan_out.moved or self._late) and now >= self._told_at + EVERY:
            self._turns += 1
            self.tell(swarms=self._turns % SWARM_EVERY == 0)
            self._told_at = now

    def tell(self, *, swarms: bool) -> tuple[str, int]:
        """The same at once. Returns the mark."""
        in_swarms = [channel for channel in self._fan_out.channels.values() if channel.by_gossip]
        number, left_out, marked = self.now(), set(self._readers.behind), self._readers.marked
        for channel in in_swarms:
            members = [peer for peer in channel.by_gossip if peer in marked and peer not in left_out]
            after = channel.ring.after(min((marked[peer] for peer in members), default=number))
            rows = channel.beginnings(None, after, moved=True) if swarms else []
            if not swarms or len(rows) > MAX_ROWS:
                left_out.update(members)
            elif rows:
                self._readers.tell_of(channel, members, rows)
        frame = encode("topic.begin", {"mark": [self.life, number]})
        for peer in marked:
            if peer not in left_out and self._readers.tell(peer, [frame]):
                marked[peer] = number
        self._late = any(one < number for one in marked.values())
        return self.life, number

    def last(self) -> tuple[str, int]:
        """What the next process is to go on from."""
        return self.life, self.now()

    def gone(self, peer: int) -> None:
        self.owed.pop(peer, None)
        self._fan_out.answers.pop(peer, None)
