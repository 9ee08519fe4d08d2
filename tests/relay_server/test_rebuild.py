"""Replacing an endpoint's socket by a dial: which connections move or end, the counters, and cleanup."""

from __future__ import annotations

import asyncio
import resource
import socket
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from itertools import pairwise
from typing import Any, TypeVar

import pytest

from broker import _gossip_ext as ext
from broker.errors import Closed
from broker.relay import RelayServer
from tests.ext.pair import Node, connect, hub, node, wait_until
from tests.ext.swarms import join_through
from tests.relay_server.rig import RelayRig
from tests.rig import Pkarr, until

pytestmark = [pytest.mark.slow, pytest.mark.timeout(120)]

RECONNECT_TIMEOUT = 60.0
"""Seconds to wait for iroh, which retries a relay after 16 s at most."""
T = TypeVar("T")
GOING_AWAY, REFUSED, BANNED = 1, 32, 33


def with_relay(rig: RelayRig, relay: RelayServer) -> dict[str, Any]:
    return {"relay_urls": [relay.url], "relay_ca": rig.authority.file.read_bytes()}


def connected(one: Node) -> bool:
    return (home := one.endpoint.home_relay()) is not None and home[1]


@contextmanager
def hub_on_relay(rig: RelayRig, relay: RelayServer, **options: Any) -> Iterator[Node]:
    """Yield an accepting node that is connected to the relay."""
    with hub(**with_relay(rig, relay), **options) as made:
        wait_until(lambda: connected(made))
        yield made


@contextmanager
def relay_only_node(rig: RelayRig, relay: RelayServer, **options: Any) -> Iterator[Node]:
    """Yield a node that has no direct path to the others."""
    with node(bind="[::1]:0", **with_relay(rig, relay), **options) as made:
        yield made


def poll_result(question: Callable[[], T | None]) -> T:
    """Poll a function until it returns something other than None, and return that."""
    answers: list[T] = []

    def asked() -> bool:
        if (answer := question()) is not None:
            answers.append(answer)
        return bool(answers)

    wait_until(asked)
    return answers[0]


def start_rebuild(one: Node) -> None:
    """Dial from a new socket. The peer has no address, so the dial fails once the socket is there."""
    one.endpoint.dial(99, ext.node_id(ext.generate_secret()), [], timeout=0.1, new_socket=True)


def rebuild(one: Node) -> None:
    start_rebuild(one)
    one.wait(ext.DIAL_FAILED)
    wait_until(lambda: connected(one))


def sockets(one: Node) -> list[str]:
    return one.endpoint.overview([]).sockets


def connect_by_relay(spoke: Node, to: Node, relay: RelayServer) -> tuple[int, int]:
    """Connect through the relay, and return the connection's id on each side."""
    spoke.endpoint.dial(7, to.node_id, [], [relay.url])
    near = int(spoke.wait(ext.OPENED)[1])
    assert spoke.endpoint.send(near, b"hello")
    far = int(to.wait(ext.OPENED)[1])
    assert to.frames(far, 1) == [b"hello"]
    assert (stats := to.endpoint.stats(far)) is not None
    assert stats.path == "relay"
    return near, far


def is_port_free(address: str) -> bool:
    host, port = address.rsplit(":", 1)
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe:
        try:
            probe.bind((host, int(port)))
        except OSError:
            return False
    return True


def assert_round_trip(spoke: Node, near: int, to: Node, far: int) -> None:
    assert spoke.endpoint.send(near, b"there")
    assert to.frames(far, 1) == [b"there"]
    assert to.endpoint.send(far, b"and back")
    assert spoke.frames(near, 1) == [b"and back"]


async def test_direct_connections_stay_and_new_relayed_ones_use_the_new_socket(rig: RelayRig) -> None:
    async with rig.relay() as relay:
        with hub_on_relay(rig, relay) as h, node() as near, node() as newcomer, relay_only_node(rig, relay) as far:
            stays = connect(near, h)
            before, addrs = sockets(h), h.endpoint.addrs()
            rebuild(h)
            assert sockets(h)[:1] == before
            assert len(sockets(h)) == 2
            assert h.endpoint.addrs() == addrs
            assert h.endpoint.relay_urls() == [f"{relay.url}/"]
            comes = connect_by_relay(far, h, relay)
            assert_round_trip(far, comes[0], h, comes[1])
            assert_round_trip(near, stays[0], h, stays[1])
            connect(newcomer, h)
            assert ext.CLOSED not in h.kinds() + near.kinds()
            h.endpoint.probe(relay.url, 10.0)
            assert poll_result(h.endpoint.probed)[0] == "ok"


