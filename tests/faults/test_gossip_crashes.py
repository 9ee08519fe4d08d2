"""Verdicts stay true when processes on loopback crash, freeze, join late or restart while a topic uses gossip."""

from __future__ import annotations

import os
import signal
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.cli.processes import COMMAND, environment
from tests.faults.gossip_rig import ProcessLauncher, metric, numbers, published, until
from tests.faults.rig import faked
from tests.redis.rig import server  # noqa: F401 - a fixture
from tests.redis.servers import RedisServer

pytestmark = [pytest.mark.system, pytest.mark.timeout(240)]

TIMEOUT = 90.0
SLEEP = 20.0

SELF_KILLING_HUB = """
import importlib, os, signal, sys
module, owner, name, when, left = sys.argv.pop(1).split(":")
left = [int(left)]
owner = getattr(importlib.import_module(module), owner)
function = getattr(owner, name)
def step(*args, **options):
    left[0] -= 1
    if left[0] == 0 and when == "before":
        os.kill(os.getpid(), signal.SIGKILL)
    result = function(*args, **options)
    if left[0] == 0:
        os.kill(os.getpid(), signal.SIGKILL)
    return result
setattr(owner, name, step)
from broker.cli import main
sys.exit(main())
"""
"""A program that runs a hub and kills it at one call of a method. Its argument is one of the values of `STEPS`."""

STEPS = {
    "event received": "broker.hub.gossip.swarm:TopicSwarm:ingest:before:20",
    "event in order": "broker.hub.topics.topics:Topics:accept:before:20",
    "event in the ring": "broker.hub.topics.topics:Topics:accept:after:20",
    "event fanned out": "broker.hub.topics.lagging:LaggingSubscribers:flush_topic:after:20",
    "about to acknowledge": "broker.hub.topics.fan_out:FanOut:ack:before:4",
    "acknowledged": "broker.hub.topics.fan_out:FanOut:ack:after:4",
}
"""Points at which the hub is killed, as ``module:class:method:before|after:number of the call``."""


@pytest.fixture
def place(tmp_path: Path) -> Iterator[ProcessLauncher]:
    with ProcessLauncher(tmp_path) as place:
        yield place


def wait_for_members(ready: dict[str, object], members: int) -> None:
    until(lambda: metric(ready, "broker_swarm_members") >= members, TIMEOUT)


@pytest.mark.parametrize("step", STEPS)
@pytest.mark.extended
def test_a_hub_killed_at_a_step_of_a_publish(place: ProcessLauncher, step: str) -> None:
    count = 400
    hub, ready = place.hub("hub", script=("-c", SELF_KILLING_HUB, STEPS[step]))
    subs = [place.sub(f"s{n}", ready["ticket"], count) for n in range(2)]
    wait_for_members(ready, 2)
    publisher = place.pub("author", ready["ticket"], count, "--rate", 100)
    assert hub.status(TIMEOUT) == -signal.SIGKILL
    assert publisher.running
    place.hub("hub")
    publishers = dict([published(publisher, count, TIMEOUT)])
    for sub in subs:
        assert sub.verdict(publishers, TIMEOUT) == [0], "the publisher still had every event that the hub lost"


def test_a_publisher_restarted_with_its_key_and_a_clock_that_is_a_day_off(place: ProcessLauncher) -> None:
    """The last restart sets the clock back, so that the new epoch looks older than the known ones."""
    count, key = 300, place.folder / "author.key"
    subprocess.run([*COMMAND, "key", "new", str(key)], check=True, env=environment(), timeout=TIMEOUT)
    _, ready = place.hub("hub")
    subs = [place.sub(f"s{n}", ready["ticket"], 4 * count) for n in range(2)]
    wait_for_members(ready, 2)
    publishers = {}
    for clock in ("", "", "+1d", "-1d"):
        publisher = place.pub("author", ready["ticket"], count, "--key", key, **faked(clock))
        of, number = published(publisher, count, TIMEOUT)
        publishers[of] = number
    assert len({epoch for _, epoch in publishers}) == 4
    assert len({publisher for publisher, _ in publishers}) == 1
    for sub in subs:
        assert sub.verdict(publishers, TIMEOUT) == [0, 0, 0, 0], "no false gap"
        stamps = [row["meta"]["ts"] / 1000 - time.time() for row in sub.program.rows() if "meta" in row]
        assert (min(stamps) < -80_000, max(stamps) > 80_000) == (True, True), "the clocks were off"


