"""Takes from the histories of other hubs what this one lacks: what came before it, while it was away, or to a hub that
died before it had passed it on. Among running hubs gossip is faster, and this only reads the heads of runs.

So when Redis loses commits, some may have been another hub's alone. A hub that finds that out doubts all before, and
the others take that over too, as they do an operator's acceptance of the loss.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from typing import Any, Final

import orjson

from broker.hub.gossip.swarms import Swarms
from broker.hub.groups.names import ACCEPTED_LOSS
from broker.hub.store import Run
from broker.hub.store.kept import Kept, Listener
from broker.hub.store.redis import HUBS, History
from broker.hub.topics.topics import Topics
from broker.protocol.wire import PRESENCE
from broker.redis.server import Server

__all__ = ["Copier", "stored"]

log = logging.getLogger("broker.hub")

KIND: Final = "copied"
"""Its records: by hub and topic, the last run that was looked at."""
AT_ONCE: Final = 1_048_576
"""Bytes that are copied before this hub's store has to have them."""


class Copier(Listener):
    def __init__(
        self,
        server: Server,
        node_id: str,
        topics: Topics,
        swarms: Swarms,
        most_topics: int,
        on_loss_accepted: Callable[[float], None],
    ) -> None:
        self._on_loss_accepted = on_loss_accepted
        self._server, self._own = server, History(server, node_id)
        self._topics, self._kept, self._swarms, self._most_topics = topics, topics.kept, swarms, most_topics
        self._last: dict[str, list[Any]] = self._kept.records(KIND)
        self._commits: dict[str, tuple[bytes, bytes]] = {}
        """By hub: its life, and the commit up to which all was looked at."""
        self._busy = asyncio.Lock()
        self._seen: dict[str, int] = {}
        """The last commit of each hub, this one too."""
        self._kept.listen(self)

    def went_back(self) -> None:
        if self._swarms.realm.shared:  # a hub alone names all that is missing
            self._doubt(max(self._kept.now(), self._kept.loss + 0.001))

    def _doubt(self, loss: float) -> None:
        if loss > self._kept.loss:
            log.error("%s has lost what it had confirmed: names and earlier history say `unknown`", self._server.name)
            self._kept.doubt(loss)
            self._topics.marks.missed_any()
            self._topics.touch()

    async def catch_up(self) -> None:
        """With all that the others had stored when this was called. Raises RedisFails."""
        async with self._busy:
            hubs = {hub.decode() for hub in await self._server.ask(("SMEMBERS", HUBS))}
            asked = [("HMGET", History(self._server, hub).key("head"), "life", "commit") for hub in hubs]
            heads = dict(zip(hubs, await self._server.ask_all(asked), strict=True)) if hubs else {}
            before, self._seen = self._seen, {hub: int(commit) for hub, (_, commit) in heads.items() if commit}
            # One that is listed and has no head was deleted by hand.
            if any(hub not in hubs or self._seen.get(hub, commit) < commit for hub, commit in before.items()):
                self._commits.clear()
                self._kept.soon()  # a commit finds out whether this hub has to write all again
                self.went_back()
            for hub in sorted(self._seen.keys() - {self._own.hub}):
                await self._hub(History(self._server, hub), *heads[hub])
            for key in [key for key in self._last if key.split()[1] not in self._kept.topics]:
                del self._last[key]
                self._kept.put(KIND, key, None)

    async def _hub(self, other: History, life: bytes, commit: bytes) -> None:
        before = self._commits.get(other.hub, (b"", b""))
        if before == (life, commit):
            return
        accepted = await self._server.ask(("HGET", other.key("records"), orjson.dumps(ACCEPTED_LOSS)))
        self._on_loss_accepted(float(accepted or 0))
        self._doubt(await other.loss())
        since = before[1] if before[0] == life else b"0"
        for name in await self._server.ask(("ZRANGE", other.key("changed"), b"(" + since, "+inf", "BYSCORE")):
            topic, channels = name.decode(), self._topics.channels
            room = topic in channels or len(channels) < self._most_topics  # or each would push out the next
            if topic.startswith(PRESENCE):  # which is each hub's own
                continue
            if room and self._kept.keep_of(topic):
                await self._topic(other, topic)
                self._topics.missing.discard(other.hub, topic)
            elif topic not in self._swarms.by_topic:
                self._topics.missing.add(other.hub, [topic], "not_copied")
        self._commits[other.hub] = life, commit

    async def _topic(self, other: History, topic: str) -> None:
        key, place, end = f"{other.hub} {topic}", 0, await other.end(topic)
        # Without that run its places may have begun anew.
        if (last := self._last.get(key)) and [last] == list(map(_which, await other.read(topic, last[0] - 1, None, 1))):
            place = last[0]
        whole = True
        while place < end and (runs := await other.read(topic, place, None)):
            whole &= sum(run.events for run in runs) == runs[-1].end - place
            if lacking := [run for run in runs if await self._lacks(run)]:
                if not (runs := await other.read(topic, lacking[0].place, AT_ONCE)):
                    break
                now = self._kept.now
                corrections = await other.corrections(now() + max(now.jump, 0))  # either hub's clock may have jumped
                for run in self._kept.checked(runs):
                    whole &= bool(run.frames)
                    if run.frames and await self._lacks(run):
                        self._take(run._replace(at=now.from_date(run.at + corrections.seconds(run.mark))))
            place, self._last[key] = runs[-1].end, _which(runs[-1])
            self._kept.put(KIND, key, self._last[key])
            if lacking:
                await stored(self._kept)
        if not whole or place < end:
            await self._mind_gaps(other, topic, end)

    async def _mind_gaps(self, other: History, topic: str, end: int) -> None:
        """It has lost runs before they were looked at. Where they ended a sequence, no later number shows that."""
        _, sequences = await other.snapshot(topic)
        newest = self._topics.own_channel(topic).ring.newest
        if any(one.place < end and one.newest > newest(*key) for key, one in sequences.items()):
            self._topics.marks.missed(topic)

    async def _lacks(self, run: Run) -> bool:
        if (topic := self._kept.topics.get(run.topic)) is None:
            return True
        newest = topic.ring.newest(run.author, run.epoch)
        if newest or topic.ring.authors.forgot < 0:
            return newest < run.last
        # Its sequence may be forgotten here: then the run is still stored, or older than all that is.
        if await self._own.find(run.topic, run.author, run.epoch, run.last, None):
            return False
        return not (topic.first and any(run.at <= one.at for one in await self._own.read(run.topic, 0, None, 1)))

    def _take(self, run: Run) -> None:
        """With the time at which it first came. What the other hub has not got before it is lost."""
        topics, key = self._topics, (run.author, run.epoch)
        channel = topics.own_channel(run.topic)
        kept, following = self._kept.topics[run.topic], channel.ring.newest(*key) + 1
        kept.take(self._kept.now(), topics.marks.number)
        if (swarm := self._swarms.by_topic.get(run.topic)) is not None:
            swarm.from_gossip(*key, run.first, list(run.frames))
            if following < run.first:
                swarm.lost(key, following, run.first - 1)
        else:
            if following == 1 < run.first:
                topics.begins(channel, *key, 1)
            topics.accept(channel, *key, run.first, run.frames)
        kept.take(run.at, topics.marks.number)
        self._kept.grew(kept)
        topics.touch()


def _which(run: Run) -> list[Any]:
    return [run.end, run.epoch, run.first, run.at]


async def stored(kept: Kept) -> None:
    """Returns when all is that was published and put so far."""
    done = asyncio.Event()
    kept.when_stored(done.set)
    await done.wait()
