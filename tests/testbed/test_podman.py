"""The tutorial's testbed on Podman as root, driven by Docker Compose through Podman's socket.

Podman gets its own storage and network namespace, so it touches neither the machine's containers nor its firewall. It
cannot pull or build there, and loads the images that Docker has built.
"""

import json
import os
import resource
import subprocess
import tempfile
import threading
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest

from tests.testbed.testbed import SERVICES, Testbed, built_images, run, until

pytestmark = [pytest.mark.system, pytest.mark.alone, pytest.mark.extended, pytest.mark.timeout(1200)]

STORAGE = """
[storage]
driver = "overlay"
graphroot = "{folder}/storage"
runroot = "{folder}/run"
"""
# By default Podman raises these limits, which root may not do everywhere. Debian 12's crun refuses hybrid cgroups.
SETTINGS = """
[containers]
default_ulimits = ["nofile={files}:{files}", "nproc=4096:4096"]
[engine]
runtime = "runc"
tmp_dir = "{folder}/state"
[network]
network_backend = "netavark"
network_config_dir = "{folder}/networks"
"""


@contextmanager
def podman_service(folder):
    """Run Podman's API service, and yield its URL."""
    files = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    (folder / "storage.conf").write_text(STORAGE.format(folder=folder))
    (folder / "containers.conf").write_text(SETTINGS.format(folder=folder, files=files))
    env = os.environ | {
        "CONTAINERS_STORAGE_CONF": str(folder / "storage.conf"),
        "CONTAINERS_CONF": str(folder / "containers.conf"),
    }
    url = f"unix://{folder}/socket"
    script = f"ip link set lo up && exec podman system service --time 0 {url}"
    with subprocess.Popen(["unshare", "--net", "--mount", "sh", "-c", script], env=env) as service:
        try:
            until((folder / "socket").exists, "Podman's socket")
            yield url
        finally:
            service.terminate()


@contextmanager
def health_checks(url):
    """Run the containers' health checks until they pass. Podman leaves that to systemd, which may not be running."""
    podman, ended = ["podman", "--url", url], threading.Event()
    waiting = [*podman, "ps", "--quiet", "--filter=health=starting", "--filter=health=unhealthy"]

    def check():
        while not ended.wait(2):
            for container in subprocess.run(waiting, capture_output=True, text=True).stdout.split():
                subprocess.run([*podman, "healthcheck", "run", container], capture_output=True)

    thread = threading.Thread(target=check)
    thread.start()
    try:
        yield
    finally:
        ended.set()
        thread.join()


@pytest.fixture(scope="module")
def testbed():
    images = built_images()
    bed = Testbed(f"brokerpodman{os.getpid()}")
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))  # Podman refuses paths as long as pytest's
        url = stack.enter_context(podman_service(folder))
        needed = [images[f"{name}_IMAGE"] for name in ("BROKER", "TOOLS", "PROMETHEUS", "REDIS", "NGINX")]
        run("docker", "save", "--output", str(folder / "images.tar"), *needed)
        run("podman", "--url", url, "load", "--input", str(folder / "images.tar"))
        bed.env |= {**images, "DOCKER_HOST": url, "RECEIVERS": "2"}
        stack.callback(bed.down)
        stack.enter_context(health_checks(url))
        bed.compose("up", "-d", "--no-build", *SERVICES)
        yield bed


def wait_for(bed, query):
    """Wait until a query has a result. The published port cannot be reached from outside Podman's namespace."""
    ask = "exec", "-T", "prometheus", "promtool", "query", "instant", "http://127.0.0.1:9090"
    until(lambda: "=>" in bed.compose(*ask, query), lambda: f"{query}\n{bed.compose(*ask, 'up')}")


def test_prometheus_finds_every_replica_and_every_event_arrives(testbed):
    wait_for(testbed, 'count(up{node=~"spoke|worker"} == 1) == 5')
    good = 'sum(broker_observer_sequences{verdict=~"complete|repaired"})'
    wait_for(testbed, f"{good} == sum(broker_observer_sequences) >= 3")


def test_the_remote_device_is_scraped_through_the_gateway(testbed):
    wait_for(testbed, 'broker_spoke_connected{instance="kiosk-1"} == 1')


def test_a_hub_has_the_testbeds_time_to_become_healthy(testbed):
    inspect = "inspect", "--format", "{{.Config.Healthcheck.Retries}}", testbed.container("hub1")
    assert run("podman", "--url", testbed.env["DOCKER_HOST"], *inspect).strip() == "60"


def test_a_file_reaches_the_receivers_over_an_emulated_line(testbed):
    output = testbed.compose("run", "--rm", "-T", "rollout", "--size", "500kB", "--json")
    stream, auto = map(json.loads, output.splitlines())
    assert (stream["receipts"], auto["receipts"]) == (2, 2)
    assert stream["seconds"] > 1, "two copies take 1.6 s at 5 Mbit/s"
