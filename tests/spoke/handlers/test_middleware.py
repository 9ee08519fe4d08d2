"""Middleware surrounds every kind of handler, and each message has a context of its own."""

import asyncio
from contextvars import ContextVar
from dataclasses import replace

import pytest

from broker import Call, Event, Retry, Spoke
from broker.errors import AccessDenied, ExecutionFailed, ValidationFailed
from broker.testing import in_memory
from tests.groups.rig import idle, publish, stage
from tests.rig import FAST, TIMEOUT, until
from tests.spoke.handlers.rig import collect_errors, started

request: ContextVar[str] = ContextVar("request", default="unset")


async def test_middleware_surrounds_every_kind_of_handler():
    log = []

    def layer(name):
        async def middleware(message, call_next):
            request.set(message.headers["id"])
            log.append(f"{name}>")
            result = await call_next(message)
            log.append(f"<{name}")
            return result

        return middleware

    def work(*_):
        log.append(request.get())
        return 1

    async def inline() -> int:
        return work()

    async def stream():
        yield work()
        yield work()

    def plain_stream():
        yield work()
        yield work()

    async def on_event(event):
        work()

    app = Spoke("app", options=FAST, middleware=[layer("a"), layer("b")])
    app.operation("inline")(inline)
    app.operation("thread")(lambda: work())
    app.operation("quick", quick=True)(lambda: work())
    app.offer("raw", work)
    app.operation("stream")(stream)
    app.operation("plain_stream", kind="subscription")(plain_stream)
    for topic, function, group in [
        ("e1", on_event, None),
        ("e2", work, None),
        ("e3", on_event, "g3"),
        ("e4", work, "g4"),
    ]:
        app.on(topic, group=group)(function)

    def check(*inside):
        assert log == ["a>", "b>", *inside, "<b", "<a"]
        log.clear()

    async with stage() as (hub, admin), started(hub, app):
        for operation in ("inline", "thread", "quick", "raw"):
            assert await admin.call(operation, headers={"id": operation}) == 1
            check(operation)
        for operation in ("stream", "plain_stream"):
            assert [item async for item in admin.stream(operation, headers={"id": operation})] == [1, 1]
            check(operation, operation)
        await admin.direct("app")
        assert await admin.call("inline", headers={"id": "direct"}) == 1
        check("direct")
        async with app.subscribe("e5", group="g5") as events:
            handling = asyncio.create_task(events.handle(work))
            for topic in ("e1", "e2", "e3", "e4", "e5"):
                await admin.publish(topic, headers={"id": topic})
                await until(lambda: "<a" in log)
                check(topic)
        await handling


async def test_middleware_can_refuse_answer_and_replace():
    async def guard(call, call_next):
        match call.headers.get("do"):
            case "refuse":
                raise AccessDenied("no")
            case "answer":
                return "cached"
            case "fail afterwards":
                await call_next(call)
                raise KeyError("late")
        return await call_next(replace(call, identity={"id": "ada"}))

    app = Spoke(middleware=[guard])

    @app.operation
    def who(n: int, ctx: Call) -> str:
        return ctx.identity["id"]

    @app.operation
    async def items():
        yield 1

    async with in_memory(app) as client:
        errors = collect_errors(app)
        assert await client.call("who", {"n": 1}) == "ada"
        assert await client.call("who", headers={"do": "answer"}) == "cached"
        with pytest.raises(AccessDenied):  # before the input is validated
            await client.call("who", headers={"do": "refuse"})
        with pytest.raises(ValidationFailed):
            await client.call("who")
        assert errors == []
        stream = client.stream("items", headers={"do": "fail afterwards"})
        assert await anext(stream) == 1
        with pytest.raises(ExecutionFailed, match="late"):
            await anext(stream)
        assert [type(error) for error in errors] == [KeyError]


async def test_middleware_decides_the_outcome_in_a_group():
    seen = []

    async def middleware(event, call_next):
        if event.tries == 0:
            raise Retry(after=0)
        await call_next(event._replace(detail="changed"))

    app = Spoke(options=FAST, middleware=[middleware])

    @app.on("jobs", group="w")
    async def work(event: Event):
        seen.append((event.detail, event.tries, event.group))
        if event.tries == 1:
            event.retry(0)

    async with stage() as (hub, admin), started(hub, app):
        await publish(admin, [1])
        await idle(hub)
    assert seen == [("changed", 1, "w"), ("changed", 2, "w")]


async def test_a_middleware_that_is_not_one_is_an_error():
    for middleware, text in ((Spoke, "not a class"), ("log", "async function")):
        with pytest.raises(TypeError, match=text):
            Spoke(middleware=[middleware])
    app = Spoke(middleware=[lambda message, call_next: None])
    app.operation("ping")(lambda: 1)
    async with in_memory(app) as client:
        with pytest.raises(ExecutionFailed, match="must be an async function"):
            await client.call("ping")


async def test_each_event_has_its_own_context():
    app, seen = Spoke(), []

    async def read():
        return request.get()

    @app.on("ticks")
    async def tick(event):
        before = request.get()
        token = request.set(event.detail)
        if event.detail != "immediate":
            with pytest.raises(TimeoutError):
                async with asyncio.timeout(0):
                    await asyncio.sleep(TIMEOUT)
            assert await asyncio.create_task(read()) == event.detail
        seen.append((before, request.get()))
        if event.detail == "reset":
            request.reset(token)  # fails in any other context
        if event.detail == "fails":
            raise KeyError

    names = ["immediate", "waits", "reset", "fails", "immediate"]
    async with in_memory(app) as client:
        errors = collect_errors(app)
        await app.call("hub.topics")
        await publish(client, names, "ticks")
        await until(lambda: len(seen) == len(names))
    assert seen == [("unset", name) for name in names]
    assert [(type(error), error.__context__) for error in errors] == [(KeyError, None)]
