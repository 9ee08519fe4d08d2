"""Three hub processes on one Redis are replaced one after another under steady load, and then one is killed.

Every client has the ticket that the first hub printed. A ledger of the acknowledged events is compared with what a live
subscriber, a consumer group and a later replay have received. The long form prints its figures::

    python -m pytest -m soak -s tests/redis/test_rolling_replacement.py
"""

import asyncio
import signal
import time
from collections import Counter
from contextlib import AsyncExitStack

import pytest

from tests.redis.rolling_replacement_rig import Hubs, Load

EXACT = ("complete", "repaired")


def report(title, load, failed, verdicts, pauses):
    lost = {name: len(load.lost(name)) for name in load.subscriptions}
    print(  # noqa: T201
        f"\n{title}\n  calls so far {len(load.runs)}, failed {len(failed)} {dict(Counter(map(str, failed)))}\n"
        f"  events acknowledged so far {len(load.acknowledged)}, lost {lost}\n"
        f"  verdicts {verdicts}\n  longest pause in seconds {pauses}"
    )


@pytest.mark.parametrize(
    "rounds",
    [
        pytest.param(1, marks=[pytest.mark.system, pytest.mark.timeout(240)]),
        pytest.param(10, marks=[pytest.mark.soak, pytest.mark.timeout(1_800)]),
    ],
)
@pytest.mark.extended
async def test_replacing_every_hub_fails_no_call_and_killing_one_loses_no_event(
    rounds, start, server, unused_tcp_port_factory
):
    hubs = Hubs(start, server, [unused_tcp_port_factory() for _ in range(4)])
    ticket = (await hubs.add()).ticket
    await asyncio.gather(hubs.add(), hubs.add())
    async with AsyncExitStack() as stack:
        load = Load(ticket, stack)
        await load.start()
        await load.advance()

        # The old hub stops as soon as its successor is ready, as in a rolling update.
        load.failed_calls.clear()  # the first ones may precede the provider's announcement to the other hubs
        began = time.monotonic()
        for number in range(1, rounds + 1):
            for _ in range(3):
                await hubs.add()
                await hubs.end(hubs.running[0], signal.SIGTERM)
                await load.advance()
            seconds, failures = time.monotonic() - began, len(load.failed_calls)
            print(f"round {number} after {seconds:.0f} s: {failures} of {len(load.runs)} calls failed", flush=True)  # noqa: T201
        pauses = load.longest_pauses(began)
        after_replacement = await load.verdicts()
        await load.advance()  # so that the kill meets the full load again
        failed = list(load.failed_calls)

        load.failed_calls.clear()
        began = time.monotonic()
        await hubs.end(hubs.of(load.service), signal.SIGKILL)
        await load.advance()
        await load.finish()
        await load.read("replay", since="start")  # none of the hubs that its ticket names is left
        after_kill = await load.verdicts()

        report(f"{rounds} round(s) of replacing 3 hubs", load, failed, after_replacement, pauses)
        report("kill -9 of the provider's hub", load, load.failed_calls, after_kill, load.longest_pauses(began))
        assert failed == []
        assert all(error.retryable for error in load.failed_calls)
        assert set(load.runs.values()) == {1}
        for name in load.subscriptions:
            assert load.lost(name) == [], f"{name} says {after_kill[name]}"
        assert set(load.received["live"].values()) == set(load.received["replay"].values()) == {1}
        for verdict in (*after_replacement.values(), *after_kill.values()):
            assert verdict.startswith(EXACT)
    assert hubs.tracebacks() == []
