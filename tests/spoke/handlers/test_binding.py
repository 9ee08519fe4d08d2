"""An event handler's parameters receive the Event or its payload, as their annotations say."""

import asyncio
import functools
from dataclasses import dataclass
from typing import TYPE_CHECKING, Annotated, Optional
from unittest.mock import AsyncMock, Mock

import pytest
from pydantic import BaseModel

from broker import Call, Event, Spoke
from broker.testing import in_memory
from tests.groups.rig import idle, publish, stage
from tests.rig import FAST, take, until
from tests.spoke.handlers.rig import collect_errors, started

if TYPE_CHECKING:
    from decimal import Decimal

    import broker


class Order(BaseModel):
    id: int


@dataclass
class Refund:
    amount: int


DEFAULT = Refund(0)


def passing_through(function):
    @functools.wraps(function)
    async def wrapper(*args, **named):
        return await function(*args, **named)

    return wrapper


def converting(function):
    """Convert the payload in a decorator."""

    @functools.wraps(function)
    async def wrapper(order):
        return await function(order.read(Order))

    return wrapper


def parsing(function):
    @functools.wraps(function)
    async def wrapper(*args, **named):
        return await function(Order(**args[0].detail), **named)

    return wrapper


def prepending(function):
    @functools.wraps(function)
    async def wrapper(*args):
        return await function(DEFAULT, *args)

    return wrapper


def injecting(function):
    @functools.wraps(function)
    async def wrapper(*args):
        return await function(*args, refund=DEFAULT)

    return wrapper


async def test_each_parameter_gets_what_it_declares():
    app, got, expected = Spoke(), {}, {}

    def expect(*kinds):
        def declare(function):
            expected[getattr(function, "func", function).__name__] = kinds
            app.on("orders")(function)

        return declare

    def note(name, *values):
        got[name] = tuple(type(value) for value in values)

    @expect(Order)
    async def model(order: Order):
        note("model", order)

    @expect(Refund, Event)
    def plain(refund: Refund, event: Event):
        note("plain", refund, event)

    @expect(Event, Order)
    async def strings(event: "Event", *, order: "Optional[Order]"):  # noqa: UP045
        note("strings", event, order)

    @expect(Order, int, Event)
    async def wrapped(order: Annotated[Order | Refund, "x"], n=1, event: Annotated[Event | None, "x"] = None):
        note("wrapped", order, n, event)

    @expect(Order, Event)
    async def untyped_second(order: Order, event):
        note("untyped_second", order, event)

    @expect(Event)
    async def other(event: dict):
        note("other", event)

    @expect(Event)
    async def forged(call: Call):
        note("forged", call)

    @expect(Event)
    async def unimported(event: "broker.Event"):
        note("unimported", event)

    @expect(Event, Refund)
    async def with_default(event, refund: Refund = DEFAULT):
        note("with_default", event, refund if refund is DEFAULT else None)

    @expect(Order, Event)
    @passing_through
    async def decorated(order: Order, event: Event):
        note("decorated", order, event)

    @expect(Order)
    @converting
    async def converted(order: Order):
        note("converted", order)

    @expect(Order)
    @passing_through
    @parsing
    async def parsed(order: Order):
        note("parsed", order)

    @expect(Refund, Event)
    @prepending
    async def prepended(refund: Refund, event):
        note("prepended", refund if refund is DEFAULT else None, event)

    @expect(Event, Refund)
    @injecting
    async def injected(event: Event, refund: Refund):
        note("injected", event, refund if refund is DEFAULT else None)

    async def bound(name: str, order: Order, *, refund: Refund):
        note(name, order, refund if refund is DEFAULT else None)

    expect(Order, Refund)(functools.partial(bound, "bound", refund=DEFAULT))

    async with in_memory(app) as client:
        errors = collect_errors(app)
        await app.call("hub.topics")
        await client.publish("orders", {"id": 1, "amount": 2, "request_id": "", "operation": "", "identity": {}})
        await until(lambda: errors or len(got) == len(expected))
    assert (errors, got) == ([], expected)


