"""An outbox's queue against a model of a hub that drops events, and acknowledges the highest number that it has."""

from collections import deque
from random import Random

import pytest

from broker.protocol.codec import decode, encode
from broker.protocol.topics import outbox_queue
from broker.protocol.topics.outbox_queue import OutboxQueue, StoredEvent

TOPICS = "abc"


def stored(position, topic, epoch, seq):
    return StoredEvent(position, topic, epoch, seq, encode(topic, position, {"epoch": epoch, "seq": seq}), True)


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
            self.file[position] = stored(position, topic, epoch, seq)
        self.added = dict(self.file)
        self.to_hub = deque()
        self.to_spoke = deque()
        self.denied = set()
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
                self.file[event.position] = stored(event.position, event.topic, epoch + "'", seq)
        for event in self.file.values():
            assert event.position >= self.queue.oldest_open() or event.topic in self.queue.refused
        if self.queue.wants_events:
            positions = range(self.queue.cursor, self.queue.cursor + 8)
            events = [self.file[position] for position in positions if position in self.file]
            self.queue.on_read([event for event in events if event.topic not in self.queue.parked], positions.stop)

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
        if numbers["seq"] > self.newest.get(epoch, 0):
            assert not is_head, "an event was announced before it was acknowledged"
            self.newest[epoch] = numbers["seq"]
            self.log.append(message.detail)
        self.to_spoke.append((self.queue.on_ack, topic, epoch, self.newest.get(epoch, 0)))

    def spoke_reads(self):
        if self.to_spoke:
            handle, *arguments = self.to_spoke.popleft()
            handle(*arguments)

    def reconnect(self):
        self.to_hub.clear()
        self.to_spoke.clear()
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
        for _ in range(100):
            self.send()
            while self.to_hub or self.to_spoke:
                self.hub_reads()
                self.spoke_reads()
            if self.queue.parked:
                self.wait()
        assert not self.file


@pytest.fixture
def models(monkeypatch):
    monkeypatch.setattr(outbox_queue, "WINDOW_EVENTS", 4)
    monkeypatch.setattr(outbox_queue, "MAX_IDLE_TOPICS", 2)
    return (Model(Random(seed)) for seed in range(20))


def test_reconnects_and_resends_keep_the_order_of_the_file(models):
    for model in models:
        model.run(model.reconnect, model.repair, model.queue.on_rewind)
        assert model.log == list(model.added)


def test_stalls_keep_the_order_of_each_topic(models):
    for model in models:
        model.run(model.wait, model.reconnect, model.repair, model.queue.on_rewind)
        topics = {position: event.topic for position, event in model.added.items()}
        assert sorted(model.log, key=topics.get) == sorted(model.added, key=topics.get)


def test_a_permission_that_comes_and_goes_loses_nothing(models):
    for model in models:
        model.run(model.change_access, model.queue.ask_again, model.wait, model.repair)
        assert set(model.log) == set(model.added)
