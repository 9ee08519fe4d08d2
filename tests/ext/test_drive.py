"""Tests of running the runtime on the event loop's thread.

Each runs in a subprocess, because other tests call ``start_thread``, which cannot be undone.
"""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.slow

ROOT = Path(__file__).parents[2]

PRELUDE = """
import asyncio, os, selectors, signal, socket, sys, threading, time
from broker import _gossip_ext as ext
from broker.runtime.loop import DrivingLoop

signal.signal(signal.SIGINT, signal.default_int_handler)  # a background job is started with it ignored

def pair():
    hub = ext.Endpoint.bind(ext.generate_secret(), accept=True, open=True)
    spoke = ext.Endpoint.bind(ext.generate_secret())
    return hub, spoke

def run(main):
    with asyncio.Runner(loop_factory=DrivingLoop) as runner:
        return runner.run(asyncio.wait_for(main, 20))

class Items:
    def __init__(self, endpoint):
        self.endpoint, self.queue = endpoint, asyncio.Queue()
        asyncio.get_running_loop().add_reader(endpoint.fileno(), self.wake)

    def wake(self):
        for item in self.endpoint.drain():
            self.queue.put_nowait(item)

    async def wait(self, kind):
        while (item := await self.queue.get())[0] != kind:
            pass
        return item
"""


def run_script(body: str) -> str:
    done = subprocess.run(
        [sys.executable, "-c", PRELUDE + body], cwd=ROOT, capture_output=True, text=True, timeout=50, check=False
    )
    assert done.returncode == 0, done.stderr
    return done.stdout


def test_calls_and_answers_with_one_thread() -> None:
    run_script("""
async def main():
    hub, spoke = pair()
    at_hub, at_spoke = Items(hub), Items(spoke)
    spoke.dial(1, hub.node_id, hub.addrs())
    near = (await at_spoke.wait(ext.OPENED))[1]
    for number in range(200):
        assert spoke.send(near, b"%d" % number)
        _, far, frames = await at_hub.wait(ext.FRAMES)
        assert frames == [b"%d" % number]
        hub.send(far, frames)
        assert (await at_spoke.wait(ext.FRAMES))[2] == frames
    hub.close(); spoke.close()
run(main())
assert threading.active_count() == 1
assert not any("broker-net" in open(f"/proc/self/task/{tid}/comm").read() for tid in os.listdir("/proc/self/task"))
""")


def test_bursts_to_several_connections_arrive_although_others_close_meanwhile() -> None:
    run_script("""
async def main():
    hub, spoke = pair()
    at_hub, at_spoke, ends = Items(hub), Items(spoke), []
    for _ in range(6):
        spoke.dial(1, hub.node_id, hub.addrs())
        spoke.send(near := (await at_spoke.wait(ext.OPENED))[1], b"hello")
        ends.append((near, (await at_hub.wait(ext.FRAMES))[1]))
    events = [b"%08d" % number * 100 for number in range(500)]
    for _, far in ends:
        assert hub.send(far, events, ext.TOPICS)
    for near, _ in ends[::2]:
        spoke.close_connection(near, 0, "")
    got = {near: [] for near, _ in ends}
    while any(len(got[near]) < len(events) for near, _ in ends[1::2]):
        _, near, frames = await at_spoke.wait(ext.FRAMES)
        got[near] += frames
    assert all(got[near] == events for near, _ in ends[1::2])
    hub.close(); spoke.close()
run(main())
""")


def test_wakes_on_a_descriptor_on_a_timer_and_from_a_thread() -> None:
    run_script("""
async def main():
    loop = asyncio.get_running_loop()
    here, there = socket.socketpair()
    here.setblocking(False)
    for number in range(100):
        loop.call_soon(there.send, b"x")
        assert await loop.sock_recv(here, 1) == b"x"
    # Sent while the loop is parked in the runtime.
    for number in range(20):
        threading.Timer(0.01, there.send, [b"y"]).start()
        assert await loop.sock_recv(here, 1) == b"y"
    before = time.monotonic()
    await asyncio.sleep(0.2)
    assert 0.19 < time.monotonic() - before < 5
    assert await asyncio.to_thread(lambda: 42) == 42
run(main())
""")


def test_an_idle_loop_does_not_spin() -> None:
    run_script("""
async def main():
    hub, spoke = pair()
    at_spoke = Items(spoke)
    spoke.dial(1, hub.node_id, hub.addrs())
    near = (await at_spoke.wait(ext.OPENED))[1]
    spoke.send(near, b"nobody drains the hub's inbox")
    await asyncio.sleep(0.2)
    assert hub.pending()
    before = time.process_time()
    await asyncio.sleep(1.0)
    assert time.process_time() - before < 0.3
    hub.close(); spoke.close()
run(main())
""")


