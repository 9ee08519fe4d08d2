"""A program learns that its hub no longer admits the spoke, and why."""

from __future__ import annotations

import asyncio
import logging

import pytest

from broker.errors import Closed, ConnectError, ExecutionFailed, HubAway
from tests.rig import TIMEOUT, a_hub, serving, spokes, until


async def test_a_ban_of_a_connected_spoke_is_reported(caplog: pytest.LogCaptureFixture) -> None:
    begun = asyncio.Event()

    async def waits() -> None:
        begun.set()
        await asyncio.Event().wait()

    async with a_hub() as hub, serving(hub.ticket, "s", t__waits=waits), spokes(hub.ticket, "c") as (caller,):
        asking = asyncio.create_task(caller.call("t.waits", timeout=TIMEOUT))
        await begun.wait()
        hub.router.admission.ban(caller.node_id)
        for call in (asking, caller.call("t.waits")):  # both the call in flight and later calls
            with pytest.raises(HubAway, match=r"^t\.waits.*the hub refused this spoke: banned") as caught:
                await call
            assert not caught.value.retryable
            for kind in (ExecutionFailed, ConnectError):  # as programs catch it
                assert isinstance(caught.value, kind)
        await until(lambda: "connecting again" in caplog.text)
        (said,) = [record for record in caplog.records if "connecting again" in record.message]
        assert (said.levelno, "refused this spoke: banned" in said.message) == (logging.WARNING, True)
    with pytest.raises(Closed):
        await caller.call("t.waits")
