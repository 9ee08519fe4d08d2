"""Translation of a consumer group's records to another hub's indexes, checked against a model of sets."""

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


def history(store, topic, rng):
    """Write events of three publishers in a random order. Return them by index, and how many of them are removed."""
    events, runs, newest = [], [], dict.fromkeys("abc", 0)
    for author in rng.choices("abc", k=rng.randint(1, 12)):
        runs.append(one := run(len(events), newest[author] + 1, rng.randint(1, 4), topic=topic, author=author))
        events += [(author, seq) for seq in range(one.first, one.last + 1)]
        newest[author] = one.last
    first = rng.choice([0, rng.choice(runs).start])
    removed = dict(events[:first])
    sequences = {(topic, one, EPOCH): SequenceRow(1, n, removed.get(one, 0), 0, 0) for one, n in newest.items() if n}
    forgets = not first and rng.random() < 0.2
    row = TopicRow(first, len(events), forgot=0 if forgets else -1)
    runs = [one for one in runs if one.start >= first]
    store.write(WriteBatch(topics={topic: row}, runs=runs, sequences={} if forgets else sequences))
    return events, first


async def test_each_event_is_settled_as_before_or_open_or_counted_lost(server):
    server.client.config_set("appendonly", "no")
    one, other = (RedisStore(server.url, hub=hub, unsafe=True) for hub in ("old", "new"))
    with closing(one), closing(other):
        async with aclosing(Server(server.url)) as reader:
            for seed in range(200):
                rng, topic = random.Random(seed), f"t{seed}"
                (old, old_first), (new, new_first) = history(one, topic, rng), history(other, topic, rng)
                settled, upto = IndexRanges(), rng.randint(old_first, len(old))
                for index in range(len(old)):
                    if index < upto or rng.random() < 0.3:
                        settled.add(index, index + 1)
                tried = [index for index in range(len(old)) if index not in settled]
                records = {"": "id", "w": {"lost": 1, "losses": []}, f"w {topic}": [5, settled.edges, len(old), 0]}
                records |= {f"w {topic} {index}": old[index] for index in tried}

                histories = History(reader, "old"), History(reader, "new")
                translated = await (translator := ProgressTranslator(6)).translate_records(
                    records, *histories, lambda: asyncio.sleep(0)
                )

                due = {*old, *new} - {event for index, event in enumerate(old) if index in settled}
                here, now = set(new[new_first:]), IndexRanges(translated.pop(f"w {topic}")[1])
                assert {event for index, event in enumerate(new) if index not in now} == due & here, seed
                assert (translated.pop(""), translated.pop("w")["lost"]) == ("id", 1 + len(due - here)), seed
                indexes = {index: new.index(old[index]) for index in tried if old[index] in here}
                assert translated == {f"w {topic} {index}": new[index] for index in indexes.values()}, seed
                report = translator.translate_report(
                    MemberReport("m", 1, done=[(topic, 5, index) for index in indexes])
                )
                assert report.done == [(topic, 6, index) for index in indexes.values()], seed
