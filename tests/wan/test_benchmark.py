"""The fleet benchmark runs, at a small size, for every system."""

import pytest

from benchmarks import fleet, fleet_report

pytestmark = [pytest.mark.system, pytest.mark.timeout(120)]


async def test_every_system_delivers_a_small_burst(tmp_path, monkeypatch):
    monkeypatch.setattr(fleet, "IDLE_SECONDS", 0)
    monkeypatch.setattr(fleet, "LINGER_SECONDS", 0)
    plan, figures = fleet.Plan("fleet", ["mixed"], [5], fleet.SYSTEMS, rounds=1, scale=0.1, parallel=2), []
    fleet.check(plan)
    await fleet.measure(plan, tmp_path, figures.append, print)
    assert [(one["system"], one["burst"]) for one in figures] == [
        ("ours", "first"),
        ("ours", "second"),
        ("stream", "first"),
        ("nats", "first"),
    ]
    assert fleet_report.all_delivered(figures)
    for figure in figures[2:]:
        assert figure["hub_copies"] >= 5
        assert figure["seconds"] >= 5 * figure["events"] * figure["size"] * 8 / (fleet.HUB_UP_MBIT * 1e6)
