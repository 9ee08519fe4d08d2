"""The names of benchmarks that earlier releases documented are still accepted."""

import pytest

from benchmarks.ordinary.rows import make_rows
from benchmarks.selection import describe_retired, select
from benchmarks.tuned.rows import native_rows

ROWS = make_rows() | dict(native_rows([10], 1))


@pytest.mark.parametrize(
    ("name", "replacements"),
    [
        ("cost100", {"native10"}),
        ("store", {"one-paced", "replay"}),
        ("gossip-flat10-native", {"broadcast", "broadcast-paced"}),
        ("console", set()),
    ],
)
def test_a_retired_benchmark_is_replaced_with_a_warning(name, replacements):
    assert select([name, "first"], ROWS) == {"first", *replacements}
    (warning,) = describe_retired([name, "first"])
    assert name in warning


def test_a_misspelt_name_is_refused():
    with pytest.raises(ValueError, match="unknown benchmark 'stores'"):
        select(["stores"], ROWS)
