"""The ways to tell a hub where a listening spoke is, and a spoke where its hub is, other than by a plain ticket."""

from __future__ import annotations

import asyncio
from contextlib import asynccontextmanager

import pytest

from broker import Spoke, SpokeOptions, connect, keys
from broker.errors import ConfigError, ValidationFailed
from broker.protocol.ticket import Ticket
from tests.redis.in_memory_rig import on_redis
from tests.relay_server.rig import RelayRig
from tests.rig import TIMEOUT, a_hub, until


@asynccontextmanager
async def listening(secret=None, **options):
    spoke = Spoke(secret=secret, options=SpokeOptions(accept=True, **options))
    try:
        yield spoke, spoke.listen()
    finally:
        await spoke.close()


def as_admin(hub):
    return connect(hub.ticket, secret=keys.load(hub.config.data / "admin.key"), timeout=TIMEOUT)


def short_form(ticket):
    parsed = Ticket.decode(ticket) if isinstance(ticket, str) else ticket
    return f"{parsed.node_id}@{parsed.addrs[0]}"


async def test_a_spoke_advertises_addresses_and_host_names(caplog):
    async with listening(bind="127.0.0.1:0", advertise=("pump.example:5000", "192.0.2.7:5000")) as (_, ticket):
        assert (ticket.addrs[0], ticket.hosts) == ("192.0.2.7:5000", ("pump.example:5000",))
        assert ticket.addrs[1].startswith("127.0.0.1:")
    assert caplog.messages == []


@pytest.mark.parametrize(
    ("options", "warning"),
    [({}, "names only loopback addresses"), ({"advertise": ("192.0.2.7:5000",)}, "advertise is set without bind")],
)
async def test_a_spoke_warns_of_a_ticket_that_other_machines_cannot_use(caplog, options, warning):
    async with listening(**options):
        assert warning in caplog.text


@pytest.mark.parametrize("advertise", [("pump",), ("0.0.0.0:1",), ("pump:0",), ("pump:1",) * 9])
async def test_a_wrong_advertised_address_is_refused(advertise):
    with pytest.raises(ValueError, match="advertise: "):
        Spoke(options=SpokeOptions(accept=True, advertise=advertise)).listen()


@pytest.mark.slow
async def test_the_short_form_reaches_only_a_spoke_that_allows_the_hub(tmp_path):
    async with (
        a_hub(data=tmp_path) as hub,
        as_admin(hub) as admin,
        listening(hubs=(hub.node_id,)) as (allowing, first),
        listening() as (other, second),
    ):
        hub.dial(short_form(first))
        hub.dial(short_form(second))
        await allowing.wait_connected(TIMEOUT)
        async with asyncio.timeout(TIMEOUT):
            while not any(row["failure"] for row in await admin.call("hub.dials")):  # noqa: ASYNC110
                await asyncio.sleep(0.02)
        assert not other.connected


async def test_a_moved_spoke_is_dialled_at_new_addrs_with_the_secret_that_the_hub_has(tmp_path):
    secret = bytes(range(32))
    async with a_hub(data=tmp_path) as hub, as_admin(hub) as admin:
        async with listening(secret) as (spoke, ticket):
            hub.dial(ticket)
            await spoke.wait_connected(TIMEOUT)
        async with listening(secret, bind="127.0.0.2:0") as (spoke, ticket):
            await admin.call("hub.dial", {"node_id": ticket.node_id, "addrs": list(ticket.addrs)})
            await spoke.wait_connected(TIMEOUT)


@pytest.mark.slow
async def test_a_spoke_is_dialled_through_the_relay_that_is_given_with_its_node_id(tmp_path):
    rig = RelayRig(tmp_path / "pki")
    async with (
        rig.relay() as own,
        rig.relay() as other,
        rig.hub(own.url, data=tmp_path / "hub") as hub,
        connect(hub.ticket, secret=keys.load(tmp_path / "hub/admin.key"), options=rig.options) as admin,
        listening(bind="[::1]:0", relays=(other.url,), relay_ca=rig.ca, hubs=(hub.node_id,)) as (spoke, _),
    ):
        await admin.call("hub.dial", {"node_id": spoke.node_id, "relays": [other.url]})
        await spoke.wait_connected(TIMEOUT)


