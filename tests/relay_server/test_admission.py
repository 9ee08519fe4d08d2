"""Admission at a private relay through a hub: invites, members, bans, restarts, and several programs with one key.

The spokes have no direct path to the hub, so whatever they achieve goes through the relay.
"""

from __future__ import annotations

import asyncio
import sys
from collections.abc import AsyncIterator
from contextlib import AbstractAsyncContextManager, AsyncExitStack, ExitStack, asynccontextmanager, closing
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from broker import Hub, Spoke, connect
from broker import _gossip_ext as ext
from broker.errors import ConnectError
from broker.keys import admin_key_path, load, load_or_create
from broker.protocol.access.invites import invite_hash, relay_grounds
from broker.protocol.ticket import Ticket
from broker.relay import RelayConfig, RelayServer
from tests.cli.processes import Running
from tests.hub.access.rig import admin_of, closed_hub, identity
from tests.redis.in_memory_rig import on_redis
from tests.relay_server.rig import RelayRig, pausable_proxy, relay_only_ticket
from tests.rig import FAST, serving, until

pytestmark = pytest.mark.slow

TIMEOUT = 20.0
FAR = replace(FAST, bind="[::1]:0")
"""The options of a spoke that binds IPv6, while its hub binds IPv4."""


def private_relay(folder: Path, **config: Any) -> RelayServer:
    return RelayServer(RelayConfig.model_validate({"bind": "127.0.0.1:0", "http": "", "data": folder} | config))


@asynccontextmanager
async def hub_at(folder: Path, *relays: RelayServer, **config: Any) -> AsyncIterator[Hub]:
    """Run a closed hub that has the tickets of these relays."""
    async with closed_hub(folder, bind="127.0.0.1:0", relays=[relay.ticket for relay in relays], **config) as hub:
        yield hub


@pytest.fixture
async def relay(tmp_path: Path) -> AsyncIterator[RelayServer]:
    async with private_relay(tmp_path / "relay") as server:
        yield server


@pytest.fixture
async def hub(tmp_path: Path, relay: RelayServer) -> AsyncIterator[Hub]:
    async with hub_at(tmp_path / "hub", relay) as running:
        yield running


async def administer(hub: Hub, operation: str, **input: Any) -> Any:
    async with admin_of(hub) as admin:
        return await admin.call(operation, input)


async def invite(hub: Hub, **input: Any) -> str:
    """Return a new invite without the hub's direct addresses."""
    return replace(Ticket.decode((await administer(hub, "hub.invite", **input))["ticket"]), addrs=()).encode()


def device(ticket: str, secret: bytes | None = None) -> AbstractAsyncContextManager[Spoke]:
    return connect(ticket, secret=secret, options=FAR, timeout=TIMEOUT)


async def works(spoke: Spoke) -> bool:
    return isinstance(await spoke.call("hub.topics", timeout=TIMEOUT), list)


async def join(ticket: str, secret: bytes | None = None) -> None:
    async with device(ticket, secret) as spoke:
        assert await works(spoke)


async def assert_refused(ticket: str, reason: str, secret: bytes | None = None) -> None:
    """Assert that a new spoke reports this refusal by the relay."""
    spoke = Spoke(secret=secret, options=replace(FAR, dial_timeout=2.0))
    spoke.start(ticket)
    try:
        await until(lambda: spoke.connected or f"refuses this NodeId: {reason}" in (spoke.trouble() or ""), TIMEOUT)
    except TimeoutError:
        pytest.fail(f"the spoke reports: {spoke.trouble()}")
    else:
        assert not spoke.connected
    finally:
        await spoke.close()


