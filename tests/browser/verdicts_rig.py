"""Histories of a subscription, which the tests replay in broker.js."""

import json
from pathlib import Path
from random import Random

from broker.events import Event
from broker.protocol.codec import encode
from broker.protocol.registration import Registration
from broker.protocol.wire import HUB_CAPABILITY
from broker.spoke.component import ConnectedHub
from broker.spoke.topics.manager import SubscriptionManager
from broker.spoke.topics.subscription import Subscription

REPLAY = Path(__file__).with_name("replay.js").read_text()
SEQUENCES = [("t.a", "ann", "1"), ("t.a", "ann", "2"), ("t.b", "bob", "1")]


class History:
    """A fake hub that sends random messages to Python subscriptions and records their verdicts. It is also
    their clock."""

    def __init__(self, seed):
        self.rng = rng = Random(seed)
        self.steps, self.words, self.asked, self.all = [], [], [], []
        self.now = self.answered = self.number = self.incarnation = 0
        self.newest = {key: rng.choice([0, 0, 3]) for key in SEQUENCES[: rng.randint(1, 3)]}
        self.owner = SubscriptionManager(self.hear, self)
        self.up("h")
        self.subscribe()
        faults = [self.skip, self.lose, self.tell, self.reconnect, self.wait, self.subscribe, self.old_event]
        moves = [
            self.event,
            self.answer,
            self.answer,
            self.mark,
            self.repair,
            *rng.sample(faults, rng.randint(1, 7)),
        ]
        for _ in range(40):
            rng.choice(moves)()

    def monotonic(self):
        return self.now

    def call_later(self, *_):
        return self

    def cancel(self):
        pass

    def hear(self, type, detail):
        if type == "__subscribe":
            self.asked.append(json.loads(json.dumps(detail)))

    def did(self, step, what=None):
        self.steps.append([step, what])
        assert all(one.why for one in self.all if one.verdict == "unknown")
        self.words.append([one.verdict for one in self.all])

    def say(self, type, detail):
        self.owner.controls[type](detail)
        self.did("say", {"type": type, "detail": detail})

    def up(self, hub):
        self.answered = len(self.asked)
        self.owner.on_hub_connected(ConnectedHub(hub, Registration(capabilities=(HUB_CAPABILITY,)), 1 << 20))

    def some(self):
        key = self.rng.choice(list(self.newest))
        return key, self.rng.randint(1, self.newest[key] + 1)

    def rows(self):
        pick = self.rng.choice
        return [[*key, pick([1, n // 2 + 1, n + 1]), n] for key, n in self.newest.items() if pick([1, 1, 0])]

    def send(self, key, seq):
        self.newest[key] = max(self.newest[key], seq)
        event = Event(key[0], [*key, seq], {"author": key[1], "epoch": key[2], "seq": seq})
        self.owner.on_event(event, [encode(*event)], 0)
        self.did("say", event._asdict())

    # Random actions.

    def subscribe(self):
        if len(self.all) < 3:
            pattern, since = self.rng.choice(["t.a", "t.*", ">"]), self.rng.choice([None, None, "start", 2])
            one = Subscription(
                (pattern,),
                since=since,
                policy="drop_oldest",
                patience=0,
                bound=1_024,
                owner=self.owner,
                gap_patience={},
            )
            one._stop_at_gap = lambda *_: None
            self.all.append(one)
            self.owner.begin(one)
            self.did("subscribe", {"pattern": pattern, "since": since})

    def answer(self):
        if self.answered < len(self.asked):
            detail = {"at": self.rows(), "mark": [str(self.incarnation), self.number - self.rng.randint(0, 1)]}
            if self.asked[self.answered]["since"] and self.rng.random() < 0.3:
                detail["gap"] = self.rng.choice(["life", "forgot"])
            if self.rng.random() < 0.2:
                detail["more"] = True
            self.owner.controls["topic.begin"]({**detail, "tag": self.asked[self.answered]["tag"]})
            self.did("answer", {**detail, "tag": self.answered})
            self.answered += "more" not in detail

    def event(self):
        key, _ = self.some()
        self.send(key, self.newest[key] + 1)

    def old_event(self):
        self.send(*self.some())

    def skip(self):
        self.newest[self.some()[0]] += self.rng.randint(1, 2)

    def repair(self):
        for one in self.rng.choice(self.all).verdicts:
            for first, last in one.missing[:1]:
                for seq in range(first, last + 1):
                    self.send((one.topic, one.author, one.epoch), seq)

    def lose(self):
        (topic, author, epoch), first = self.some()
        last = first + self.rng.randint(0, 2)
        self.say("topic.lost", {"topic": topic, "author": author, "epoch": epoch, "from": first, "to": last})

    def tell(self):
        self.say("topic.begin", {"at": self.rows(), "asked": self.rng.random() < 0.5})

    def mark(self):
        self.number += 1
        self.say("topic.begin", {"mark": [str(self.incarnation), self.number]})

    def reconnect(self):
        self.owner.on_hub_disconnected()
        self.did("down")
        if self.rng.random() < 0.3:
            self.incarnation, self.number = self.incarnation + 1, 1
        self.up(hub := self.rng.choice(["h", "h", "h", "another"]))
        self.did("up", hub)

    def wait(self):
        """Let time pass without answering any repair request."""
        if self.answered == len(self.asked):
            self.mark()
            for _ in range(8):
                self.now += 15
                for one in self.all:
                    one.wanted(self.now)
            self.did("wait", 120)
