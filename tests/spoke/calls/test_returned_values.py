"""A result is filtered and masked however it is annotated and built, and none of its declared fields is lost."""

import sys
import typing
from collections import Counter, OrderedDict, UserDict, defaultdict, deque
from collections.abc import AsyncIterator, Iterable
from dataclasses import dataclass
from datetime import date
from types import MappingProxyType
from typing import Annotated, Any, Generic, TypeVar

import pytest
from pydantic import (
    BaseModel,
    PlainSerializer,
    RootModel,
    Secret,
    SecretStr,
    SerializeAsAny,
)
from typing_extensions import TypedDict

from broker import Spoke
from broker.spoke import Call
from broker.testing import in_memory

PUBLIC = {"name": "sam"}
ROW = {"name": "sam", "hash": "s3cret"}
MASK = "*" * 10


class Base(BaseModel):
    pass


class User(Base):
    name: str


class StoredUser(User):
    hash: str


STORED = StoredUser(**ROW)
U = TypeVar("U", bound=User)
B = TypeVar("B", bound=Base)
M = TypeVar("M", bound=BaseModel)


class Page(BaseModel, Generic[U]):
    items: list[U]
    whole: SerializeAsAny[User] | None = None


class Report(BaseModel):
    page: Page


class Rows(RootModel[list[U]], Generic[U]):
    pass


@dataclass
class Box(Generic[U]):
    item: U


class Loose(BaseModel, Generic[B, M]):
    a: B
    b: M


class Envelope(BaseModel):
    data: BaseModel


class Keyed(TypedDict):
    user: User


class Login(BaseModel):
    token: SecretStr | None = None
    pin: Secret[int] | None = None


class Price(BaseModel):
    cents: Annotated[int, PlainSerializer(lambda cents: cents / 100)]
    day: Annotated[date, PlainSerializer(lambda day: day.strftime("%d.%m."))]
    label: Annotated[str, PlainSerializer(lambda label: f"#{label}")]


class Stream:
    """Is not JSON."""


def serving(function, declared, **options):
    function.__annotations__["return"] = declared
    app = Spoke("users")
    app.operation("get", **options)(function)
    return in_memory(app)


async def returned(declared, result):
    async def get():
        return result

    async with serving(get, declared) as client:
        return await client.call("get")


@pytest.mark.parametrize(
    ("declared", "item", "sent"),
    [
        (User, ROW, PUBLIC),
        (int | User, ROW, PUBLIC),
        (dict[str, User], {"a": ROW}, {"a": PUBLIC}),
        (tuple[int, User], (1, ROW), [1, PUBLIC]),
        (Page[User], {"items": [ROW]}, {"items": [PUBLIC]}),
        (list[User], ROW, PUBLIC),
        (AsyncIterator, ROW, ROW),
        (None, ROW, ROW),
        (Stream, ROW, ROW),
    ],
    ids=str,
)
async def test_a_generator_may_be_annotated_with_the_type_of_its_items(declared, item, sent):
    async def stream():
        yield item

    def listed():
        yield item

    async with serving(stream, declared) as client:
        assert [one async for one in client.stream("get")] == [sent]
    async with serving(listed, declared) as client:
        assert await client.call("get") == [sent]


PAGE = {"items": [PUBLIC], "whole": ROW}
HIDDEN = {
    "bound": (Page, Page(items=[STORED], whole=STORED), PAGE),
    "bound in a field": (Report, Report(page=Page(items=[STORED], whole=STORED)), {"page": PAGE}),
    "bound in a root model": (Rows, Rows([STORED]), [PUBLIC]),
    "bound in a dataclass": (Box, Box(STORED), {"item": PUBLIC}),
    "bound alone": (list[U], [STORED], [PUBLIC]),
    "secrets": (Login, {"token": "s3cret", "pin": 1234}, {"token": MASK, "pin": MASK}),
    "wrapped and absent secrets": (Login, {"token": SecretStr("s3cret"), "pin": None}, {"token": MASK, "pin": None}),
    "secret alone": (SecretStr, "s3cret", MASK),
    "secret in a union": (SecretStr | User, ROW, PUBLIC),
}


@pytest.mark.parametrize(("declared", "result", "sent"), HIDDEN.values(), ids=HIDDEN)
async def test_what_the_type_hides_is_not_sent_or_logged(declared, result, sent, caplog):
    assert await returned(declared, result) == sent
    assert "s3cret" not in caplog.text


async def test_a_dumped_model_is_not_serialized_twice():
    dumped = Price(cents=1250, day=date(2000, 1, 2), label="a").model_dump()
    assert await returned(Price, dumped) == {"cents": 12.5, "day": "02.01.", "label": "#a"}


ORDERED = OrderedDict(PUBLIC)
WHOLE = {
    "OrderedDict": (User, ORDERED, PUBLIC),
    "defaultdict": (User | None, defaultdict(str, PUBLIC), PUBLIC),
    "UserDict": (User, UserDict(PUBLIC), PUBLIC),
    "mapping proxy": (User, MappingProxyType(PUBLIC), PUBLIC),
    "mapping in a list": (list[User], [ORDERED], [PUBLIC]),
    "mapping in a tuple": (tuple[int, User], (1, ORDERED), [1, PUBLIC]),
    "mapping in a deque": (deque[User], deque([ORDERED]), [PUBLIC]),
    "mapping in an iterator": (Iterable[User], iter([ORDERED]), [PUBLIC]),
    "mapping in a TypedDict": (Keyed, {"user": ORDERED}, {"user": PUBLIC}),
    "serializer of a mapping": (
        Annotated[dict[str, int], PlainSerializer(lambda counts: counts.total())],
        Counter("aab"),
        3,
    ),
    "serializer of a sequence": (
        Annotated[list[User], PlainSerializer(lambda rows: rows.maxlen)],
        deque([STORED], 5),
        5,
    ),
    "BaseModel": (BaseModel, STORED, ROW),
    "BaseModel in a list": (list[BaseModel], [STORED, ROW], [ROW, ROW]),
    "BaseModel beside a model": (tuple[BaseModel, BaseModel | None, User], (STORED,) * 3, [ROW, ROW, PUBLIC]),
    "bounds without fields": (Loose, Loose(a=STORED, b=STORED), {"a": ROW, "b": ROW}),
}


@pytest.mark.parametrize(("declared", "result", "sent"), WHOLE.values(), ids=WHOLE)
async def test_no_declared_field_is_lost(declared, result, sent, caplog):
    assert await returned(declared, result) == sent
    assert caplog.messages == []


async def test_a_bare_base_model_in_a_field_is_logged(caplog):
    assert await returned(Envelope, Envelope(data=STORED)) == {"data": {}}
    assert "Envelope.data is a bare BaseModel" in caplog.text


async def test_a_typed_dict_from_typing_works_or_the_error_names_the_one_that_does():
    declared = list[typing.TypedDict("Row", {"name": str})]
    if sys.version_info >= (3, 12):
        assert await returned(declared, [ROW]) == [PUBLIC]
    else:
        with pytest.raises(TypeError, match=r"use typing_extensions\.TypedDict"):
            await returned(declared, [ROW])


@pytest.mark.parametrize(("annotation", "warns"), [(str, True), (User, True), (Call | None, False), (Any, False)])
async def test_a_parameter_named_call_gets_the_call_and_another_annotation_is_logged(annotation, warns, caplog):
    async def get(call: annotation):
        return isinstance(call, Call)

    async with serving(get, bool) as client:
        assert await client.call("get")
    assert ("the parameter named call receives the Call" in caplog.text) == warns
