"""Other people's exporters, scraped by a pair of real Prometheus servers both directly and through the hub."""

import asyncio
import getpass
import grp
import json
import os
import re
import socket
import subprocess
import tempfile
import time
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path
from urllib.parse import parse_qs, urlsplit

import pytest
from prometheus_client import CollectorRegistry, Counter, Enum, Gauge, Histogram, Info, Summary, start_http_server

from broker import Spoke
from broker.monitoring.job import render_job
from grafana.stage import new_token, run_prometheus
from tests.cli.processes import ROOT
from tests.grafana.reader import eventually
from tests.ports import free_port
from tests.rig import a_hub

pytestmark = [pytest.mark.system, pytest.mark.extended, pytest.mark.timeout(240)]

INTERVAL = 8
SLOW_SECONDS = 6
"""So long that the scrapes of two servers overlap, and that neither has the time to wait for the other."""
TARGET_LABELS = ("job", "instance", "broker_scrape")
DOVECOT = """
base_dir = {folder}/run
state_dir = {folder}/state
log_path = {folder}/log
protocols = none
ssl = no
default_internal_user = {user}
default_internal_group = {group}
default_login_user = {user}
service anvil {{
  chroot =
}}
service stats {{
  inet_listener http {{
    address = 127.0.0.1
    port = {port}
  }}
}}
metric logins {{
  filter = event=auth_request_finished
}}
"""


@contextmanager
def daemon(*command):
    with subprocess.Popen(command) as process:
        try:
            yield
        finally:
            process.terminate()


@contextmanager
def node_exporter():
    address = f"127.0.0.1:{free_port()}"
    # These would come and go with the mounts, interfaces and units of other tests.
    changing = "filesystem", "netdev", "netclass", "arp", "diskstats", "systemd", "textfile"
    with daemon(
        "prometheus-node-exporter",
        f"--web.listen-address={address}",
        "--log.level=error",
        *(f"--no-collector.{name}" for name in changing),
    ):
        yield f"http://{address}/metrics"


@contextmanager
def blackbox_exporter():
    """Run the exporter with Debian's configuration, and yield the URL of a probe without its target."""
    address = f"127.0.0.1:{free_port()}"
    flags = "--config.file=/etc/prometheus/blackbox.yml", f"--web.listen-address={address}", "--log.level=error"
    with daemon("prometheus-blackbox-exporter", *flags):
        yield f"http://{address}/probe?module=http_2xx&target="


@contextmanager
def dovecot():
    """Run Dovecot, whose metrics are OpenMetrics whatever the client accepts."""
    port = free_port()
    is_root = os.geteuid() == 0
    user = "dovecot" if is_root else getpass.getuser()
    group = "dovecot" if is_root else grp.getgrgid(os.getegid()).gr_name
    with tempfile.TemporaryDirectory() as folder:  # pytest's paths are too long for its sockets
        Path(folder).chmod(0o755)
        config = Path(folder, "dovecot.conf")
        config.write_text(DOVECOT.format(folder=folder, user=user, group=group, port=port))
        with daemon("/usr/sbin/dovecot", "-F", "-c", config):
            yield f"http://127.0.0.1:{port}/metrics"


@contextmanager
def python_exporter(registry):
    server, _ = start_http_server(0, "127.0.0.1", registry)
    try:
        yield f"http://127.0.0.1:{server.server_port}/metrics"
    finally:
        server.shutdown()
        server.server_close()


def every_type():
    """Return metrics of each type. Prometheus reads them as OpenMetrics directly, and as text through the hub."""
    registry = CollectorRegistry()
    Counter("sales", "", registry=registry).inc(1, {"trace_id": "abc"})
    Counter("vllm:prompt_tokens", "", registry=registry).inc()
    Gauge("paper", "", ["tray"], registry=registry).labels('a "b"\\\né').set(40)
    Histogram("wait_seconds", "", registry=registry).observe(1)
    Summary("basket", "", registry=registry).observe(1)
    Info("till", "", registry=registry).info({"version": "1"})
    Enum("door", "", states=["open", "shut"], registry=registry)
    return registry