class Lurker:
    """An endpoint that connects to a ticket's relay and never dials the hub, so only the relay can turn it away."""

    def __init__(self, ticket: Ticket, secret: bytes | None = None) -> None:
        self.endpoint = ext.Endpoint.bind(
            secret or ext.generate_secret(), relay_urls=ticket.relays, relay_grounds=relay_grounds(ticket)
        )

    def __enter__(self) -> Lurker:
        return self

    def __exit__(self, *_: object) -> None:
        self.endpoint.close(1.0)

    async def admitted(self) -> None:
        await until(lambda: (home := self.endpoint.home_relay()) is not None and home[1], TIMEOUT)

    async def refused(self, reason: str) -> None:
        await until(lambda: (home := self.endpoint.home_relay()) is not None and reason in (home[2] or ""), TIMEOUT)


def cut(relay: RelayServer) -> int:
    return relay.relay.counters()["cut"]


# Invites.


async def test_an_invite_admits_one_node_id_which_may_go_on_using_it(hub: Hub) -> None:
    ticket, (secret, _) = await invite(hub), identity()
    await join(ticket, secret)
    with pytest.raises(ConnectError, match="refuses this NodeId: invite spent"):
        async with connect(ticket, options=FAR):
            pass
    await join(ticket, secret)
    await join(relay_only_ticket(hub), secret)


async def test_a_device_needs_no_invite_at_the_relay_once_it_has_enrolled(hub: Hub) -> None:
    async with connect(await invite(hub, uses=3), name="k1", secret=(secret := identity()[0]), options=FAR):
        pass
    await join(relay_only_ticket(hub), secret)


async def test_the_pin_admits_nobody(hub: Hub, caplog: pytest.LogCaptureFixture) -> None:
    await invite(hub)  # the hub itself lets strangers shake hands while an invite is unspent
    await assert_refused(relay_only_ticket(hub), "this NodeId is not on the relay's list or the hub's")
    await until(lambda: "at a relay: it is not admitted" in caplog.text)


async def test_an_expired_invite_is_refused_also_after_the_hub_has_cleared_it_away(
    hub: Hub, caplog: pytest.LogCaptureFixture
) -> None:
    ticket = await invite(hub, ttl=0.001)
    await assert_refused(ticket, "invite expired")
    await invite(hub)
    await assert_refused(ticket, "invite expired")
    await until(lambda: "at a relay: its invite has expired" in caplog.text)


async def test_an_invite_of_another_hub_is_refused(hub: Hub, relay: RelayServer, tmp_path: Path) -> None:
    async with closed_hub(tmp_path / "other", relays=[relay.url]) as other:  # it has the pin, but not the ticket
        foreign = await invite(other)
        await assert_refused(foreign, "hub not admitted")
    await assert_refused(replace(Ticket.decode(foreign), node_id=hub.node_id).encode(), "invite unknown")


@pytest.mark.parametrize("end", ["expires", "is redeemed"])
async def test_the_holder_of_an_invite_is_disconnected_when_the_invite_ends(
    hub: Hub, relay: RelayServer, end: str
) -> None:
    ticket = Ticket.decode(await invite(hub, ttl=3.0 if end == "expires" else 600.0))
    with Lurker(ticket) as holder:
        await holder.admitted()
        if end == "is redeemed":
            await join(ticket.encode())
        await holder.refused("invite expired" if end == "expires" else "invite spent")
        assert cut(relay) == 1


async def test_the_relay_never_sees_the_invite(tmp_path: Path) -> None:
    request: asyncio.Future[bytes] = asyncio.get_running_loop().create_future()

    async def listen(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        if b"/relay" in (head := await reader.read(8_192)) and not request.done():
            request.set_result(head)
        writer.close()

    async with await asyncio.start_server(listen, "127.0.0.1", 0) as server, closed_hub(tmp_path / "hub") as hub:
        url = f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}"
        ticket = replace(Ticket.decode(await invite(hub)), relays=(url,))
        spoke = Spoke(options=FAR)
        spoke.start(ticket.encode())
        try:
            seen = (await asyncio.wait_for(request, TIMEOUT)).decode()
        finally:
            await spoke.close()
    assert ticket.secret is not None
    assert hub.node_id in seen
    assert ticket.secret not in seen
    assert invite_hash(ticket.secret) not in seen


