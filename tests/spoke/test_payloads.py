"""The conversion rules of docs/reference/payloads.md, and the errors that name a field which cannot be sent."""

from __future__ import annotations

from dataclasses import dataclass
from datetime import date, timedelta
from decimal import Decimal
from typing import Any

import pytest
from pydantic import BaseModel, ConfigDict, Field, SecretBytes, SecretStr, model_serializer

from broker import Spoke
from broker.errors import ExecutionFailed, NotJson
from broker.testing import in_memory

PNG = b"\x89PNG\xff"


class Upload(BaseModel):
    picture: bytes


class Encoded(BaseModel):
    model_config = ConfigDict(ser_json_bytes="base64", val_json_bytes="base64")
    picture: bytes


class Box(BaseModel):
    hidden: Any = Field(default=PNG, exclude=True)
    content: Any = Field(serialization_alias="Content")


class Broken(BaseModel):
    name: str = ""

    @model_serializer
    def write(self) -> str:
        raise RuntimeError("no database")


@dataclass
class Row:
    _id: int
    content: Any


def echo():
    app = Spoke()
    app.offer("echo", lambda input, call: input, quick=True)
    return app


async def test_values_are_converted_as_documented():
    rules = [
        ((1, 2), [1, 2]),
        ([date(2020, 1, 2), timedelta(1), Decimal("1.10")], ["2020-01-02", "P1D", "1.10"]),
        ([SecretStr("key"), SecretBytes(b"key")], ["**********"] * 2),
        (Row(1, 2), {"content": 2}),
        (Box(content=Row(1, 2)), {"Content": {"_id": 1, "content": 2}}),
        (Box(content={1: {2}}), {"Content": {"1": [2]}}),
        (Upload(picture=b"text"), {"picture": "text"}),
    ]
    async with in_memory(echo()) as client:
        assert [await client.call("echo", value) for value, _ in rules] == [sent for _, sent in rules]
        assert await client.call("echo", Encoded(picture=PNG), result=Encoded) == Encoded(picture=PNG)


@pytest.mark.parametrize(
    ("value", "message"),
    [
        (Upload(picture=PNG), r": picture has bytes .* base64 .*ser_json_bytes"),
        ({"box": Box(content=[Encoded(picture=PNG), Upload(picture=PNG)])}, r": box\.content\[1\]\.picture has bytes"),
        (Box(content={"file": object()}), r": content\.file is of the type object"),
        (Row(1, b"text"), r": content is of the type bytes: .*base64"),
        (Row(1, [{1}]), r": content\[0\] is of the type set"),
        (Broken(), "Broken, which pydantic cannot serialize: .*no database"),
    ],
)
async def test_the_error_names_the_field(value, message):
    async with in_memory() as client:
        with pytest.raises(NotJson, match=message):
            await client.publish("files", value)


async def test_the_error_names_the_field_of_a_result():
    app = Spoke()

    @app.operation
    async def download() -> list[Upload]:
        return [Upload(picture=PNG)]

    async with in_memory(app) as client:
        with pytest.raises(ExecutionFailed, match=r"result\[0\]\.picture has bytes"):
            await client.call("download")