async def test_a_mock_can_be_a_handler():
    app, mocks = Spoke(), (AsyncMock(), Mock())
    for mock in mocks:
        app.on("orders")(mock)
    async with in_memory(app) as client:
        await client.publish("orders", 1)
        await client.idle()
    assert [mock.call_args.args[0].detail for mock in mocks] == [1, 1]
    mocks[0].assert_awaited_once()


def test_an_annotation_that_cannot_be_evaluated_is_warned_of(caplog):
    async def handler(order: "Decimal"): ...

    Spoke().on("orders")(handler)
    assert "order gets the Event, because its annotation cannot be evaluated" in caplog.text


def test_a_model_that_cannot_be_supplied_is_warned_of(caplog):
    async def typed(order: Order): ...
    async def either(order: Order | dict): ...

    for function in (passing_through(typed), parsing(typed), either):
        Spoke().on("orders")(function)
    first, second = caplog.messages
    assert "typed is called with the Event, because its decorator" in first
    assert "either: order gets the Event" in second


def test_a_dependency_is_never_filled_from_the_payload(caplog):
    class Depends: ...

    async def optional(event, refund: Refund = Depends()): ...  # noqa: B008
    async def required(order: Order, refund: Annotated[Refund, Depends()]): ...

    Spoke().on("orders")(optional)
    assert "optional: Depends is not supported, so nothing is passed for refund" in caplog.text
    with pytest.raises(TypeError, match="event handler"):
        Spoke().on("orders", group="w")(required)


def test_a_function_that_cannot_handle_events_is_refused():
    def generator(event):
        yield

    for function in (lambda: None, lambda one, two: None, generator, None):
        with pytest.raises(TypeError, match="event handler"):
            Spoke().on("orders")(function)


async def test_an_operation_gets_the_call_when_only_type_checkers_import_it():
    scope = {}
    exec("async def who(ctx: 'Call | None') -> str: return ctx.operation", scope)
    app = Spoke()
    app.operation(scope["who"])
    async with in_memory(app) as client:
        assert await client.call("who") == "who"


async def test_overlapping_patterns_deliver_once():
    app, seen = Spoke(options=FAST), []
    app.on("orders.*", "orders.new", "bills")(lambda event: seen.append((event.group, event.topic)))
    app.on("orders.*", "orders.new", "bills", group="w")(lambda event: seen.append((event.group, event.topic)))
    app.on(pattern="bills")(lambda event: seen.append(("keyword", event.topic)))
    async with stage() as (hub, admin), started(hub, app):
        for topic in ("orders.new", "bills"):
            await publish(admin, [1], topic)
        await idle(hub)
        await until(lambda: len(seen) >= 5)
        assert await app.drain(5) == 0
    both = [(group, topic) for group in (None, "w") for topic in ("orders.new", "bills")]
    assert sorted(seen, key=str) == sorted([*both, ("keyword", "bills")], key=str)


async def test_an_invalid_payload_becomes_a_dead_letter_that_names_the_field(caplog):
    app, seen = Spoke(options=FAST), []

    async def bill(order: Order):
        seen.append(order.id)

    app.on("jobs", group="w")(bill)
    app.on("jobs")(bill)
    async with stage() as (hub, admin), started(hub, app), admin.subscribe("hub.dead.w", since="start") as letters:
        await publish(admin, [{"id": "x"}, {"id": 2}], key="k")
        (letter,) = await take(letters, 1)
        await until(lambda: seen == [2, 2])
        assert letter.detail == {"id": "x"}
        assert letter.meta["dead"]["why"].startswith("InvalidPayload: the payload is not a valid Order: id")
        assert (app.counts()["listener_errors"], app.counts()["group_errors"]) == (1, 3)
    assert "Traceback" not in caplog.text


async def test_handle_takes_typed_plain_and_adapting_functions():
    seen = []

    def plain(order: Order):
        seen.append(order)

    async def process(event, label):
        seen.append(label)

    functions = (plain, lambda event: process(event, "a"))
    async with stage() as (hub, admin):
        for function, result in zip(functions, (Order(id=1), "a"), strict=True):
            seen.clear()
            async with admin.subscribe("jobs", group="w") as events:
                handling = asyncio.create_task(events.handle(function))
                await publish(admin, [{"id": 1}] * 2)
                await idle(hub)
                await events.drain(0)
                await handling
            assert seen == [result] * 2
