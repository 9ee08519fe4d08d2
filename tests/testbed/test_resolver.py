"""The testbed's Prometheus looks up services that do not run, and must not depend on the host's resolver for that."""

import json
import os

import pytest

from tests.testbed.testbed import BUILD_TIMEOUT, Testbed, built_images, run, until

pytestmark = [pytest.mark.system, pytest.mark.timeout(BUILD_TIMEOUT), pytest.mark.extended]

FAILING_RESOLVER = """
import socket
server = socket.socket(type=socket.SOCK_DGRAM)
server.bind(("0.0.0.0", 53))
print("ready")
while True:
    query, client = server.recvfrom(512)
    print(query[12:])
    server.sendto(query[:2] + bytes([0x81, 0x82]) + query[4:], client)  # SERVFAIL
"""


def test_a_resolver_that_fails_for_unknown_names_is_not_asked(tmp_path):
    bed = Testbed(f"brokerdns{os.getpid()}")
    bed.env |= built_images()
    override = tmp_path / "override.yml"
    bed.env["COMPOSE_FILE"] += f":{override}"
    image, entrypoint = bed.env["TOOLS_IMAGE"], ["python3", "-c", FAILING_RESOLVER]
    services = {"resolver": {"image": image, "entrypoint": entrypoint, "networks": ["lab"], "init": True}}
    override.write_text(json.dumps({"services": services}))
    try:
        bed.compose("up", "-d", "resolver")
        until(lambda: "ready" in bed.compose("logs", "resolver"), "the resolver listens")
        services["prometheus"] = {"dns": [bed.address("resolver")]}
        override.write_text(json.dumps({"services": services}))
        bed.compose("up", "-d", "prometheus")
        until(lambda: bed.value("prometheus_sd_dns_lookups_total") >= 20, "Prometheus has looked up every name")
        assert bed.value("prometheus_sd_dns_lookup_failures_total") == 0
        assert "relay" not in run("docker", "logs", bed.container("resolver"))
    finally:
        bed.down()
