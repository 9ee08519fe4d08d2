"""A relay that makes its own key: its files, the pin in its URL, and what hubs and spokes accept because of a pin."""

from __future__ import annotations

import asyncio
import logging
import shutil
import ssl
import stat
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import replace
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import pytest

from broker import Hub, connect, keys
from broker import _gossip_ext as ext
from broker.config import relay_url, split_address
from broker.errors import ConfigError, ConnectError, KeyFileError
from broker.protocol.relay_ticket import without_pin
from broker.protocol.ticket import Ticket
from broker.relay import RelayConfig, RelayServer
from broker.runtime.x509 import Party, certificate_pem, private_key_pem
from tests.cli.processes import Running
from tests.relay_server.rig import RelayRig, relay_only_ticket
from tests.rig import FAST, TIMEOUT, MetricValues, Pkarr, a_hub, spokes, until

RELAY_ONLY = replace(FAST, bind="[::1]:0")
"""Options for a spoke without a direct path to a hub that binds only IPv4."""
WRONG_PIN = "does not match the pin"


@asynccontextmanager
async def own_key_relay(data: Path, **config: Any) -> AsyncIterator[RelayServer]:
    given = {"bind": "127.0.0.1:0", "http": "", "open": True, "data": data} | config
    async with RelayServer(RelayConfig.model_validate(given)) as server:
        yield server


def with_pin(url: str, secret: bytes) -> str:
    return without_pin(url).replace("://", f"://{ext.node_id(secret)}@")


def through(hub: Hub, *relays: str) -> str:
    """Return a ticket with which the hub is reachable through these relays only."""
    return Ticket(hub.node_id, (), relays).encode()


async def path_to_hub(ticket: str, **options: Any) -> str:
    async with spokes(ticket, "far", options=replace(RELAY_ONLY, **options)) as (far,):
        rows = await far.call("hub.spokes", timeout=TIMEOUT)
        return str(next(row["path"] for row in rows if row["node_id"] == far.node_id))


async def refusal(ticket: str, **options: Any) -> str:
    with pytest.raises(ConnectError) as refused:
        async with connect(ticket, options=replace(RELAY_ONLY, dial_timeout=1.5, **options), timeout=3):
            pass
    return str(refused.value)


async def outcome_of_probe(endpoint: ext.Endpoint, url: str) -> tuple[str, str]:
    endpoint.probe(url, 1.0)
    results = []
    await until(lambda: (result := endpoint.probed()) is not None and not results.append(result))
    return results[0][0], results[0][2]


async def test_the_keys_are_private_and_outlast_a_restart(tmp_path: Path) -> None:
    data = tmp_path / "new" / "data"
    async with own_key_relay(data) as first:
        address, url, ticket = first.relay.address(), first.url, first.ticket
        assert url == f"https://{ext.node_id(keys.load(data / 'pin.key'))}@{address}"
        assert first.relay.quic_address() == address
        assert first.ticket_file is not None
        assert first.ticket_file.read_text() == f"{ticket}\n"
    modes = {path.name: stat.S_IMODE(path.stat().st_mode) & 0o077 for path in (data, *data.iterdir())}
    assert {name for name, mode in modes.items() if not mode} >= {"data", "pin.key", "hubs.key", "relay.ticket"}
    async with own_key_relay(data, bind=address) as again:
        assert (again.url, again.ticket) == (url, ticket)
    (data / "hubs.key").unlink()
    async with own_key_relay(data, bind=address) as rotated:
        assert rotated.url == url, "tickets of hubs stay valid"
        assert rotated.ticket != ticket