@pytest.mark.extended
def test_a_frozen_subscriber_does_not_delay_its_neighbours(place: ProcessLauncher) -> None:
    """The other subscribers do not wait for it, and its own verdict is true after it resumes."""
    count = 12_000
    _, ready = place.hub("hub")
    sleeper, *others = [place.sub(f"s{n}", ready["ticket"], count) for n in range(4)]
    wait_for_members(ready, 4)
    publisher = place.pub("author", ready["ticket"], count)
    until(lambda: sleeper.program.lines() > 100, TIMEOUT)
    sleeper.program.send(signal.SIGSTOP)
    slept = time.monotonic()
    try:
        publishers = dict([published(publisher, count, TIMEOUT)])
        for sub in others:
            assert sub.verdict(publishers, TIMEOUT) == [0]
        until(lambda: time.monotonic() - slept > SLEEP, SLEEP + 1)
    finally:
        sleeper.program.send(signal.SIGCONT)
    sleeper.verdict(publishers, TIMEOUT)


@pytest.mark.extended
def test_a_joiner_in_mid_flood_whose_bootstrap_peers_are_gone(place: ProcessLauncher) -> None:
    count = 4_000
    hub, ready = place.hub("hub")
    first, second = (place.sub(f"s{n}", ready["ticket"], count) for n in range(2))
    wait_for_members(ready, 2)
    publisher = place.pub("author", ready["ticket"], None, "--rate", 500)
    with publisher.process.stdin as flood:  # the test supplies it, so it cannot end while a process is slow to start
        os.write(flood.fileno(), numbers(1, 2_000).encode())
        until(lambda: second.program.lines() > 200, TIMEOUT)
        first.program.kill()
        joiner = place.sub("joiner", ready["ticket"], count, "--since", "start")
        os.write(flood.fileno(), numbers(2_001, 3_000).encode())
        assert publisher.running, "in mid-flood"
        hub.kill()
        os.write(flood.fileno(), numbers(3_001, count).encode())
    place.hub("hub")
    last = place.sub("last", ready["ticket"], count, "--since", "start")
    publishers = dict([published(publisher, count, TIMEOUT)])
    for sub in (second, joiner, last):
        assert sub.verdict(publishers, TIMEOUT) == [0]


def test_two_hubs_one_of_them_killed(place: ProcessLauncher, server: RedisServer) -> None:  # noqa: F811
    count = 2_000
    one, ready = place.hub("one", BROKER_STORE_ENGINE=server.url)
    _, other = place.hub("two", "--join", cluster_invite(place, ready["ticket"]), BROKER_STORE_ENGINE=server.url)
    subs = [place.sub(f"s{n}", at["ticket"], 2 * count) for n, at in enumerate((ready, ready, other))]
    wait_for_members(other, 1)
    pubs = [place.pub(f"author{n}", at["ticket"], count, "--rate", 200) for n, at in enumerate((ready, other))]
    until(lambda: all(sub.program.lines() > 200 for sub in subs), TIMEOUT)
    assert all(pub.running for pub in pubs)
    one.kill()
    publishers = dict(published(pub, count, TIMEOUT) for pub in pubs)
    for sub in subs:
        assert sub.verdict(publishers, TIMEOUT) == [0, 0]


def cluster_invite(place: ProcessLauncher, ticket: str) -> str:
    """Create an invite with which another hub can join the cluster."""
    invite = place.start(
        "admin", "invite", ticket, "--key", place.folder / "data-one" / "admin.key", "--scopes", "realm", "--json"
    )
    assert invite.status(TIMEOUT) == 0, invite.errors
    return str(invite.rows()[0]["ticket"])


MANY = """
import asyncio, sys
from broker import connect
async def main(ticket, topics, count):
    async with connect(ticket, name="author", timeout=60) as spoke:
        for n in range(1, count + 1):
            for topic in range(topics):
                await spoke.publish(f"many.{topic}", n, carrier="gossip", timeout=60)
        await spoke.flush(60)
        print('"done"', flush=True)
asyncio.run(main(sys.argv[1], int(sys.argv[2]), int(sys.argv[3])))
"""


@pytest.mark.extended
def test_two_hundred_topics_at_once(place: ProcessLauncher) -> None:
    topics, each = 200, 20
    _, ready = place.hub("hub")
    names = [f"many.{number}" for number in range(topics)]
    subs = [place.sub(f"s{n}", ready["ticket"], topics * each, topics=names) for n in range(2)]
    wait_for_members(ready, 2 * topics)
    publisher = place.start("author", ready["ticket"], topics, each, script=("-c", MANY))
    assert publisher.status(TIMEOUT) == 0, publisher.errors
    for sub in subs:
        assert sub.program.status(TIMEOUT) == 0, sub.program.errors
        rows = sub.program.rows()
        verdicts = {row["topic"]: (row["received"], row["lost"]) for row in rows if row.get("event") == "verdict"}
        assert verdicts == dict.fromkeys(names, (each, []))
        for name in names:
            assert [row["detail"] for row in rows if row.get("type") == name] == list(range(1, each + 1))
