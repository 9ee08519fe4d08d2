"""The scenarios of the rows. Each sets up one turn, measures it, and checks what arrived."""

from __future__ import annotations

import resource
import subprocess
import sys
import time
from functools import partial
from itertools import chain
from typing import Any

from benchmarks.delivery import count_errors, percentile
from benchmarks.ordinary import roles
from benchmarks.ordinary.client import flat_message
from benchmarks.ordinary.turn import Measurement, Turn
from benchmarks.processes import KILL_WITH_PARENT, CpuMeter, split_evenly

__all__ = ["Result", "acknowledged", "calls", "events", "fan_out", "first", "group", "replay", "result"]

ALL_TOPICS = 1_000
TOPIC_STRIDE = 50
"""Each publisher's first topic is this far from the previous one's."""
REPLICAS, WORKERS = 2, 4
FAN_OUT_BATCH = 1_000
"""The entries in one read of Redis for fan-out. Larger reads were not faster."""

Result = dict[str, Any]


def calls(turn: Turn, messages: int, *, inflight: int, direct: bool, replicas: int = REPLICAS) -> Result:
    """Call the replicas of a service. Every call must run at exactly one of them, and return its input."""
    turn.start_server(durable=False, group=True)
    for _ in range(replicas):
        turn.spawn("service", roles.serve)
    turn.wait_until_ready()
    caller = turn.spawn("caller", partial(roles.call, count=messages, inflight=inflight, direct=direct))
    measured = turn.measure([caller], [caller], messages)
    return result(measured, count_errors([_merged(measured, "service")], 1, messages, 0))


def events(
    turn: Turn,
    messages: int,
    *,
    publishers: int = 1,
    topics: int = 1,
    subscribers: int = 1,
    padding: int = 0,
    rate: int = 0,
) -> Result:
    """Publish ``messages`` in all to live subscribers. ``topics`` and ``rate`` are for each publisher."""
    turn.start_server()
    each = max(1, messages // publishers)
    subscribe = partial(roles.subscribe, pattern=_pattern(topics), timed=bool(rate))
    receivers = [turn.spawn("subscriber", subscribe) for _ in range(subscribers)]
    publish = partial(roles.publish, padding=padding, rate=rate)
    senders = [
        turn.spawn("publisher", partial(publish, ids=range(n * each, (n + 1) * each), topics=_topics(topics, n)))
        for n in range(publishers)
    ]
    measured = turn.measure(senders, receivers, publishers * each * subscribers)
    return result(measured, count_errors(measured.inboxes["subscriber"], publishers, each, topics))


def fan_out(turn: Turn, messages: int, *, subscribers: int, processes: int) -> Result:
    """Publish to subscribers that share processes, through a server that writes nothing to disk."""
    turn.start_server(durable=False)
    receivers = [
        turn.spawn("subscriber", partial(roles.subscribe, pattern="t.0", connections=share, batch=FAN_OUT_BATCH))
        for share in split_evenly(subscribers, processes)
    ]
    publish = partial(roles.publish, ids=range(messages), topics=_topics(1), make_message=flat_message)
    measured = turn.measure([turn.spawn("publisher", publish)], receivers, messages * subscribers)
    return result(measured, count_errors(measured.inboxes["subscriber"], 1, messages, 1))


def acknowledged(turn: Turn, messages: int, *, tasks: int) -> Result:
    """Publish and wait for each acknowledgement, then read the events back. Concurrent publishes have no order."""
    turn.start_server()
    publisher = turn.spawn("publisher", partial(roles.publish_acknowledged, count=messages, tasks=tasks))
    measured = turn.measure([publisher], [publisher], messages)
    stored = _read_back(turn, messages, 1).inboxes["subscriber"]
    return result(measured, count_errors(stored, 1, messages, 1 if tasks == 1 else 0))


def group(turn: Turn, messages: int, *, topics: int) -> Result:
    """Let the members of a consumer group work off a backlog. Its events have no key, and so no order."""
    turn.start_server(group=True)
    _fill(turn, messages, topics)
    workers = [turn.spawn("worker", partial(roles.work, pattern=_pattern(topics))) for _ in range(WORKERS)]
    measured = turn.measure([], workers, messages)
    return result(measured, count_errors([_merged(measured, "worker")], 1, messages, 0))


def replay(turn: Turn, messages: int, *, topics: int) -> Result:
    """Read stored events after a restart, so that they come from the server's files."""
    turn.start_server()
    _fill(turn, messages, topics)
    turn.restart_server()
    measured = _read_back(turn, messages, topics)
    return result(measured, count_errors(measured.inboxes["subscriber"], 1, messages, topics))


def first(turn: Turn, messages: int) -> Result:
    """Time whole programs that each publish one event."""
    turn.start_server()

    def run_program(id: int) -> float:
        command = [*KILL_WITH_PARENT, sys.executable, "-c", turn.client_class.PROGRAM, *turn.address, str(id)]
        began = time.monotonic()
        # With a pipe to read, `run` sees the exit immediately. Otherwise it would poll every 50 ms.
        subprocess.run(command, check=True, stdout=subprocess.PIPE, timeout=turn.seconds_left)
        return time.monotonic() - began

    run_program(-1)  # writes the bytecode that an installed package has
    server_switches = turn.count_switches()["server"]
    server, before = CpuMeter(turn.server.pid), resource.getrusage(resource.RUSAGE_CHILDREN)
    delays = [run_program(id) for id in range(messages)]
    after = resource.getrusage(resource.RUSAGE_CHILDREN)
    program_seconds = after.ru_utime + after.ru_stime - before.ru_utime - before.ru_stime
    cpu_seconds = {"server": server.lap()["all"], "program": program_seconds}
    switches = {
        "server": turn.count_switches()["server"] - server_switches,
        "program": after.ru_nvcsw - before.ru_nvcsw,
    }
    measured = Measurement(sum(delays), messages, cpu_seconds, switches, {}, delays, True, [])
    return result(measured, count_errors(_read_back(turn, messages, 1).inboxes["subscriber"], 1, messages, 1))


def _topics(count: int, publisher: int = 0) -> list[str]:
    return [f"t.{(publisher * TOPIC_STRIDE + n) % ALL_TOPICS}" for n in range(count)]


def _pattern(topics: int) -> str:
    return "t.0" if topics == 1 else "t.*"


def _merged(measured: Measurement, role: str) -> list[int]:
    return list(chain.from_iterable(measured.inboxes[role]))


def _fill(turn: Turn, messages: int, topics: int) -> None:
    publisher = turn.spawn("publisher", partial(roles.publish, ids=range(messages), topics=_topics(topics)))
    if not turn.measure([publisher], [], 0).is_complete:
        raise TimeoutError("the backlog was not stored in time")


def _read_back(turn: Turn, messages: int, topics: int) -> Measurement:
    return turn.measure([], [turn.spawn("subscriber", partial(roles.replay, pattern=_pattern(topics)))], messages)


def result(measured: Measurement, errors: dict[str, int]) -> Result:
    return {
        "per_second": measured.received / measured.seconds,
        "p50_ms": percentile(measured.delays, 50) * 1e3,
        "p99_ms": percentile(measured.delays, 99) * 1e3,
        "server_us": measured.cpu_seconds["server"] / max(measured.received, 1) * 1e6,
        "cpu_us": {role: seconds / max(measured.received, 1) * 1e6 for role, seconds in measured.cpu_seconds.items()},
        "switches": {role: count / max(measured.received, 1) for role, count in measured.switches.items()},
        **errors,
        "failures": [] if measured.is_complete else ["timed out"],
    }
