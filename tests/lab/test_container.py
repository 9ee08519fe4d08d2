"""Fault injection from a hub's container: supported scenarios, finding the hub process, and taking turns.

tests/testbed tests it with a real network and real processes.
"""

from __future__ import annotations

import asyncio
import json
from pathlib import Path
from unittest.mock import Mock

import pytest

from broker.cli import main
from broker.cli.lab import _run_havoc
from broker.errors import UsageError
from broker.lab.chaos import OtherHubChosen, ScenarioResult
from broker.lab.container import ContainerFaults, HubProcess, guest_process, hub_process, paused_pids
from broker.lab.rounds import Results, Rounds, register_scrape_target, take_turn
from broker.lab.scenario import GUEST_FILE, Scenario, scenarios
from tests.cli.processes import cli
from tests.rig import until

SUPPORTED = {"kill-hub", "pause-hub", "cut-hub", "cut-half-from-hub", "deaf-hub", "lossy-hub"}


@pytest.mark.parametrize("hub", ["hub1", "hub2"])
def test_a_container_supports_only_scenarios_that_target_its_hub(hub: str) -> None:
    faults = ContainerFaults(hub, 1, "127.0.0.1:1")
    for name, scenario in scenarios().items():
        if name in SUPPORTED:
            faults.check(scenario.for_hub(hub))
        else:
            with pytest.raises(UsageError, match=f"cannot be run from the container of {hub}"):
                faults.check(scenario.for_hub(hub))


def test_for_hub_swaps_the_two_hub_names() -> None:
    known = scenarios()
    cut = known["cut-hub"].for_hub("hub2")
    assert (cut.steps[0].cut, cut.steps[1].see) == (
        "hub2",
        (known["cut-hub"].steps[1].see or "").replace("hub2", "hub1"),
    )
    assert cut.for_hub("hub2") == known["cut-hub"]
    assert all(one.for_hub("hub1") == one for one in known.values())


def _process(proc: Path, pid: int, parent: int, state: str, *command: str) -> None:
    (proc / str(pid)).mkdir(parents=True)
    (proc / str(pid) / "cmdline").write_bytes("\0".join(command).encode() + b"\0")
    (proc / str(pid) / "stat").write_text(f"{pid} (a b) c) {state} {parent} 1 1")


def test_the_hub_is_found_among_the_processes(tmp_path: Path) -> None:
    _process(tmp_path, 1, 0, "S", "tini", "-g", "--", "bash", "-c", "python3 -m broker")
    _process(tmp_path, 7, 1, "S", "bash", "-c", "while python3 -m broker", "broker", "hub")
    _process(tmp_path, 30, 1, "S", "python3", "-m", "broker", "lab", "havoc", "hub1")
    (tmp_path / "meminfo").touch()
    assert hub_process(tmp_path) is None
    _process(tmp_path, 8, 7, "Z", "python3", "-m", "broker", "hub", "--open")
    assert hub_process(tmp_path) is None, "a zombie does not count"
    _process(tmp_path, 9, 7, "T", "python3", "-m", "broker", "hub", "--open")
    assert hub_process(tmp_path) == HubProcess(9, 7)


def test_processes_that_an_earlier_run_paused_are_found(tmp_path: Path) -> None:
    """This includes the shell that restarts the hub, even while there is no hub process to find it by."""
    _process(tmp_path, 7, 1, "T", "bash", "-c", "while python3 -m broker", "broker", "hub", "--open")
    _process(tmp_path, 8, 1, "T", "vi", "notes")
    assert (hub_process(tmp_path), paused_pids(tmp_path)) == (None, [7])
    _process(tmp_path, 9, 7, "T", "python3", "-m", "broker", "hub", "--open")
    assert sorted(paused_pids(tmp_path)) == [7, 9]


async def test_a_hub_is_restored_before_waiting_for_a_turn(monkeypatch: pytest.MonkeyPatch) -> None:
    """Most spokes have left a faulty hub, so it would never become the busiest one and be restored."""
    restored: list[str] = []
    monkeypatch.setattr(ContainerFaults, "restore", lambda faults: restored.append(faults.target))
    rounds = Rounds("hub1", scenarios().values(), 1, "127.0.0.1:1")
    monkeypatch.setattr(rounds, "is_due", lambda: pytest.fail("asked") if not restored else False)
    havoc = asyncio.create_task(_run_havoc(rounds, 0, 0.0, "127.0.0.1:0", None, True))
    await until(lambda: restored)
    havoc.cancel()
    await asyncio.gather(havoc, return_exceptions=True)
    assert restored == ["hub1"]


def test_the_seed_determines_the_order_of_scenarios() -> None:
    def drawn(hub: str, seed: int) -> list[str]:
        rounds = Rounds(hub, scenarios().values(), seed, "127.0.0.1:1")
        finished: list[str] = []
        for _ in range(20):
            finished.append(rounds.draw(finished).name)
        return finished

    assert drawn("hub1", 3) == drawn("hub1", 3)
    assert drawn("hub1", 3) != drawn("hub1", 4)
    assert drawn("hub1", 3) != drawn("hub2", 3)
    assert set(drawn("hub1", 3)) <= SUPPORTED
    assert set(drawn("hub1", 3)[: len(SUPPORTED)]) == SUPPORTED, "each once before any comes again"


