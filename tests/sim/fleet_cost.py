"""Measures the hub's bytes and CPU time for each member of a large simulated swarm.

    python -m tests.sim.fleet_cost 1000 10000

The simulator has neither QUIC nor a broadcast tree, so this shows how the hub's work grows, and not how long a
broadcast takes. The bytes are the frames on the hub's connections. The hub finishes a batch after each message, and its
time includes the simulated endpoint, so that time is an upper bound.
"""

from __future__ import annotations

import argparse
import gc
import sys
import time
from collections import Counter
from collections.abc import Callable, Sequence
from typing import Any

import orjson

from tests.sim.hub import SimHub
from tests.sim.network import NetworkProfile
from tests.sim.runner import Run
from tests.sim.scenario import HubSpec, Scenario, SpokeSpec, SubSpec
from tests.sim.world import Failure
from tests.unlogged import unlogged

__all__ = ["measure"]

TOPIC, PUBLISHER = "t", "s1"
PHASES = (("connect", 0, 2), ("form", 1, 15), ("event", 1, 3))
"""The name of each phase, the number of events that it publishes, and its least duration in virtual seconds."""
MAX_SECONDS = 120


class HubMeter:
    """Counts a simulated hub's CPU time, and the bytes that it sends by message type."""

    def __init__(self, hub: SimHub) -> None:
        self.seconds, self.sent = 0.0, Counter[str]()
        self._hub, self._run, self._send = hub, hub.run, hub.endpoint.send
        hub.run, hub.endpoint.send = self._timed, self._counted

    def _timed(self, action: Callable[..., Any], *args: Any, **more: Any) -> Any:
        if self._hub.world.current is self._hub:
            return action(*args, **more)
        began = time.process_time()
        try:
            return self._run(action, *args, **more)
        finally:
            self.seconds += time.process_time() - began

    def _counted(self, conn: int, frames: bytes | Sequence[bytes], *args: Any, **more: Any) -> bool:
        if taken := self._send(conn, frames, *args, **more):
            for frame in [frames] if isinstance(frames, bytes) else frames:
                self.sent[frame[:80].split(b'"')[3].decode()] += len(frame)
        return taken


def measure(count: int) -> dict[str, Any]:
    """Return the hub's cost for each of ``count`` members. Raise Failure unless all join and read every event."""
    specs = [SpokeSpec(name=f"s{n + 2}", subs=(SubSpec(patterns=(TOPIC,)),), gossips=True) for n in range(count)]
    scenario = Scenario(
        seed=1,
        lossless=True,
        profile=NetworkProfile(latency=0.03, jitter=0.02),
        hub_spec=HubSpec(carrier="gossip", gossips=True),
        spokes=(SpokeSpec(name=PUBLISHER), *specs),
        actions=(),
        length=0,
    )
    run, began, published, phases = Run(scenario), time.process_time(), 0, {}
    with unlogged():
        run._start_hub("h1")
        meter = HubMeter(run.hubs["h1"])
        for spec in scenario.spokes:
            run._start_spoke(spec)
        members = [run.spokes[spec.name] for spec in specs]

        def unfinished() -> int:
            if not published:
                return sum(not one.link.up for one in members)
            return sum(
                sum(map(len, one.record_of(one.subs[0]).read.values())) != published
                or not any(swarm.neighbours() for swarm in one.endpoint.swarms)
                for one in members
            )

        for name, events, seconds in PHASES:
            start, sent, spent = run.world.now, meter.sent.total(), meter.seconds
            run.do_publish(PUBLISHER, TOPIC, events, 100)
            published += events
            while run.world.now < start + seconds or unfinished():
                if run.world.now > start + MAX_SECONDS:
                    raise Failure(f"{unfinished()} of {count} spokes lack the hub, a neighbour or an event in {name!r}")
                run.world.steps = 0  # the limit that detects a livelock is meant for a few spokes
                run.world.run(run.world.now + 1)
            cost = _cost(meter.sent.total() - sent, meter.seconds - spent, count)
            phases[name] = {"seconds": run.world.now - start, **cost}
    return {
        "members": count,
        **_cost(meter.sent.total(), meter.seconds, count),
        "phases": phases,
        "bytes_by_type": {name: round(size / count) for name, size in meter.sent.most_common(5)},
        "simulator_cpu_ms": round((time.process_time() - began - meter.seconds) * 1000 / count, 3),
    }


def _cost(sent: int, seconds: float, count: int) -> dict[str, float]:
    return {"hub_bytes": round(sent / count), "hub_cpu_ms": round(seconds * 1000 / count, 3)}


def main() -> None:
    parser = argparse.ArgumentParser(description="Print the hub's cost for each member of a simulated swarm.")
    parser.add_argument("members", type=int, nargs="*", default=[1_000, 10_000], help="the sizes of the swarms")
    counts, first = parser.parse_args().members, None
    if min(counts) < 1:
        parser.error(f"a swarm needs at least 1 member, not {min(counts)}")
    gc.disable()  # a collection would charge the hub for the objects of all spokes
    for count in counts:
        result = measure(count)
        first = first or result
        result["relative_to_first"] = {key: round(result[key] / first[key], 2) for key in ("hub_bytes", "hub_cpu_ms")}
        sys.stdout.write(orjson.dumps(result).decode() + "\n")
        sys.stdout.flush()
        gc.collect()


if __name__ == "__main__":
    main()
