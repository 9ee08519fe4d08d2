"""broker.js gives the same verdicts as a Python spoke after each message of randomly generated histories.

The simulator checks that the Python verdicts are correct.
"""

import json
import os
from collections import Counter

from tests.browser.pages import IN_A_BROWSER
from tests.browser.verdicts_rig import REPLAY, History

pytestmark = IN_A_BROWSER

SEEDS = int(os.environ.get("SEEDS", 1_000))


def by_sequence(details):
    """The random hub has no order between sequences."""
    return sorted(details, key=lambda detail: detail[:3])


async def test_verdicts_events_and_watermarks_match_python(page, site):
    histories = [History(seed) for seed in range(SEEDS)]
    await page.goto(f"{site}/app")
    results = json.loads(await page.evaluate(REPLAY, json.dumps([one.steps for one in histories])))
    for seed, (history, result) in enumerate(zip(histories, results, strict=True)):
        for at, words in enumerate(history.words):
            assert result["words"][at] == words, "\n".join(map(str, [seed, *history.steps[: at + 1]]))
        assert result["asked"] == [[one["since"], one["again"]] for one in history.asked], seed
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
    begin = [["down"], ["up", "slow"], ["answer", {"tag": 1, "mark": ["l", 1], "at": []}]]
    verdicts = await verdicts_after(page, site, [["t", "ann", "1", 1, 0]], *begin, *steps)
    assert verdicts[-3:] == ["pending", "pending", "lost([1, 1])"]
