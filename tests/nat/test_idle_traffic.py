"""Idle hubs and spokes behind NAT send little, and still recover. `python -m benchmarks.idle` measures for longer."""

from __future__ import annotations

import time
from pathlib import Path

import pytest

from benchmarks.idle import ROWS, idle_lab
from tests.faults.gossip_rig import until

pytestmark = [pytest.mark.system, pytest.mark.timeout(400)]

SETTLED = 12.0
"""Seconds after which the network reports of a connection that has become direct are paused."""
MEASURED_UNTIL = 36.0
"""Seconds after which the measurement ends. By then a metered spoke has usually abandoned its spare relay path."""
WINDOW = 12.0
OUTAGE = 8.0
RECOVERY_TIMEOUT = 90.0


@pytest.mark.alone
@pytest.mark.extended
def test_idle_nodes_stay_within_their_traffic_budgets_and_recover_from_faults(tmp_path: Path) -> None:
    """One network serves all checks, because each needs the same long wait."""
    rows = {name: ROWS[name] for name in ("hub", "subscriber", "subscriber-metered", "spoke-metered")}
    with idle_lab(tmp_path, rows) as lab:
        spokes = [name for name in rows if name != "hub"]

        def logs():
            return {name: lab.log(name) for name in spokes}

        # If the first attempt at hole punching fails, iroh makes the next one up to a minute later.
        until(lambda: all(lab.state(name)[0] == "direct" for name in spokes), RECOVERY_TIMEOUT, logs)
        began = time.monotonic()
        time.sleep(MEASURED_UNTIL)  # the traffic during this time is the subject
        hub = lab.lines["hub"].rates(began + SETTLED, time.monotonic())
        spoke = lab.lines["subscriber"].rates(began + SETTLED, time.monotonic())
        assert sum(hub.values()) < 926, hub
        assert spoke["discovery"] < 100, "iroh's report of every 20 to 26 s is paused"
        assert sum(spoke.values()) < 600, spoke
        assert {lab.state(name) for name in spokes} == {("direct", 1)}, logs()

        lab.lans["spoke-metered"].block_udp(lab.internet.address("nat-home"))
        lab.lines["hub"].is_down = True
        time.sleep(OUTAGE)
        lab.lines["hub"].is_down = False

        def metered_rates():
            return lab.lines["subscriber-metered"].rates(time.monotonic() - WINDOW, time.monotonic())

        # Only the relay's own pings are left. A late keep-alive can keep the spare path open for another 30 s.
        until(lambda: metered_rates()["relay"] < 50, RECOVERY_TIMEOUT, lambda: str(metered_rates()))
        assert lab.state("subscriber-metered") == ("direct", 1)

        until(lambda: lab.state("spoke-metered")[0] == "relay", RECOVERY_TIMEOUT, lambda: lab.log("spoke-metered"))
        until(lambda: lab.log("hub").count("is reachable") == 2, RECOVERY_TIMEOUT, lambda: lab.log("hub"))
        assert "reconnecting" not in lab.log("hub")
        assert "replacing" not in lab.log("hub")