async def test_a_wildcard_endpoint_lists_its_first_port_and_the_new_sockets_public_address(rig: RelayRig) -> None:
    async with rig.relay() as relay:
        with hub_on_relay(rig, relay, bind="0.0.0.0:0") as h:  # the relay sees loopback, which is no interface's here

            def public_address() -> str:
                return "127.0.0.1:" + sockets(h)[-1].rsplit(":", 1)[1]

            wait_until(lambda: public_address() in h.endpoint.addrs())
            before = set(h.endpoint.addrs())
            # The first socket keeps its public address only if it is replaced after it has pinned that (within 0.25 s)
            # and before its reports pause (after 6 s). Nothing shows the pin.
            await asyncio.sleep(1)
            rebuild(h)
            wait_until(lambda: public_address() in h.endpoint.addrs())
            assert set(h.endpoint.addrs()) == before | {public_address()}
            for address in h.endpoint.addrs():
                with node() as newcomer:
                    newcomer.endpoint.dial(1, h.node_id, [address])
                    newcomer.wait(ext.OPENED)


async def test_a_relayed_peer_is_disconnected_and_can_reconnect(rig: RelayRig) -> None:
    async with rig.relay() as relay:
        with hub_on_relay(rig, relay) as h, relay_only_node(rig, relay) as far:
            gone, _ = connect_by_relay(far, h, relay)
            rebuild(h)
            _, conn, code, reason, remote = far.wait(ext.CLOSED)
            assert (conn, code, remote) == (gone, 0, True)
            assert "relays anew" in reason
            connect_by_relay(far, h, relay)
            assert h.endpoint.counters()["relay_cut"] == 1


async def test_a_second_rebuild_replaces_the_new_socket_and_no_counter_decreases(rig: RelayRig) -> None:
    async with rig.relay() as relay:
        with (
            hub_on_relay(rig, relay) as h,
            node() as near,
            node(**with_relay(rig, relay)) as moves,
            relay_only_node(rig, relay) as far,
        ):
            stays = connect(near, h)
            rebuild(h)
            connect_by_relay(far, h, relay)
            moves.endpoint.dial(7, h.node_id, [], [relay.url])
            ends = int(moves.wait(ext.OPENED)[1])
            assert moves.endpoint.send(ends, b"hello")
            h.wait(ext.OPENED)
            wait_until(lambda: (stats := moves.endpoint.stats(ends)) is not None and stats.path == "direct")
            assert (stats := moves.endpoint.stats(ends)) is not None
            assert stats.remote_addr == sockets(h)[1]
            before, counted = sockets(h), [h.endpoint.counters()]
            rebuild(h)
            assert moves.wait(ext.CLOSED)[1:4] == (ends, GOING_AWAY, "going away")
            far.wait(ext.CLOSED)

            def replaced() -> bool:
                counted.append(h.endpoint.counters())
                return len(sockets(h)) == 2 and sockets(h)[1] != before[1]

            wait_until(replaced)
            assert sockets(h)[0] == before[0]
            counted.append(h.endpoint.counters())
            now = {"gossip_connections"}
            for sooner, later in pairwise(counted):
                assert {name for name in sooner.keys() - now if later[name] < sooner[name]} == set()
            assert_round_trip(near, stays[0], h, stays[1])
            connect_by_relay(far, h, relay)


async def test_closing_leaves_no_port_and_no_task(rig: RelayRig) -> None:
    async with rig.relay() as relay:
        before = ext.runtime_stats()["alive_tasks"]
        for times in (1, 2):
            with hub_on_relay(rig, relay) as h:
                for _ in range(times):
                    rebuild(h)
                bound = sockets(h)
            assert len(bound) >= 2
            assert is_port_free(bound[0])
            wait_until(lambda: all(map(is_port_free, bound)))  # noqa: B023 - it is called here
            with pytest.raises(Closed):
                start_rebuild(h)
            assert sockets(h) == []
            wait_until(lambda: ext.runtime_stats()["alive_tasks"] <= before)


async def test_closing_during_a_rebuild_frees_the_ports(rig: RelayRig) -> None:
    async with rig.relay() as relay:
        with hub_on_relay(rig, relay) as h:
            start_rebuild(h)
            bound = h.endpoint.addrs()
        assert sockets(h) == []
        assert all(map(is_port_free, bound))


