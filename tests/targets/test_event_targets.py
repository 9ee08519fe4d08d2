"""Runs the event target contract over memory, iroh and WebSocket, and tests IrohEndpoint."""

from __future__ import annotations

import asyncio
from contextlib import AbstractAsyncContextManager, asynccontextmanager

import pytest

from broker.errors import Closed, ConnectionLost, Refused, TicketError, Unreachable
from broker.protocol.codec import encode
from broker.targets import (
    CLOSE,
    Event,
    IrohEndpoint,
    connections,
    create_hub_iroh_event_target,
    create_spoke_iroh_event_target,
)
from broker.targets.remote import RemoteEventTarget
from broker.targets.websocket import create_websocket_client_event_target
from tests.rig import until
from tests.targets.contract import EventTargetContract, RemoteEventTargetContract
from tests.targets.rig import (
    TIMEOUT,
    EventRecorder,
    RemoteTargetPair,
    TargetPair,
    endpoint_of,
    has_buffered_input,
    memory_link,
    our_connections,
    our_link,
    pending_dials,
)
from tests.transport.websocket.rig import a_server


class TestMemory(EventTargetContract):
    def make(self) -> AbstractAsyncContextManager[TargetPair]:
        return memory_link()


class TestIroh(RemoteEventTargetContract):
    def make(self) -> AbstractAsyncContextManager[RemoteTargetPair]:
        return our_link()


class TestWebSocket(RemoteEventTargetContract):
    @asynccontextmanager
    async def make(self):
        async with a_server() as (server, url):
            server_side = connections.Connections(server, server.attach, max_frame_bytes=server.max_frame_bytes)
            async with await create_websocket_client_event_target(url) as spoke:
                yield RemoteTargetPair(spoke, RemoteEventTarget(await server_side.accept(), subscribe=False))


async def refusal(spoke: IrohEndpoint, ticket: str) -> Refused | ConnectionLost:
    """Connect, and return the error that reports the refusal. It may arrive before or after the stream opens."""
    try:
        target = await create_spoke_iroh_event_target(await spoke.connect(ticket))
    except Refused as refused:
        return refused
    [close] = await EventRecorder(target, CLOSE).wait_for()
    assert isinstance(close.detail.error, ConnectionLost)
    return close.detail.error


