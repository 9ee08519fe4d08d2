"""How SIGTERM and SIGINT (Ctrl-C) affect programs that use `broker.run`. Each program runs in its own process."""

from __future__ import annotations

import asyncio
import signal
from pathlib import Path
from types import SimpleNamespace

import pytest

from broker.runtime import signals
from broker.runtime.signals import REPEAT_WINDOW
from tests.faults.hub_process import hub_process
from tests.rig import TIMEOUT, a_hub, details, spokes, take
from tests.runtime.rig import program

pytestmark = pytest.mark.slow

COUNT = 25


PUBLISHES = f"""
async def main():
    async with broker.connect(sys.argv[1], timeout={TIMEOUT}) as spoke:
        await spoke.publish("notes", -1)
        await spoke.flush()
        ready()
        await asyncio.to_thread(sys.stdin.readline)
        for n in range({COUNT}):
            await spoke.publish("notes", n)
        os.kill(os.getpid(), signal.SIGNAL)
        await asyncio.sleep({TIMEOUT})
broker.run(main())
"""


@pytest.mark.parametrize(("number", "status"), [(signal.SIGTERM, 143), (signal.SIGINT, 130)], ids=["TERM", "INT"])
async def test_published_events_arrive_despite_a_stop_signal(number: signal.Signals, status: int) -> None:
    async with a_hub() as hub, spokes(hub.ticket, "sub") as (sub,), sub.subscribe("notes", since="start") as events:
        async with program(PUBLISHES.replace("SIGNAL", number.name), hub.ticket) as child:
            assert child.process.stdin is not None
            child.process.stdin.write(b"\n")
            assert await child.end() == (status, "")
        assert details(await take(events, COUNT + 1)) == list(range(-1, COUNT))


async def test_an_immediately_repeated_signal_counts_once_and_a_later_one_forces_the_exit(tmp_path: Path) -> None:
    """The hub is frozen and the program would wait an hour for it, so only a signal can end the program."""
    text = f"""
async def main():
    async with broker.connect(sys.argv[1], timeout={TIMEOUT}, leave_timeout=3600) as spoke:
        ready()
        await asyncio.to_thread(sys.stdin.readline)
        await spoke.publish("notes", 1)
        ready()
        try:
            await asyncio.sleep({TIMEOUT})
        finally:
            ready()
broker.run(main())
"""
    async with hub_process(tmp_path) as (process, hub), program(text, hub["ticket"]) as child:
        process.send_signal(signal.SIGSTOP)
        assert child.process.stdin is not None
        child.process.stdin.write(b"\n")
        assert await child.line() == "ready"
        child.send_signal(signal.SIGTERM)
        child.send_signal(signal.SIGTERM)
        assert await child.line() == "ready"
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(child.process.wait(), 5 * REPEAT_WINDOW)
        child.send_signal(signal.SIGTERM)
        status, errors = await child.end()
        assert status == 143
        assert "topic 'notes', seq 1 to 1" in errors
        assert "Traceback" not in errors


async def test_programs_catch_control_c_as_they_do_with_asyncio() -> None:
    text = """
async def main():
    ready()
    await asyncio.sleep(60)
try:
    broker.run(main())
except KeyboardInterrupt:
    print("caught")
print(signal.getsignal(signal.SIGTERM) is signal.SIG_DFL, signal.getsignal(signal.SIGINT) is signal.default_int_handler)
"""
    async with program(text) as child:
        child.send_signal(signal.SIGINT)
        assert await child.line() == "caught"
        assert await child.line() == "True True"
        assert await child.end() == (0, "")


async def test_a_blocked_loop_is_interrupted_by_the_second_signal() -> None:
    text = """
async def main():
    ready()
    try:
        time.sleep(60)
    finally:
        ready()
broker.run(main())
"""
    async with program(text) as child:
        child.send_signal(signal.SIGTERM)
        await asyncio.sleep(0.3)  # otherwise the two signals count as one
        child.send_signal(signal.SIGTERM)
        assert await child.line() == "ready"
        assert await child.end() == (143, "")


async def test_a_programs_own_signal_handler_stays_installed() -> None:
    text = """
signal.signal(signal.SIGTERM, lambda *_: os.write(1, b"mine\\n"))  # print could interrupt the flush in ready
async def main():
    ready()
    await asyncio.to_thread(sys.stdin.readline)
broker.run(main())
"""
    async with program(text) as child:
        child.send_signal(signal.SIGTERM)
        assert await child.line() == "mine"
        assert child.process.stdin is not None
        child.process.stdin.write(b"\n")
        assert await child.end() == (0, "")


async def test_a_child_process_can_be_ended() -> None:
    text = """
def works():
    begun.set()
    time.sleep(60)
context = multiprocessing.get_context("fork")
begun = context.Event()
async def main():
    child = context.Process(target=works)
    child.start()
    begun.wait()
    ready()
    child.terminate()
    await asyncio.to_thread(child.join)
    print(child.exitcode, flush=True)
broker.run(main())
"""
    async with program(text) as child:
        assert await child.line() == str(-signal.SIGTERM)


async def test_two_loops_in_two_threads() -> None:
    """A hub runs in one thread and a spoke in the other."""
    text = """
import threading
tickets, stop = [], threading.Event()
async def hub():
    async with broker.Hub(broker.HubConfig(open=True, http="")) as hub:
        tickets.append(hub.ticket)
        begun.set()
        await asyncio.to_thread(stop.wait)
async def main():
    async with broker.connect(tickets[0]) as spoke, spoke.subscribe("t") as events:
        await spoke.publish("t", "heard")
        ready()
        print((await anext(events)).detail, flush=True)
begun = threading.Event()
thread = threading.Thread(target=lambda: broker.run(hub()))
thread.start()
begun.wait()
broker.run(main())
stop.set()
thread.join()
broker.run(asyncio.sleep(0))
"""
    async with program(text) as both:
        assert await both.line() == "heard"
        assert await both.end() == (0, "")


def test_a_repeated_signal_that_interrupts_the_handler_counts_once(monkeypatch):
    delivered, repeats = [], [signal.SIGTERM]

    def monotonic():
        if repeats:  # Python runs pending handlers after a call
            signals.on_signal(repeats.pop(), None)
        return 1.0

    monkeypatch.setattr(signals, "time", SimpleNamespace(monotonic=monotonic))
    monkeypatch.setattr(signals, "_last", (0, 0.0))
    with signals.listening(delivered.append):
        signals.on_signal(signal.SIGTERM, None)
    assert delivered == [signal.SIGTERM]
