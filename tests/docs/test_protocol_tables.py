"""docs/protocol.md says what the code does: its tables against the constants."""

from __future__ import annotations

import re
from importlib import import_module
from pathlib import Path

import pytest

from broker.errors import call_error
from broker.protocol.messages import Schema
from broker.protocol.topics.patterns import is_reserved
from broker.protocol.values import type_adapter
from broker.protocol.wire import ALPN, CloseCode

PROTOCOL = (Path(__file__).parents[2] / "docs" / "protocol.md").read_text(encoding="utf-8")


def test_the_table_of_close_codes_is_the_enum() -> None:
    rows = {int(code): name for code, name in re.findall(r"^\| (\d+) \| ([A-Z0-9_]+) \|", PROTOCOL, re.MULTILINE)}
    assert rows == {code.value: code.name for code in CloseCode}


def test_the_call_codes_are_classes() -> None:
    sentence = PROTOCOL[PROTOCOL.index("Codes: ") : PROTOCOL.index("+ `details")]
    codes = re.findall(r"`([A-Z_]+)`", sentence)
    assert len(codes) == 7
    assert all(call_error(code, "").code == code for code in codes)


def test_reserved_prefixes_are_reserved() -> None:
    for prefix in ("call.", "hub.", "topic.", "__"):
        assert f"`{prefix}`" in PROTOCOL
        assert is_reserved(prefix + "x")
    assert f"`{ALPN}`" in PROTOCOL


def shapes(base=Schema):
    import_module("broker.hub")  # with those of all its parts
    for shape in base.__subclasses__():
        yield from [shape] * hasattr(shape, "TYPE")
        yield from shapes(shape)


def said_of(type):
    """The code in each row about a message. A row without a first cell goes on with the one before."""
    about, before = "", []
    for first, rest in re.findall(r"^\|([^|\n]*)\|(.*)$", PROTOCOL, re.MULTILINE):
        about = first.strip() or about
        before = before * rest.startswith(" the same") + re.findall(r"`([^`]+)`", rest)
        if f"`{type}`" in about:
            yield before
    yield from ([keys] for keys in re.findall(rf"`{re.escape(type)} (\{{[^`.]+)`", PROTOCOL))


@pytest.mark.parametrize("type", sorted({shape.TYPE for shape in shapes()}))
def test_a_message_has_the_keys_of_its_shapes(type):
    keys = {key for one in shapes() if type == one.TYPE for key in type_adapter(one).json_schema()["properties"]}
    rows = list(said_of(type))
    assert keys - set(re.findall(r"\w+", str(rows))) == set(), "not in docs/protocol.md"
    lists = [re.sub(r": \[.*?\]+", "", row[0]) for row in rows if row and "," in row[0]]
    assert set(re.findall(r"\w+", str(lists))) - keys == set(), "in no shape"