@pytest.mark.parametrize(("host", "warns"), [("vm", True), ("relay.example.org", False)])
async def test_a_bare_host_name_in_the_url_is_a_warning(
    tmp_path: Path, host: str, warns: bool, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr("socket.gethostname", lambda: host)
    async with own_key_relay(tmp_path, bind="0.0.0.0:0", open=False) as relay:
        assert f"@{host}:" in relay.url
    assert ("as --name" in caplog.text) == warns


async def test_a_damaged_key_is_reported_and_not_replaced(tmp_path: Path) -> None:
    keys.create(tmp_path / "pin.key")
    (tmp_path / "pin.key").write_text("abc")
    with pytest.raises(KeyFileError, match=r"pin\.key is not an identity file"):
        async with own_key_relay(tmp_path):
            pass
    assert (tmp_path / "pin.key").read_text() == "abc"
    with pytest.raises(ConfigError, match="cannot be used"):
        async with own_key_relay(tmp_path / "pin.key"):
            pass


@pytest.mark.slow
async def test_the_hubs_ticket_leads_to_the_pinned_relay_and_has_no_secret(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.DEBUG)
    async with own_key_relay(tmp_path) as relay, a_hub(relays=[relay.ticket]) as hub:
        assert Ticket.decode(hub.ticket).relays == (relay.url,)
        assert await path_to_hub(relay_only_ticket(hub)) == "relay"
        await until(lambda: MetricValues(hub)("relay_reachable", relay=without_pin(relay.url)) == 1)
        shown = f"{caplog.text} {hub.config!r} {hub.config.model_dump_json()} {Ticket.decode(hub.ticket).place()}"
        assert relay.ticket is not None
        assert relay.ticket[6:40] not in shown
        assert keys.load(tmp_path / "hubs.key").hex() not in shown


@pytest.mark.slow
async def test_a_pin_ignores_the_certificates_name_and_dates(rig: RelayRig, tmp_path: Path) -> None:
    party, past = Party("old", ext.generate_secret()), datetime(2001, 1, 1, tzinfo=UTC)
    cert, key = tmp_path / "cert", tmp_path / "key"
    cert.write_bytes(certificate_pem(party, party, hosts=["elsewhere.example"], serial=1, since=past, until=past))
    key.write_bytes(private_key_pem(party.secret))
    async with rig.relay(tls_cert=cert, tls_key=key) as relay, a_hub(relays=[with_pin(relay.url, party.secret)]) as hub:
        assert await path_to_hub(relay_only_ticket(hub)) == "relay"


@pytest.mark.slow
async def test_a_wrong_pin_is_refused_although_an_authority_vouches_for_the_relay(rig: RelayRig) -> None:
    async with rig.relay() as relay, rig.hub(relay.url) as hub:
        wrong = with_pin(relay.url, ext.generate_secret())
        assert await path_to_hub(through(hub, relay.url), relay_ca=rig.ca) == "relay"
        assert WRONG_PIN in await refusal(through(hub, wrong), relay_ca=rig.ca, relays=(relay.url,))


async def test_a_hub_logs_a_wrong_pin(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    async with own_key_relay(tmp_path) as relay, a_hub(relays=[with_pin(relay.url, ext.generate_secret())]):
        await until(lambda: WRONG_PIN in caplog.text)
        assert relay.relay.counters()["accepted"] == 0


async def test_the_pin_admits_nobody(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    async with own_key_relay(tmp_path, open=False) as relay, a_hub(relays=[relay.url]):
        await until(lambda: any("not reachable" in one and "current relay ticket" in one for one in caplog.messages))
        assert relay.relay.counters()["accepted"] == 0


async def test_only_the_current_relay_ticket_admits_a_hub(tmp_path: Path) -> None:
    async with own_key_relay(tmp_path, open=False) as relay, a_hub(relays=[f"@{relay.ticket_file}"]) as hub:
        await until(lambda: MetricValues(hub)("relay_reachable") == 1)
        address, leaked = relay.relay.address(), relay.ticket
    (tmp_path / "hubs.key").unlink()
    async with own_key_relay(tmp_path, open=False, bind=address) as relay, a_hub(relays=[leaked]):
        await until(lambda: relay.relay.counters()["refused"] > 0)
        assert relay.relay.counters()["accepted"] == 0


@pytest.mark.slow
def test_the_command_keeps_the_relay_ticket_out_of_logs(tmp_path: Path) -> None:
    command = ("relay", "--data", tmp_path / "data", "--bind", "127.0.0.1:0", "--http", "off", "--json")
    with Running(*command, errors=tmp_path / "err") as server:
        ready = server.row()
        ticket = Path(ready["ticket_file"]).read_text().strip()
        assert relay_url(ticket) == ready["url"]
        assert ticket not in f"{ready} {server.errors}"
        assert ready["ticket_file"] in server.errors
        assert "WARNING" not in server.errors


@pytest.mark.slow
async def test_two_relays_on_one_host_keep_their_pins(tmp_path: Path) -> None:
    async with (
        own_key_relay(tmp_path / "a") as first,
        own_key_relay(tmp_path / "b") as second,
        a_hub(relays=[second.url]) as hub,
    ):
        assert await path_to_hub(through(hub, second.url), relays=(first.url,)) == "relay"


async def test_a_relay_with_and_without_its_pin_is_one_relay(tmp_path: Path) -> None:
    async with own_key_relay(tmp_path) as relay:
        endpoint = ext.Endpoint.bind(ext.generate_secret(), relay_urls=[without_pin(relay.url), relay.url])
        try:
            assert len(endpoint.relay_urls()) == 1
            await until(lambda: (home := endpoint.home_relay()) is not None and home[1])
        finally:
            endpoint.close()


async def test_a_peer_cannot_change_the_pin_of_a_trusted_relay_but_the_hub_can(tmp_path: Path) -> None:
    async with own_key_relay(tmp_path) as relay:
        trusted, peer = with_pin(relay.url, ext.generate_secret()), ext.node_id(ext.generate_secret())
        endpoint = ext.Endpoint.bind(ext.generate_secret(), relay_urls=[trusted], gossip_message_bytes=4096)
        try:
            for url in (relay.url, f"{relay.url.rpartition(':')[0]}:1", without_pin(relay.url)):
                endpoint.learn(peer, [], [url])
            assert WRONG_PIN in (await outcome_of_probe(endpoint, trusted))[1]
            assert relay.relay.counters()["accepted"] == 0
            endpoint.insert_relay(relay.url)
            await until(lambda: (home := endpoint.home_relay()) is not None and home[1])
        finally:
            endpoint.close()


@pytest.mark.slow
async def test_a_lookup_record_leads_to_a_pinned_relay(tmp_path: Path) -> None:
    async with (
        own_key_relay(tmp_path / "a") as relay,
        own_key_relay(tmp_path / "b", name="localhost") as own,
        Pkarr.on_loopback() as (service, lookup),
        a_hub(relays=[relay.url], lookup=lookup) as hub,
    ):
        await until(lambda: any(relay.url.encode() in record for record in service.records.values()))
        assert await path_to_hub(through(hub), lookup=lookup, relays=(own.url,)) == "relay"


@pytest.mark.slow
async def test_the_saved_certificate_serves_as_an_authority_without_the_pin(tmp_path: Path) -> None:
    async with own_key_relay(tmp_path) as relay, a_hub(relays=[relay.url]) as hub:
        assert await path_to_hub(through(hub, without_pin(relay.url)), relay_ca=tmp_path / "pinned.pem") == "relay"
        context = ssl.create_default_context(cafile=tmp_path / "pinned.pem")
        _, writer = await asyncio.open_connection(*split_address(relay.relay.address()), ssl=context)
        writer.transport.abort()


@pytest.mark.slow
async def test_a_certificate_takes_the_place_of_the_pin(rig: RelayRig, tmp_path: Path) -> None:
    async with rig.relay(data=tmp_path / "data") as relay, rig.hub(str(relay.ticket)) as hub:
        assert Ticket.decode(hub.ticket).relays == (f"https://{relay.relay.address()}",)
        assert await path_to_hub(relay_only_ticket(hub), relay_ca=rig.ca) == "relay"


@pytest.mark.slow
async def test_ssl_cert_file_applies_without_relay_ca(
    rig: RelayRig, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("SSL_CERT_FILE", str(shutil.copy(rig.ca, tmp_path / "bundle")))
    async with rig.relay() as relay, a_hub(relays=[relay.url]) as hub:
        assert await path_to_hub(relay_only_ticket(hub)) == "relay"
        assert "trusted authority" in await refusal(relay_only_ticket(hub), relay_ca=RelayRig(tmp_path / "other").ca)


@pytest.mark.parametrize(("name", "problem"), [("gone", "No such file"), ("", "regular file"), ("text", "no PEM")])
async def test_an_unusable_ssl_cert_file_is_a_warning(
    rig: RelayRig, name: str, problem: str, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    (rig.ca.parent / "text").write_text("nothing")
    monkeypatch.setenv("SSL_CERT_FILE", str(rig.ca.parent / name))
    async with a_hub():
        assert "SSL_CERT_FILE" not in caplog.text, "a hub without relays does not use it"
    async with rig.relay() as relay, a_hub(relays=[relay.url]) as hub, spokes(hub.ticket, "near"):
        warnings = [one for one in caplog.messages if "SSL_CERT_FILE" in one]
        assert [problem in one for one in warnings] == [True, True], "one from the hub, and one from the spoke"


@pytest.mark.slow
async def test_a_spoke_follows_a_new_pin_in_its_ticket_file(tmp_path: Path) -> None:
    ticket_file, config = tmp_path / "hub.ticket", {"data": tmp_path / "hub"}
    async with AsyncExitStack() as old:
        relay = await old.enter_async_context(own_key_relay(tmp_path / "old"))
        hub = await old.enter_async_context(a_hub(relays=[relay.url], **config))
        ticket_file.write_text(relay_only_ticket(hub))
        address = relay.relay.address()
        async with spokes(f"@{ticket_file}", "far", options=replace(RELAY_ONLY, dial_timeout=2)) as (far,):
            await old.aclose()
            await until(lambda: not far.connected)
            async with own_key_relay(tmp_path / "new", bind=address) as new, a_hub(relays=[new.url], **config) as hub:
                ticket_file.write_text(relay_only_ticket(hub))
                await far.wait_connected(TIMEOUT)
                assert [row["path"] for row in await far.call("hub.spokes", timeout=TIMEOUT)] == ["relay"]