# Members and bans.


async def test_listed_node_ids_and_administrators_are_admitted(relay: RelayServer, tmp_path: Path) -> None:
    secret, node_id = identity()
    async with hub_at(tmp_path / "hub", relay, admission={"allow": [node_id]}) as hub:
        await join(relay_only_ticket(hub), secret)
        await join(relay_only_ticket(hub), load(admin_key_path(tmp_path / "hub")))


async def test_a_hub_on_the_allow_list_vouches_until_it_is_removed(rig: RelayRig, tmp_path: Path) -> None:
    key, listed = tmp_path / "hub.key", tmp_path / "admitted"
    listed.write_text(ext.node_id(load_or_create(key)))
    async with (
        rig.relay(open=False, allow_file=listed) as relay,
        rig.hub(relay.url, key=key, open=False, data=tmp_path / "hub") as hub,
    ):
        secret = load(admin_key_path(tmp_path / "hub"))
        async with connect(relay_only_ticket(hub), secret=secret, options=rig.relay_only_options, timeout=TIMEOUT):
            listed.write_text("")
            await until(lambda: relay.relay.counters()["clients"] == 0, TIMEOUT)


async def test_an_open_hub_does_not_open_its_relay(relay: RelayServer, tmp_path: Path) -> None:
    secret, _ = identity()
    async with hub_at(tmp_path / "hub", relay, open=True) as hub:
        await assert_refused(relay_only_ticket(hub), "this NodeId is not on the relay's list or the hub's")
        await join(await invite(hub), secret)
        await join(relay_only_ticket(hub), secret)


async def test_a_ban_disconnects_and_refuses_until_it_is_lifted(hub: Hub) -> None:
    secret, node_id = identity()
    async with device(await invite(hub), secret) as spoke:
        await administer(hub, "hub.ban", node_id=node_id)
        await until(lambda: not spoke.connected)  # the hub's own word gets through first
    with Lurker(Ticket.decode(await invite(hub)), secret) as lurker:
        await lurker.refused("banned")
        await administer(hub, "hub.unban", node_id=node_id)
        await lurker.admitted()
        await administer(hub, "hub.ban", node_id=node_id)
        await lurker.refused("banned")
    await assert_refused(relay_only_ticket(hub), "banned", secret)


async def test_a_ban_affects_neither_another_hub_nor_the_relay_s_own_list(tmp_path: Path) -> None:
    (member, member_id), (listed, listed_id) = identity(), identity()
    admission = {"allow": [member_id, listed_id]}
    async with (
        private_relay(tmp_path / "relay", allow=[listed_id]) as relay,
        hub_at(tmp_path / "one", relay, admission=admission) as one,
        hub_at(tmp_path / "two", relay, admission=admission) as two,
    ):
        await join(relay_only_ticket(one), member)
        async with device(relay_only_ticket(two), member) as spoke:
            for node_id in (member_id, listed_id):
                await administer(one, "hub.ban", node_id=node_id)
            with pytest.raises(ConnectError, match="the hub refused this spoke: banned"):
                await join(relay_only_ticket(one), listed)
            assert await works(spoke)
            assert spoke.counts()["connects"] == 1
        await assert_refused(relay_only_ticket(one), "banned", member)
        await join(relay_only_ticket(two), member)


async def test_a_member_cannot_vouch_for_others(hub: Hub, relay: RelayServer) -> None:
    secret, node_id = identity()
    ticket = Ticket.decode(await invite(hub))
    await join(ticket.encode(), secret)
    (friend, friend_id), accepted = identity(), relay.relay.counters()["accepted"]
    with Lurker(ticket, secret) as member, closing(ext.Voucher(member.endpoint, [friend_id], [], [])):
        await until(lambda: relay.relay.counters()["accepted"] >= accepted + 2, TIMEOUT)
        await assert_refused(Ticket(node_id, relays=ticket.relays).encode(), "hub not admitted", friend)


