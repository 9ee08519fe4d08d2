"""What ``auto`` makes of the hub's line, beside the carrier that is better there. The hub is in one network namespace
and its spokes in another, and nothing leaves the two. Needs root. Not here: the participants (gossip_peer.py)."""

from __future__ import annotations

import os
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from contextlib import AsyncExitStack, ExitStack, asynccontextmanager, contextmanager
from pathlib import Path
from statistics import median
from typing import Any, NamedTuple

from benchmarks.gossip import Swarm
from benchmarks.processes import Worker
from broker.lab.network import check_rights, do

__all__ = ["behind_a_line", "goals", "measure"]

SPOKES, EVENTS, SIZE = 24, 5_000, 1_000


class Case(NamedTuple):
    """``mbit`` and ``rate`` (events a second) are 0 for no limit; ``goal`` is in times what ``beside`` takes."""

    what: str
    mbit: int
    rate: int
    beside: str
    goal: float


CASES = (
    Case("20 Mbit/s, flat out", 20, 0, "gossip", 2.0),
    Case("20 Mbit/s, 500 events/s", 20, 500, "gossip", 1.1),
    Case("no limit, flat out", 0, 0, "stream", 1.1),
)


@contextmanager
def _namespaces(mbit: int) -> Iterator[tuple[str, str]]:
    """The hub's and the spokes'."""
    check_rights("the other figures do not")
    hub, spokes = spaces = f"line{os.getpid()}-hub", f"line{os.getpid()}-spokes"
    with ExitStack() as stack:
        for space in spaces:
            do("ip", "netns", "add", space)
            stack.callback(do, "ip", "netns", "delete", space, check=False)
        do("ip", "-n", hub, "link", "add", "eth0", "type", "veth", "peer", "name", "eth0", "netns", spokes)
        for number, space in enumerate(spaces, 1):
            do("ip", "-n", space, "address", "add", f"10.0.0.{number}/24", "dev", "eth0")
            for device in ("lo", "eth0"):
                do("ip", "-n", space, "link", "set", device, "up")
        if mbit:
            limit = ("rate", f"{mbit}mbit", "burst", "32kb", "latency", "50ms")
            do("tc", "-n", hub, "qdisc", "add", "dev", "eth0", "root", "tbf", *limit)
        yield spaces


@asynccontextmanager
async def behind_a_line(carrier: str, mbit: int, spokes: int, log: Path) -> AsyncIterator[Swarm]:
    """A hub that can send ``mbit`` a second, an author and subscribers."""
    async with AsyncExitStack() as stack:
        near, far = stack.enter_context(_namespaces(mbit))

        async def worker(role: str, space: str, **job: Any) -> Worker:
            one = await Worker.of({"system": "gossip", "role": role, "namespace": space, **job}, log)
            stack.push_async_callback(one.end)
            return one

        hub = await worker("hub", near, bind="10.0.0.1:0", topics={"carrier": carrier})
        job = {"ticket": hub.ready["ticket"], "carrier": carrier, "size": SIZE}
        readers = await worker("spokes", far, subscribers=spokes, native=False, **job)
        yield Swarm(hub, await worker("author", far, warm=20, pause=0.05, **job), [readers], spokes)


async def measure(log: Path, rounds: int, scale: float, tell: Callable[[dict[str, Any]], None]) -> None:
    """Each turn has a new hub, which knows nothing of its line. At a steady rate one turn says it all."""
    for case in CASES:
        for carrier in (case.beside, "auto") * (1 if case.rate else rounds):
            async with behind_a_line(carrier, case.mbit, SPOKES, log) as swarm:
                result = await swarm.carry(int(EVENTS * scale), case.rate)
                sent = (await swarm.hub.ask({"do": "look"}))["bytes"]
            load = [round(one, 2) for one in os.getloadavg()]
            tell({"figure": "line", "system": carrier, "case": case.what, "hub_bytes": sent, **result, "load": load})


def goals(lines: Sequence[dict[str, Any]]) -> Iterator[tuple[str, str, str, str]]:
    """What, goal, reached, ratio."""
    for case in CASES:
        turns = [line for line in lines if line.get("case") == case.what]
        seconds = [[one["seconds"] for one in turns if one["system"] == way] for way in ("auto", case.beside)]
        if all(seconds):
            auto, other = map(median, seconds)
            reached = f"{auto:.2f} s beside {other:.2f}, {sum(one['missing'] for one in turns)} missing"
            ratio = f"{auto / other:.2f}{'' if auto <= case.goal * other else '  MISSED'}"
            yield f"auto, {case.what}", f"<= {case.goal:g} × {case.beside}", reached, ratio
