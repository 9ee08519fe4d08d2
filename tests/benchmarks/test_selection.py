"""Names on the command line select rows and systems."""

import pytest

from benchmarks.ordinary.rows import make_rows
from benchmarks.selection import check_systems, select, systems_of
from benchmarks.tuned.rows import native_rows


def test_a_group_stands_for_its_rows():
    assert select(["calls", "direct", "fanout"], make_rows([8], [10])) == {"routed8", "call8", "fanout10"}


def test_a_row_runs_only_the_systems_that_apply_to_it():
    rows = make_rows() | dict(native_rows([10], 1))
    names = ["ours", "threaded", "nats", "websocket"]
    check_systems(names)
    assert systems_of(rows["one"], names) == ["ours", "nats", "websocket"]
    assert systems_of(rows["native10"], names) == ["ours", "threaded"]


def test_a_misspelt_name_is_refused():
    with pytest.raises(ValueError, match="unknown benchmark 'cals'"):
        select(["cals"], make_rows())
    with pytest.raises(ValueError, match="unknown system 'our'"):
        check_systems(["our"])