@pytest.mark.parametrize(
    ("more", "problem"),
    [
        ({"addrs": "127.0.0.1:9"}, "addrs must be a list"),
        ({"addrs": ["127.0.0.1"]}, "is not HOST:PORT"),
        ({"addrs": [f"127.0.0.1:{port}" for port in range(1, 34)]}, "the limit is 32"),
        ({"relays": [7]}, "relays must be a list"),
        ({"relays": ["relay"]}, "is not a relay's URL"),
    ],
)
async def test_wrong_addrs_or_relays_are_refused(tmp_path, more, problem):
    async with a_hub(data=tmp_path) as hub, as_admin(hub) as admin:
        with pytest.raises(ValidationFailed, match=problem):
            await admin.call("hub.dial", {"node_id": admin.node_id, **more})
        assert await admin.call("hub.dials") == []


async def test_wrong_addrs_beside_a_ticket_are_refused(tmp_path):
    async with listening(bytes(range(32))) as (_, ticket), a_hub(data=tmp_path) as hub, as_admin(hub) as admin:
        with pytest.raises(ValidationFailed, match="addrs must be a list"):
            await admin.call("hub.dial", {"ticket": ticket.encode(), "addrs": "127.0.0.1:9"})
        assert await admin.call("hub.dials") == []


@pytest.mark.slow
async def test_a_hub_follows_the_file_of_a_spoke_that_moves_and_is_replaced(tmp_path, caplog):
    file, secret = tmp_path / "spoke.ticket", bytes(range(32))
    async with listening(secret) as (spoke, ticket):
        file.write_text(ticket.encode())
        async with a_hub(data=tmp_path / "hub", dial=[f"@{file}"]) as hub, as_admin(hub) as admin:
            await spoke.wait_connected(TIMEOUT)
            file.write_text("not a ticket")
            await until(lambda: "keeps its former ticket" in caplog.text)
            assert spoke.connected
            await spoke.close()
            async with listening(secret, bind="127.0.0.2:0") as (moved, ticket), listening() as (other, new):
                file.write_text(ticket.encode())
                await moved.wait_connected(TIMEOUT)
                file.write_text(new.encode())
                await other.wait_connected(TIMEOUT)
                await until(lambda: not moved.connected)
                assert [row["node_id"] for row in await admin.call("hub.dials")] == [new.node_id]


async def test_a_spoke_that_an_administrator_added_stays_when_the_file_names_another(tmp_path):
    file = tmp_path / "spoke.ticket"
    async with listening() as (_, first), listening() as (other, second):
        file.write_text(first.encode())
        async with a_hub(data=tmp_path / "hub", dial=[f"@{file}"]) as hub, as_admin(hub) as admin:
            hub.dial(first)
            file.write_text(second.encode())
            await other.wait_connected(TIMEOUT)
            assert {row["node_id"] for row in await admin.call("hub.dials")} == {first.node_id, second.node_id}


async def test_a_missing_dial_file_is_a_config_error(tmp_path):
    with pytest.raises(ConfigError, match="cannot be read") as caught:
        async with a_hub(dial=[f"@{tmp_path / 'none'}"]):
            pass
    assert caught.value.key == "dial"


async def test_a_hub_rejoins_its_cluster_by_the_short_form(tmp_path):
    async with a_hub(**on_redis(tmp_path / "one")) as one, as_admin(one) as admin:
        invite = (await admin.call("hub.invite", {"scopes": ["realm"]}))["ticket"]
        for join in (invite, short_form(invite)):
            async with a_hub(**on_redis(tmp_path / "two"), join=join) as two:
                assert [other.node_id for other in Ticket.decode(two.ticket).others] == [one.node_id]


@pytest.mark.parametrize("gossip", [{}, {"message_bytes": 4096}], ids=["default size", "another size"])
async def test_a_spoke_with_the_short_form_gets_the_events_of_a_gossip_topic(tmp_path, caplog, gossip):
    async with a_hub(gossip=gossip, topics={"carrier": "gossip"}) as hub:
        (file := tmp_path / "hub.ticket").write_text(short_form(hub.ticket) + "\n")
        async with (
            connect(f"@{file}", timeout=TIMEOUT) as spoke,
            spoke.subscribe("news") as events,
            connect(hub.ticket, timeout=TIMEOUT) as publisher,
            asyncio.timeout(TIMEOUT),
        ):
            await spoke.call("hub.topics")  # the hub has processed the subscription by then
            if not gossip:
                await spoke.publish("other", None, carrier="gossip")  # waits until the spoke is in a swarm
            await publisher.publish("news", "x" * 10_000)
            assert (await anext(events)).detail == "x" * 10_000
    assert ("gets every topic by stream" in caplog.text) == bool(gossip)
