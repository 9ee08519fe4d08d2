"""How signals and forks affect a program that runs a spoke as a service. Each program is a process of its own."""

from __future__ import annotations

import asyncio
import signal

import pytest

from broker import Spoke
from broker.runtime.signals import REPEAT_WINDOW
from tests.rig import a_hub, until
from tests.runtime.rig import program

pytestmark = pytest.mark.slow

WORKERS = """
import contextlib

@contextlib.asynccontextmanager
async def lifespan(app):
    yield
    print("shutdown")

def worker(topic, stuck=False, lifespan=lifespan):
    app = broker.Spoke(lifespan=lifespan)

    @app.on(topic, group=topic, since="start")
    async def job(event):
        begun.append(topic)
        while app.trouble() != "draining":
            await asyncio.sleep(0.005)
        if stuck:
            print("draining", flush=True)
            await asyncio.Event().wait()
        await app.call("hub.spokes")
        print("done")

    return app

async def give_jobs(**apps):
    for topic, app in apps.items():
        await app.wait_connected()
        await app.publish(topic, 1)
    while len(begun) < len(apps):
        await asyncio.sleep(0.005)
    ready()
    await asyncio.Event().wait()

begun = []
"""


async def rest_of(running):
    return (await running.process.stdout.read()).decode().split()


@pytest.mark.parametrize(
    ("runner", "number", "status"),
    [("broker", signal.SIGTERM, 143), ("asyncio", signal.SIGTERM, 143), ("asyncio", signal.SIGINT, -signal.SIGINT)],
)
async def test_a_signal_drains_every_spoke_and_then_ends_the_program(runner, number, status):
    text = f"""{WORKERS}
async def main():
    a, b = worker("a"), worker("b")
    try:
        await asyncio.gather(a.run(sys.argv[1]), b.run(sys.argv[1]), give_jobs(a=a, b=b))
    finally:
        print("finally")
{runner}.run(main())
"""
    async with a_hub() as hub, program(text, hub.ticket) as running:
        running.send_signal(number)
        *lines, last = await rest_of(running)
        assert (sorted(lines), last) == (["done", "done", "shutdown", "shutdown"], "finally")
        ended, errors = await running.end()
        assert ended == status
        assert not errors or (number == signal.SIGINT and errors.endswith("KeyboardInterrupt\n"))


@pytest.mark.parametrize(
    ("runner", "number", "status"),
    [("broker", signal.SIGINT, 130), ("asyncio", signal.SIGTERM, 143), ("asyncio", signal.SIGINT, -signal.SIGINT)],
)
async def test_the_clean_up_of_a_program_can_use_a_spoke_that_runs_in_a_task(runner, number, status):
    text = f"""{WORKERS}
async def main():
    app, other = worker("a", lifespan=None), worker("b")
    app.operation("own")(lambda: "answered")
    serving = asyncio.create_task(app.run(sys.argv[1]))
    try:
        async with other.running(sys.argv[1]):
            await give_jobs(a=app, b=other)
    finally:
        print(await app.call("own"))
        await app.publish("life", "goodbye", confirm=True)
        print("published")
{runner}.run(main())
"""
    async with a_hub() as hub, program(text, hub.ticket) as running:
        running.send_signal(number)
        assert await rest_of(running) == ["done", "done", "shutdown", "answered", "published"]
        ended, errors = await running.end()
        assert ended == status
        assert not errors or (number == signal.SIGINT and errors.endswith("KeyboardInterrupt\n"))


async def test_an_error_of_the_lifespan_after_a_signal_ends_the_program():
    text = """
import contextlib

@contextlib.asynccontextmanager
async def lifespan(app):
    asyncio.get_running_loop().call_soon(ready)
    yield
    raise ValueError("close failed")

asyncio.run(broker.Spoke(lifespan=lifespan).run(sys.argv[1]))
"""
    async with a_hub() as hub, program(text, hub.ticket) as running:
        running.send_signal(signal.SIGTERM)
        status, errors = await running.end()
        assert (status, errors.splitlines()[-1]) == (1, "ValueError: close failed")


async def test_a_signal_ends_the_wait_for_an_executor_thread():
    text = """
async def main():
    await asyncio.to_thread(lambda: (ready(), time.sleep(1000)))
broker.run(main())
"""
    async with program(text) as running:
        running.send_signal(signal.SIGTERM)
        assert b"still run in asyncio.to_thread" in await running.process.stderr.readline()
        running.send_signal(signal.SIGTERM)
        assert await running.end() == (143, "")


async def test_a_second_signal_interrupts_the_drain():
    text = f"""{WORKERS}
async def main():
    app = worker("a", stuck=True)
    jobs = asyncio.create_task(give_jobs(a=app))
    await app.run(sys.argv[1], drain_timeout=1000)
    print("not reached")
asyncio.run(main())
"""
    async with a_hub() as hub, program(text, hub.ticket) as running:
        running.send_signal(signal.SIGTERM)
        assert await running.line() == "draining"
        await asyncio.sleep(REPEAT_WINDOW)
        running.send_signal(signal.SIGTERM)
        assert await rest_of(running) == ["shutdown"]
        status, errors = await running.end()
        assert status == 143
        assert errors.splitlines() == [
            "the drain was interrupted; running handlers are cancelled",
            "dropped: 1 running call(s) or job(s), or queued event(s)",
        ]


async def test_a_spoke_is_not_ready_while_its_hub_is_silent():
    text = """
async def main():
    async with broker.Hub(broker.HubConfig(open=True, http="")) as hub:
        ready()
        print(hub.ticket, flush=True)
        await asyncio.Event().wait()
broker.run(main())
"""
    app = Spoke()
    async with program(text) as hub, app.running(await hub.line()):
        assert app.ready
        hub.send_signal(signal.SIGSTOP)
        await until(lambda: not app.ready)
        assert app.connected
        assert "silent" in app.trouble()
        hub.send_signal(signal.SIGCONT)
        await until(lambda: app.ready)


async def test_a_signal_that_the_application_handles_is_left_to_it():
    text = """
async def main():
    app, signalled = broker.Spoke(), asyncio.Event()
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, signalled.set)
    serving = asyncio.create_task(app.run(sys.argv[1]))
    await app.wait_connected()
    ready()
    await signalled.wait()
    await app.call("hub.spokes")
    print(app.ready)
    await app.close()
    await serving
broker.run(main())
"""
    async with a_hub() as hub, program(text, hub.ticket) as running:
        running.send_signal(signal.SIGTERM)
        assert await rest_of(running) == ["True"]
        assert await running.end() == (0, "")


async def test_each_forked_process_generates_its_own_key():
    text = """
import warnings
warnings.simplefilter("ignore", DeprecationWarning)  # forking with threads
generated, given = broker.Spoke(), broker.Spoke(secret=bytes(range(32)))

async def show(*apps):
    for app in apps:
        async with app.running(sys.argv[1]):
            await app.call("hub.spokes")
            print(app.node_id, flush=True)

def in_child(*apps):
    child = multiprocessing.get_context("fork").Process(target=lambda: asyncio.run(show(*apps)))
    child.start()
    child.join()

async def fork_while_running():
    async with generated.running(sys.argv[1]):
        print(generated.node_id, flush=True)
        await asyncio.to_thread(in_child, generated)
        await generated.call("hub.spokes")

ready()
in_child(given, generated)
in_child(given, generated)
asyncio.run(fork_while_running())
"""
    async with a_hub() as hub, program(text, hub.ticket) as running:
        given, first, given_again, *others = await rest_of(running)
        assert await running.end() == (0, "")
    assert given == given_again
    assert len({first, *others}) == 4