async def test_members_reach_each_other_through_the_relay(hub: Hub) -> None:
    async with (
        serving(await invite(hub), "answers", options=replace(FAST, bind="127.0.0.1:0"), echo=lambda text: text) as far,
        device(await invite(hub)) as asks,
    ):
        await asks.direct("answers", timeout=TIMEOUT)
        assert await asks.call("echo", {"text": "hello"}, timeout=TIMEOUT) == "hello"
        assert far.direct_counts()["answered"] == 1


async def test_a_metered_spoke_is_admitted_by_its_invite(hub: Hub) -> None:
    async with connect(await invite(hub), options=replace(FAR, metered=True), timeout=TIMEOUT) as spoke:
        assert await works(spoke)


# Restarts, several relays, and clusters.


async def test_a_redeemed_invite_works_after_restarts_in_any_order(tmp_path: Path) -> None:
    secret, _ = identity()
    async with AsyncExitStack() as relays, AsyncExitStack() as hubs:
        relay = await relays.enter_async_context(private_relay(tmp_path / "relay"))
        address = relay.relay.address()
        ticket = await invite(await hubs.enter_async_context(hub_at(tmp_path / "hub", relay)))
        await join(ticket, secret)

        await relays.aclose()
        relay = await relays.enter_async_context(private_relay(tmp_path / "relay", bind=address))
        await join(ticket, secret)

        await hubs.aclose()
        await assert_refused(ticket, "hub not connected")
        await relays.aclose()
        await hubs.enter_async_context(hub_at(tmp_path / "hub", relay))
        await relays.enter_async_context(private_relay(tmp_path / "relay", bind=address))
        await join(ticket, secret)
        await assert_refused(ticket, "invite spent")


async def test_members_stay_while_their_hub_is_away_and_are_checked_when_it_returns(
    relay: RelayServer, tmp_path: Path
) -> None:
    secret, node_id = identity()
    async with hub_at(tmp_path / "hub", relay, admission={"allow": [node_id]}) as hub:
        ticket = Ticket.decode(relay_only_ticket(hub))
        await join(ticket.encode(), secret)
    await assert_refused(ticket.encode(), "hub not connected")
    with Lurker(ticket, secret) as member:
        await member.admitted()
        async with hub_at(tmp_path / "hub", relay):
            await member.refused("not on the relay's list or the hub's")


async def test_a_hub_vouches_at_each_of_its_relays(relay: RelayServer, tmp_path: Path) -> None:
    async with private_relay(tmp_path / "second") as second, hub_at(tmp_path / "hub", relay, second) as hub:
        ticket = Ticket.decode(await invite(hub))
        for url in ticket.relays:
            with Lurker(replace(ticket, relays=(url,))) as holder:
                await holder.admitted()


async def test_another_hub_of_the_cluster_vouches_when_the_first_is_gone(relay: RelayServer, tmp_path: Path) -> None:
    secret, node_id = identity()
    store = on_redis(tmp_path)["store"]
    async with AsyncExitStack() as first:
        one = await first.enter_async_context(hub_at(tmp_path / "one", relay, store=store))
        joining = (await administer(one, "hub.invite", scopes=["realm"]))["ticket"]
        async with hub_at(tmp_path / "two", relay, store=store, join=joining) as two:
            await until(lambda: Ticket.decode(one.ticket).others)
            ticket = Ticket.decode(await invite(one))
            ticket = replace(ticket, others=tuple(replace(other, addrs=()) for other in ticket.others))
            await join(ticket.encode(), secret)
            await until(lambda: two.router.admission.admits(node_id))
            await first.aclose()
            async with device(ticket.encode(), secret) as spoke:
                assert await works(spoke)
            await administer(two, "hub.ban", node_id=node_id)
            await assert_refused(ticket.encode(), "banned", secret)


# Several programs with one key.

