"""broker.js gives the same verdicts as a Python spoke after each message of randomly generated histories.

The simulator checks that the Python verdicts are correct.
"""

import json
import os
from collections import Counter
from pathlib import Path
from random import Random

from broker.events import Event
from broker.protocol.codec import encode
from broker.protocol.registration import Registration
from broker.protocol.wire import BEGIN
from broker.spoke.component import ConnectedHub
from broker.spoke.topics.manager import SubscriptionManager
from broker.spoke.topics.subscription import Subscription
from tests.browser.pages import IN_A_BROWSER

pytestmark = IN_A_BROWSER

SEEDS = int(os.environ.get("SEEDS", 1_000))
REPLAY = Path(__file__).with_name("replay.js").read_text()
SEQUENCES = [("t.a", "ann", "1"), ("t.a", "ann", "2"), ("t.b", "bob", "1")]


def browser_since(request):
    """After a reconnect in the middle of a replay, Python adds its positions to the watermarks, so that the hub goes on
    in order. broker.js requests the rest as repairs."""
    since = request["since"]
    return {"": since[""]} if request["again"] and isinstance(since, dict) and "" in since else since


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
        self.owner.on_hub_connected(ConnectedHub(hub, Registration(capabilities=(BEGIN,)), 1 << 20))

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


def by_sequence(details):
    """There is no order between sequences."""
    return sorted(details, key=lambda detail: detail[:3])


async def test_verdicts_events_and_watermarks_match_python(page, site):
    histories = [History(seed) for seed in range(SEEDS)]
    await page.goto(f"{site}/app")
    results = json.loads(await page.evaluate(REPLAY, json.dumps([one.steps for one in histories])))
    for seed, (history, result) in enumerate(zip(histories, results, strict=True)):
        for at, words in enumerate(history.words):
            assert result["words"][at] == words, "\n".join(map(str, [seed, *history.steps[: at + 1]]))
        assert result["asked"] == [[browser_since(one), one["again"]] for one in history.asked], seed
        for one, read in zip(history.all, result["read"], strict=True):
            one.finish(None)
            assert by_sequence(read) == by_sequence([event.detail async for event in one]), seed
    last = Counter(word.partition("(")[0] for one in histories for word in one.words[-1])
    assert all(last[word] > SEEDS / 20 for word in ("complete", "repaired", "pending", "unknown", "lost")), last


async def verdicts_after(page, site, rows, *steps):
    begin = [["subscribe", {"pattern": "t"}], ["answer", {"tag": 0, "mark": ["l", 1], "at": rows}]]
    await page.goto(f"{site}/app")
    (result,) = json.loads(await page.evaluate(REPLAY, json.dumps([[*begin, *steps]])))
    return [word for (word,) in result["words"][1:]]


async def test_the_verdict_is_unknown_beyond_the_sequence_limit(page, site):
    rows = [["t", str(author), "1", 1, 0] for author in range(65_537)]
    one_more = ["say", {"type": "topic.begin", "detail": {"at": rows[:1]}}]
    assert await verdicts_after(page, site, rows[1:], one_more) == ["complete", "unknown"]


async def test_a_late_start_reported_before_the_subscribe_reply_stays_unknown(page, site):
    late = ["say", {"type": "topic.begin", "detail": {"at": [["t", "ann", "1", 4, 3]], "asked": True}}]
    answer = ["answer", {"tag": 1, "mark": ["l", 1], "at": []}]
    assert (await verdicts_after(page, site, [], ["down"], ["up", "h"], late, late, answer))[-1] == "unknown"


async def test_unknown_history_that_the_hub_reports_unprompted(page, site):
    gap = ["say", {"type": "topic.begin", "detail": {"gap": "forgot"}}]
    assert await verdicts_after(page, site, [], gap) == ["complete", "unknown"]
    gaps = (["say", {"type": "topic.begin", "detail": {"gap": "forgot", "topics": [topic]}}] for topic in "ut")
    assert await verdicts_after(page, site, [], *gaps) == ["complete", "complete", "unknown"]


async def test_a_revoked_subscription_is_unknown(page, site):
    error = {"type": "hub.error", "detail": {"code": "ACCESS_DENIED", "message": "refused", "about": "t"}}
    assert await verdicts_after(page, site, [], ["say", error]) == ["complete", "unknown"]


async def test_a_gap_does_not_age_while_its_repair_may_be_on_the_way(page, site):
    event = {"type": "t", "detail": 2, "meta": {"author": "ann", "epoch": "1", "seq": 2}}
    steps = [["say", event], ["wait", 120], *[["say", {"type": "topic.sync", "detail": {}}], ["wait", 1]] * 31]
    begin = [["down"], ["up", "syncs"], ["answer", {"tag": 1, "mark": ["l", 1], "at": []}]]
    verdicts = await verdicts_after(page, site, [["t", "ann", "1", 1, 0]], *begin, *steps)
    assert verdicts[-3:] == ["pending", "pending", "lost([1, 1])"]
