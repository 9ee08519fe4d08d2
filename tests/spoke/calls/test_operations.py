"""Functions and ids that cannot be operations are refused when they are declared, not later when the spoke connects."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from typing import Any

import pytest

from broker import Spoke
from broker.errors import DeclarationError, OperationNotFound
from broker.protocol.registration import MAX_OPERATIONS
from tests.hub.spokes.rig import message_routes
from tests.rig import FAST, TIMEOUT, a_hub, serving, spokes


async def answer() -> int:
    return 1


@pytest.mark.parametrize("id", ["", "a b", "a.", "ü", "x" * 256, "hub.x"])
def test_an_id_that_hubs_refuse_is_refused_where_it_is_declared(id: str) -> None:
    app = Spoke()
    with pytest.raises(ValueError, match=r"cannot be offered: its id (is|must be)"):
        app.operation(id)(answer)
    with pytest.raises(ValueError, match=r"cannot be offered: its id (is|must be)"):
        app.offer(id, lambda _input, _call: answer())
    assert app.operations == ()


async def test_a_name_that_hubs_refuse_is_refused_before_it_connects() -> None:
    async with a_hub() as hub:
        for name, says in (
            ("x" * 129, "at most 128 characters"),
            ("\x1b[2J", "printed"),
            ("caf\udce9", "lone surrogate"),
        ):
            spoke = Spoke(name)
            with pytest.raises(DeclarationError, match=f"this spoke cannot register with a hub: its name .*{says}"):
                spoke.start(hub.ticket)
            await spoke.close()


async def test_names_may_use_any_printable_characters() -> None:
    names = ("\u0645\u06cc\u200c\u062e\u0648\u0627\u0647\u0645", "\U0001f469\u200d\U0001f4bb", "山田\u3000太郎")
    async with a_hub() as hub, spokes(hub.ticket, *names):
        assert {session.name for session in hub.router.sessions.values()} == set(names)


@pytest.mark.slow
async def test_operations_over_the_limit_are_left_out_and_logged(
    caplog: pytest.LogCaptureFixture,
) -> None:
    app = Spoke("many", options=FAST)
    for number in range(MAX_OPERATIONS + 2):
        app.operation(f"t.{number}")(answer)
    assert [line for line in caplog.messages if f"offer t.{MAX_OPERATIONS} and later" in line] == caplog.messages
    assert app.denied == {f"t.{MAX_OPERATIONS}", f"t.{MAX_OPERATIONS + 1}"}
    async with a_hub() as hub, spokes(hub.ticket, "caller") as (caller,):
        app.start(hub.ticket)
        await app.wait_connected(TIMEOUT)
        await app.call(f"t.{MAX_OPERATIONS - 1}")
        with pytest.raises(OperationNotFound):
            await caller.call(f"t.{MAX_OPERATIONS}")
        await app.close()


async def test_descriptions_are_cut_where_they_do_not_fit_into_a_frame() -> None:
    async with a_hub(limits={"max_frame_bytes": 65_536}) as hub, spokes(hub.ticket, "s") as (spoke,):
        for number in range(32):
            spoke.offer(f"t.{number}", lambda input, _call: input, description="d" * 3_900)
        assert await spoke.call("t.31", 7) == 7


@pytest.mark.slow
async def test_a_thousand_operations_that_a_connected_spoke_adds_are_a_few_messages(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async with a_hub() as hub, spokes(hub.ticket, "many", "caller") as (many, caller):
        told = 0
        receive = hub.router.registrations.on_register

        def counted(session: Any, detail: Any) -> None:
            nonlocal told
            told += 1
            receive(session, detail)

        monkeypatch.setitem(message_routes(hub), "hub.register", (hub.router.registrations, counted))
        for number in range(MAX_OPERATIONS):
            many.offer(f"t.{number}", lambda input, _call: input, quick=True)
            if number % 10 == 0:
                await asyncio.sleep(0)
        assert await many.call(f"t.{MAX_OPERATIONS - 1}", 7) == 7, "what it says next comes after it"
        assert await caller.call("t.0", 7) == 7
        assert 0 < told <= MAX_OPERATIONS / 10
        assert many.counts()["connects"] == 1


async def test_adding_an_operation_that_exceeds_the_hubs_frame_limit_raises() -> None:
    schema = {"type": "object", "title": "s" * 3_900}
    async with a_hub(limits={"max_frame_bytes": 65_536}) as hub, spokes(hub.ticket, "s") as (spoke,):
        for number in range(16):
            spoke.offer(f"t.{number}", lambda input, _call: input, input_schema=schema)
        with pytest.raises(DeclarationError, match=r"described in \d+ bytes, but the frame limit is 65536"):
            spoke.offer("t.more", lambda input, _call: input, input_schema=schema)
        assert await spoke.call("t.15", {}) == {}
        assert "t.more" not in spoke.operations


async def test_a_description_of_any_length_will_do() -> None:
    async def told() -> int:
        return 1

    told.__doc__ = "d" * 5_000
    async with a_hub() as hub, serving(hub.ticket, "s", t__told=told), spokes(hub.ticket, "c") as (caller,):
        assert await caller.call("t.told") == 1


class Database:
    """A type that has no JSON form."""


def hidden(*args: Any, **named: Any) -> None: ...
def of_a_database(db: Database) -> None: ...
def gives_a_database() -> Database: ...  # type: ignore[empty-body]
def of_nobody_knows_what(one: Unknown) -> None: ...  # type: ignore[name-defined]  # noqa: F821


@pytest.mark.parametrize(
    ("function", "says"),
    [
        (hidden, r"hidden: \*args cannot be a key of a JSON object; name each parameter"),
        (of_a_database, "of_a_database: its parameter db is Database, which is not JSON"),
        (gives_a_database, "gives_a_database: it returns Database, which is not JSON"),
        (of_nobody_knows_what, "of_nobody_knows_what: the type Unknown is not known here"),
        (7, "7 cannot be called: an operation must be a function"),
        (dict, "dict has no inspectable signature"),
    ],
    ids=["hidden", "parameter", "return", "unknown", "number", "builtin"],
)
def test_a_function_that_cannot_be_an_operation(function: Any, says: str) -> None:
    with pytest.raises(TypeError, match=says):
        Spoke().operation("t.op")(function)


def test_a_generator_must_be_a_subscription_and_a_subscription_a_generator() -> None:
    async def items() -> AsyncIterator[int]:
        yield 1

    with pytest.raises(TypeError, match="items yields, so its kind must be subscription"):
        Spoke().operation(kind="query")(items)
    with pytest.raises(TypeError, match="answer must be a generator to be a subscription"):
        Spoke().operation(kind="subscription")(answer)
