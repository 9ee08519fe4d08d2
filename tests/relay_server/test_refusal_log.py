"""The relay's log of refusals: it names each NodeId and reason, and a flood cannot fill it."""

from __future__ import annotations

from pathlib import Path

import pytest

from broker.relay import RelayConfig, RelayServer
from broker.relay.refusals import MAX_LINES, PERIOD, RefusalLog
from tests.rig import a_hub, until


async def test_a_relay_logs_whom_it_refuses_and_why(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    config = RelayConfig(bind="127.0.0.1:0", http="", data=tmp_path)
    async with RelayServer(config) as relay, a_hub(relays=[relay.url]) as hub:
        await until(lambda: any(f"refused {hub.node_id}: " in one and "list" in one for one in caplog.messages))


def test_a_repeated_refusal_is_logged_once_in_a_period(caplog: pytest.LogCaptureFixture) -> None:
    refusals = RefusalLog()
    refusals.update(1, [("a", "banned"), ("a", "banned"), ("a", "expired")], 3)
    refusals.update(PERIOD, [("a", "banned")], 4)
    assert caplog.messages == ["refused a: banned", "refused a: expired"]
    refusals.update(PERIOD + 1, [], 4)
    refusals.update(PERIOD + 2, [("a", "banned")], 5)
    refusals.update(PERIOD * 3, [], 5)
    assert caplog.messages[2:] == ["2 more connections were refused and not logged", "refused a: banned"]


def test_a_flood_of_new_keys_is_summed_up(caplog: pytest.LogCaptureFixture) -> None:
    refusals = RefusalLog()
    for second in range(1, int(PERIOD) + 2):
        refusals.update(second, [(f"{second}.{number}", "unknown") for number in range(64)], second * 1_000)
    assert len(caplog.messages) == MAX_LINES + 1
    assert caplog.messages[-1].startswith(f"{(int(PERIOD) + 1) * 1_000 - MAX_LINES} more")
