"""Presence and wills are the same at all hubs of a cluster."""

from contextlib import AsyncExitStack

import pytest

from broker import _gossip_ext as ext
from broker import connect
from tests.groups.rig import crashing_peer, device, online_in_store, presence, stored, watching
from tests.hub.cluster.rig import cluster_invite, two_hubs
from tests.redis.in_memory_rig import on_redis
from tests.rig import a_hub, a_peer, details, take, until


@pytest.mark.slow
async def test_a_hub_that_joins_or_restarts_shows_the_spokes_of_another(tmp_path):
    async with a_hub(**on_redis(tmp_path / "one")) as one, AsyncExitStack() as stack:
        config = {**on_redis(tmp_path / "two"), "join": cluster_invite(one)}
        for name in ("door", "window"):
            node_id = await stack.enter_async_context(device(one, name, after=600))
            async with (
                a_hub(**config) as two,
                connect(two.ticket) as spoke,
                spoke.subscribe(f"hub.presence.{node_id}", since="last") as events,
            ):
                assert details(await take(events, 1)) == [{"id": node_id, "name": name, "online": True}]


@pytest.mark.slow
async def test_another_hub_publishes_the_will_of_a_spoke_that_died_with_its_hub(tmp_path, monkeypatch):
    monkeypatch.setattr("broker.hub.groups.presence.RECONNECT_TIME", 0.3)
    async with a_hub(**on_redis(tmp_path / "one")) as one, watching(one) as events, AsyncExitStack() as stack:
        async with a_hub(**on_redis(tmp_path / "two"), join=cluster_invite(one)) as two:
            peer = await stack.enter_async_context(crashing_peer(two))
            assert (await take(events, 1))[0].detail["online"]
        offline, will = sorted(await take(events, 2), key=lambda event: event.type)
        assert (will.detail, will.meta["will"], offline.detail["online"]) == ("gone", peer.endpoint.node_id, False)


@pytest.mark.slow
async def test_a_goodbye_cancels_the_will_at_a_hub_that_was_down(tmp_path):
    secret = ext.generate_secret()
    async with a_hub(**on_redis(tmp_path / "one")) as one, watching(one) as events, AsyncExitStack() as stack:
        config = {**on_redis(tmp_path / "two"), "join": cluster_invite(one)}
        async with a_hub(**config) as two:
            await stack.enter_async_context(crashing_peer(two, secret=secret))
            assert (await take(events, 1))[0].detail["online"]
        async with crashing_peer(one, secret=secret) as moved:
            moved.send("hub.presence", {"online": False})
            assert not (await take(events, 1))[0].detail["online"]
        async with a_hub(**config) as two:
            await until(lambda: not online_in_store(two))
            async with connect(two.ticket) as spoke, spoke.subscribe("hub.presence.*", since="last") as last:
                while (await take(last, 1))[0].detail["online"]:  # the stored event may come first
                    pass
        assert await stored(one, "state", "start") == []


async def test_a_program_that_restarts_at_another_hub_replaces_its_past_run(tmp_path):
    async with two_hubs(tmp_path) as (one, two), watching(two) as events:
        async with device(one, "door", after=600) as old:
            await take(events, 1)
        await until(lambda: old not in one.router.sessions.by_node)
        async with device(two, "door", after=600) as new:
            assert {event["id"]: event["online"] for event in details(await take(events, 2))} == {new: True, old: False}
            assert await presence(one) == await presence(two) == {new: True}


@pytest.mark.parametrize("detail", [{}, {"records": "x"}])
async def test_a_spoke_cannot_send_presence_records(detail):
    async with a_hub() as hub, a_peer(hub.ticket) as peer:
        peer.send("hub.presences", detail)
        await peer.receive("hub.error", code="ACCESS_DENIED")