SECOND_PROGRAM = """
import asyncio, sys
from broker import Spoke, SpokeOptions, keys

async def main(ticket, key, bind):
    spoke = Spoke("second", secret=keys.load(key), options=SpokeOptions(bind=bind, dial_timeout=2.0))
    spoke.operation("second")(lambda: "here")
    await spoke.run(ticket)

asyncio.run(main(*sys.argv[1:]))
"""


def second_program(folder: Path, ticket: str, bind: str) -> Running:
    """Start a process whose spoke has the key ``device.key``, and offers the operation ``second``."""
    command = (sys.executable, "-c", SECOND_PROGRAM)
    return Running(ticket, folder / "device.key", bind, command=command, errors=folder / "second.err")


def has_spoke(hub: Hub, name: str) -> bool:
    return any(session.name == name for session in hub.router.sessions.values())


async def test_a_second_program_is_refused_until_the_first_ends(hub: Hub, tmp_path: Path) -> None:
    ticket, secret = await invite(hub), load_or_create(tmp_path / "device.key")
    async with AsyncExitStack() as stack:
        first = await stack.enter_async_context(device(ticket, secret))
        with second_program(tmp_path, ticket, "[::1]:0"):
            await until(lambda: "refuses this NodeId: key in use" in (tmp_path / "second.err").read_text(), TIMEOUT)
            assert await works(first)
            assert first.counts()["connects"] == 1
            await stack.aclose()
            await until(lambda: has_spoke(hub, "second"), 3 * TIMEOUT)


async def test_a_second_program_with_a_direct_path_works_beside_the_first(hub: Hub, tmp_path: Path) -> None:
    async with device(await invite(hub), load_or_create(tmp_path / "device.key")) as first:
        with second_program(tmp_path, hub.ticket, "127.0.0.1:0"):
            await until(lambda: has_spoke(hub, "second"), TIMEOUT)
            assert await first.call("second", timeout=TIMEOUT) == "here"
            assert first.counts()["connects"] == 1


async def test_a_silent_program_is_replaced_and_gets_its_place_back(
    hub: Hub, relay: RelayServer, tmp_path: Path
) -> None:
    ticket, secret = Ticket.decode(await invite(hub)), load_or_create(tmp_path / "device.key")
    async with pausable_proxy(relay) as proxy:
        pinned = proxy.url.replace("https://", relay.url.partition("@")[0] + "@")
        with Lurker(replace(ticket, relays=(pinned,)), secret) as first:
            await first.admitted()
            proxy.pause()
            with second_program(tmp_path, ticket.encode(), "[::1]:0"):
                await until(lambda: has_spoke(hub, "second"), TIMEOUT)
                before = relay.relay.counters()["refused"]
                proxy.resume()
                await until(lambda: relay.relay.counters()["refused"] > before, TIMEOUT)
                await first.admitted()


async def test_thirty_devices_hold_one_invite_at_the_relay_and_enrol_together(hub: Hub, relay: RelayServer) -> None:
    ticket, keys = await invite(hub, uses=30), [identity()[0] for _ in range(30)]
    with ExitStack() as stack:  # as on slow links, all are at the relay before any has reached the hub
        lurkers = [stack.enter_context(Lurker(Ticket.decode(ticket), key)) for key in keys]
        await asyncio.gather(*(one.admitted() for one in lurkers))
        other = await administer(hub, "hub.invite")
        await (last := stack.enter_context(Lurker(Ticket.decode(other["ticket"])))).admitted()
        await administer(hub, "hub.withdraw", id=other["id"])
        await last.refused("invite spent")  # the relay has heard of any earlier surplus holder by now
        assert cut(relay) == 1
    async with AsyncExitStack() as stack:
        connecting = (connect(ticket, name=f"k{n}", secret=key, options=FAR, timeout=60) for n, key in enumerate(keys))
        spokes = await asyncio.gather(*map(stack.enter_async_context, connecting))
        assert all(await asyncio.gather(*map(works, spokes)))
    await assert_refused(ticket, "invite spent")
