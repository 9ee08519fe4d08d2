"""Runs some fault scenarios in a lab of namespaces, and checks that a scenario can fail. `make chaos` runs
all of them."""

from __future__ import annotations

import subprocess
from collections.abc import Iterator

import pytest

from broker.lab.chaos import Chaos, OtherHubChosen, draw_spokes
from broker.lab.faults import LabFaults
from broker.lab.process_lab import ProcessLab, build
from broker.lab.scenario import Scenario, Step, scenarios

pytestmark = [pytest.mark.system, pytest.mark.timeout(400), pytest.mark.extended]

WITHOUT_NAT = ("kill-hub", "partition-halves", "loss-30", "bad-json", "clock-forward")
BEHIND_NAT = ("relay-killed",)


@pytest.fixture(scope="module")
def lab(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ProcessLab]:
    directory = tmp_path_factory.mktemp("chaos") / "lab"
    lab = build(directory, hubs=2, spokes=4, rate=10, size=0, calls=2, plain=False)
    try:
        yield lab
    finally:
        lab.down()


@pytest.mark.parametrize("name", WITHOUT_NAT)
def test_a_scenario_passes(lab: ProcessLab, name: str) -> None:
    result = Chaos(LabFaults(lab, 1), scenarios()[name], lambda _: None).run()
    assert result.passed, "\n".join(result.row()["said"])


@pytest.fixture(scope="module")
def behind_nat(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ProcessLab]:
    directory = tmp_path_factory.mktemp("nat") / "lab"
    lab = build(directory, hubs=1, spokes=3, rate=10, size=0, calls=2, plain=False, nat=True)
    try:
        yield lab
    finally:
        lab.down()
        assert lab.network is not None
        left = subprocess.run(["ip", "netns", "list"], capture_output=True, text=True, check=True).stdout
        assert lab.network.prefix not in left


@pytest.mark.parametrize("name", BEHIND_NAT)
def test_a_scenario_behind_nat_passes(behind_nat: ProcessLab, name: str) -> None:
    result = Chaos(LabFaults(behind_nat, 1), scenarios()[name], lambda _: None).run()
    assert result.passed, "\n".join(result.row()["said"])


def test_a_query_that_never_becomes_true_fails_the_scenario(lab: ProcessLab) -> None:
    never = Scenario(name="never", text="t", steps=(Step(see='up{node="nobody"}', within=1),))
    result = Chaos(LabFaults(lab, 1), never, lambda _: None).run()
    assert not result.passed
    assert any("FAILED: not seen within 1 s" in line for line in result.row()["said"])


def test_a_query_that_is_true_from_the_start_fails_the_scenario(lab: ProcessLab) -> None:
    always = Scenario(name="always", text="t", steps=(Step(see="up"),))
    result = Chaos(LabFaults(lab, 1), always, lambda _: None).run()
    assert "FAILED: already true before any fault was injected: up" in [text for _, text in result.log]


def test_no_fault_is_injected_if_the_busiest_hub_is_out_of_reach(lab: ProcessLab) -> None:
    pids = [member.pid for member in lab.members.values()]
    with pytest.raises(OtherHubChosen):
        Chaos(LabFaults(lab, 1), scenarios()["kill-hub"], lambda _: None, hub="hub3").run()
    assert [member.pid for member in lab.members.values()] == pids


def test_the_seed_selects_the_affected_spokes() -> None:
    spokes = [f"spoke{number}" for number in range(6)]
    hit = {seed: draw_spokes(spokes, seed) for seed in range(8)}
    assert hit[3] == draw_spokes(spokes, 3)
    assert len({tuple(drawn["half"]) for drawn in hit.values()}) > 1
    assert all(sorted(drawn["half"] + drawn["rest"]) == spokes for drawn in hit.values())
