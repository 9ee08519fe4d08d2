"""Every kind of callable works as a handler, a blocking one delays nothing else, and mistakes get helpful errors."""

from __future__ import annotations

import asyncio
import contextlib
import functools
import gc
import sqlite3
import subprocess
import sys
import threading
import time
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from typing import Annotated, Any

import orjson
import pytest
from pydantic import BaseModel, Field

from broker import Spoke
from broker.errors import ExecutionFailed, ValidationFailed
from broker.spoke.calls.operations import typed_offer
from broker.spoke.handlers.threads import MAX_THREADS, in_thread
from tests.rig import TIMEOUT, a_hub, serving, spokes, take, until

queue: asyncio.Queue[int] = asyncio.Queue()


class Order(BaseModel):
    id: int
    sku: str = Field(default="a", alias="SKU")


@dataclass
class Receipt:
    order: Order
    total: float = 1.5


def counted(function: Any) -> Any:
    """A typical decorator."""

    @functools.wraps(function)
    def wrapper(*args: Any, **named: Any) -> Any:
        return function(*args, **named)

    return wrapper


def times(n: int, by: int) -> int:
    return n * by


async def later(n: int) -> int:
    await asyncio.sleep(0)
    return n * 2


class Asynchronous:
    async def __call__(self, n: int) -> int:
        return await later(n)


class Plain:
    def __call__(self, n: int) -> int:
        return n * 2

    async def method(self, n: int) -> int:
        return await later(n)

    @staticmethod
    def static(n: int) -> int:
        return n * 2


DOUBLE: dict[str, Any] = {
    "a decorated coroutine function": counted(later),
    "a decorated plain function": counted(Plain.static),
    "a cached function": functools.lru_cache(Plain.static),
    "a partial": functools.partial(times, by=2),
    "a partial of a decorated coroutine function": functools.partial(counted(later)),
    "an object with an async __call__": Asynchronous(),
    "an object with a plain __call__": Plain(),
    "a method": Plain().method,
    "a static method": Plain.static,
    "a plain function that gives a coroutine": lambda n: later(n),
}


@pytest.mark.parametrize("quick", [False, True])
@pytest.mark.parametrize("function", DOUBLE.values(), ids=DOUBLE)
async def test_any_callable_can_be_a_handler(function: Any, quick: bool) -> None:
    app = Spoke("s")
    app.operation("t.typed", quick=quick)(function)
    app.offer("t.plain", lambda input, _call: function(input["n"]), quick=quick)
    async with a_hub() as hub, running(app, hub.ticket), spokes(hub.ticket, "c") as (caller,):
        assert await caller.call("t.typed", {"n": 3}) == 6
        assert await caller.call("t.plain", {"n": 3}) == 6


@contextlib.asynccontextmanager
async def running(app: Spoke, ticket: str) -> AsyncIterator[None]:
    app.start(ticket)
    try:
        await app.wait_connected(TIMEOUT)
        yield
    finally:
        await app.close()


async def test_an_operation_may_do_without_parentheses_and_id() -> None:
    app = Spoke("s")

    @app.operation
    def stock(sku: str) -> str:
        return sku

    @app.operation()
    async def price(sku: str) -> str:
        return sku

    assert app.operations == ("stock", "price")
    assert stock("a") == "a"


def test_callers_cannot_set_arguments_bound_by_a_partial() -> None:
    offer = typed_offer(functools.partial(times, by=2), "t.op")
    assert list(orjson.loads(offer.operation.input_schema)["properties"]) == ["n"]


def handlers() -> int:
    """Return the worker threads of all event loops."""
    gc.collect()
    return sum(thread.name == "broker-handler" for thread in threading.enumerate())


async def test_a_function_that_blocks_holds_up_nothing() -> None:
    gate, busy = threading.Event(), set[int]()

    def blocks(n: int) -> int:
        busy.add(threading.get_ident())
        assert gate.wait(TIMEOUT)
        return n

    async def beside() -> str:
        return "here"

    async with (
        a_hub() as hub,
        serving(hub.ticket, "s", t__blocks=blocks, t__beside=beside) as server,
        spokes(hub.ticket, "c") as (caller,),
    ):
        held = [asyncio.create_task(caller.call("t.blocks", {"n": n})) for n in range(MAX_THREADS + 5)]
        await until(lambda: server.counts()["calls_running"] == len(held))
        assert await caller.call("t.beside") == "here"
        assert len(busy) == MAX_THREADS
        gate.set()
        assert await asyncio.gather(*held) == list(range(len(held)))


