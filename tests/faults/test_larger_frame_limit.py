"""A hub whose frame limit is above 1 MiB: spokes adopt it, or skip and report what exceeds a limit of their own."""

from dataclasses import replace

import pytest

from broker import Spoke, SpokeOptions
from broker.errors import EventTooLarge
from broker.protocol.wire import CloseCode
from tests.rig import FAST, TIMEOUT, a_hub, a_peer, details, serving, spokes, take, until

LIMIT = 3_000_000
LARGE = "x" * 2_000_000
CONFIG = {"limits": {"max_frame_bytes": LIMIT}, "http": "127.0.0.1:0"}
TRANSPORTS = pytest.mark.parametrize("address", ["ticket", "url"])


async def echo(text: str) -> str:
    return text


@TRANSPORTS
async def test_spokes_adopt_the_limit_for_events_and_calls(address):
    async with (
        a_hub(**CONFIG) as hub,
        serving(getattr(hub, address), "server", t__echo=echo) as server,
        spokes(getattr(hub, address), "client") as (client,),
        server.subscribe("a") as events,
    ):
        await events.settle(TIMEOUT)
        await client.publish("a", LARGE)
        assert details(await take(events, 1)) == [LARGE]
        assert await events.settle(TIMEOUT) == "complete"
        assert await client.call("t.echo", {"text": LARGE}) == LARGE
        with pytest.raises(EventTooLarge, match=str(LIMIT)):
            await client.publish("a", LARGE * 2)
        assert client.counts()["connects"] == server.counts()["connects"] == 1


async def test_the_adopted_limit_holds_on_a_direct_connection():
    async with (
        a_hub(**CONFIG) as hub,
        serving(hub.ticket, "server", t__echo=echo),
        spokes(hub.ticket, "client") as (client,),
    ):
        await client.direct("server")
        assert await client.call("t.echo", {"text": LARGE}) == LARGE
        assert client.direct_counts()["asked"] == 1


@TRANSPORTS
@pytest.mark.parametrize(("own", "size"), [(1_048_576, 2_000_000), (4_096, 5_000)])
async def test_an_event_above_the_spokes_own_limit_is_reported_as_lost(address, own, size, caplog):
    async with (
        a_hub(**CONFIG) as hub,
        spokes(hub.ticket, "publisher", options=replace(FAST, max_frame_bytes=LIMIT)) as (publisher,),
        spokes(getattr(hub, address), "subscriber", options=replace(FAST, max_frame_bytes=own)) as (subscriber,),
    ):
        async with subscriber.subscribe("a") as events:
            await events.settle(TIMEOUT)
            for detail in (1, "x" * size, 3):
                await publisher.publish("a", detail)
            assert details(await take(events, 2)) == [1, 3]
            assert await events.settle(TIMEOUT) == "lost([2, 2])"
        assert subscriber.counts()["connects"] == 1
    assert "1 event of a is lost: this spoke skips events larger than its SpokeOptions.max_frame_bytes" in caplog.text


async def test_a_spoke_with_a_limit_of_its_own_keeps_its_connection_when_a_larger_call_or_job_arrives(tmp_path):
    async def length(text: str) -> int:
        return len(text)

    async with (
        a_hub(data=tmp_path, **CONFIG) as hub,
        serving(hub.ticket, "server", options=replace(FAST, max_frame_bytes=65_536), t__length=length) as server,
        spokes(hub.ticket, "client") as (client,),
        server.subscribe("jobs", group="workers", since="start") as jobs,
    ):
        assert await client.call("t.length", {"text": LARGE}) == len(LARGE)
        await client.publish("jobs", LARGE)
        assert details(await take(jobs, 1)) == [LARGE]
        assert server.counts()["connects"] == 1


async def test_a_stored_event_above_a_lowered_limit_is_reported_as_lost(tmp_path):
    async with a_hub(data=tmp_path, **CONFIG) as hub, spokes(hub.ticket, "publisher") as (publisher,):
        for detail in (1, LARGE, 3):
            await publisher.publish("a", detail)
        await publisher.flush(TIMEOUT)
    async with (
        a_hub(data=tmp_path) as hub,
        spokes(hub.ticket, "subscriber") as (subscriber,),
        subscriber.subscribe("a", since="start") as events,
    ):
        assert details(await take(events, 2)) == [1, 3]
        await until(lambda: events.verdict == "lost([2, 2])")
        assert subscriber.counts()["connects"] == 1


def test_the_default_limit_is_a_number():
    assert SpokeOptions().max_frame_bytes + 1 == 1_048_577


async def test_a_peer_that_is_not_the_hub_may_not_send_larger_frames():
    spoke = Spoke("listening", options=SpokeOptions(accept=True))
    try:
        async with a_peer(spoke.listen().encode(), hello=False, max_frame_bytes=LIMIT) as stranger:
            stranger.send("hub.register", LARGE)
            assert (await stranger.wait_closed())[0] == CloseCode.FRAME_TOO_LARGE
    finally:
        await spoke.close()


async def test_a_spoke_adopts_the_limit_of_a_hub_that_dials_it():
    spoke = Spoke("listening", options=SpokeOptions(accept=True))
    spoke.operation("t.echo")(echo)
    try:
        async with a_hub(dial=[spoke.listen().encode()], **CONFIG) as hub, spokes(hub.ticket, "client") as (client,):
            await spoke.wait_connected(TIMEOUT)
            await spoke.call("hub.spokes")  # the hub has read its registration
            assert await client.call("t.echo", {"text": LARGE}) == LARGE
    finally:
        await spoke.close()
