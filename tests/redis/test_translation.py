"""A name's records in another hub's order, against a model of sets, on histories in a redis-server."""

import asyncio
import random
from contextlib import aclosing, closing

import pytest

from broker.hub.replication.translation import ProgressTranslator
from broker.hub.store import SequenceRow, TopicRow, WriteBatch
from broker.hub.store.redis import History, RedisStore
from broker.protocol.groups.messages import MemberReport
from broker.protocol.groups.progress import IndexRanges
from broker.redis import Server
from tests.hub.store.contract import EPOCH, run

pytestmark = pytest.mark.system


def history(store, topic, chance):
    """Writes some events of three authors in some order. Returns them by place, and how many are removed."""
    events, runs, newest = [], [], dict.fromkeys("abc", 0)
    for author in chance.choices("abc", k=chance.randint(1, 12)):
        runs.append(one := run(len(events), newest[author] + 1, chance.randint(1, 4), topic=topic, author=author))
        events += [(author, seq) for seq in range(one.first, one.last + 1)]
        newest[author] = one.last
    first = chance.choice([0, chance.choice(runs).place])
    removed = dict(events[:first])
    sequences = {(topic, one, EPOCH): SequenceRow(1, n, removed.get(one, 0), 0, 0) for one, n in newest.items() if n}
    forgets = not first and chance.random() < 0.2
    row = TopicRow(first, len(events), forgot=0 if forgets else -1)
    runs = [one for one in runs if one.place >= first]
    store.write(WriteBatch(topics={topic: row}, runs=runs, sequences={} if forgets else sequences))
    return events, first


async def test_each_event_is_settled_as_before_or_open_or_counted_lost(server):
    server.client.config_set("appendonly", "no")
    one, other = (RedisStore(server.url, hub=hub, unsafe=True) for hub in ("old", "new"))
    with closing(one), closing(other):
        async with aclosing(Server(server.url)) as reader:
            for seed in range(200):
                chance, topic = random.Random(seed), f"t{seed}"
                (old, old_first), (new, new_first) = history(one, topic, chance), history(other, topic, chance)
                settled, upto = IndexRanges(), chance.randint(old_first, len(old))
                for place in range(len(old)):
                    if place < upto or chance.random() < 0.3:
                        settled.add(place, place + 1)
                tried = [place for place in range(len(old)) if place not in settled]
                records = {"": "id", "w": {"lost": 1, "losses": []}, f"w {topic}": [5, settled.edges, len(old), 0]}
                records |= {f"w {topic} {place}": old[place] for place in tried}

                histories = History(reader, "old"), History(reader, "new")
                moved = await (move := ProgressTranslator(6)).translate_records(
                    records, *histories, lambda: asyncio.sleep(0)
                )

                due = {*old, *new} - {event for place, event in enumerate(old) if place in settled}
                here, now = set(new[new_first:]), IndexRanges(moved.pop(f"w {topic}")[1])
                assert {event for place, event in enumerate(new) if place not in now} == due & here, seed
                assert (moved.pop(""), moved.pop("w")["lost"]) == ("id", 1 + len(due - here)), seed
                places = {place: new.index(old[place]) for place in tried if old[place] in here}
                assert moved == {f"w {topic} {place}": new[place] for place in places.values()}, seed
                report = move.translate_report(MemberReport("m", 1, done=[(topic, 5, place) for place in places]))
                assert report.done == [(topic, 6, place) for place in places.values()], seed