async def test_a_cancelled_call_frees_its_thread_when_the_function_returns() -> None:
    gates = [threading.Event() for _ in range(MAX_THREADS)]
    done = []

    def blocks(n: int) -> int:
        if n < MAX_THREADS:
            assert gates[n].wait(TIMEOUT)
        done.append(n)
        return n

    async with a_hub() as hub, serving(hub.ticket, "s", t__blocks=blocks) as server, spokes(hub.ticket, "c") as (c,):
        calls = [asyncio.create_task(c.call("t.blocks", {"n": n})) for n in range(MAX_THREADS + 2)]
        await until(lambda: server.counts()["calls_running"] == len(calls))
        for call in calls[:-1]:
            call.cancel()
        await until(lambda: server.counts()["calls_running"] == 1)
        assert done == []
        gates[0].set()
        assert await calls[-1] == MAX_THREADS + 1
        assert done == [0, MAX_THREADS + 1], "what waited for a thread, and for which nobody waits, is not begun"
        for gate in gates:
            gate.set()


async def test_a_plain_function_runs_in_a_thread_unless_it_is_quick() -> None:
    def names_asyncio() -> int:
        with suppress(asyncio.TimeoutError):
            queue.qsize()
        return threading.get_ident()

    app = Spoke("s")
    app.operation("typed")(names_asyncio)
    app.offer("raw", lambda input, call: (queue, threading.get_ident())[1])
    app.operation("quick", quick=True)(names_asyncio)
    async with a_hub() as hub, running(app, hub.ticket), spokes(hub.ticket, "c") as (caller,):
        in_loop = [await caller.call(name) == threading.get_ident() for name in ("typed", "raw", "quick")]
    assert in_loop == [False, False, True]


async def test_an_error_about_the_wrong_thread_gets_advice(caplog: pytest.LogCaptureFixture) -> None:
    database = sqlite3.connect(":memory:")

    def query() -> int:
        return int(database.execute("select 1").fetchone()[0])

    app = Spoke("s")
    app.operation("t.thread")(query)
    app.operation("t.quick", quick=True)(query)
    async with a_hub() as hub, running(app, hub.ticket), spokes(hub.ticket, "c") as (caller,):
        assert await caller.call("t.quick") == 1
        with pytest.raises(ExecutionFailed, match="same thread"):
            await caller.call("t.thread")
        assert "with quick=True it runs in the event loop's" in caplog.text
    database.close()


async def test_plain_generators() -> None:
    closed = threading.Event()

    def endless() -> Iterator[int]:
        n = 0
        try:
            while True:
                yield n
                n += 1
        finally:
            closed.set()

    def three() -> Iterator[int]:
        yield from range(3)

    app = Spoke("s")
    app.operation(kind="subscription")(endless)
    app.operation("three.items", kind="subscription")(three)
    app.operation("three.at_once")(three)
    async with a_hub() as hub, running(app, hub.ticket), spokes(hub.ticket, "c") as (caller,):
        assert [item async for item in caller.stream("three.items")] == [0, 1, 2]
        assert await caller.call("three.at_once") == [0, 1, 2]
        async with contextlib.aclosing(caller.stream("endless")) as items:  # type: ignore[type-var]
            assert [await anext(items) for _ in range(3)] == [0, 1, 2]
        await until(closed.is_set)


async def test_models_and_dataclasses_go_both_ways() -> None:
    async def buy(order: Order, note: str | None = None) -> Receipt:
        return Receipt(order)

    async def all_of(orders: list[Order]) -> AsyncIterator[Order]:
        for order in orders:
            yield order

    orders = [Order(id=1, SKU="x"), Order(id=2)]
    async with (
        a_hub() as hub,
        serving(hub.ticket, "s", t__buy=buy, t__all=all_of),
        spokes(hub.ticket, "c") as (caller,),
    ):
        receipt = await caller.call("t.buy", {"order": orders[0]}, result=Receipt)
        assert receipt == Receipt(orders[0])
        assert await caller.call("t.buy", {"order": orders[0]}) == {"order": {"id": 1, "SKU": "x"}, "total": 1.5}
        assert [one async for one in caller.stream("t.all", {"orders": orders}, result=Order)] == orders
        roll = await caller.roll_call("t.buy", {"order": orders[0]}, result=Receipt)
        assert [answer.output for answer in roll.answers] == [Receipt(orders[0])]
        roll = await caller.roll_call("t.buy", {"order": orders[0]}, result=Order)
        assert isinstance(roll.answers[0].error, ValidationFailed)
        with pytest.raises(ValidationFailed, match=r"^t\.buy returned an output, but .* is not a valid Order: id: "):
            await caller.call("t.buy", {"order": orders[0]}, result=Order)


async def test_events_are_read_as_what_they_were_published_as() -> None:
    async with a_hub() as hub, spokes(hub.ticket, "a", "b") as (author, reader), reader.subscribe("orders") as events:
        assert await events.settle() == "complete"
        for order in (Order(id=1, SKU="x"), Receipt(Order(id=2))):
            await author.publish("orders", order)
        first, second = await take(events, 2)
        assert first.detail == {"id": 1, "SKU": "x"}
        assert (first.read(Order), second.read(Receipt)) == (Order(id=1, SKU="x"), Receipt(Order(id=2)))
        with pytest.raises(ValueError, match=r"^orders: .* is not a valid Order: id: Field required$"):
            second.read(Order)


