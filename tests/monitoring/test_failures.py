"""A spoke's counters of failed handlers, and of dropped and lost events."""

import asyncio
import re
import signal
from dataclasses import replace
from urllib.request import urlopen

import pytest
from prometheus_client import CollectorRegistry

from broker import Retry
from broker.protocol.topics.sequence import Sequences
from tests.cli.processes import Running, broker
from tests.rig import FAST, TIMEOUT, a_hub, spokes, take, until


def exported(spoke):
    """Export a spoke, and return a function that reads one of its counters."""
    spoke.export_metrics(registry := CollectorRegistry())
    return lambda name, **labels: registry.get_sample_value(f"broker_spoke_{name}_total", labels)


async def publish(spoke, topic, details):
    for detail in details:
        await spoke.publish(topic, detail)
    await spoke.flush()


async def test_failures_of_listeners_are_counted():
    seen = []
    async with a_hub() as hub, spokes(hub.ticket, "app") as (app,):
        value = exported(app)

        @app.on("t")
        async def listener(event):
            seen.append(event.detail)
            assert event.detail % 2

        await until(lambda: len(hub.router.subscriptions))
        await publish(app, "t", range(7))
        await until(lambda: len(seen) == 7)
        assert (value("handler_errors", kind="listener"), value("handler_errors", kind="group")) == (4, 0)


async def test_events_behind_a_hanging_listener_are_its_backlog():
    released = asyncio.Event()
    async with a_hub() as hub, spokes(hub.ticket, "app") as (app,):
        app.export_metrics(registry := CollectorRegistry())

        @app.on("t")
        async def listener(event):
            await released.wait()

        await until(lambda: len(hub.router.subscriptions))
        await publish(app, "t", range(7))
        await until(lambda: registry.get_sample_value("broker_spoke_listener_backlog") == 6)
        released.set()
        await until(lambda: registry.get_sample_value("broker_spoke_listener_backlog") == 0)


async def test_failures_of_group_handlers_are_counted_but_chosen_retries_are_not():
    done = []

    async def handler(event):
        if event.tries:
            done.append(event.detail)
        elif event.detail == "bug":
            raise KeyError("sku")
        elif event.detail == "caused":
            raise Retry(after=0) from OSError()
        elif event.detail == "chosen":
            raise Retry(after=0)
        else:
            event.retry(0)

    async with a_hub() as hub, spokes(hub.ticket, "app") as (app,), app.subscribe("t", group="g") as jobs:
        value, working = exported(app), asyncio.create_task(jobs.handle(handler))
        await publish(app, "t", ["bug", "caused", "chosen", "method"])
        await until(lambda: len(done) == 4)
        await app.drain(TIMEOUT)
        await working
        assert (value("handler_errors", kind="listener"), value("handler_errors", kind="group")) == (0, 2)


async def test_an_exception_that_ends_a_group_loop_is_counted():
    async with a_hub() as hub, spokes(hub.ticket, "app") as (app,):
        value = exported(app)
        await publish(app, "t", [{}])
        with pytest.raises(KeyError):  # noqa: PT012 - the exception must leave the subscription's block
            async with app.subscribe("t", group="g", since="start") as jobs:
                async for job in jobs:
                    job.detail["sku"]
        assert value("handler_errors", kind="group") == 1


async def test_dropped_events_are_counted_and_stay_after_the_subscription():
    async with a_hub() as hub, spokes(hub.ticket, "app", options=replace(FAST, subscription_events=10)) as (app,):
        value = exported(app)
        async with app.subscribe("t", policy="drop_oldest") as events:
            await events.settle()
            await publish(app, "t", range(100))
            await events.settle()
            assert (events.queued, value("events_dropped"), value("events_lost")) == (10, 90, 0)
        assert (app.counts()["dropped"], value("events_dropped")) == (90, 90)


@pytest.mark.parametrize(("since", "lost"), [("start", 0), (1, 7)])
async def test_removed_history_is_lost_only_for_a_subscription_that_asked_for_those_events(since, lost):
    async with a_hub(topics={"ring_events": 16, "retention": {"t": False}}) as hub, spokes(hub.ticket, "app") as (app,):
        value = exported(app)
        await publish(app, "t", range(23))
        async with app.subscribe("t", since=since) as events:
            await take(events, 16)
            assert (events.summary.lost, value("events_lost"), value("events_dropped")) == (7, lost, 0)
        assert app.counts()["lost"] == lost


async def test_an_event_that_is_missed_after_a_replay_is_lost():
    small = replace(FAST, max_frame_bytes=20_000)
    async with (
        a_hub() as hub,
        spokes(hub.ticket, "publisher") as (publisher,),
        spokes(hub.ticket, "app", options=small) as (app,),
    ):
        value = exported(app)
        await publish(publisher, "t", [1])
        async with app.subscribe("t", since="start") as events:
            await take(events, 1)
            await publish(publisher, "t", ["x" * 30_000, 3])
            await take(events, 1)
            assert value("events_lost") == 1


def test_a_gap_that_is_never_repaired_is_counted_once():
    sequences = Sequences()
    for seq in (1, 5):
        sequences.on_event("t", "publisher", "epoch", seq, seq, 0.0)
    while (now := sequences.next_due()) is not None:
        sequences.expire(now)
        sequences.due_repairs(now)
    assert sequences.never_arrived == 3
    sequences.on_lost("t", "publisher", "epoch", 2, 4, 1_000.0)
    assert sequences.never_arrived == 3


def page(address, path="/metrics"):
    with urlopen(f"http://{address}{path}", timeout=TIMEOUT) as response:
        return response.read().decode()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("flags", "line"),
    [
        ((), "broker_spoke_events_received_total 1.0"),
        (("--group", "g", "--exec", "false"), 'broker_spoke_handler_errors_total{kind="group"} 1.0'),
    ],
    ids=["printing", "exec"],
)
async def test_broker_sub_serves_metrics(tmp_path, flags, line):
    async with a_hub(groups={"max_attempts": 1}) as hub, spokes(hub.ticket, "publisher") as (publisher,):
        await publish(publisher, "t", [1])
        arguments = ("sub", hub.ticket, "t", "--since", "start", "--http", "127.0.0.1:0", "--log-level", "info")
        with Running(*arguments, *flags, errors=tmp_path / "errors") as sub:
            await until(lambda: "subscribed to" in sub.errors)
            (address,) = re.findall(r"http://(\S+)/metrics", sub.errors)
            await until(lambda: line in page(address))
            assert '"ready"' in page(address, "/readyz")
            await asyncio.to_thread(sub.end, signal.SIGTERM)
            assert "Traceback" not in sub.errors


@pytest.mark.slow
def test_a_malformed_http_address_is_refused_before_connecting():
    done = broker("sub", "no-ticket", "t", "--http", "9470")
    assert (done.returncode, "--http" in done.stderr) == (2, True)
