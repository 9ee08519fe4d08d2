"""The bundled fault scenarios are valid, and invalid ones are rejected with a useful message."""

from __future__ import annotations

import io
import json
import urllib.request
from pathlib import Path

import pytest

from broker.errors import UsageError
from broker.lab.scenario import LINK_ACTIONS, Scenario, Step, scenarios
from tests.cli.processes import ROOT, cli, rows
from tests.lab.rig import query_prometheus


def _read(tmp_path: Path, text: str) -> None:
    file = tmp_path / "s.toml"
    file.write_text(text)
    scenarios(file)


def test_the_bundled_scenarios_each_have_a_check() -> None:
    known = scenarios() | scenarios(ROOT / "examples/service/scenarios.toml")
    assert len(known) >= 20
    assert any(one.links for one in known.values())
    assert all(any(step.action == "see" for step in one.steps) for one in known.values())
    for one in known.values():
        if any(step.action in ("cut", "lose", "slow", "shape") for step in one.steps):
            assert one.steps[-1].action == "mend", one.name
    assert set(LINK_ACTIONS) <= {step.action for one in known.values() for step in one.steps}


@pytest.mark.parametrize(
    ("steps", "fault"),
    [
        ("[{}]", "a step must have exactly one action, but this one has none"),
        ('[{kill = "hub1", start = "hub1"}]', "this one has kill, start"),
        ('[{kill = "hub1", within = 3}]', "kill does not accept within"),
        ('[{see = "up == 0"}]', "write == bool 0"),
        ('[{kill = "hub1"}]', "the scenario checks nothing"),
        ('[{explode = "hub1"}]', "step 1: unknown key explode; use one of kill, stop"),
        ('[{wait = 1}, {kil = "hub1"}]', "step 2: unknown key kil; did you mean kill?"),
        ('[{cut = "hub1"}, {see = "up"}]', "links = true"),
        ('[{rebind = "one"}, {see = "up"}]\nlinks = true', "rebind needs routers: set nat = true"),
        ('[{wait = 1000}, {see = "up"}]', "less than or equal to 60"),
        ('[{bad = "manners"}, {see = "up"}]', "'json', 'words' or 'answers'"),
    ],
)
def test_a_faulty_scenario_is_named_with_its_fault(tmp_path: Path, steps: str, fault: str) -> None:
    with pytest.raises(UsageError) as error:
        _read(tmp_path, f'[odd]\ntext = "t"\nsteps = {steps}\n')
    assert str(error.value).startswith("s.toml, odd: ")
    assert fault in str(error.value)


@pytest.mark.parametrize(
    ("text", "fault"),
    [("[odd", "not valid TOML"), ('text = "t"', "text: a scenario must be a table"), (None, "cannot be read")],
)
def test_a_faulty_file_is_named(tmp_path: Path, text: str | None, fault: str) -> None:
    file = tmp_path / "s.toml"
    if text is not None:
        file.write_text(text)
    with pytest.raises(UsageError, match=rf"s\.toml.*{fault}"):
        scenarios(file)


def test_a_directory_is_explained(tmp_path: Path) -> None:
    with pytest.raises(UsageError, match="Is a directory; Docker makes one if the file"):
        scenarios(tmp_path)


def test_an_oversized_file_is_refused_without_being_read_whole(tmp_path: Path) -> None:
    with (file := tmp_path / "s.toml").open("wb") as stream:
        stream.truncate(1 << 40)
    with pytest.raises(UsageError, match=r"^the scenario file \S+s\.toml cannot be read: it is larger than 128 MiB"):
        scenarios(file)
    file.unlink()
    with pytest.raises(UsageError, match="nested deeper than 32 levels"):
        _read(tmp_path, "steps = " + "[" * 10_000)


def test_a_file_from_windows_is_read(tmp_path: Path) -> None:
    example = ROOT / "examples/service/scenarios.toml"
    (file := tmp_path / "s.toml").write_text(example.read_text(), encoding="utf-8-sig", newline="\r\n")
    assert scenarios(file) == scenarios(example)


def test_a_users_file_replaces_the_built_in_scenarios_unless_they_are_named() -> None:
    listing = ("lab", "chaos", "--list", "--scenario-file", ROOT / "examples/service/scenarios.toml")
    assert [row["scenario"] for row in rows(cli(*listing).stdout)] == ["reads-again-after-kill", "reads-on-a-bad-line"]
    assert [row["scenario"] for row in rows(cli(*listing, "--scenario", "kill-hub").stdout)] == ["kill-hub"]


def test_only_the_bundled_scenarios_are_built_in() -> None:
    assert all(one.built_in and not one.strict for one in scenarios().values())
    assert not any(one.built_in for one in scenarios(ROOT / "examples/service/scenarios.toml").values())


def test_nan_counts_as_no_data(monkeypatch: pytest.MonkeyPatch) -> None:
    series = [{"metric": {}, "value": [0, value]} for value in ("NaN", "2")]
    page = json.dumps({"data": {"result": series}}).encode()
    monkeypatch.setattr(urllib.request, "urlopen", lambda *_, **__: io.BytesIO(page))
    assert query_prometheus("p", "x") == [({}, 2.0)]


def test_a_scenario_knows_when_it_began() -> None:
    one = Scenario(name="n", text="t", steps=(Step(see="m > (m @ $began)"),)).with_start_time(1234.5)
    assert one.steps[0].see == "m > (m @ 1234.500)"
