"""A `Client` in a program of its own, which forks, is interrupted, and exits without closing it."""

import asyncio
import json
import sys

import pytest

from tests.rig import TIMEOUT, a_hub, serving, until

pytestmark = pytest.mark.slow

PROGRAM = """
import atexit, gc, json, multiprocessing, os, signal, sys, threading, warnings

@atexit.register  # before the import, so that it runs after the client's own handler
def check_closed():
    assert "broker-client" not in [thread.name for thread in threading.enumerate()]

from prometheus_client import CollectorRegistry
from broker import Client

warnings.filterwarnings("ignore", "This process .* is multi-threaded")
bus, registry = Client(sys.argv[1]), CollectorRegistry()
bus.export_metrics(registry)
events = bus.subscribe("from.*")
member = bus.subscribe("jobs", group="w")
bus.publish("jobs")
job = next(member)
stop, said = threading.Event(), {}

def busy():
    while not stop.is_set():
        bus.publish("noise")

def child():
    signal.alarm(20)
    assert registry.get_sample_value("broker_spoke_connected") == 0
    bus.publish("from.child")
    assert registry.get_sample_value("broker_spoke_connected") == 1
    try:
        events.get(0)
    except RuntimeError as error:
        assert "forked" in str(error)
    else:
        sys.exit("the child has read its parent's subscription")
    member.close()
    gc.collect()

def child_that_closes():
    with bus:
        child()

threads = [threading.Thread(target=busy) for _ in range(3)]
for thread in threads:
    thread.start()
if (pid := os.fork()) == 0:  # as under gunicorn, this child runs the exit handlers and finalizers
    child()
    sys.exit(0)
workers = [multiprocessing.get_context("fork").Process(target=child_that_closes) for _ in range(2)]
for worker in workers:
    worker.start()
said["ends"] = [os.waitpid(pid, 0)[1], *(worker.join() or worker.exitcode for worker in workers)]
stop.set()
for thread in threads:
    thread.join()
bus.publish("from.parent")
said["authors"] = len({events.get(20).author for _ in range(4)})
bus.ack(job)
said["verdicts"] = [events.settle(20), member.settle(20)]
said["connects"] = registry.get_sample_value("broker_spoke_connects_total")

signal.signal(signal.SIGINT, signal.default_int_handler)
said["interrupted"] = 0
for wait in (lambda: bus.call("hang"), lambda: next(bus.stream("trickle")), lambda: next(events), member.get):
    try:
        threading.Timer(0.05, os.kill, (os.getpid(), signal.SIGINT)).start()
        wait()
    except KeyboardInterrupt:
        said["interrupted"] += 1

def interrupt_as_events_arrive(*_):
    bus.publish("jobs", "job")
    bus.publish("from.parent", "event")
    events.settle(20)
    raise KeyboardInterrupt

signal.signal(signal.SIGALRM, interrupt_as_events_arrive)
said["after"] = []
for subscription in (member, events):
    try:
        if subscription is events:
            events.get(20)
        signal.setitimer(signal.ITIMER_REAL, 0.05)
        subscription.get()
    except KeyboardInterrupt:
        said["after"].append(next(iter(subscription)).detail)
print(json.dumps(said))
"""


async def test_a_client_survives_forks_and_interrupts_and_closes_at_exit():
    running = set()

    async def hang():
        running.add(task := asyncio.current_task())
        try:
            await asyncio.Event().wait()
        finally:
            running.remove(task)

    async def trickle():
        yield await hang()

    async with a_hub() as hub, serving(hub.ticket, "service", hang=hang, trickle=trickle):
        pipe = asyncio.subprocess.PIPE
        command = [sys.executable, "-W", "error", "-c", PROGRAM, hub.ticket]
        program = await asyncio.create_subprocess_exec(*command, stdout=pipe, stderr=pipe)
        try:
            output, errors = await asyncio.wait_for(program.communicate(), 3 * TIMEOUT)
        finally:
            if program.returncode is None:
                program.kill()
                await program.wait()
        assert (program.returncode, errors.decode()) == (0, "")
        assert json.loads(output) == {
            "ends": [0, 0, 0],
            "authors": 4,
            "verdicts": ["complete", "complete"],
            "connects": 1,
            "interrupted": 4,
            "after": ["job", "event"],
        }
        await until(lambda: not running and len(hub.router.sessions) == 1)
