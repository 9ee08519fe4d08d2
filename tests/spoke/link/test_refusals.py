"""A program learns that its hub no longer admits the spoke, and why."""

from __future__ import annotations

import asyncio
import logging
from pathlib import Path

import pytest

from broker import connect
from broker.errors import Closed, ConnectError, ExecutionFailed, HubAway, Refused
from tests.hub.access.rig import admin_of, closed_hub, identity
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


@pytest.mark.parametrize("invites", [1, 2], ids=["in the handshake", "after the registration"])
async def test_a_spoke_without_a_key_warns_of_an_invite_and_its_next_run_is_told_why_it_is_refused(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, invites: int
) -> None:
    async with closed_hub(tmp_path) as hub, admin_of(hub) as admin:
        ticket, *_ = [(await admin.call("hub.invite", {}))["ticket"] for _ in range(invites)]
        async with connect(ticket):
            assert caplog.text.count("load_or_create") == 1
        with pytest.raises(Refused, match=r"invite .* spent"):
            await connect(ticket)


async def test_an_invite_is_mentioned_only_where_it_can_be_the_cause(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    secret, node_id = identity()
    async with closed_hub(tmp_path) as hub, admin_of(hub) as admin:
        with pytest.raises(Refused) as uninvited:
            await connect(hub.ticket)
        ticket = (await admin.call("hub.invite", {}))["ticket"]
        async with connect(ticket, secret=secret):
            hub.router.admission.ban(node_id)
        with pytest.raises(Refused) as banned:
            await connect(ticket, secret=secret)
    assert "may be spent" not in f"{uninvited.value} {banned.value}"
    assert "load_or_create" not in caplog.text