NAMES = ("_id", "model_config", "model_dump", "json", "schema", "copy", "self", "input", "result", "id")


async def test_any_name_can_be_an_argument() -> None:
    scope: dict[str, Any] = {}
    exec(f"async def f({', '.join(NAMES)}): return [{', '.join(NAMES)}]", scope)
    async with a_hub() as hub, serving(hub.ticket, "s", t__op=scope["f"]), spokes(hub.ticket, "c") as (caller,):
        assert await caller.call("t.op", {name: name for name in NAMES}) == list(NAMES)


@pytest.mark.parametrize(
    ("input", "says"),
    [
        ("a", r"the input must be an object \(it takes sku, n\), not 'a'"),
        ({}, r"missing required argument 'sku' \(the operation takes sku, n\)"),
        (None, r"missing required argument 'sku' \(the operation takes sku, n\)"),
        ({"sku": "a", "colour": 1}, r"unknown argument 'colour' \(the operation takes sku, n\)"),
        ({"sku": "a", "n": 0}, "n: Input should be greater than 0"),
    ],
)
async def test_an_input_that_does_not_fit(input: Any, says: str) -> None:
    async def stock(sku: str, n: Annotated[int, Field(gt=0)] = 1) -> int:
        return n

    async with a_hub() as hub, serving(hub.ticket, "s", t__stock=stock), spokes(hub.ticket, "c") as (caller,):
        with pytest.raises(ValidationFailed, match=rf"^t\.stock: {says}$"):
            await caller.call("t.stock", input)


@pytest.mark.parametrize(
    ("asks", "says"),
    [
        (lambda spoke: spoke.call(later), "the operation id must be a string such as"),
        (lambda spoke: spoke.call(["t.op"]), "the operation id must be a string"),
        (lambda spoke: spoke.call("t.op", timeout="5"), "timeout must be a number, not '5'"),
        (lambda spoke: spoke.roll_call(None), "the operation id must be a string"),
    ],
    ids=["a function", "a list", "a timeout that is text", "nothing"],
)
async def test_invalid_call_arguments_are_refused(asks: Callable[[Spoke], Any], says: str) -> None:
    async with a_hub() as hub, spokes(hub.ticket, "c") as (caller,):
        with pytest.raises(TypeError, match=says):
            await asks(caller)


async def test_background_work_of_a_handler_has_no_parent_call() -> None:
    """When the caller aborts, the hub aborts only the calls that were made for the handler itself."""
    begun, results = asyncio.Event(), asyncio.Queue[Any]()

    async def put(n: int) -> int:
        return n

    async with a_hub() as hub, serving(hub.ticket, "store", store__put=put), spokes(hub.ticket, "c") as (caller,):
        service = Spoke("service")
        workers = []

        async def worker() -> None:
            await caller_gone.wait()
            results.put_nowait(await service.call("store.put", {"n": 1}))

        @service.operation("work")
        async def work() -> None:
            workers.append(asyncio.create_task(worker()))
            begun.set()
            await asyncio.Event().wait()

        caller_gone = asyncio.Event()
        async with running(service, hub.ticket):
            asking = asyncio.create_task(caller.call("work"))
            await begun.wait()
            asking.cancel()
            await until(lambda: not service.counts()["calls_running"])
            caller_gone.set()
            async with asyncio.timeout(TIMEOUT):
                assert await results.get() == 1


async def test_a_cancellation_of_something_else_is_an_error_of_the_handler() -> None:
    async def waits() -> None:
        task = asyncio.create_task(asyncio.sleep(TIMEOUT))
        asyncio.get_running_loop().call_soon(task.cancel)
        await task

    async with a_hub() as hub, serving(hub.ticket, "s", t__waits=waits), spokes(hub.ticket, "c") as (caller,):
        with pytest.raises(ExecutionFailed, match="something that it waited for was cancelled") as caught:
            await caller.call("t.waits")
        assert not caught.value.retryable


def test_the_threads_of_a_loop_end_with_it() -> None:
    async def blocks() -> None:
        await asyncio.gather(*(in_thread(lambda: time.sleep(0.01)) for _ in range(MAX_THREADS + 1)))

    before = handlers()
    asyncio.run(blocks())
    deadline = time.monotonic() + TIMEOUT
    while handlers() > before:
        assert time.monotonic() < deadline


@pytest.mark.slow
def test_a_function_that_never_returns_does_not_hold_up_the_end_of_a_program() -> None:
    program = (
        "import asyncio, threading\n"
        "from broker.spoke.handlers.threads import in_thread\n"
        "async def main():\n"
        "    begun = threading.Event()\n"
        "    task = asyncio.create_task(in_thread(lambda: (begun.set(), threading.Event().wait())))\n"
        "    while not begun.is_set(): await asyncio.sleep(0.01)\n"
        "    task.cancel()\n"
        "asyncio.run(main())\n"
    )
    assert subprocess.run([sys.executable, "-c", program], timeout=TIMEOUT, check=False).returncode == 0
