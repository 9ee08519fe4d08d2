"""The random draws of the realistic benchmark: what they cover, and how they are judged."""

import math

import pytest

from benchmarks import realistic
from benchmarks.realistic_draws import KINDS, LARGE_BURST, TURNS, draw, kind_of
from benchmarks.realistic_limits import Trial, check_harm, is_miss, needs_another_seed, stream_call_needed
from benchmarks.realistic_rows import ROWS
from benchmarks.thousand.calls import Call, Outage, choose_tills, summarise_calls
from benchmarks.thousand.lines import Line, churn

SEEDS = range(40 * len(TURNS))
STREAM = {"failed_calls": 0, "slowest_call": 0.25, "trickle_mb_a_day": 50, "feed_upload_kbit": 10}


def rows_of(kind):
    return [draw(seed).row for seed in SEEDS if kind_of(seed) == kind]


def trial(**figures):
    return Trial({}, {}, -1, checks=check_harm(STREAM | figures, STREAM))


GOOD, SLOW, FAILED = trial(), trial(slowest_call=2), trial(failed_calls=1)


@pytest.mark.parametrize("first", [0, 7, 123_456])
def test_any_fifteen_consecutive_seeds_cover_every_kind(first):
    assert {kind_of(seed) for seed in range(first, first + 15)} == {*KINDS}


def test_every_draw_is_repeatable_and_has_calls_and_a_line_for_each_device():
    for seed in SEEDS:
        row = draw(seed).row
        assert row == draw(seed).row
        assert row.has_calls
        assert sum(line.devices for line in row.draw_lines(seed)) == row.devices
        assert row.draw_lines(seed) != row.draw_lines(seed + 1)
        assert not (row.has_relay and (row.has_outages or row.churn or row.earlier_outages))


@pytest.mark.parametrize(("kind", "has_relay"), [("slow-shops", False), ("slow-shops-relay", True)])
def test_slow_shops_span_their_ranges_alone_and_among_other_devices(kind, has_relay):
    rows = rows_of(kind)
    lines = [group.line for row in rows for group in row.groups]
    assert {row.has_relay for row in rows} == {has_relay}
    assert {line.devices for line in lines} == {*range(2, 9)}
    assert {0.256, 1} <= {line.up for line in lines}
    assert max(line.queue for line in lines) == 1_500
    assert {len(row.draw_lines(0)) == len(row.groups) for row in rows} == {True, False}


def test_bursts_go_to_topics_that_are_new_in_use_or_have_had_only_a_trickle():
    histories = {(row.warm_up, bool(row.trickle)) for row in rows_of("large-burst")}
    assert histories == {(False, False), (True, False), (False, True)}


def test_many_shops_are_sixty_or_more():
    assert min(len(row.draw_lines(0)) for row in rows_of("many-shops")) >= 60


def test_a_feed_fits_the_uplink_of_its_hub():
    shares = [row.feed.rate * row.feed.event_bytes * row.devices * 8 / (row.hub_mbit * 1e6) for row in rows_of("feed")]
    assert 0.25 < min(shares) < 0.4 < 0.6 < max(shares) < 0.7


def test_different_devices_leave_in_the_first_seconds_of_a_burst():
    starts, _, indices = zip(*churn(10, 10, seed=1), strict=True)
    assert [*starts] == sorted(starts)
    assert starts[-1] <= 3
    assert sorted(indices) == [*range(10)]


def test_the_rollout_has_six_slow_shops_among_a_hundred_devices():
    lines = ROWS["rollout"].draw_lines(1)
    assert [line.devices for line in lines if line.up <= 0.5] == [6, 5, 5, 5, 4, 4]
    assert sum(line.devices for line in lines) == 100


def test_tills_are_on_the_slowest_lines_first_and_leave_half_of_the_devices_alone():
    lines = {range(0, 8): Line(50, 10, 10), range(8, 10): Line(10, 1, 10), range(10, 16): Line(10, 1, 10)}
    assert choose_tills(lines) == [10, 8, 0, 11, 9]
    assert choose_tills({range(host, host + 1): Line(10, 1, 10) for host in range(6)}) == [0, 1, 2]


