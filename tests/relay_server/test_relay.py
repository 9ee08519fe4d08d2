"""A relay between a hub and its spokes: admission, the choice of path, and what is reported about them."""

from __future__ import annotations

import asyncio
import socket
from dataclasses import replace
from pathlib import Path

import pytest

from broker import SpokeOptions, connect
from broker import _gossip_ext as ext
from broker.errors import ConnectError
from broker.keys import load_or_create
from broker.protocol.ticket import Ticket
from broker.relay import RelayServer
from tests.relay_server.rig import RelayRig, relay_only_ticket
from tests.rig import FAST, MetricValues, serving, spokes, until

pytestmark = pytest.mark.slow

CALL_TIMEOUT = 15.0
"""Seconds for a call that may have to wait for its relay."""


async def test_a_spoke_reaches_a_hub_by_relay_alone_and_moves_to_a_direct_path(rig: RelayRig) -> None:
    async with (
        rig.relay() as relay,
        rig.hub(relay.url) as hub,
        serving(relay_only_ticket(hub), "answers", options=rig.options, echo=lambda text: text),
        spokes(relay_only_ticket(hub), "asks", options=rig.options) as (asks,),
    ):
        assert await asks.call("echo", {"text": "through"}, timeout=CALL_TIMEOUT) == "through"
        assert relay.relay.counters()["clients"] >= 3
        await until(lambda: (stats := asks.stats()) is not None and stats.path == "direct")
        await until(lambda: MetricValues(hub)("spokes_connected", path="direct") == 2)
        # A spoke that goes direct before its first message arrives is not counted as a path change.
        assert MetricValues(hub)("path_changes_total", to="direct") <= 2
        assert MetricValues(hub)("path_changes_total", to="relay") == 0
        assert await asks.call("echo", {"text": "still"}, timeout=CALL_TIMEOUT) == "still"


async def test_where_there_is_no_direct_path_the_relay_stays_and_is_shown(rig: RelayRig) -> None:
    async with (
        rig.relay() as relay,
        rig.hub(relay.url) as hub,
        spokes(hub.ticket, "far", options=rig.relay_only_options) as (far,),
    ):
        (row,) = await far.call("hub.spokes", timeout=CALL_TIMEOUT)
        assert row["path"] == "relay"
        assert 0 < row["rtt_ms"] < 1_000
        assert (stats := far.stats()) is not None
        assert stats.path == "relay"
        assert stats.remote_addr == f"{relay.url}/"
        assert MetricValues(hub)("spokes_connected", path="relay") == 1
        assert MetricValues(hub)("path_changes_total") == 0
        assert relay.relay.counters()["packets_in"] > 0
        await until(lambda: _unaccounted_packets(relay) == 0)


def _unaccounted_packets(relay: RelayServer) -> int:
    """Return the packets that are in flight or were dropped for a slow receiver (docs/operate/relays.md)."""
    counters = relay.relay.counters()
    return counters["packets_in"] - counters["packets_out"] - counters["packets_dropped"]


async def test_address_discovery_uses_relay_quic_port(rig: RelayRig) -> None:
    """iroh's own relay answers address discovery on a different port than its URL's."""
    with socket.socket(type=socket.SOCK_DGRAM) as asked:
        asked.bind(("127.0.0.1", 0))
        asked.setblocking(False)
        async with rig.relay() as relay, rig.hub(relay.url, relay_quic_port=asked.getsockname()[1]):
            assert await asyncio.wait_for(asyncio.get_running_loop().sock_recv(asked, 2_000), CALL_TIMEOUT)


async def test_a_plain_relay_relays(rig: RelayRig, caplog: pytest.LogCaptureFixture) -> None:
    async with (
        rig.relay(tls_cert=None, tls_key=None) as relay,
        rig.hub(relay.url, relay_ca=None) as hub,
        spokes(relay_only_ticket(hub), "far", options=replace(FAST, bind="[::1]:0")) as (far,),
    ):
        assert relay.url.startswith("http://")
        assert relay.relay.quic_address() is None
        assert await far.call("hub.topics", timeout=CALL_TIMEOUT) == []
        assert "NO TLS" in caplog.text


async def test_only_listed_node_ids_are_admitted_and_removed_ones_are_disconnected(
    rig: RelayRig, tmp_path: Path
) -> None:
    key, spoke_secret = tmp_path / "hub.key", ext.generate_secret()
    hub_secret = load_or_create(key)
    admitted = tmp_path / "admitted"
    names = [ext.node_id(secret) for secret in (hub_secret, spoke_secret)]
    admitted.write_text(f"{names[0]}  # the hub\n\n{names[1]}\n")
    async with (
        rig.relay(open=False, allow_file=admitted) as relay,
        rig.hub(relay.url, key=key) as hub,
    ):
        impatient = replace(rig.relay_only_options, idle_timeout=4.0)
        async with connect(
            relay_only_ticket(hub), secret=spoke_secret, options=impatient, timeout=CALL_TIMEOUT
        ) as spoke:
            assert await spoke.call("hub.topics", timeout=CALL_TIMEOUT) == []
            with pytest.raises(ConnectError, match="refuses this NodeId: this NodeId is not on the relay's list"):
                await _refused(relay_only_ticket(hub), rig.relay_only_options)
            assert relay.relay.counters()["refused"] > 0
            admitted.write_text(f"{names[0]}\n")
            await until(lambda: relay.relay.counters()["cut"] == 1)
            await until(lambda: not spoke.connected)
        await until(lambda: relay.relay.counters()["clients"] <= 3)  # the hub, its prober and its voucher


async def _refused(ticket: str, options: SpokeOptions) -> None:
    async with connect(ticket, options=replace(options, dial_timeout=4.0), timeout=5.0):
        raise AssertionError("it got through")


async def test_an_unusable_relay_fails_the_connect_with_a_reason(rig: RelayRig, tmp_path: Path) -> None:
    other = RelayRig(tmp_path / "other")
    async with rig.relay() as relay, rig.hub(relay.url) as hub:
        with pytest.raises(ConnectError, match="certificate is not signed by a trusted authority"):
            await _refused(relay_only_ticket(hub), other.relay_only_options)
        with pytest.raises(ConnectError, match="certificate is not signed by a trusted authority"):
            await _refused(relay_only_ticket(hub), replace(FAST, bind="[::1]:0"))
        ticket = Ticket.decode(hub.ticket)
        with socket.socket() as not_listening:
            not_listening.bind(("127.0.0.1", 0))
            url = f"https://127.0.0.1:{not_listening.getsockname()[1]}"
            with pytest.raises(ConnectError, match="cannot be used"):
                await _refused(replace(ticket, addrs=(), relays=(url,)).encode(), rig.relay_only_options)


async def test_a_renewed_certificate_is_used_without_a_restart(rig: RelayRig) -> None:
    fresh = RelayRig(rig.ca.parent / "fresh")
    async with rig.relay() as relay:
        rig.issued.cert.write_bytes(fresh.issued.cert.read_bytes())
        rig.issued.key.write_bytes(fresh.issued.key.read_bytes())
        async with asyncio.timeout(20):
            while True:
                async with fresh.hub(relay.url) as hub:
                    try:
                        async with connect(
                            relay_only_ticket(hub), options=fresh.relay_only_options, timeout=3
                        ) as spoke:
                            assert await spoke.call("hub.topics", timeout=CALL_TIMEOUT) == []
                            return
                    except ConnectError:
                        continue
