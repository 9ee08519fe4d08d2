"""SQLite reads a page of the log without its rows only if none of them needs special treatment."""

import sqlite3
from contextlib import closing
from random import Random

import pytest

from broker.hub.store import BLOCK_OFFSETS, StoredRun
from broker.hub.store.blocks import assign_offsets
from broker.hub.store.sqlite import SqliteStore
from tests.hub.store.contract import ANN, EPOCH, batch_of

TOPICS = {f"t.{number}" for number in range(200)}
END = 3 * BLOCK_OFFSETS


@pytest.fixture
def log(tmp_path):
    """A store with three blocks, in which a row has one event or several, and the topic of each event."""
    rng = Random(1)
    topics = rng.choices(sorted(TOPICS), k=END)
    runs = []
    for topic in sorted(set(topics)):
        numbers = [number for number, own in enumerate(topics) if own == topic]
        frames = [b"\0%d" % number for number in numbers]
        runs.append(
            StoredRun(topic, 0, ANN, EPOCH, 1, len(frames), sum(map(len, frames)), 1, 1.0, 0.0, frames, numbers)
        )
    with closing(SqliteStore(tmp_path / "topics.db")) as store:
        store.load()
        store.write(batch_of(*assign_offsets(runs, 0)[0]))
        yield store, topics


@pytest.mark.parametrize("wanted", [TOPICS, {"t.1", "t.2"}])
def test_a_plain_page_has_the_events_in_the_order_of_the_log(log, wanted):
    store, topics = log
    begin, end = BLOCK_OFFSETS, 2 * BLOCK_OFFSETS
    page = store.read_plain(wanted, begin, END, 1)
    assert page.frames == [b"\0%d" % number for number in range(begin, end) if topics[number] in wanted]
    present = wanted.intersection(topics[begin:end])
    assert page.starts == {topic: topics[:begin].count(topic) for topic in present}
    assert page.ends == {topic: topics[:end].count(topic) for topic in present}
    assert page.end == end


@pytest.mark.parametrize(
    "change",
    [
        "DELETE FROM run",
        "UPDATE run SET expires = 5.0",
        "UPDATE run SET frames = CAST(substr(frames, 1, length(frames) - 1) || 'x' AS BLOB)",
        "UPDATE run SET frames = x''",
        "UPDATE run SET frames = NULL",
        "UPDATE run SET last = last + 1",
        "UPDATE run SET author = '|'",
        "UPDATE run SET events = 'x'",
    ],
)
def test_a_page_with_a_missing_expiring_or_damaged_row_is_not_plain(log, change):
    store, topics = log
    blocks = [set(topics[begin : begin + BLOCK_OFFSETS]) for begin in range(0, END, BLOCK_OFFSETS)]
    assert store.read_plain(TOPICS, 0, END, 1 << 20)
    with closing(sqlite3.connect(store.path)) as db, db:
        db.execute(f"{change} WHERE topic = ? AND offset / {BLOCK_OFFSETS} = 1", (min(set.intersection(*blocks)),))
    assert store.read_plain(TOPICS, 0, END, 1 << 20) is None
