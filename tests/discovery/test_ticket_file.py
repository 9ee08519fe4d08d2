"""``@FILE`` as a ticket: a file that appears late, that changes to another hub, or that holds no valid ticket."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from broker import Spoke, connect
from broker.errors import TicketError
from tests.rig import FAST, TIMEOUT, a_hub, until


async def test_a_file_is_waited_for_and_followed_to_another_hub(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    file = tmp_path / "hub.ticket"
    app = Spoke("faithful", options=FAST)
    serving = asyncio.create_task(app.run(f"@{file}"))
    file.touch()  # as a shell redirection does before the program writes
    await until(lambda: any("waiting for a ticket" in line for line in caplog.messages))
    for _ in range(2):
        async with a_hub() as hub:
            file.write_text(hub.ticket + "\n")
            await until(lambda: app.hub_node_id == hub.node_id and app.connected)
            async with connect(f"@{file}", options=FAST) as other:
                assert "faithful" in {row["name"] for row in await other.call("hub.spokes")}
    await app.close()
    await serving


async def test_closing_a_spoke_ends_its_wait_for_a_ticket(tmp_path: Path) -> None:
    app = Spoke("gone", options=FAST)
    serving = asyncio.create_task(app.run(f"@{tmp_path / 'none'}"))
    await asyncio.sleep(0)
    await app.close()
    async with asyncio.timeout(TIMEOUT):
        await serving


async def test_an_invalid_ticket_fails_immediately_and_a_missing_file_at_the_timeout(tmp_path: Path) -> None:
    file = tmp_path / "hub.ticket"
    with pytest.raises(TicketError, match="cannot be read: No such file"):
        async with connect(f"@{file}", timeout=0.05):
            pass
    file.write_text("hub1 is not here")
    with pytest.raises(TicketError):
        async with connect(f"@{file}", timeout=None):
            pass


@pytest.mark.slow
async def test_a_spoke_logs_that_its_hub_is_unreachable(caplog: pytest.LogCaptureFixture) -> None:
    async with a_hub() as hub:
        ticket = hub.ticket
    app = Spoke("patient", options=FAST)
    serving = asyncio.create_task(app.run(ticket))
    await until(lambda: any(line.startswith("not connected yet, still trying: ") for line in caplog.messages))
    await app.close()
    await serving
