"""A program that ends normally has lost none of its events, or gets an exception."""

import asyncio
import os
import signal
import sys
from asyncio import to_thread
from contextlib import asynccontextmanager, contextmanager, nullcontext, suppress
from functools import partial

import pytest

from broker import Client, Spoke, connect, keys
from broker.errors import AccessDenied, CallTimeout
from broker.protocol.timeouts import ProgressTimeout
from broker.runtime.signals import listening, on_signal
from tests.rig import FAST, TIMEOUT, a_hub, not_reading, spokes, until
from tests.spoke.lifecycle_rig import stop_reading

SHORT = 0.15
"""The seconds that stand for the 3 s of a program that cannot wait."""


@pytest.fixture(autouse=True)
def flush_timeout(monkeypatch):
    """Shorten the hurried close, and return a function that sets the patient one. It starts out longer than a test."""
    monkeypatch.setattr("broker.spoke.ending.SHORT_TIMEOUT", ProgressTimeout(SHORT))
    monkeypatch.setattr("broker.spoke.service.LEAVE_TIMEOUT", SHORT)

    def set_to(seconds):
        monkeypatch.setattr("broker.spoke.ending.FLUSH_TIMEOUT", ProgressTimeout(seconds))

    set_to(3_600)
    return set_to


def connect_block(ticket, **options):
    return connect(ticket, options=FAST, timeout=TIMEOUT, **options)


@asynccontextmanager
async def running_block(ticket, **options):
    app = Spoke(options=FAST)
    async with app.running(ticket, drain_timeout=0, **options):
        await app.wait_connected(TIMEOUT)
        yield app


@asynccontextmanager
async def close_in_finally(ticket, **options):
    spoke = await connect_block(ticket)
    try:
        yield spoke
    finally:
        await spoke.close(*options.values())


each_block = pytest.mark.parametrize("block", [connect_block, running_block, close_in_finally])


async def publish_unheard(block, then=lambda: None):
    async with asyncio.timeout(TIMEOUT), block as spoke:
        stop_reading(spoke)
        await spoke.publish("orders", 1)
        then()


def fail():
    raise ZeroDivisionError


@contextmanager
def handling_sigterm(handler):
    before = signal.signal(signal.SIGTERM, handler)
    try:
        yield
    finally:
        signal.signal(signal.SIGTERM, before)


@each_block
async def test_the_end_outlasts_an_outage(block):
    async def program():
        async with block(hub.ticket) as spoke:
            outage.append(deaf := not_reading(spoke))
            deaf.__enter__()
            await spoke.publish("orders", 1)

    outage = []
    async with a_hub() as hub:
        ending = asyncio.create_task(program())
        await until(lambda: outage)
        assert not (await asyncio.wait([ending], timeout=2 * SHORT))[0]
        outage[0].__exit__(None, None, None)
        await asyncio.wait_for(ending, TIMEOUT)


@each_block
@pytest.mark.parametrize("then", [lambda: None, partial(sys.exit, 0)], ids=["return", "exit"])
async def test_events_that_remain_raise(block, then, flush_timeout):
    flush_timeout(0.1)
    async with a_hub() as hub:
        with pytest.raises(CallTimeout, match="closed with 1 event that the hub has not acknowledged") as raised:
            await publish_unheard(block(hub.ticket), then)
    assert raised.value.details == {"unacknowledged": 1}


@each_block
async def test_another_exception_is_neither_hidden_nor_held_up(block):
    async with a_hub() as hub:
        with pytest.raises(ZeroDivisionError):
            await publish_unheard(block(hub.ticket), fail)


@each_block
async def test_a_leave_timeout_raises_nothing(block, caplog):
    async with a_hub() as hub:
        await publish_unheard(block(hub.ticket, leave_timeout=0.1))
    assert "closing with 1 unacknowledged event" in caplog.text


@each_block
@pytest.mark.parametrize("when", ["before", "during"])
async def test_a_signal_shortens_the_wait(block, when):
    send = partial(on_signal, signal.SIGTERM if when == "before" else signal.SIGINT, None)
    later = partial(asyncio.get_running_loop().call_later, SHORT, send)
    async with a_hub() as hub:
        with listening(lambda _: None), pytest.raises(CallTimeout):
            await publish_unheard(block(hub.ticket), send if when == "before" else later)


@each_block
async def test_a_program_with_its_own_signal_handler_is_not_held_up(block):
    async with a_hub() as hub:
        with handling_sigterm(lambda *_: None), pytest.raises(CallTimeout):
            await publish_unheard(block(hub.ticket), partial(os.kill, os.getpid(), signal.SIGTERM))


@each_block
async def test_a_refusal_that_nobody_was_told_of_raises(block):
    async with a_hub(access={"default": ["guest"], "scopes": {"guest": {"publish": ["other"]}}}) as hub:
        with pytest.raises(AccessDenied):
            async with block(hub.ticket) as spoke:
                await spoke.publish("orders", 1)


async def test_a_task_is_told_once(flush_timeout):
    flush_timeout(0.1)
    async with a_hub() as hub, connect_block(hub.ticket) as spoke:
        stop_reading(spoke)
        await spoke.publish("orders", 1)
        with pytest.raises(CallTimeout):
            await spoke.close()
        await spoke.close()


async def test_run_raises_if_a_handler_has_closed_it_with_events(flush_timeout):
    flush_timeout(0.1)
    app = Spoke(options=FAST)

    @app.on("stop")
    async def stop(event):
        stop_reading(app)
        await app.publish("orders", 1)
        await app.close()

    async with a_hub() as hub, spokes(hub.ticket, "operator") as (operator,):
        running = asyncio.create_task(app.run(hub.ticket))
        await until(lambda: app.ready)
        await operator.publish("stop")
        with pytest.raises(CallTimeout):
            await running


async def test_events_in_an_outbox_are_not_waited_for(tmp_path):
    app = Spoke(secret=keys.load_or_create(tmp_path / "key"), options=FAST)
    async with a_hub() as hub:
        ticket = hub.ticket
    async with asyncio.timeout(TIMEOUT), app.outbox(tmp_path / "outbox") as outbox:
        app.start(ticket)
        outbox.add("sales", 1)
        await app.close()


@pytest.mark.parametrize(
    ("options", "then", "expected"),
    [
        ({}, lambda: None, CallTimeout),
        ({}, fail, ZeroDivisionError),
        ({"leave_timeout": 0.1}, lambda: None, None),
    ],
    ids=["normal", "exception", "leave_timeout"],
)
async def test_the_end_of_a_client(monkeypatch, flush_timeout, options, then, expected):
    def program():
        with Client(hub.ticket, options=FAST, **options) as client:
            client.wait_connected(TIMEOUT)
            with suppress(CallTimeout):
                client.publish("orders", 1, timeout=0.01)
            then()

    if expected is CallTimeout:
        flush_timeout(0.1)
    monkeypatch.setattr("broker.spoke.topics.publisher.Publisher._apply_ack", lambda *_: None)
    async with a_hub() as hub:
        with pytest.raises(expected) if expected else nullcontext():
            await asyncio.wait_for(to_thread(program), TIMEOUT)
