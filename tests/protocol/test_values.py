"""Python values as JSON and back: a value arrives unchanged, or the error gives its path and an alternative."""

from __future__ import annotations

import math
import subprocess
import sys
from dataclasses import dataclass
from datetime import UTC, date, datetime
from decimal import Decimal
from typing import Any

import orjson
import pytest
from hypothesis import given
from pydantic import BaseModel, ConfigDict, Field

from broker.protocol import values
from broker.protocol.codec import encode
from broker.protocol.values import dumps, loads
from broker.runtime.user_types import convert_to
from tests.protocol.rig import json, nested


class Order(BaseModel):
    id: int
    price: Decimal = Field(default=Decimal("1.10"), alias="Price")
    tags: set[str] = set()


@dataclass
class Parcel:
    order: Order
    sent: datetime | None = None


class Strict(BaseModel):
    model_config = ConfigDict(strict=True)
    day: date


@pytest.mark.slow
@given(json)
def test_json_is_written_as_it_is(value: Any) -> None:
    assert orjson.loads(dumps(value)) == loads(dumps(value)) == value


@pytest.mark.parametrize(
    ("value", "says"),
    [
        ({1: 2}, "detail has the key 1, but keys must be strings"),
        ({"a": {3, 4}}, "a is of the type set: it has no order; send a list"),
        ([b"bytes"], r"detail\[0\] is of the type bytes: send a string"),
        ({"input": {"rows": [1, {"sum": 2**64}]}}, r"input\.rows\[1\]\.sum is a whole number over 64 bits: send it as"),
        (-(2**63) - 1, "detail is a whole number over 64 bits"),
        ("\ud800", "detail is not valid Unicode"),
        (object(), "detail is of the type object: send JSON, a pydantic model or a dataclass"),
        (nested(300), "nested deeper than 250 levels"),
        (math.nan, "detail is nan, which JSON cannot represent"),
        ({"a": None, "b": [0.5, math.inf]}, r"b\[1\] is inf"),
        (Parcel(Order(id=2**70)), r"order\.id is a whole number over 64 bits"),
        ({"p": (Order(id=1), -math.inf)}, r"p\[1\] is -inf"),
    ],
)
def test_an_unserializable_value_is_reported_with_its_path(value: Any, says: str) -> None:
    with pytest.raises(ValueError, match=rf"^orders\.created: cannot be sent as JSON: {says}"):
        encode("orders.created", value)


def test_models_and_dataclasses_are_written_and_read_back() -> None:
    parcel = Parcel(Order(id=7, Price=Decimal("2.50"), tags={"new"}), datetime(2026, 1, 2, tzinfo=UTC))
    written = orjson.loads(dumps(parcel))
    assert written["order"] == {"id": 7, "Price": "2.50", "tags": ["new"]}
    assert convert_to(Parcel, written) == parcel
    assert convert_to(list[Order], [{"id": 1, "price": "3"}]) == [Order(id=1, Price=Decimal(3))]


def test_a_strict_type_accepts_its_json_representation() -> None:
    assert convert_to(Strict, {"day": "2026-01-02"}) == Strict(day=date(2026, 1, 2))


def test_a_validation_error_is_described_in_one_line() -> None:
    with pytest.raises(ValueError, match=r"^\{'id': 'x'\} is not a valid Order: id: [^\n]*$"):
        convert_to(Order, {"id": "x"})


@pytest.mark.parametrize("number", [str(2**64), str(-(2**63) - 1), "9" * 300])
def test_a_whole_number_that_would_be_changed_is_not_read(number: str) -> None:
    with pytest.raises(ValueError, match="whole number over 64 bits"):
        loads(f'{{"sums": [{number}]}}')


@pytest.mark.parametrize("text", ['"12345678901234567890123"', "0.12345678901234567890123", str(2**64 - 1)])
def test_other_long_runs_of_digits_are_read(text: str) -> None:
    assert loads(text) == loads(text.encode()) == orjson.loads(text)


def test_a_byte_order_mark_is_skipped() -> None:
    assert loads('{"name": "\u0645"}'.encode("utf-8-sig")) == {"name": "\u0645"}
    with pytest.raises(ValueError, match="over 64 bits"):
        loads(str(2**64).encode("utf-8-sig"))


@pytest.mark.parametrize("encoding", ["utf-16", "utf-16-le", "utf-16-be", "latin-1"])
def test_another_encoding_is_named_as_the_cause(encoding: str) -> None:
    with pytest.raises(ValueError, match="it is not UTF-8 text"):
        loads('{"name": "Zoë"}'.encode(encoding))


def test_json_too_deep_for_a_message_is_not_parsed() -> None:
    assert loads(orjson.dumps(nested(249))) == nested(249)
    with pytest.raises(ValueError, match="nested deeper"):
        loads(orjson.dumps(nested(250)))


class Reading(BaseModel):
    value: float
    note: str | None = None


@dataclass
class Sample:
    value: float


@pytest.mark.parametrize("row", [{"at": datetime(2026, 1, 1, tzinfo=UTC)}, Reading(value=1), Sample(1), Decimal(1)])
def test_a_none_beside_other_types_does_not_start_the_search_for_a_fault(row, monkeypatch):
    """That search builds a path for every value, and costs thirty times the encoding."""
    monkeypatch.setattr(values, "_find_unserializable", lambda _: pytest.fail("searched"))
    assert orjson.loads(dumps({"rows": [row], "next": None}))["next"] is None


@pytest.mark.parametrize("row", [Reading(value=math.nan), Sample(math.inf)])
def test_a_nan_inside_a_model_is_still_found(row):
    with pytest.raises(ValueError, match=r"rows\[0\].value is"):
        dumps({"rows": [row], "at": date(2026, 1, 1)})


@pytest.mark.slow
def test_a_value_too_large_for_a_limited_process_raises_memory_error():
    program = """
import dataclasses, pydantic
from broker.protocol.values import dumps
class Model(pydantic.BaseModel):
    text: str
text = "x" * 100_000_000
cycle = []
cycle += [cycle, cycle]
for value in (text, {"a": [{"b": text}]}, Model(text=text), dataclasses.make_dataclass("D", ["t"])(text),
              ["x" * 10_000] * 100_000, cycle, ["x" * 1_000] * 10_000):
    try:
        dumps(value)
        print("encoded")
    except (MemoryError, ValueError) as error:
        print(type(error).__name__)
"""
    command = ["bash", "-c", 'ulimit -d 524288; exec "$0" -c "$1"', sys.executable, program]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.stdout.split() == [*["MemoryError"] * 5, "NotJson", "encoded"], done


@pytest.mark.slow
def test_so_does_one_whose_buffer_would_fit_without_the_value_itself():
    program = "from broker.protocol.values import dumps; dumps('x' * 200_000_000)"
    command = ["bash", "-c", 'ulimit -c 0 -d 2250000; exec "$0" -c "$1"', sys.executable, program]
    assert "MemoryError" in subprocess.run(command, capture_output=True, text=True, check=False).stderr