class TestIrohEndpoint:
    async def test_a_ticket_is_all_that_a_dialler_needs(self) -> None:
        hub = await IrohEndpoint.bind(accept=True, open=True)
        async with hub, await IrohEndpoint.bind() as spoke:
            connection = await spoke.connect(hub.ticket)
            assert (connection.remote_node_id(), connection.incoming) == (hub.node_id, False)
            async with await create_spoke_iroh_event_target(connection) as target:
                target.dispatch_event(Event("hub.register", {}))
                accepted = await hub.accept()
                assert (accepted.remote_node_id(), accepted.incoming) == (spoke.node_id, True)
                assert (stats := accepted.stats()) is not None
                assert stats.path == "direct"

    async def test_the_wrong_factory_is_refused_immediately(self) -> None:
        async with our_connections() as (dialled, accept):
            with pytest.raises(ValueError, match="create_spoke_iroh_event_target"):
                await create_hub_iroh_event_target(dialled)
            with pytest.raises(TypeError, match="frame_timeout"):
                await create_spoke_iroh_event_target(dialled, frame_timeout=1)
            target = await create_spoke_iroh_event_target(dialled)
            with pytest.raises(ValueError, match="already"):
                await create_spoke_iroh_event_target(dialled)
            target.dispatch_event(Event("hub.register", {}))
            with pytest.raises(ValueError, match="create_hub_iroh_event_target"):
                await create_spoke_iroh_event_target(await accept())

    async def test_events_wait_for_the_first_listener(self) -> None:
        async with our_link() as link:
            for i in range(100):
                assert link.spoke.dispatch_event(Event("t", i))
            probe = EventRecorder(link.spoke, "probe.answer")
            register, recorder = EventRecorder(link.hub, "hub.register"), EventRecorder(link.hub, "t")
            await recorder.wait_for(100)
            assert recorder.details == list(range(100))
            assert len(register.events) == 1
            assert probe.events == []

    async def test_a_peer_that_is_not_admitted_is_refused(self) -> None:
        hub = await IrohEndpoint.bind(accept=True)
        async with hub, await IrohEndpoint.bind() as spoke:
            refused = await refusal(spoke, hub.ticket)
            assert (refused.close_code or 0, refused.reason.partition(":")[0]) == (32, "not admitted")

    @pytest.mark.slow
    async def test_a_closed_endpoint_is_unreachable(self) -> None:
        closed = await IrohEndpoint.bind(accept=True, open=True)
        node_id, addrs = closed.node_id, closed.addrs()
        await closed.close()
        async with await IrohEndpoint.bind() as spoke:
            with pytest.raises(Unreachable):
                await spoke.connect(node_id, addrs, dial_timeout=0.5)
            with pytest.raises(TicketError):
                await spoke.connect(node_id)

    async def test_closing_ends_everything_that_waits(self, dead_address) -> None:
        async with our_connections() as (dialled, _accept):
            target = await create_spoke_iroh_event_target(dialled)
            recorder = EventRecorder(target, CLOSE)
            await endpoint_of(dialled).close()
            await endpoint_of(dialled).close()
            [close] = await recorder.wait_for()
            assert (close.detail.code, close.detail.remote, close.detail.error) == (1, False, None)
            with pytest.raises(Closed):
                await endpoint_of(dialled).connect("0" * 64, [dead_address])
            with pytest.raises(Closed):
                await endpoint_of(dialled).accept()

    async def test_the_buffer_for_targets_without_a_listener_is_bounded(self, monkeypatch: pytest.MonkeyPatch) -> None:
        monkeypatch.setattr(connections, "MAX_BUFFERED_BYTES", 1_000)
        async with our_connections() as (dialled, accept), await create_spoke_iroh_event_target(dialled) as spoke:
            closes = EventRecorder(spoke, CLOSE)
            spoke.dispatch_event(Event("hub.register", {}))
            accepted = await accept()
            spoke.dispatch_event(Event("t", "x" * 2_000))
            [close] = await closes.wait_for()
            assert (close.detail.code, close.detail.remote) == (38, True)
            recorder = EventRecorder(await create_hub_iroh_event_target(accepted), "hub.register", CLOSE)
            await recorder.wait_for(2)
            assert [event.type for event in recorder.events] == ["hub.register", CLOSE]

    async def test_frames_before_the_one_that_overflows_the_buffer_are_delivered(
        self, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        monkeypatch.setattr(connections, "MAX_BUFFERED_BYTES", 1_000)
        async with our_connections() as (dialled, accept), await create_spoke_iroh_event_target(dialled) as spoke:
            spoke.dispatch_event(Event("hub.register", {}))
            accepted = await accept()
            await until(lambda: has_buffered_input(accepted))
            accepted.frames([encode("a", 1), encode("b", "x" * 2_000), encode("c", 3)])
            accepted.frames([encode("d", 4)])
            recorder = EventRecorder(
                await create_hub_iroh_event_target(accepted), "hub.register", "a", "b", "c", "d", CLOSE
            )
            await recorder.wait_for(3)
            assert [event.type for event in recorder.events] == ["hub.register", "a", CLOSE]

    async def test_the_accept_backlog_is_bounded(self, monkeypatch: pytest.MonkeyPatch) -> None:
        monkeypatch.setattr(connections, "ACCEPT_BACKLOG", 1)
        hub = await IrohEndpoint.bind(accept=True, open=True)
        async with hub, await IrohEndpoint.bind() as spoke:
            closes = []
            for _ in range(2):
                target = await create_spoke_iroh_event_target(await spoke.connect(hub.ticket))
                closes.append(EventRecorder(target, CLOSE))
                target.dispatch_event(Event("hub.register", {}))
            async with asyncio.timeout(TIMEOUT):
                waiting = [asyncio.create_task(recorder.wait_for()) for recorder in closes]
                done, pending = await asyncio.wait(waiting, return_when=asyncio.FIRST_COMPLETED)
            assert [task.result()[0].detail.code for task in done] == [40]
            for task in pending:
                task.cancel()

    @pytest.mark.slow
    async def test_a_cancelled_dial_leaves_no_state(self, dead_address) -> None:
        async with our_connections() as (dialled, _), await IrohEndpoint.bind() as spoke:
            dial = asyncio.create_task(spoke.connect(dialled.remote_node_id(), [dead_address]))
            await asyncio.sleep(0)
            dial.cancel()
            with pytest.raises(asyncio.CancelledError):
                await dial
            assert pending_dials(spoke) == {}