def test_arrived_items_are_read_before_the_network_runs_again() -> None:
    run_script("""
import broker.runtime.loop

drive, log = ext.drive, []
class Watched:
    def __getattr__(self, name):
        return getattr(ext, name)

    def drive(self, *arguments):
        log.append("network")
        return drive(*arguments)

broker.runtime.loop.ext = Watched()

async def main():
    hub, spoke = pair()
    loop, came = asyncio.get_running_loop(), asyncio.Queue()
    def wake():
        log.append("came")
        for item in hub.drain():
            came.put_nowait(item)
    at_spoke, unwatch = Items(spoke), broker.runtime.loop.watch(loop, hub, wake)
    spoke.dial(1, hub.node_id, hub.addrs())
    near = (await at_spoke.wait(ext.OPENED))[1]
    for _ in range(50):
        spoke.send(near, b"x")
        while (await came.get())[0] != ext.FRAMES:
            pass
        assert log[-1] == "came", log[-3:]
        log.clear()
    unwatch()
run(main())
""")


def test_a_busy_loop_still_reads_endpoints_and_sockets() -> None:
    run_script("""
from broker.runtime.loop import watch

async def main():
    loop, busy, heard = asyncio.get_running_loop(), True, [0] * 8
    async def works():
        while busy:
            await asyncio.sleep(0)
    work = asyncio.create_task(works())
    here, there = socket.socketpair()
    here.setblocking(False)
    hub, spoke = pair()
    spokes = [spoke, *(ext.Endpoint.bind(ext.generate_secret()) for _ in heard[1:])]
    enough = asyncio.Event()
    def counts(number):
        def wake():
            for item in spokes[number].drain():
                if item[0] == ext.OPENED:
                    spokes[number].send(item[1], b"hello")  # the hub does not see it before
                heard[number] += len(item[2]) if item[0] == ext.FRAMES else 0
            if min(heard) == 300:
                enough.set()
        return wake
    for number, one in enumerate(spokes):
        watch(loop, one, counts(number))
    at_hub, conns = Items(hub), []
    for one in spokes:
        one.dial(1, hub.node_id, hub.addrs())
        conns.append((await at_hub.wait(ext.OPENED))[1])
    for _ in range(300):
        assert all(hub.send(conn, b"x" * 1000) for conn in conns)
        there.send(b"y")
        assert await loop.sock_recv(here, 1) == b"y"
    await enough.wait()
    assert heard == [300] * 8
    busy = False
    await work
run(main())
""")


def test_arrived() -> None:
    run_script("""
hub, spoke = pair()
epoll = selectors.EpollSelector()
assert ext.arrived({}) == ext.arrived({hub: None, spoke: None}) == []
spoke.dial(1, hub.node_id, hub.addrs())
def drive_until(done):
    deadline = time.monotonic() + 20
    while not done():
        ext.drive(epoll.fileno(), 1)
        assert time.monotonic() < deadline
drive_until(spoke.pending)
assert ext.arrived({hub: 1, spoke: 2}) == [spoke]
near = next(item[1] for item in spoke.drain() if item[0] == ext.OPENED)
assert ext.arrived({hub: 1, spoke: 2}) == []
spoke.send(near, b"x")
drive_until(hub.pending)
assert ext.arrived({spoke: 2, hub: 1}) == [hub]
try:
    ext.arrived({1: spoke})
except TypeError:
    pass
else:
    sys.exit("1 is no endpoint")
""")


def test_one_turn_reads_the_sockets() -> None:
    run_script("""
hub, spoke = pair()
hub.fileno(), spoke.fileno()
epoll = selectors.EpollSelector()
spoke.dial(1, hub.node_id, hub.addrs())
turns, opened = 0, False
deadline = time.monotonic() + 20
while not opened:
    ext.drive(epoll.fileno(), 0)
    opened = any(item[0] == ext.OPENED for item in spoke.drain())
    assert time.monotonic() < deadline
""")


@pytest.mark.parametrize("busy", [False, True])
def test_control_c(busy: bool) -> None:
    out = run_script(f"""
busy = {busy}
async def main():
    hub, spoke = pair()
    at_hub, at_spoke = Items(hub), Items(spoke)
    spoke.dial(1, hub.node_id, hub.addrs())
    near = (await at_spoke.wait(ext.OPENED))[1]
    threading.Timer(0.2, os.kill, [os.getpid(), signal.SIGINT]).start()
    while True:
        if busy:
            spoke.send(near, b"x")
            await at_hub.wait(ext.FRAMES)
        else:
            await asyncio.sleep(3600)
try:
    run(main())
except KeyboardInterrupt:
    print("interrupted")
""")
    assert out == "interrupted\n"