async def test_both_sockets_share_the_access_lists(rig: RelayRig) -> None:
    async with rig.relay() as relay:
        with (
            hub_on_relay(rig, relay, open=False) as h,
            node() as near,
            node() as stranger,
            relay_only_node(rig, relay) as far,
            relay_only_node(rig, relay) as far_stranger,
        ):
            h.endpoint.admit(open=False, allow=[near.node_id, far.node_id], deny=[])
            direct = connect(near, h)[1]
            rebuild(h)
            relayed = connect_by_relay(far, h, relay)[1]
            stranger.endpoint.dial(1, h.node_id, h.endpoint.addrs())
            far_stranger.endpoint.dial(1, h.node_id, [], [relay.url])
            for refused in (stranger, far_stranger):
                item = refused.wait(ext.CLOSED, ext.DIAL_FAILED)
                assert REFUSED in item
            ended = h.endpoint.admit(open=False, allow=[], deny=[near.node_id, far.node_id])
            assert sorted(ended) == sorted([direct, relayed])
            assert (near.wait(ext.CLOSED)[2], far.wait(ext.CLOSED)[2]) == (BANNED, BANNED)


async def test_gossip_uses_the_new_socket_in_both_directions(rig: RelayRig) -> None:
    async with rig.relay() as relay:
        options = {"gossip_message_bytes": 4096, "accept": True, "open": True}
        for dials in ("hub", "peer"):
            with (
                hub_on_relay(rig, relay, gossip_message_bytes=4096) as h,
                relay_only_node(rig, relay, **options) as far,
            ):
                wait_until(lambda: connected(far))
                rebuild(h)
                for one, other in ((h, far), (far, h)):
                    one.endpoint.admit_peers([other.node_id])
                    one.endpoint.learn(other.node_id, [], [relay.url])
                waits, goes = (far, h) if dials == "hub" else (h, far)
                swarms = [
                    join_through(waits, []),
                    join_through(goes, [waits.node_id]),
                ]
                wait_until(lambda: all(swarm.neighbours() for swarm in swarms))  # noqa: B023 - as above


async def test_the_first_socket_does_not_reconnect_to_a_restarted_relay(rig: RelayRig) -> None:
    async with rig.relay() as relay:
        address = relay.relay.address()
        with hub_on_relay(rig, relay) as h, relay_only_node(rig, relay) as far:
            rebuild(h)
            await asyncio.to_thread(relay.relay.close)
            wait_until(lambda: not connected(h))
            async with rig.relay(bind=address) as again:
                wait_until(lambda: connected(h), RECONNECT_TIMEOUT)
                failed = h.endpoint.counters()["relay_connects_failed"]
                wait_until(lambda: h.endpoint.counters()["relay_connects_failed"] > failed, RECONNECT_TIMEOUT)
                connect_by_relay(far, h, again)
                wait_until(lambda: again.relay.counters()["clients"] == 2)
                assert again.relay.counters()["connections"] == 2


async def test_the_new_sockets_address_is_published_to_the_lookup_service(rig: RelayRig) -> None:
    async with rig.relay() as relay, Pkarr.on_loopback() as (pkarr, url):
        with hub_on_relay(rig, relay, lookup=url) as h:

            def is_published(address: str) -> bool:
                return any(address.encode() in record for record in pkarr.records.values())

            (first,) = sockets(h)
            await until(lambda: is_published(first))
            start_rebuild(h)
            await until(lambda: len(sockets(h)) == 2)
            second = sockets(h)[1]
            await until(lambda: is_published(second) and is_published(relay.url))
            assert not is_published(first)


async def test_a_failed_rebuild_changes_nothing(rig: RelayRig) -> None:
    async with rig.relay() as relay:
        with hub_on_relay(rig, relay) as h, relay_only_node(rig, relay) as far:
            connect_by_relay(far, h, relay)
            before, limits = sockets(h), resource.getrlimit(resource.RLIMIT_NOFILE)
            resource.setrlimit(resource.RLIMIT_NOFILE, (3, limits[1]))
            try:
                start_rebuild(h)
                h.wait(ext.DIAL_FAILED)
            finally:
                resource.setrlimit(resource.RLIMIT_NOFILE, limits)
            assert sockets(h) == before
            rebuild(h)
            connect_by_relay(far, h, relay)


async def test_an_endpoint_with_several_relays_reports_the_lost_one(rig: RelayRig) -> None:
    async with rig.relay() as one, rig.relay() as other:
        options = with_relay(rig, one) | {"relay_urls": [one.url, other.url]}
        with hub(**options) as h:
            wait_until(lambda: connected(h))
            dies = one if h.endpoint.relay_urls() == [f"{one.url}/"] else other
            assert h.endpoint.lost_relays() == []
            await asyncio.to_thread(dies.relay.close)
            assert poll_result(lambda: h.endpoint.lost_relays() or None) == [f"{dies.url}/"]
            assert h.endpoint.lost_relays() == []
