"""Each check of the scenario runner can fail, in a lab of real processes that is left broken after a scenario.

The lab is like the Compose testbed: two hubs on Redis, a broadcast, a consumer group and a service of the user's.
"""

from __future__ import annotations

import asyncio
import re
import signal
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from broker.lab import chaos, process_lab
from broker.lab.chaos import Chaos, ScenarioResult, StepContext
from broker.lab.faults import LabFaults
from broker.lab.process_lab import LabProcess, ProcessLab
from broker.lab.scenario import Scenario, Step
from tests.cli.processes import broker, cli
from tests.hub.gossip.rig import event
from tests.redis.servers import DURABLE, RedisServer
from tests.rig import a_peer, until

pytestmark = [pytest.mark.system, pytest.mark.timeout(400), pytest.mark.extended]

NODES = {
    "publisher": ("hub1", 10, "--topic", "lab.broadcast", "--topic", "lab.jobs"),
    "spoke1": ("hub1", 10, "--subscribe", "lab.broadcast"),
    "worker": ("hub2", 0, "--subscribe", "lab.broadcast", "--consume", "lab.jobs"),
    "guest": ("hub1", 0, "--subscribe", "lab.broadcast"),
}
SECRET = {"BROKER_CLUSTER_SECRET": "ab" * 32}
SHORT_TIMEOUT = 3.0
"""Seconds for the checks of a lab that will not recover: enough for two scrapes."""


@pytest.fixture(scope="module")
def redis(tmp_path_factory: pytest.TempPathFactory) -> Iterator[RedisServer]:
    with RedisServer(tmp_path_factory.mktemp("redis"), *DURABLE) as server:
        yield server


@pytest.fixture(scope="module")
def lab(tmp_path_factory: pytest.TempPathFactory, redis: RedisServer) -> Iterator[ProcessLab]:
    lab = ProcessLab(tmp_path_factory.mktemp("checks"), network=None)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(
            process_lab, "BROKER_COMMAND", (sys.executable, str(Path(__file__).with_name("faulty_broker.py")))
        )
        try:
            lab.create()
            for hub in ("hub1", "hub2"):
                lab.add_hub(hub).environment = {"BROKER_STORE_ENGINE": redis.url, **SECRET}
            for name, (hub, rate, *options) in NODES.items():
                lab.add_node(name, hub, rate=rate, size=0, calls=5 * (name == "spoke1")).command += options
            lab.add_observer("observer", "hub1")
            unscraped = ["lab", "node", f"@{lab.ticket('hub1')}", "--name", "unscraped", "--rate", "0", "--calls", "0"]
            lab.add(LabProcess("unscraped", "misfit", "", [*unscraped, "--subscribe", "lab.broadcast"]))
            lab.add_prometheus()
            yield lab
        finally:
            lab.down()


class Sabotage(LabFaults):
    """Runs ``damage`` as a scenario's only fault, and does not undo it."""

    def __init__(self, lab: ProcessLab, damage: Callable[[StepContext], None], then: Callable[[], None]) -> None:
        super().__init__(lab, 1)
        self._damage, self._then = damage, then

    def expected_counts(self) -> tuple[int, int]:
        targets, spokes = super().expected_counts()
        return targets - 1, spokes - 1  # without the guest

    def check(self, scenario: Scenario) -> None: ...

    def apply(self, step: Step, context: StepContext) -> None:
        self._damage(context)

    def restore(self) -> None:
        self._then()


Run = Callable[..., ScenarioResult]


@pytest.fixture
def run(lab: ProcessLab, monkeypatch: pytest.MonkeyPatch) -> Iterator[Run]:
    """Start what is not running, and return a function that runs a scenario. It is built in, unless told otherwise."""

    def run(damage: Callable[[StepContext], None], *, heals: bool = False, target: str = "hub1", **keys: Any) -> Any:
        steps = Step(kill=target), Step(see="vector(time()) > $began + 0.5")
        scenario = Scenario(name="n", text="t", steps=steps, **{"built_in": True, **keys})
        faults = Sabotage(lab, damage, lambda: None if heals else monkeypatch.setattr(chaos, *short))
        return Chaos(faults, scenario, lambda _: None).run()

    short = "RECOVERY_TIMEOUT", SHORT_TIMEOUT
    monkeypatch.setattr(chaos, "DIRECT_PATH_TIMEOUT", 0)
    for name in lab.members:
        if not lab.is_running(name):
            lab.start(name)
    yield run
    for bug in lab.directory.glob("*.bug"):
        bug.unlink()


def _switch_on(lab: ProcessLab, *bugs: str) -> None:
    for bug in bugs:
        (lab.directory / f"{bug}.bug").touch()


def _said(result: ScenarioResult, level: str) -> list[str]:
    """Return the failures or the warnings, without addresses."""
    lines = [text.removeprefix(f"{level}: ") for _, text in result.log if text.startswith(f"{level}: ")]
    return [re.sub(r" \(127\.0\.0\.1:\d+\)", "", line) for line in lines]


def _assert_said(result: ScenarioResult, level: str, *patterns: str) -> None:
    missing = [one for one in patterns if not any(re.fullmatch(one, line) for line in _said(result, level))]
    assert not missing, "\n".join([f"not said: {missing}", *result.row()["said"]])


def _lose_two_events(lab: ProcessLab, context: StepContext) -> None:
    """Publish the events 1 and 4 of a sequence, and wait until the subscribers have given up on the others."""

    async def publish() -> None:
        # A node that is to skip an event must not skip this sequence's first, which would leave no gap.
        await until(lambda: not list(lab.directory.glob("*.skips.bug")))
        async with a_peer(lab.ticket("hub1").read_text().strip()) as peer:
            peer.send_frames(*(event(peer.endpoint.node_id, seq, topic="lab.broadcast") for seq in (1, 4)))
            await asyncio.to_thread(context.expect, "count(delta(broker_spoke_events_lost_total[5s]) > 0) == 4", 60)

    asyncio.run(publish())