def test_control_c_after_asyncio_gave_its_signal_handlers_back() -> None:
    out = run_script("""
async def main():
    loop = asyncio.get_running_loop()
    heard = asyncio.Event()
    loop.add_signal_handler(signal.SIGUSR1, heard.set)
    threading.Timer(0.05, os.kill, [os.getpid(), signal.SIGUSR1]).start()
    await heard.wait()
    loop.remove_signal_handler(signal.SIGUSR1)
    threading.Timer(0.2, os.kill, [os.getpid(), signal.SIGINT]).start()
    await asyncio.sleep(3600)
try:
    run(main())
except KeyboardInterrupt:
    print("interrupted")
""")
    assert out == "interrupted\n"


def test_a_second_loop_in_the_same_process() -> None:
    run_script("""
async def main():
    loop = asyncio.get_running_loop()
    here, there = socket.socketpair()
    here.setblocking(False)
    threading.Timer(0.02, there.send, [b"y"]).start()
    assert await loop.sock_recv(here, 1) == b"y"
for _ in range(3):
    run(main())
""")


def test_two_threads_cannot_drive_at_once() -> None:
    run_script("""
epoll = selectors.EpollSelector()
threading.Thread(target=ext.drive, args=(epoll.fileno(), 1.0)).start()
deadline = time.monotonic() + 20
while time.monotonic() < deadline:
    try:
        ext.drive(epoll.fileno(), 0)
    except RuntimeError as error:
        assert "another thread" in str(error)
        break
else:
    sys.exit("no error")
""")


def test_a_kept_descriptor_is_reported_readable_whenever_data_is_unread() -> None:
    run_script("""
epoll = selectors.EpollSelector()
here, there = socket.socketpair()
epoll.register(here, selectors.EVENT_READ)
def readable(timeout=0):
    return ext.drive(epoll.fileno(), timeout, True)
for _ in range(3):
    assert not readable()
    there.send(b"ab")
    assert readable(10) and readable(10)
    here.recv(1)
    assert readable(10)
    here.recv(1)
    readable()  # tokio clears the readiness only on the next poll
""")


def test_a_forgotten_descriptor_number_can_be_reused() -> None:
    run_script("""
for _ in range(3):
    epoll = selectors.EpollSelector()
    here, there = socket.socketpair()
    epoll.register(here, selectors.EVENT_READ)
    assert not ext.drive(epoll.fileno(), 0, True)
    there.send(b"a")
    deadline = time.monotonic() + 10
    while not ext.drive(epoll.fileno(), 1, True):
        assert time.monotonic() < deadline
    here.recv(1)
    ext.drive(epoll.fileno(), 0, True)
    ext.forget(epoll.fileno())
    epoll.close()
""")


def test_a_readable_socket_is_noticed_during_and_after_spinning() -> None:
    run_script("""
async def main():
    loop = asyncio.get_running_loop()
    here, there = socket.socketpair()
    here.setblocking(False)
    for pause in (0.0, 0.0001, 0.01) * 40:  # within the time in which it stays awake, and beyond it
        timer = loop.call_later(pause, there.send, b"x")
        assert await loop.sock_recv(here, 1) == b"x"
        await asyncio.sleep(pause)
run(main())
""")


def test_arguments() -> None:
    run_script("""
for fd, timeout, error in [(-1, 0.1, OSError), (0, float("inf"), ValueError), (0, float("nan"), ValueError)]:
    try:
        ext.drive(fd, timeout)
    except error:
        pass
    else:
        sys.exit(f"{fd} {timeout}")
""")


def test_swarms_with_one_thread_and_pauses() -> None:
    run_script("""
import json

def event(author, seq):
    meta = {"author": author, "epoch": "0" * 16, "seq": seq}
    return json.dumps({"type": "t", "detail": 1, "meta": meta}, separators=(",", ":")).encode()

async def main():
    a, b = (ext.Endpoint.bind(ext.generate_secret(), accept=True, gossip_message_bytes=4096) for _ in range(2))
    a.admit_peers([b.node_id])
    b.admit_peers([a.node_id])
    b.learn(a.node_id, a.addrs())
    at_a, at_b = Items(a), Items(b)
    first, second = a.join("t", bytes(32)), b.join("t", bytes(32))
    second.assign(a.node_id, [])
    await at_a.wait(ext.NEIGHBOUR)
    await at_b.wait(ext.NEIGHBOUR)
    for seq in range(1, 201):
        assert first.publish("0" * 16, seq, [event(a.node_id, seq)])
        assert (await at_b.wait(ext.BATCH))[2:] == (a.node_id, "0" * 16, seq, [event(a.node_id, seq)])
    time.sleep(4)  # nobody runs the runtime, and that is not the neighbour's fault
    assert first.publish("0" * 16, 201, [event(a.node_id, 201)])
    assert (await at_b.wait(ext.BATCH))[4] == 201
    await asyncio.sleep(1)
    assert a.counters()["gossip_stalled"] + b.counters()["gossip_stalled"] == 0
    second.leave()
    assert (await at_a.wait(ext.NEIGHBOUR))[2:] == (b.node_id, False)

run(main())
""")
