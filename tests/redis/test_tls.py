"""rediss:// to a redis-server with a certificate of its own."""

import asyncio
import socket
import subprocess

import pytest

from broker.hub.store import StoreError
from tests.redis.servers import DURABLE, PASSWORD, RedisServer
from tests.rig import TIMEOUT, a_hub, details, spokes, take

pytestmark = pytest.mark.system


async def test_a_hub_keeps_its_topics_over_tls_and_refuses_a_certificate_it_does_not_trust(tmp_path):
    key, cert = tmp_path / "key.pem", tmp_path / "cert.pem"
    make = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes -days 1 -subj /CN=redis"
    command = [*make.split(), "-addext", "subjectAltName=IP:127.0.0.1", "-keyout", key, "-out", cert]
    await asyncio.to_thread(subprocess.run, command, check=True, capture_output=True)
    with socket.socket() as held:
        held.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        held.bind(("127.0.0.1", 0))
        port = held.getsockname()[1]
        tls = f"tls-port {port}", f"tls-cert-file {cert}", f"tls-key-file {key}", "tls-auth-clients no"
        url = f"rediss://:{PASSWORD}@127.0.0.1:{port}"
        with RedisServer(tmp_path / "redis", *DURABLE, *tls):
            with pytest.raises(StoreError, match="certificate verify failed") as refused:
                await a_hub(data=tmp_path / "a", store={"engine": url}).__aenter__()
            assert PASSWORD not in str(refused.value)
            config = {"data": tmp_path / "a", "store": {"engine": f"{url}?ssl_ca_certs={cert}"}}
            async with a_hub(**config) as hub, spokes(hub.ticket, "s") as [spoke]:
                await spoke.publish("t", 7)
                await spoke.flush(TIMEOUT)
            async with (
                a_hub(**config) as hub,
                spokes(hub.ticket, "s") as [spoke],
                spoke.subscribe("t", since="start") as events,
            ):
                assert (details(await take(events, 1)), await events.settle(TIMEOUT)) == ([7], "complete")