def test_nodes_that_do_not_do_their_work_are_named(lab: ProcessLab, run: Run) -> None:
    def damage(context: StepContext) -> None:
        context.expect('sum(broker_coverage_subscribers{topic="lab.broadcast", status="received"}) == 5', 60)
        lab.send("unscraped", signal.SIGSTOP)
        _switch_on(lab, "worker.stuck", "worker.idle", "guest.stuck", "spoke1.mute", "spoke1.skips")
        _switch_on(lab, "publisher.unready", *(f"{name}.raises" for name in lab.members))
        _lose_two_events(lab, context)
        key = lab.directory / "admin.key"
        assert cli("key", "admin", key, **SECRET).returncode == 0
        purged = broker("purge", f"@{lab.ticket('hub1')}", "lab.jobs", "--key", key, "--force")
        assert purged.returncode == 0, purged.stderr
        context.expect("broker_spoke_events_dropped_total and on () broker_name_lost_total > 0", 60)
        context.expect('broker_coverage_missing_subscriber_seconds{spoke="unscraped"}', 60)
        _switch_on(lab, "observer.gaps")  # last, because the observer soon gives up on its gaps and counts them as lost
        context.expect('broker_subscription_sequences{node="observer", verdict="pending"}', 60)

    try:
        result = run(damage)
    finally:
        lab.send("unscraped", signal.SIGCONT)
    assert not result.passed
    _assert_said(
        result,
        "FAILED",
        r"worker lacks \d+ events of lab\.broadcast",
        r"observer has open gaps in \d+ sequences?",
        r"spoke1 lost 3 events of lab\.broadcast",
        r"observer lost 2 events of lab\.broadcast",
        "worker reports 2 lost events",
        "spoke1 has stopped publishing",
        "the calls of spoke1 do not succeed",
        "publisher is not ready; see its /readyz",
        "worker gets no jobs",
        "the group workers acknowledges no jobs",
        r"the group workers has left a job unacknowledged for \d+ s",
        r"the group workers lost \d+ jobs",
    )
    _assert_said(
        result, "WARNING", r"guest dropped \d+ unread events?", r"unscraped has lacked an event of lab\.broadcast .*"
    )
    assert not [line for line in _said(result, "FAILED") if re.match("guest|the store|hub. is not|spoke1 lacks", line)]


def test_a_users_scenario_passes_with_warnings_in_which_earlier_losses_do_not_count(lab: ProcessLab, run: Run) -> None:
    result = run(lambda _: _switch_on(lab, "spoke1.skips", "guest.skips"), heals=True, built_in=False)
    assert result.passed, result.log
    assert sorted(_said(result, "WARNING")) == [f"{one} lost 1 event of lab.broadcast" for one in ("guest", "spoke1")]
    assert len(result.row()["warnings"]) == 2


def test_a_strict_scenario_fails_for_the_users_service_and_told_permits_a_reported_loss(
    lab: ProcessLab, run: Run
) -> None:
    def damage(context: StepContext) -> None:
        _switch_on(lab, "guest.skips")
        _lose_two_events(lab, context)

    result = run(damage, heals=True, verdict="told", built_in=False, strict=True)
    assert not result.passed
    assert _said(result, "FAILED") == ["guest lost 1 event without reporting the loss"]


def test_a_broken_cluster_fails_and_gets_no_further_fault(lab: ProcessLab, redis: RedisServer, run: Run) -> None:
    def damage(context: StepContext) -> None:
        lab.send("guest", signal.SIGSTOP)
        _switch_on(lab, "observer.stuck")
        for name in ("observer", "spoke1", "worker", "unscraped", "hub2"):
            lab.stop(name)
        lab.start("observer")
        context.expect('broker_spoke_connected{node="observer"} unless on (node) broker_lab_read_sequence', 60)
        redis.process.send_signal(signal.SIGSTOP)
        context.expect('broker_store_commit_age_seconds{node="hub1"} > 2', 60)

    try:
        result = run(damage, nat=True)
        following = run(lambda _: pytest.fail("a fault was injected"), target="guest")
    finally:
        redis.process.send_signal(signal.SIGCONT)
        lab.send("guest", signal.SIGCONT)
    _assert_said(
        result,
        "FAILED",
        r"Prometheus cannot scrape \d of the testbed's processes",
        "hub2 is down",
        "the hubs count only . spokes",
        "the hub has a direct path to only . spokes",
        "hub1 is not linked to every other hub",
        "the store of hub1 is failing",
        r"observer has read no event of lab\.broadcast",
    )
    _assert_said(result, "WARNING", "guest is down", "guest has stopped receiving events")
    _assert_said(following, "FAILED", "the store of hub1 is failing", "guest is not connected to a hub")


def test_a_lost_store_gives_the_verdict_unknown(lab: ProcessLab, redis: RedisServer, run: Run) -> None:
    def damage(context: StepContext) -> None:
        _switch_on(lab, "observer.doubts")
        redis.client.flushall()
        context.expect('broker_lab_unknown{node="observer"}', 60)
        for hub in ("hub1", "hub2"):
            lab.stop(hub)

    result = run(damage)
    _assert_said(result, "FAILED", "observer has the verdict unknown", "observer is not connected to a hub")
    _assert_said(result, "FAILED", r"observer has the verdict unknown for \d+ sequences?")