def test_a_scenario_that_cannot_be_done_here_is_refused() -> None:
    with pytest.raises(UsageError, match="flood cannot be run from the container of hub1: add 2"):
        Rounds("hub1", [scenarios()["flood"]], 1, "127.0.0.1:1")


def test_the_scrape_target_exists_only_while_registered(tmp_path: Path) -> None:
    with register_scrape_target(tmp_path, "hub1", "9465"):
        (file,) = tmp_path.glob("*.json")
        assert json.loads(file.read_text()) == [
            {"targets": ["hub1:9465"], "labels": {"job": "chaos", "node": "chaos-hub1"}}
        ]
    assert list(tmp_path.iterdir()) == []


async def test_only_one_container_holds_the_turn(tmp_path: Path) -> None:
    inside: list[int] = []
    peak = 0

    async def take() -> None:
        nonlocal peak
        async with take_turn(tmp_path):
            inside.append(1)
            peak = max(peak, len(inside))
            for _ in range(5):
                await asyncio.sleep(0)
            inside.pop()

    await asyncio.gather(take(), take(), take())
    assert peak == 1


def test_members_that_do_not_exist_are_named(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("broker.lab.container._addresses", lambda name: [])
    step = Scenario(name="n", text="t", links=True, steps=scenarios()["cut-hub"].steps).steps[0]
    with pytest.raises(UsageError, match="no container matches"):
        ContainerFaults("hub1", 1, "127.0.0.1:1").apply(step, Mock())


def test_a_guests_container_supports_only_scenarios_that_target_the_guest() -> None:
    for_guests = scenarios(GUEST_FILE)
    rounds = Rounds("mine", [*for_guests.values(), *scenarios().values()], 1, "127.0.0.1:1", guest=True)
    assert len(rounds.skipped) == len(scenarios())
    assert all(one.targets_guest and one.built_in for one in for_guests.values())
    assert not any(one.targets_guest for one in scenarios().values())


def test_the_guest_is_the_child_of_the_supervisor(tmp_path: Path) -> None:
    supervised = ("broker", "lab", "supervise", "--", "node", "app.js")
    _process(tmp_path, 1, 0, "S", "tini", "--", *supervised)
    _process(tmp_path, 5, 1, "T", "vi", "an-orphan-that-tini-adopted")
    _process(tmp_path, 7, 1, "T", "python3", "-m", *supervised)
    assert (guest_process(tmp_path), paused_pids(tmp_path)) == (None, [7])
    _process(tmp_path, 9, 7, "T", "node", "app.js")
    assert (guest_process(tmp_path), sorted(paused_pids(tmp_path))) == (HubProcess(9, 7), [7, 9])


def test_results_are_shared_within_a_team_until_its_last_member_leaves(tmp_path: Path) -> None:
    with Results.join(tmp_path, "hubs") as first:
        first.append(ScenarioResult("kill-hub", 1, passed=False))
        with Results.join(tmp_path, "hubs") as second, Results.join(tmp_path, "mine") as other:
            second.append(ScenarioResult("cut-hub", 1, warnings=["guest is down"]))
            assert (first.refresh(), second.refresh(), other.refresh()) == (2, 2, 0)
            assert first.finished == second.finished
            assert [(one.passed, one.warnings) for one in first.finished] == [(False, []), (True, ["guest is down"])]
    with Results.join(tmp_path, "hubs") as later:
        assert later.refresh() == 0


@pytest.fixture
def busiest(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """Replace the testbed. The list ends with the hub that has the most spokes, which changes with each scenario.
    Only lossy-hub fails."""
    hubs = ["hub1"]

    def chaos(faults: ContainerFaults, scenario: Scenario, *_: object, hub: str, **__: object) -> Mock:
        assert faults.target == hub == hubs[-1]
        if hubs == ["hub2"]:  # the spokes move to hub1 while the scenario waits for a healthy testbed
            hubs[0] = "hub1"
            raise OtherHubChosen
        if scenario.name == "impossible":
            raise UsageError("no container matches")
        hubs.append("hub2" if hubs[-1] == "hub1" else "hub1")
        return Mock(run=lambda: ScenarioResult(scenario.name, faults.seed, passed=scenario.name != "lossy-hub"))

    monkeypatch.setattr(ContainerFaults, "restore", lambda _: None)
    monkeypatch.setattr("broker.lab.rounds.Chaos", chaos)
    monkeypatch.setattr("broker.lab.rounds.busiest_hub", lambda _: hubs[-1])
    monkeypatch.setattr("broker.lab.rounds.LOCK_POLL_INTERVAL", 0.005)
    monkeypatch.setattr("broker.cli.lab.IDLE_POLL_INTERVAL", 0.005)
    return hubs


async def _havoc(hub: str, names: set[str], shared: Path) -> int:
    known = scenarios() | {"impossible": scenarios()["cut-hub"].model_copy(update={"name": "impossible"})}
    rounds = Rounds(hub, [known[name] for name in sorted(names)], 1, "127.0.0.1:1")
    return await _run_havoc(rounds, len(names), 0.0, "127.0.0.1:0", shared, False)


@pytest.mark.parametrize(("names", "status"), [(SUPPORTED, 1), (SUPPORTED - {"lossy-hub"}, 0)], ids=["fails", "passes"])
async def test_both_hubs_containers_end_with_the_status_of_all_rounds(
    busiest: list[str], tmp_path: Path, names: set[str], status: int
) -> None:
    assert await asyncio.gather(_havoc("hub1", names, tmp_path), _havoc("hub2", names, tmp_path)) == [status, status]
    records = map(json.loads, (tmp_path / "results-hubs").read_text().splitlines())
    assert sorted(record[1]["scenario"] for record in records if record[0] == "result") == sorted(names)


async def test_the_other_container_takes_over_if_the_spokes_have_moved(busiest: list[str], tmp_path: Path) -> None:
    busiest[0] = "hub2"
    assert await asyncio.gather(*(_havoc(hub, {"kill-hub"}, tmp_path) for hub in ("hub1", "hub2"))) == [0, 0]
    assert busiest == ["hub1", "hub2"]


async def test_a_container_that_starts_after_the_last_round_has_its_status(
    busiest: list[str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("broker.cli.lab.MAX_JOIN_POLLS", 100_000)
    first = asyncio.create_task(_havoc("hub1", {"lossy-hub"}, tmp_path))
    await until(lambda: len(busiest) == 2 and not list(tmp_path.glob("*.json")))
    assert (await _havoc("hub2", {"lossy-hub"}, tmp_path), await first) == (1, 1)
    assert len(busiest) == 2, "no second run"


@pytest.mark.usefixtures("busiest")
async def test_a_container_that_runs_alone_ends_too(tmp_path: Path) -> None:
    assert await _havoc("hub1", {"kill-hub"}, tmp_path) == 0


@pytest.mark.usefixtures("busiest")
async def test_an_error_in_one_container_is_the_error_of_both(tmp_path: Path) -> None:
    both = (_havoc(hub, {"impossible"}, tmp_path) for hub in ("hub1", "hub2"))
    assert list(map(str, await asyncio.gather(*both, return_exceptions=True))) == ["no container matches"] * 2


@pytest.mark.usefixtures("busiest")
async def test_a_container_does_not_wait_forever_for_the_other_hubs(tmp_path: Path) -> None:
    with pytest.raises(UsageError, match="start both chaos1 and chaos2"):
        await _havoc("hub1", SUPPORTED, tmp_path)


@pytest.mark.usefixtures("busiest")
@pytest.mark.parametrize(("flags", "status"), [((), 0), (("--strict",), 1)])
def test_a_chosen_scenario_that_cannot_run_is_reported_and_fails_a_strict_run(tmp_path, capfd, flags, status) -> None:
    chosen = [f"--scenario={name}" for name in ("kill-hub", "pause-hub", "flood")]
    file = tmp_path / "report.json"
    command = ["lab", "havoc", "hub1", "--rounds=1", "--http=127.0.0.1:0", f"--output={file}", *flags]
    assert main([*command, *chosen]) == status
    assert "scenarios: 1 passed, 0 failed, 1 skipped" in capfd.readouterr().err
    report = json.loads(file.read_text())
    assert (report["passed"], list(report["skipped"])) == (not status, ["flood"])
    assert sorted([report["scenarios"][0]["scenario"], *report["not_run"]]) == ["kill-hub", "pause-hub"]

    assert main([*command, "--scenario=sunshine"]) == 2
    assert json.loads(file.read_text())["passed"] is False, "the earlier run's report is replaced"


@pytest.mark.usefixtures("busiest")
def test_built_in_scenarios_that_nobody_named_do_not_count_as_skipped(capfd) -> None:
    main(["lab", "havoc", "hub1", "--rounds=1", "--http=127.0.0.1:0", "--strict"])
    said = capfd.readouterr().err
    assert "scenarios: " in said
    assert "skipped" not in said


@pytest.mark.parametrize("name", ["missing/report.json", "."])
def test_a_report_that_cannot_be_written_is_refused_before_any_fault(tmp_path, busiest, capfd, name) -> None:
    assert main(["lab", "havoc", "hub1", "--rounds=1", "--http=127.0.0.1:0", f"--output={tmp_path / name}"]) == 2
    assert "--output" in capfd.readouterr().err
    assert busiest == ["hub1"]


def test_an_invalid_scenario_is_reported_to_the_other_container(tmp_path: Path) -> None:
    with Results.join(tmp_path, "hubs") as other:
        done = cli("lab", "havoc", "hub2", "--scenario", "sunshine", "--rounds", 1, "--shared", tmp_path)
        assert done.returncode == 2
        with pytest.raises(UsageError, match="there is no scenario sunshine"):
            other.refresh()