@pytest.mark.parametrize(
    ("call", "counts"),
    [
        pytest.param(Call(1, 89, 99, "Timeout"), True, id="before"),
        pytest.param(Call(1, 95, 105, "Timeout"), False, id="cut off"),
        pytest.param(Call(1, 105, 115, "Timeout"), False, id="recovering"),
        pytest.param(Call(1, 107, 117, "Timeout"), True, id="after"),
        pytest.param(Call(2, 101, 111, "Timeout"), True, id="another device"),
    ],
)
def test_only_an_outage_of_its_own_device_excuses_a_call(call, counts):
    figure = summarise_calls([Call(1, 0, 0.5), call], [Outage(1, 100, 103)])
    assert (figure["failed_calls"], figure["slowest_call"]) == ((1, 10) if counts else (0, 0.5))


@pytest.mark.parametrize(
    ("key", "most", "above", "text"),
    [
        ("failed_calls", 0, 2, "failed calls +2"),
        ("slowest_call", 1, 1.25, "slowest call +0.25 s"),
        ("trickle_mb_a_day", 60, 61, "trickle +1 MB a day"),
        ("feed_upload_kbit", 17, 20, "upload +3 kbit/s"),
    ],
)
def test_a_trial_names_the_limit_that_it_exceeds_and_by_how_much(key, most, above, text):
    assert trial(**{key: most}).exceeded == []
    assert trial(**{key: above}).exceeded == [text]


def test_the_time_is_limited_for_the_median_and_the_ninetieth_percentile():
    stream = {"p50": 10, "p90": 20}
    assert LARGE_BURST.excess({"p50": 13.5, "p90": 25.5}, stream) == 0
    assert LARGE_BURST.excess({"p50": 1, "p90": 26.5}, stream) == 1
    assert LARGE_BURST.excess({"p50": 1, "p90": math.inf}, {"p50": 1, "p90": math.inf}) == math.inf


def test_failed_calls_of_streams_excuse_none_of_the_default():
    assert Trial({}, {}, -1, checks=check_harm({"failed_calls": 1}, {"failed_calls": 9})).exceeded


@pytest.mark.parametrize(("failed", "slowest", "needed"), [(0, 0.4, 0), (0, 2.5, 1), (1, 10, math.inf)])
def test_streams_run_until_a_call_is_slow_enough_to_excuse_the_default(failed, slowest, needed):
    assert stream_call_needed({"failed_calls": failed, "slowest_call": slowest}) == needed


@pytest.mark.parametrize(
    ("trials", "verdict"),
    [
        ([GOOD], "ok"),
        ([SLOW], "again"),
        ([SLOW, GOOD], "again"),
        ([SLOW, GOOD, GOOD], "ok"),
        ([SLOW, SLOW], "miss"),
        ([SLOW, GOOD, SLOW], "miss"),
        ([FAILED], "miss"),
        ([SLOW, GOOD, FAILED], "miss"),
    ],
)
def test_other_seeds_can_outvote_a_slow_call_but_not_a_failed_one(trials, verdict):
    assert (is_miss(trials), needs_another_seed(trials)) == (verdict == "miss", verdict == "again")


def test_a_failed_call_is_a_miss_and_is_shown_beside_those_of_streams(monkeypatch, capsys):
    async def run(row, system, *_):
        return [{"p50": 0.1, "p90": 0.1, "slowest_call": 10, "failed_calls": 1 if system == "ours" else 3}]

    monkeypatch.setattr(realistic, "run", run)
    monkeypatch.setattr(realistic, "check_requirements", lambda: None)
    realistic.main(draws=1, kinds="feed", seed=0)
    (line,) = (line for line in capsys.readouterr().err.splitlines() if line.startswith("| MISS | feed: "))
    assert line.endswith("| failed calls 1 (3); slowest call 10 s (10) | failed calls +1 |")
