"""An endpoint whose driver stops or panics is never silent, and does not abort its process."""

import asyncio
import sys
from dataclasses import replace

import pytest

from broker import Spoke, connect
from broker import _gossip_ext as ext
from broker.errors import Closed, EndpointFailed
from broker.targets import IrohEndpoint
from tests.cli.processes import ROOT, Running, environment
from tests.faults.panicking import dialling, get, inject
from tests.rig import FAST, TIMEOUT, a_hub, a_peer, details, serving, take, until

PANICKING = (sys.executable, "-m", "tests.faults.panicking")
RUNNERS = ("broker.run", "asyncio.run")  # the network shares the event loop's thread, or has its own


async def run_program(*arguments):
    process = await asyncio.create_subprocess_exec(
        *PANICKING, *arguments, cwd=ROOT, env=environment(), stderr=asyncio.subprocess.PIPE
    )
    try:
        _, errors = await process.communicate()
    finally:
        if process.returncode is None:
            process.kill()
            await process.wait()
    assert process.returncode == 0, errors.decode()[-4_000:]


async def test_a_hub_whose_driver_stops_tells_its_program_and_fails_its_checks(caplog):
    async with a_hub(http="127.0.0.1:0") as hub:
        inject(hub.router.endpoint, "stop")
        with pytest.raises(EndpointFailed, match="its QUIC driver has stopped"):
            await hub.serve_forever()
        assert not hub.ready
        for path in ("/healthz", "/readyz"):
            status, body = await get(hub.http_address, path)
            assert status == 503
            assert "its QUIC driver has stopped" in body["reason"]
    assert "the hub's network endpoint has failed" in caplog.text


async def test_a_program_that_never_waits_for_its_hub_is_told_when_it_leaves_the_block():
    async def program():
        async with a_hub() as hub:
            inject(hub.router.endpoint, "stop")
            await until(lambda: not hub.ready)

    with pytest.raises(EndpointFailed):
        await program()


async def test_a_spoke_whose_driver_stops_serves_again_from_a_new_endpoint():
    async with a_hub() as hub, serving(hub.ticket, "till", ping=lambda: "pong") as till:
        failed = till.endpoint
        inject(failed, "stop")
        await until(lambda: till.endpoint is not failed)
        await till.wait_connected(TIMEOUT)
        assert await till.call("ping") == "pong"


async def test_a_listening_spoke_keeps_the_port_of_its_ticket():
    async with a_hub() as hub:
        till = Spoke("till", options=replace(FAST, accept=True))
        ticket = till.listen()
        try:
            failed = till.endpoint
            inject(failed, "stop")
            await until(lambda: till.endpoint is not failed)
            hub.dial(ticket)
            await till.wait_connected(TIMEOUT)
        finally:
            await till.close()


async def test_a_spoke_can_be_closed_while_it_waits_to_bind_again(caplog):
    async with a_hub() as hub:
        options = replace(FAST, backoff_first=3_600, backoff_most=3_600)
        async with connect(hub.ticket, options=options, timeout=TIMEOUT) as spoke:
            inject(spoke.endpoint, "stop")
            await until(lambda: "endpoint has failed" in caplog.text and not spoke.connected)
        assert spoke.endpoint is None


async def test_an_endpoint_for_event_targets_raises():
    async with await IrohEndpoint.bind(accept=True) as endpoint:
        inject(endpoint.ext, "stop")
        with pytest.raises(Closed, match="its QUIC driver has stopped"):
            await endpoint.accept()


async def test_an_endpoint_whose_handler_expects_no_failure_is_closed(caplog):
    async with a_hub() as hub, a_peer(hub.ticket) as peer:
        inject(peer.endpoint, "stop")
        await until(lambda: "has failed, and is closed" in caplog.text)
        with pytest.raises(Closed):
            peer.endpoint.dial(1, hub.node_id, [])


@pytest.mark.slow
@pytest.mark.parametrize("runner", RUNNERS)
async def test_a_program_survives_the_panics_of_its_hubs_and_starts_another(runner):
    await run_program("hub", runner)


@pytest.mark.slow
@pytest.mark.parametrize("runner", RUNNERS)
async def test_a_spoke_binds_again_after_each_panic_and_loses_no_event(runner):
    async with a_hub() as hub, connect(hub.ticket, timeout=TIMEOUT) as reader, reader.subscribe("numbers") as numbers:
        await run_program("spoke", runner, hub.ticket)
        assert details(await take(numbers, 6)) == list(range(6))


@pytest.mark.slow
async def test_a_gossip_connection_whose_driver_has_died_does_not_keep_the_port():
    await run_program("swarm")


@pytest.mark.slow
async def test_the_command_hub_exits_with_an_error_after_a_panic(tmp_path):
    line = "command", "hub", "--open", "--json", "--http", "off"
    with Running(*line, command=PANICKING, errors=tmp_path / "errors", cwd=ROOT) as hub:
        async with dialling(hub.row()["ticket"]):
            assert await asyncio.to_thread(hub.end) == 1
        assert "the hub's network endpoint has failed: a network task panicked" in hub.errors


@pytest.mark.slow
def test_the_command_relay_exits_with_an_error_after_a_panic(tmp_path):
    line = "command", "relay", "--open", "--json", "--http", "off", "--bind", "127.0.0.1:0", "--data", tmp_path / "data"
    with Running(*line, command=PANICKING, errors=tmp_path / "errors", cwd=ROOT) as relay:
        ext.start_thread()
        client = ext.Endpoint.bind(ext.generate_secret(), relay_urls=[relay.row()["url"]])
        try:
            assert relay.end() == 1
        finally:
            client.close(0.1)
        assert "the relay has failed: a network task panicked" in relay.errors
