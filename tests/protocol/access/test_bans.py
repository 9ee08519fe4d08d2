"""The replicated ban list: merging gives the same result in any order, by any route and with any repetition."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from broker.protocol.access.bans import MAX_VERSION, banned, merge, parse_versions, set_banned, trimmed

IDS = st.sampled_from("abcdef")
BANS = st.dictionaries(IDS, st.integers(1, 9))
DECISIONS = st.lists(st.tuples(st.integers(0, 2), IDS, st.booleans()), max_size=40)
MANY = 1_000


@given(BANS, BANS, BANS)
def test_merge_is_commutative_associative_and_idempotent(
    a: dict[str, int], b: dict[str, int], c: dict[str, int]
) -> None:
    assert merge(a, b, MANY) == merge(b, a, MANY)
    assert merge(merge(a, b, MANY), c, MANY) == merge(a, merge(b, c, MANY), MANY)
    assert merge(a, a, MANY) == a


@given(BANS, IDS, st.booleans())
def test_set_banned_takes_effect_and_wins_over_the_previous_state(bans: dict[str, int], one: str, ban: bool) -> None:
    after = set_banned(bans, one, ban)
    assert (one in banned(after)) is ban
    assert merge(bans, after, MANY) == after
    assert set_banned(after, one, ban) == after


@given(DECISIONS)
def test_hubs_that_share_every_change_agree_on_the_last_one(
    decisions: list[tuple[int, str, bool]],
) -> None:
    hubs: list[dict[str, int]] = [{}, {}, {}]
    last: dict[str, bool] = {}
    for hub, one, ban in decisions:
        hubs[hub] = set_banned(hubs[hub], one, ban)
        last[one] = ban
        hubs = [merge(known, hubs[hub], MANY) for known in hubs]
    assert all(banned(known) == {one for one, ban in last.items() if ban} for known in hubs)


def test_a_stale_hub_does_not_restore_a_lifted_ban() -> None:
    heard_both, heard_one = set_banned(set_banned({}, "a", True), "a", False), set_banned({}, "a", True)
    assert not banned(merge(heard_both, heard_one, MANY))
    assert not banned(merge(heard_one, heard_both, MANY))


@pytest.mark.parametrize("known", [[], {"a": 0}, {"a": "1"}, {"a": True}, {"a": MAX_VERSION}])
def test_malformed_versions_are_refused(known: object) -> None:
    with pytest.raises(ValueError, match="whole numbers"):
        parse_versions(known)


def test_the_ban_list_is_bounded() -> None:
    with pytest.raises(ValueError, match="more than 2"):
        merge({"a": 1, "b": 1}, {"c": 1}, 2)
    assert trimmed({"a": 2, "b": 1, "c": 4, "d": 2}, 2) == {"b": 1, "c": 4, "d": 2}
