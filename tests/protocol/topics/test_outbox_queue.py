"""An outbox's queue against a model of a hub that drops events, and acknowledges the highest number that it has."""

from collections import deque
from random import Random

import pytest

from broker.protocol.codec import decode, encode
from broker.protocol.topics import outbox_queue
from broker.protocol.topics.outbox_queue import OutboxQueue, StoredEvent

TOPICS = "abc"


def stored(position, topic, epoch, seq, key=None):
    return StoredEvent(position, topic, epoch, seq, encode(topic, position, {"epoch": epoch, "seq": seq}), True, key)


class Model:
    def __init__(self, rng):
        self.rng = rng
        self.queue = OutboxQueue()
        self.now = 0.0
        self.file = {}
        for position in range(60):
            topic = rng.choice(TOPICS)
            epoch = f"{topic}{position // 20}"
            seq = 1 + sum(event.epoch == epoch for event in self.file.values())
            self.file[position] = stored(position, topic, epoch, seq, rng.choice([None] * 9 + ["k", "l"]))
        self.added = dict(self.file)
        self.to_hub = deque()
        self.to_spoke = deque()
        self.denied = set()
        self.full = set()
        self.held = []
        self.newest = {}
        self.log = []

    def send(self):
        self.queue.advance(self.now, 1_000)
        self.to_hub += self.queue.frames
        self.queue.frames.clear()
        while self.queue.acknowledged:
            assert self.file.pop(self.queue.acknowledged.pop()).position in self.log
        while self.queue.broken_epochs:
            epoch = self.queue.broken_epochs.pop()
            for seq, event in enumerate([event for event in self.file.values() if event.epoch == epoch], 1):
                self.file[event.position] = stored(event.position, event.topic, epoch + "'", seq, event.key)
        for event in self.file.values():
            assert event.position >= self.queue.oldest_open() or event.topic in self.queue.refused
        if self.queue.wants_events:
            positions = range(self.queue.cursor, self.queue.cursor + 8)
            events = [self.file[position] for position in positions if position in self.file]
            self.queue.on_read([event for event in events if event.topic not in self.queue.refused], positions.stop)

    def hub_reads(self):
        if not self.to_hub:
            return
        message = decode(self.to_hub.popleft())
        is_head = message.type == "topic.head"
        topic = message.detail["topic"] if is_head else message.type
        numbers = message.detail if is_head else message.meta
        epoch = numbers["epoch"]
        if topic in self.denied:
            self.to_spoke.append((self.queue.on_denied, topic, "denied"))
            return
        if is_head:
            assert numbers["seq"] <= self.newest.get(epoch, 0), "an event was announced before it was acknowledged"
            self.acknowledge(topic, epoch)
        else:
            self.admit(self.added[message.detail]._replace(epoch=epoch, seq=numbers["seq"]))

    def admit(self, event):
        """Store an event, or hold it as a hub does: behind a held one with its topic or its key."""
        is_behind = any(one.topic == event.topic or (event.key and one.key == event.key) for one in self.held)
        if event.topic in self.full or is_behind:
            self.held.append(event)
            self.to_spoke.append((self.queue.on_held, event.topic, "full", self.now))
            return
        if event.seq > self.newest.get(event.epoch, 0):
            self.newest[event.epoch] = event.seq
            self.log.append(event.position)
        self.acknowledge(event.topic, event.epoch)

    def acknowledge(self, topic, epoch):
        self.to_spoke.append((self.queue.on_ack, topic, epoch, self.newest.get(epoch, 0), self.now))

    def change_room(self):
        self.full ^= {self.rng.choice(TOPICS)}
        self.release()

    def release(self):
        held, self.held = self.held, []
        for event in held:
            self.admit(event)

    def spoke_reads(self):
        if self.to_spoke:
            handle, *arguments = self.to_spoke.popleft()
            handle(*arguments)

    def reconnect(self):
        self.to_hub.clear()
        self.to_spoke.clear()
        self.held.clear()
        self.queue.reset()

    def repair(self):
        event = self.rng.choice(self.added)
        deleted = self.queue.on_repair(event.topic, event.epoch, event.seq)
        assert (deleted or 0) <= self.newest.get(event.epoch, 0)

    def wait(self):
        self.now += outbox_queue.RETRY_INTERVAL

    def change_access(self):
        self.denied ^= {self.rng.choice(TOPICS)}

    def run(self, *faults):
        steps = [self.send, self.hub_reads, self.spoke_reads]
        for step in self.rng.choices([*steps * 8, *faults], k=300):
            step()
        self.denied.clear()
        self.full.clear()
        self.release()
        self.settle()
        assert not self.file

    def settle(self):
        for _ in range(100):
            self.send()
            while self.to_hub or self.to_spoke:
                self.hub_reads()
                self.spoke_reads()
            self.wait()


@pytest.fixture
def models(monkeypatch):
    monkeypatch.setattr(outbox_queue, "WINDOW_EVENTS", 4)
    monkeypatch.setattr(outbox_queue, "MAX_IDLE_TOPICS", 2)
    return (Model(Random(seed)) for seed in range(20))


def test_silence_reconnects_and_resends_keep_the_order_of_the_file(models):
    for model in models:
        model.run(model.wait, model.reconnect, model.repair, model.queue.on_rewind)
        assert model.log == list(model.added)


def test_waiting_topics_keep_the_order_of_each_topic_and_of_each_key(models):
    for model in models:
        model.run(model.change_room, model.wait, model.wait, model.reconnect)
        for name in *TOPICS, "k", "l":
            related = [event.position for event in model.added.values() if name in (event.topic, event.key)]
            assert [position for position in model.log if position in related] == related


@pytest.mark.parametrize("full", ["a", "ab"])
def test_all_that_need_not_follow_a_waiting_topic_passes_it(models, full):
    for model in models:
        model.full = set(full)
        model.settle()
        waiting = set(full)
        passing = []
        for event in model.added.values():
            if event.topic in waiting or event.key in waiting:
                waiting |= {event.topic, event.key} - {None}
            else:
                passing.append(event.position)
        assert model.log == passing


def test_a_permission_that_comes_and_goes_loses_nothing(models):
    for model in models:
        model.run(model.change_access, model.queue.ask_again, model.wait, model.repair)
        assert set(model.log) == set(model.added)