def slow_metric():
    registry = CollectorRegistry()
    Gauge("slow", "", registry=registry).set_function(lambda: time.sleep(SLOW_SECONDS) or 1)
    return registry


def direct_job(name, url):
    parts = urlsplit(url)
    job = {
        "job_name": f"direct-{name}",
        "scrape_interval": f"{INTERVAL}s",
        "scrape_timeout": f"{INTERVAL}s",
        "metrics_path": parts.path,
        "params": parse_qs(parts.query),
        "static_configs": [{"targets": [parts.netloc]}],
    }
    return f"  - {json.dumps(job)}\n"


def series_of(prometheus, selector):
    found = [labels for labels, _ in prometheus.now(selector)]
    return {frozenset(item for item in labels.items() if item[0] not in TARGET_LABELS) for labels in found}


def rule_of_the_manual(folder):
    blocks = re.findall(r"```yaml\n(.*?)```", (ROOT / "docs/uses/device-metrics.md").read_text(), re.DOTALL)
    (rule,) = (block for block in blocks if "probe_success" in block)
    (folder / "probes.yml").write_text(rule)
    return folder / "probes.yml"


async def test_a_pair_of_servers_gets_the_same_series_through_the_hub_as_directly(tmp_path):
    with ExitStack() as stack:
        hanging = stack.enter_context(socket.create_server(("127.0.0.1", 0)))  # it never accepts
        probe = stack.enter_context(blackbox_exporter())
        urls = {
            "node": stack.enter_context(node_exporter()),
            "mail": stack.enter_context(dovecot()),
            "python": stack.enter_context(python_exporter(every_type())),
            "slow": stack.enter_context(python_exporter(slow_metric())),
            "printer": f"{probe}http://127.0.0.1:{hanging.getsockname()[1]}",
        }
        urls["web"] = probe + urls["python"]
        kiosk = Spoke("kiosk")
        kiosk.export_metrics(slow_metric(), allow_scrape=True, exporters=urls)
        admission = {"allow": [new_token(tmp_path / "token")]}
        async with a_hub(http="127.0.0.1:0", admission=admission) as hub, kiosk.running(hub.ticket):
            await kiosk.wait_connected()
            jobs = render_job(f"http://{hub.http_address}", tmp_path / "token", interval=INTERVAL)
            jobs += "".join(direct_job(name, url) for name, url in urls.items())
            rules = [rule_of_the_manual(tmp_path)]
            starting = [run_prometheus(tmp_path / name, [], rules, jobs) for name in "ab"]
            servers = [await asyncio.to_thread(stack.enter_context, one) for one in starting]
            targets = {"spoke", *urls, *(f"direct-{name}" for name in urls)}
            for server in servers:
                await eventually(partial(unsteady, server, targets), set(), timeout=90)
            for server in servers:
                await asyncio.to_thread(compare, server, urls, kiosk.node_id)


def unsteady(server, targets):
    """Return the targets without three good scrapes in a row. One would do if the other server had not begun yet."""
    scrapes = f"up[{4 * INTERVAL}s]"  # a slow scrape is stored late, under the time of its start
    steady = server.now(f"count_over_time({scrapes}) >= 3 and min_over_time({scrapes}) == 1")
    return targets - {labels.get("broker_scrape", labels["job"]) for labels, _ in steady}


def compare(server, sources, instance):
    for name in sources:
        assert series_of(server, f'{{broker_scrape="{name}",alertname=""}}') == series_of(
            server, f'{{job="direct-{name}"}}'
        )
    for name in "node_cpu_seconds_total", "dovecot_build_info", "vllm:prompt_tokens_total", "slow":
        assert server.now(f'{name}{{broker_scrape!=""}}')
    probes = {labels["broker_scrape"]: value for labels, value in server.now('probe_success{broker_scrape!=""}')}
    assert probes == {"printer": 0, "web": 1}
    alerts = [(labels["instance"], labels["broker_scrape"]) for labels, _ in server.now("ALERTS")]
    assert alerts == [(instance, "printer")]
