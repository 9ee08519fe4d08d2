"""A program that uses the broker forks, as multiprocessing does: the children connect by themselves, and the parent
goes on. The parent is a process of its own, since it forks with threads."""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path

import pytest

from tests.rig import TIMEOUT

pytestmark = pytest.mark.slow

PROGRAM = """
import asyncio, json, multiprocessing, signal, sys
import broker
from broker import Hub, HubConfig, connect, errors
from broker.runtime.loop import run

TIMEOUT = float(sys.argv[2])
runs = {"asyncio": asyncio.run, "broker": run}[sys.argv[1]]

def worker(ticket, inherited, answers):
    signal.alarm(int(TIMEOUT))
    async def work():
        try:
            await inherited.call("hub.spokes", timeout=TIMEOUT / 4)
            told = "it answered"
        except Exception as error:
            told = str(error)
        async with connect(ticket, timeout=TIMEOUT) as spoke:
            await spoke.publish("from.worker", 1)
            await spoke.flush(TIMEOUT)
            return spoke.node_id, told
    answers.send(runs(work()))

async def program():
    fork = multiprocessing.get_context("fork")
    async with Hub(HubConfig(open=True, http="")) as hub, connect(hub.ticket) as spoke:
        async with spoke.subscribe("from.*") as events:
            pipes, workers = [], []
            for _ in range(3):
                here, there = fork.Pipe(duplex=False)
                pipes.append(here)
                workers.append(fork.Process(target=worker, args=(hub.ticket, spoke, there)))
                workers[-1].start()
                there.close()
            heard = [(await anext(events)).detail for _ in workers]
            told = [await asyncio.to_thread(pipe.recv) for pipe in pipes]
            for one in workers:
                await asyncio.to_thread(one.join)
            await spoke.call("hub.spokes", timeout=TIMEOUT)
    print(json.dumps({"heard": heard, "told": told, "ends": [one.exitcode for one in workers]}))

runs(program())
"""


HELD = """
import asyncio, multiprocessing, pathlib, sys
from broker import Hub, HubConfig, errors

async def program():
    config = HubConfig(open=True, http="", data=pathlib.Path(sys.argv[1]))
    async with Hub(config):
        here, there = multiprocessing.Pipe()
        worker = multiprocessing.get_context("fork").Process(target=there.recv)
        worker.start()
    try:
        async with Hub(config):
            print("it started")
    except errors.ConfigError as error:
        print(error)
    here.send("done")
    worker.join()
    async with Hub(config):
        print("it started")

asyncio.run(program())
"""


def test_a_restarted_hub_reports_that_a_forked_worker_holds_its_directory(tmp_path: Path) -> None:
    command = [sys.executable, "-c", HELD, str(tmp_path)]
    done = subprocess.run(command, capture_output=True, text=True, timeout=TIMEOUT, check=True)
    first, advice, last = done.stdout.splitlines()
    assert (f"{tmp_path} is in use" in first, last) == (True, "it started")
    assert "any process that it has forked" in advice


@pytest.mark.parametrize("loop", ["asyncio", "broker"])
def test_forked_workers_connect_and_their_parent_goes_on(loop: str) -> None:
    command = [sys.executable, "-c", PROGRAM, loop, str(TIMEOUT)]
    done = subprocess.run(command, capture_output=True, text=True, timeout=3 * TIMEOUT, check=False)
    assert done.returncode == 0, done.stderr
    said = json.loads(done.stdout)
    assert (said["heard"], said["ends"]) == ([1, 1, 1], [0, 0, 0])
    assert len({node_id for node_id, _ in said["told"]}) == 3, "each has an identity of its own"
    assert all("forked" in told for _, told in said["told"]), said["told"]
