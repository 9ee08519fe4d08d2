"""The expiry of a hub's or relay's TLS certificate, as a metric and in the log."""

import asyncio
import logging
import ssl
import subprocess
import time
from contextlib import asynccontextmanager
from datetime import timedelta

import aiohttp
import pytest
from prometheus_client.parser import text_string_to_metric_families

from broker.config.values import split_address
from broker.lab.authority import Authority
from broker.monitoring.certificates import CertificateExpiry, earliest_expiry
from broker.relay import RelayConfig, RelayServer
from tests.rig import a_hub, until

DAY = 86_400


@asynccontextmanager
async def hub(cert=None, key=None):
    async with a_hub(http="127.0.0.1:0", web={"cert": cert, "key": key}, metrics={"http": "127.0.0.1:0"}) as running:
        yield running.metrics_url


@asynccontextmanager
async def relay(cert=None, key=None):
    config = RelayConfig(open=True, bind="127.0.0.1:0", http="127.0.0.1:0", tls_cert=cert, tls_key=key)
    async with RelayServer(config) as running:
        yield f"http://{running.http_address}/metrics"


async def days_left(url):
    async with aiohttp.ClientSession() as http, http.get(url) as response:
        families = {family.name: family for family in text_string_to_metric_families(await response.text())}
    family = families.get("broker_certificate_expiry_timestamp_seconds")
    return family and round((family.samples[0].value - time.time()) / DAY)


@pytest.mark.parametrize("server", [hub, relay])
async def test_the_metric_and_the_log_follow_the_certificate_in_use(server, tmp_path, caplog, monkeypatch):
    monkeypatch.setattr("broker.http_server.certificate.CERTIFICATE_POLL_INTERVAL", 0.01)
    monkeypatch.setattr("broker.relay.server.FILE_POLL_INTERVAL", 0.01)
    authority = Authority(tmp_path)

    def issue(name, days):
        return authority.issue(name, ["127.0.0.1"], validity=timedelta(days=days))

    files = issue("server", 20)
    async with server(files.cert, files.key) as url:
        assert (await days_left(url), "expire" in caplog.text) == (20, False)
        issue("server", 2)
        await until(lambda: f"{files.cert} expires on" in caplog.text)
        assert await days_left(url) == 2
        issue("other", 90).cert.replace(files.cert)  # it does not match the key
        await until(lambda: "previous" in caplog.text)
        assert await days_left(url) == 2
        issue("server", -0.9)
        await until(lambda: f"{files.cert} expired on" in caplog.text)
        assert await days_left(url) == -1
    assert caplog.text.count("expires on") == 1


@pytest.mark.parametrize("server", [hub, relay])
async def test_without_tls_there_is_no_expiry(server):
    async with server() as url:
        assert await days_left(url) is None


@pytest.mark.slow
async def test_a_renewed_certificate_may_have_another_type_of_key(tmp_path):
    cert, key = tmp_path / "cert.pem", tmp_path / "key.pem"

    def renew(*new_key):
        command = ["openssl", "req", "-x509", "-nodes", "-subj", "/CN=hub", "-keyout", key, "-out", cert, "-newkey"]
        subprocess.run([*command, *new_key], check=True, capture_output=True)
        return cert.read_text()

    renew("ec", "-pkeyopt", "ec_paramgen_curve:P-256")
    async with a_hub(http="127.0.0.1:0", web={"cert": cert, "key": key}) as running:
        renewed, address = renew("rsa:2048"), split_address(running.http_address)
        await asyncio.to_thread(ssl.get_server_certificate, address)  # a connection makes the hub check the files
        assert await asyncio.to_thread(ssl.get_server_certificate, address) == renewed


def test_the_log_warns_daily_and_at_the_moment_of_expiry(tmp_path, caplog):
    pem = Authority(tmp_path).file.read_bytes()
    expiry, end = CertificateExpiry(tmp_path, logging.getLogger("broker.hub")), earliest_expiry(pem)
    expiry.on_loaded(pem)
    levels = []
    for days in (-15, -13.5, -13, -12.4, -0.1, 0, 0.5, 1):
        caplog.clear()
        expiry.warn_if_due(end + days * DAY)
        levels.append("".join(record.levelname for record in caplog.records))
    assert levels == ["", "WARNING", "", "WARNING", "WARNING", "ERROR", "", "ERROR"]


def test_a_chain_expires_with_its_first_certificate(tmp_path):
    authority = Authority(tmp_path)
    leaf = authority.issue("server", ["localhost"], validity=timedelta(days=900))
    root = authority.file.read_bytes()
    assert earliest_expiry(leaf.key.read_bytes() + leaf.cert.read_bytes() + root) == earliest_expiry(root)


@pytest.mark.parametrize("content", [None, b"", b"MAA=", b"MIIB", b"MAUwAzABAA=="])
def test_an_unreadable_certificate_has_no_expiry(tmp_path, caplog, content):
    expiry = CertificateExpiry(tmp_path, logging.getLogger("broker.hub"))
    expiry.on_loaded(Authority(tmp_path).file.read_bytes())
    expiry.on_loaded(b"" if content is None else b"-----BEGIN CERTIFICATE-----\n%s\n-----END" % content)
    assert (list(expiry.collect()), "cannot tell when" in caplog.text) == ([], True)


@pytest.mark.slow
@pytest.mark.system
@pytest.mark.parametrize("days", [1, 20_000], ids=["two-digit year", "four-digit year"])
def test_the_expiry_agrees_with_openssl(tmp_path, days):
    def openssl(command):
        return subprocess.run(["openssl", *command.split()], cwd=tmp_path, capture_output=True, text=True, check=True)

    openssl(f"req -x509 -newkey rsa:2048 -nodes -subj /CN=hub -days {days} -keyout key.pem -out cert.pem")
    expected = ssl.cert_time_to_seconds(openssl("x509 -in cert.pem -noout -enddate").stdout.strip().partition("=")[2])
    assert earliest_expiry((tmp_path / "cert.pem").read_bytes()) == expected


async def test_a_client_that_hangs_up_during_the_handshake_is_not_logged(tmp_path, caplog):
    files = Authority(tmp_path).issue("server", ["127.0.0.1"], validity=timedelta(days=90))
    async with a_hub(http="127.0.0.1:0", web={"cert": files.cert, "key": files.key}) as running:
        reader, writer = await asyncio.open_connection(*split_address(running.http_address))
        writer.write(b"\x16")
        writer.write_eof()
        await reader.read()
        writer.close()
    logging.getLogger("asyncio").warning("another failure", exc_info=ConnectionResetError())
    assert [one.getMessage() for one in caplog.records if one.exc_info] == ["another failure"]
