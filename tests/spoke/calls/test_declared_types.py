"""A typed operation sends only the fields that it declares, and a caller sets only the parameters meant as input."""

from collections import deque
from collections.abc import AsyncIterator, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from datetime import date
from enum import Enum, Flag
from pathlib import Path
from types import SimpleNamespace
from typing import Annotated, Any, Generic, Literal, NamedTuple, NotRequired, TypeVar

import pytest
from pydantic import (
    AliasChoices,
    BaseModel,
    ConfigDict,
    Field,
    JsonValue,
    RootModel,
    SerializeAsAny,
    SkipValidation,
    TypeAdapter,
    computed_field,
    field_serializer,
    model_serializer,
    model_validator,
)
from typing_extensions import TypedDict

from broker import Spoke
from broker.errors import ValidationFailed
from broker.spoke import Call
from broker.testing import in_memory

T = TypeVar("T")
PUBLIC = {"name": "sam"}
ROW = {"name": "sam", "hash": "s3cret"}


class User(BaseModel):
    name: str


class StoredUser(User):
    hash: str


class Team(BaseModel):
    size: int
    lead: User


class Page(BaseModel, Generic[T]):
    items: list[T]


@dataclass
class UserRecord:
    name: str


@dataclass
class StoredRecord(UserRecord):
    hash: str


class UserDict(TypedDict):
    name: str
    age: NotRequired[int]


class Pair(NamedTuple):
    size: int
    lead: User


class Cat(BaseModel):
    kind: Literal["cat"]
    name: str


class Vault(BaseModel):
    kind: Literal["vault"]
    name: str
    hash: str


class Login(BaseModel):
    name: str
    hash: str = Field(exclude=True)


class Checked(User):
    @model_validator(mode="before")
    @classmethod
    def never_runs(cls, value):
        raise AssertionError


class Aliased(BaseModel):
    full_name: str = Field(serialization_alias="fullName", validation_alias=AliasChoices("n", "full_name"))

    @computed_field
    def initial(self) -> str:
        return self.full_name[0]


class Open(BaseModel):
    model_config = ConfigDict(extra="allow")
    lead: User


class Custom(BaseModel):
    lead: User

    @field_serializer("lead")
    def link(self, lead):
        return {"href": f"/{lead.name}"}


class Enveloped(User):
    @model_serializer(mode="wrap")
    def envelope(self, write):
        return {"data": write(self)}


class Add(BaseModel):
    op: Literal["add"]
    of: "Add | Negate | User"


class Negate(BaseModel):
    op: Literal["negate"]
    of: "Add | Negate | User"


class Colour(Enum):
    RED = "red"


class Rights(Flag):
    READ, WRITE = 1, 2


def nested(value, depth):
    return nested({"op": "negate", "of": value}, depth - 1) if depth else value


async def returned(declared, result):
    async def get():
        return result

    get.__annotations__["return"] = declared
    app = Spoke("users")
    app.operation("get")(get)
    async with in_memory(app) as client:
        return await client.call("get")


STORED = StoredUser(**ROW)
FILTERED = {
    "dict": (User, ROW, PUBLIC),
    "object": (User, SimpleNamespace(**ROW), PUBLIC),
    "subclass": (User, STORED, PUBLIC),
    "other class": (UserRecord, STORED, PUBLIC),
    "dataclass": (UserRecord, ROW, PUBLIC),
    "TypedDict": (UserDict, StoredRecord(**ROW), PUBLIC),
    "optional": (User | None, ROW, PUBLIC),
    "nested": (Team, {"size": 1, "lead": STORED}, {"size": 1, "lead": PUBLIC}),
    "unvalidated instance": (Team, Team.model_construct(size=1, lead=ROW), {"size": 1, "lead": PUBLIC}),
    "beside an invalid field": (Team, {"size": "many", "lead": ROW}, {"size": "many", "lead": PUBLIC}),
    "beside a missing field": (Team, {"lead": ROW}, {"lead": PUBLIC}),
    "generic": (Page[User], {"items": [ROW]}, {"items": [PUBLIC]}),
    "root model": (RootModel[list[User]], [ROW], [PUBLIC]),
    "list": (list[User], [ROW, STORED, None], [PUBLIC, PUBLIC, None]),
    "tuple for a list": (list[User], (STORED,), [PUBLIC]),
    "sequence": (Sequence[User], [ROW], [PUBLIC]),
    "iterable": (Iterable[User], [STORED], [PUBLIC]),
    "deque": (deque[User], [ROW], [PUBLIC]),
    "tuple": (tuple[int, User], (1, ROW, ROW), [1, PUBLIC, PUBLIC]),
    "long tuple": (tuple[User, ...], [ROW, ROW], [PUBLIC, PUBLIC]),
    "named tuple": (Pair, (1, ROW), [1, PUBLIC]),
    "mapping": (Mapping[str, User], {"a": ROW}, {"a": PUBLIC}),
    "many for one": (User, [ROW], [PUBLIC]),
    "one for many": (list[User], ROW, PUBLIC),
    "union": (int | Team | User, ROW, PUBLIC),
    "union and invalid": (int | Team, {"size": "", "lead": ROW, "x": 1}, {"size": "", "lead": PUBLIC}),
    "union of lists": (list[int] | list[User], [{"name": 1, "hash": "s3cret"}], [{"name": 1}]),
    "union by tag": (Vault | Cat, {"kind": "cat", **ROW}, {"kind": "cat", **PUBLIC}),
    "discriminator": (
        Annotated[Vault | Cat, Field(discriminator="kind")],
        {"kind": "cat", **ROW},
        {"kind": "cat", **PUBLIC},
    ),
    "recursive union": (Negate, nested(ROW, 100), nested(PUBLIC, 100)),
    "excluded field": (Login, ROW, PUBLIC),
    "field serializer": (Custom, {"lead": ROW}, {"lead": PUBLIC}),
    "model serializer": (list[Enveloped], [ROW], [{"data": PUBLIC}]),
    "validator": (Checked, ROW, PUBLIC),
    "SkipValidation": (SkipValidation[User], ROW, PUBLIC),
    "aliases": (list[Aliased], [{"n": "a", "hash": ""}, {"full_name": "b"}], [{"n": "a"}, {"full_name": "b"}]),
    "inside an open model": (Open, {"lead": ROW, "more": 1}, {"lead": PUBLIC, "more": 1}),
}
UNCHANGED = {
    "any": (Any, ROW),
    "dict": (dict[str, Any], ROW),
    "JsonValue": (JsonValue, {"a": [ROW]}),
    "larger member": (User | StoredUser, STORED),
    "dict member": (User | dict[str, str], ROW),
    "alias and computed field": (Aliased, Aliased(n="sam")),
    "extra fields": (Open, Open(lead=User(**PUBLIC), more=ROW)),
    "field serializer": (Custom, Custom(lead=User(**PUBLIC))),
    "model serializer": (Enveloped, Enveloped(**PUBLIC)),
    "dict member beside a serializer": (Custom | dict[str, date], {"a": date(2000, 1, 1), "b": date(2000, 1, 1)}),
    "SerializeAsAny": (SerializeAsAny[User], STORED),
    "optional key": (UserDict, PUBLIC),
    "scalars": (
        tuple[float, date, Path, Colour, Rights, bytes, None],
        (1, date(2000, 1, 1), Path("a"), Colour.RED, Rights.READ | Rights.WRITE, b"a", None),
    ),
    "empty tuple": (tuple[()], ()),
}


