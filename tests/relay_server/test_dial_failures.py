"""A failed dial names what is wrong with each relay, with default settings, and at little cost."""

from __future__ import annotations

import asyncio
import socket
from datetime import timedelta

import pytest

from broker import Spoke, SpokeOptions, connect
from broker import _gossip_ext as ext
from broker.errors import Unreachable
from broker.protocol.ticket import Ticket
from tests.relay_server.rig import HOSTS, RelayRig, pausable_proxy
from tests.rig import until

ABSENT = ext.node_id(bytes(32))


async def _error(*relays: str, timeout: float = 3.0, addrs: tuple[str, ...] = (), **options) -> str:
    with pytest.raises(Unreachable) as caught:
        async with connect(Ticket(ABSENT, addrs, relays), options=SpokeOptions(**options), timeout=timeout):
            pass
    return str(caught.value)


@pytest.mark.slow
async def test_one_error_names_the_fault_of_every_relay(rig: RelayRig) -> None:
    expired = rig.authority.issue("expired", HOSTS, validity=timedelta(minutes=-1))
    misnamed = rig.authority.issue("misnamed", ["elsewhere.test"])
    async with (
        rig.relay(tls_cert=expired.cert, tls_key=expired.key) as old,
        rig.relay(tls_cert=misnamed.cert, tls_key=misnamed.key) as other,
        rig.relay(tls_cert=None, tls_key=None) as plain,
        rig.relay(open=False) as closed,
    ):
        with socket.socket() as unused:
            unused.bind(("127.0.0.1", 0))
            port = unused.getsockname()[1]
            expected = {
                old.url: "cannot be used: its certificate has expired on ",
                other.url: "cannot be used: its certificate does not match the host name",
                plain.url.replace("http:", "https:"): "cannot be used: it does not speak TLS",
                closed.url: "refuses this NodeId: hub not admitted: this NodeId is not on the relay's list",
                f"https://127.0.0.1:{port}": f"cannot be used: nothing listens on its TCP port {port}",
            }
            error = await _error(*expected, timeout=6.0, relay_ca=rig.ca)
    for url, text in expected.items():
        assert f"the relay {url}/ {text}" in error
    assert "this machine's clock says" in error
    assert "is it running" not in error


@pytest.mark.slow
async def test_a_relay_that_hangs_is_told_from_one_that_lacks_the_hub(rig: RelayRig) -> None:
    async with rig.relay() as relay, pausable_proxy(relay) as hanging:
        hanging.pause()
        stuck, absent = await asyncio.gather(*(_error(url, relay_ca=rig.ca) for url in (hanging.url, relay.url)))
    assert "has not finished its handshake" in stuck
    assert "is it running" not in stuck
    assert "works, but the peer is not connected to it" in absent
    assert "is it running" in absent


@pytest.mark.slow
async def test_a_final_verdict_ends_a_short_wait_early_unless_a_hub_may_be_starting(rig: RelayRig) -> None:
    with socket.socket(type=socket.SOCK_DGRAM) as unused:
        unused.bind(("127.0.0.1", 0))
        address = f"127.0.0.1:{unused.getsockname()[1]}"
    async with rig.relay(open=False) as relay:
        wrong_pin = relay.url.replace("://", f"://{ABSENT}@")
        refused, pinned, starting = await asyncio.gather(
            _error(relay.url, timeout=6.0, relay_ca=rig.ca),
            _error(wrong_pin, timeout=10.0, dial_timeout=60.0),
            _error(wrong_pin, timeout=6.0, addrs=(address,)),
        )
    assert refused.startswith("the hub was not reached within ")  # it may yet vouch
    assert f" s: the relay {relay.url}/ refuses" in refused
    assert refused.count("?") == 1
    assert pinned.startswith("the hub did not answer: ")
    assert "does not match the pin" in pinned
    assert starting.startswith("the hub did not answer within ")
    assert f"{address} (port closed)" in starting


@pytest.mark.slow
async def test_trouble_and_the_log_name_each_new_cause(rig: RelayRig, caplog: pytest.LogCaptureFixture) -> None:
    spoke = Spoke(options=SpokeOptions(dial_timeout=1.5, backoff_most=0.1))
    try:
        async with rig.relay() as relay:
            spoke.start(Ticket(ABSENT, relays=(relay.url,)))
            await until(lambda: "not signed by a trusted authority" in (spoke.trouble() or ""))
            await until(lambda: "not signed by a trusted authority" in caplog.text)
        await until(lambda: "nothing listens" in (spoke.trouble() or ""))
        await until(lambda: "nothing listens" in caplog.text)
    finally:
        await spoke.close()
    assert caplog.text.count("not signed by a trusted authority") == 1


async def test_retries_for_an_absent_hub_open_no_connection_to_a_relay_that_works(rig: RelayRig) -> None:
    async with rig.relay() as relay:
        endpoint = ext.Endpoint.bind(ext.generate_secret(), relay_urls=[relay.url], relay_ca=rig.ca.read_bytes())
        try:
            await until(lambda: (home := endpoint.home_relay()) is not None and home[1])
            for token in range(3):
                endpoint.dial(token, ABSENT, [], [relay.url], 0.6)
                await until(endpoint.pending)
                ((kind, *_, findings),) = endpoint.drain()
                assert kind == ext.DIAL_FAILED
                assert findings[-1][0] == "relay_works"
            assert relay.relay.counters()["accepted"] == 1
        finally:
            endpoint.close(0.1)
