"""Calls overtake a backlog of events on slow links, and a connection that advances is kept."""

from __future__ import annotations

from itertools import pairwise
from pathlib import Path

import pytest

from benchmarks.access_link import AccessLink
from tests.faults.gossip_rig import START_TIMEOUT, Program, until
from tests.nat.rig import nat_network

pytestmark = [pytest.mark.system, pytest.mark.timeout(300)]

SPOKE = Path(__file__).with_name("backlog_spoke.py")
TRANSFER = 300_000
"""Bytes of events that the test waits for: 10 s of the slow link, or more."""
MAX_OVERTAKING = 150_000
"""Bytes of events that may arrive from one answer to the next. A call that waits behind the backlog sees all of it."""
CASES = {
    # topic: the device's role, its counterpart's, and the device's path
    "up": ("backlog", "sink", "direct"),
    "down": ("sink", "overload", "direct"),
    "relayedup": ("overload", "sink", "relay"),
    "relayeddown": ("sink", "backlog", "relay"),
}


def latest(spoke: Program) -> dict:
    assert spoke.running, spoke.errors
    return (spoke.rows() or [{"path": None, "received": 0}])[-1]


@pytest.mark.extended
def test_calls_overtake_a_backlog_in_both_directions_and_a_relay_may_stop_meanwhile(tmp_path: Path) -> None:
    with nat_network(tmp_path) as wan:
        common = f"@{tmp_path / 'hub.ticket'}", wan.authority.file
        devices, sinks = {}, {}
        for topic, (role, counterpart, path) in CASES.items():
            nat = "port-keeping" if path == "direct" else "udp-blocked"
            wan.internet.add_lan(f"nat-{topic}", nat, topic, link=AccessLink(rtt=0.1, kbit=256))
            devices[topic] = wan.start(topic, *common, role, topic, script=[str(SPOKE)])
            other = wan.start("hub", *common, counterpart, topic, script=[str(SPOKE)])
            sinks[topic] = devices[topic] if role == "sink" else other
        until(
            lambda: all(
                latest(devices[topic])["path"] == CASES[topic][2] and latest(sinks[topic])["path"] for topic in CASES
            ),
            START_TIMEOUT,
            lambda: [latest(device) for device in devices.values()],
        )
        wan.authority.file.with_name("go").touch()

        def check(topics: list[str], size: int) -> None:
            def received() -> list[int]:
                return [latest(sinks[topic])["received"] for topic in topics]

            until(lambda: min(received()) >= size, 90, received)
            for topic in topics:
                calls, arrivals = devices[topic].rows(), sinks[topic].rows()
                assert latest(devices[topic])["connects"] == 1, devices[topic].errors
                at_answers = [
                    max((row["received"] for row in arrivals if row["ended"] <= call["ended"]), default=0)
                    for call in calls
                ]
                steps = [after - before for before, after in pairwise([*at_answers, arrivals[-1]["received"]])]
                assert max(steps) < MAX_OVERTAKING, (topic, steps)

        check(list(CASES), TRANSFER)
        wan.relays["relay1"].kill()
        check(["up"], latest(sinks["up"])["received"] + TRANSFER)