@pytest.mark.parametrize(("declared", "result", "sent"), FILTERED.values(), ids=FILTERED)
async def test_undeclared_fields_are_not_sent_or_logged(declared, result, sent, caplog):
    assert await returned(declared, result) == sent
    assert "s3cret" not in caplog.text


@pytest.mark.parametrize(("declared", "result"), UNCHANGED.values(), ids=UNCHANGED)
async def test_a_result_that_matches_is_sent_whole_without_a_warning(declared, result, caplog):
    assert await returned(declared, result) == TypeAdapter(declared).dump_python(result, mode="json", by_alias=True)
    assert caplog.messages == []


@pytest.mark.parametrize(
    ("declared", "result", "logged"),
    [
        (int, None, "the result must be an integer, but is null"),
        (int, "7", "the result must be an integer, but is a string"),
        (None, {"a": 1}, "the result must be null, but is an object"),
        (list[int], [1, "2"], "an item of the result must be an integer"),
        (User, {"name": 1}, "User.name must be a string"),
        (User, {}, "User.name is missing"),
        (Colour, "blue", "must be one of ['red']"),
    ],
)
async def test_another_mismatch_is_logged_and_sent(declared, result, logged, caplog):
    assert await returned(declared, result) == result
    assert logged in caplog.text


async def test_streamed_items_are_filtered_and_each_problem_is_logged_once(caplog):
    app = Spoke("users")

    @app.operation
    async def follow() -> AsyncIterator[User]:
        for _ in range(3):
            yield ROW

    @app.operation
    def listed() -> Iterator[User]:
        yield ROW

    async with in_memory(app) as client:
        assert [item async for item in client.stream("follow")] == [PUBLIC] * 3
        assert await client.call("listed") == [PUBLIC]
    assert [message.split()[0] for message in caplog.messages if "'hash'" in message] == ["follow", "listed"]


@pytest.mark.parametrize("annotation", [Call, Call | None, Annotated[Call, "the caller"]], ids=str)
async def test_a_parameter_annotated_with_call_gets_the_real_call(annotation):
    app = Spoke("users")

    @app.operation
    async def whoami(ctx: annotation) -> str:
        return ctx.identity["id"]

    other = {"request_id": "1", "operation": "whoami", "identity": {"id": "somebody else"}}
    async with in_memory(app) as client:
        assert await client.call("whoami") == client.node_id
        with pytest.raises(ValidationFailed, match="unknown argument 'ctx'"):
            await client.call("whoami", {"ctx": other})


@dataclass(frozen=True)
class Depends:
    """Has the name and the attribute of FastAPI's."""

    dependency: Any = None


async def test_a_caller_cannot_set_a_dependency(caplog):
    app = Spoke("users")

    @app.operation
    async def by_default(n: int, user=Depends(str)) -> list[Any]:
        return [n, type(user).__name__]

    @app.operation
    async def by_annotation(user: Annotated[str, Depends(str)] = "guest") -> str:
        return user

    @app.operation
    async def required(user: Annotated[str, Depends()]) -> str:
        return user

    assert caplog.text.count("Depends is not supported") == 3
    async with in_memory(app) as client:
        assert await client.call("by_default", {"n": 1}) == [1, "Depends"]
        assert await client.call("by_annotation") == "guest"
        for name, input in (("by_default", {"n": 1}), ("by_annotation", {}), ("required", {})):
            with pytest.raises(ValidationFailed, match="unknown argument 'user'"):
                await client.call(name, input | {"user": "root"})
