"""The Devices dashboard with a large fleet."""

import time

import pytest

from broker.monitoring.boards.devices import DEVICES, MAX_ROWS
from grafana.stage import run_prometheus
from tests.grafana.reader import Reader
from tests.grafana.rig import backfill

pytestmark = [pytest.mark.system, pytest.mark.timeout(300)]

OWN = '{broker_scrape="spoke",'
NODE = '{broker_scrape="node",'
OFF = {f"up{OWN}": 0, f"up{NODE}": 0}


def running(errors=0, failed_calls=0, free=50, started=0, backlog=0):
    return {
        f"up{OWN}": 1,
        f"up{NODE}": 1,
        f'broker_spoke_handler_errors_total{OWN}kind="listener",': errors,
        f'broker_spoke_calls_total{OWN}code="EXECUTION_ERROR",': failed_calls,
        f"broker_spoke_listener_backlog{OWN}": backlog,
        f'broker_build_info{OWN}version="0.6.0",': 1,
        f"process_start_time_seconds{OWN}": started,
        f"process_resident_memory_bytes{OWN}": 5e7,
        f'node_filesystem_avail_bytes{NODE}mountpoint="/",': free,
        f'node_filesystem_size_bytes{NODE}mountpoint="/",': 100,
    }


@pytest.mark.parametrize("each", [110, pytest.param(2_500, marks=pytest.mark.extended)])
def test_the_worst_devices_are_named_and_no_panel_grows_with_the_fleet(tmp_path, each):
    well = running()
    steps = 'broker_coverage_steps{topic="firmware",step="failed",'
    hub = {"up{": 1, "broker_connects_total{": 1, steps: 2, steps.replace("firmware", "config"): 1}
    hub['broker_coverage_postponed_seconds{topic="firmware",'] = 0  # only a topic of files has it
    targets = {
        "hub1": [hub] * 4,
        "hub2": [hub] * 4,
        "just-off": [well, well, well, OFF],
        "worst": [well, well, well, running(errors=7, failed_calls=2, free=0, started=9, backlog=8)],
        "earlier": [running(errors=99)] * 4,
        "blind": [well | {f"up{NODE}": 0}] * 4,
        "impostor": [well | {f"broker_connects_total{OWN}": 1, steps + OWN[1:]: 50}] * 4,
    }
    for number in range(each):
        targets[f"off-{number}"] = [well, OFF, OFF, OFF]
        targets[f"bad-{number}"] = [well, well, well, running(errors=1, free=3, backlog=1)]
    start = int(time.time()) - 3600
    backfill(tmp_path / "prometheus", start, **targets)

    with run_prometheus(tmp_path / "prometheus", []) as prometheus:
        shown = Reader(prometheus, start + 10, start + 190)
        assert shown.look("Devices up") == (each + 4, "text")
        assert shown.look("Devices down") == (each + 1, "orange")
        assert shown.look("With failing handlers") == shown.look("With a full disk") == (each + 1, "red")
        first = {"Off or unreachable": "just-off", "Exporters down": "blind"}
        first |= dict.fromkeys(("Failing handlers", "Full disks", "Restarted", "Waiting for a handler"), "worst")
        assert {title: shown.rows(title)[0]["Device"].removesuffix(":9464") for title in first} == first
        assert [row["Failures"] for row in shown.rows("Failing handlers", instance="(worst|earlier).*")] == [9, 0]
        for panel in DEVICES.panels:
            for target in shown.panel(panel.title)["targets"]:
                assert len(shown.query(target["expr"])) <= MAX_ROWS, panel.title

        assert shown.rows("Devices by step") == [{"Topic": "firmware", "Failed": 4}]
        assert [row["Hub"] for row in shown.rows("Hubs")] == ["hub1:9464", "hub2:9464"]
        assert shown.look("Targets down") == (0, "green")
        assert shown.lines("Memory") == {}
        nothing = Reader(prometheus, start, start + 190, 'job="other"')
        assert nothing.look("Devices down") == ("No device is scraped", "text")
