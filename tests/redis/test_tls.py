"""rediss:// to a redis-server with a certificate of its own."""

import asyncio
import subprocess
from contextlib import ExitStack

import pytest

from broker.hub.store import StoreError
from tests.ports import reserve_port
from tests.redis.servers import DURABLE, PASSWORD, RedisServer
from tests.rig import TIMEOUT, a_hub, details, spokes, take

pytestmark = pytest.mark.system


@pytest.mark.parametrize("sentinel", [False, True], ids=["direct", "sentinel"])
async def test_a_hub_keeps_its_topics_over_tls_and_refuses_a_certificate_it_does_not_trust(tmp_path, sentinel):
    key, cert = tmp_path / "key.pem", tmp_path / "cert.pem"
    make = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes -days 1 -subj /CN=redis"
    command = [*make.split(), "-addext", "subjectAltName=IP:127.0.0.1", "-keyout", key, "-out", cert]
    await asyncio.to_thread(subprocess.run, command, check=True, capture_output=True)
    tls = f"tls-cert-file {cert}", f"tls-key-file {key}", f"tls-ca-cert-file {cert}", "tls-auth-clients no"
    with ExitStack() as stack:
        port, watch = reserve_port(stack), reserve_port(stack)
        url = f"rediss://:{PASSWORD}@127.0.0.1:{port}?protocol=2"
        if sentinel:
            rules = f"tls-port {watch}", "tls-replication yes", f"sentinel monitor m 127.0.0.1 {port} 1"
            stack.enter_context(RedisServer(tmp_path / "sentinel", *tls, *rules, sentinel=True))
            url = f"rediss+sentinel://:{PASSWORD}@127.0.0.1:{watch}/m?sentinel_password={PASSWORD}"
        with RedisServer(tmp_path / "redis", *DURABLE, *tls, f"tls-port {port}"):
            with pytest.raises(StoreError, match="certificate verify failed") as refused:
                await a_hub(data=tmp_path / "a", store={"engine": url}).__aenter__()
            assert PASSWORD not in str(refused.value)
            config = {"data": tmp_path / "a", "store": {"engine": f"{url}&ssl_ca_certs={cert}"}}
            async with a_hub(**config) as hub, spokes(hub.ticket, "s") as [spoke]:
                await spoke.publish("t", 7)
                await spoke.flush(TIMEOUT)
            async with (
                a_hub(**config) as hub,
                spokes(hub.ticket, "s") as [spoke],
                spoke.subscribe("t", since="start") as events,
            ):
                assert (details(await take(events, 1)), await events.settle(TIMEOUT)) == ([7], "complete")
