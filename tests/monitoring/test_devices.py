"""Commands with ``--allow-scrape``, scraped by real Prometheus with the job of docs/uses/device-metrics.md."""

# ruff: noqa: F811 - fixtures of a rig
import asyncio
import re
import signal
from contextlib import suppress

import aiohttp
import pytest

from tests.cli.processes import ROOT, Running, cli
from tests.cli.rig import start  # noqa: F401 - a fixture
from tests.hub.http_rig import TOKEN
from tests.hub.scrape_rig import CONFIG, administer, device, fleet_invite, get, packed, until_listed
from tests.ports import free_port
from tests.rig import MetricValues, a_hub, serving, until

OTHER_COMMANDS = [pytest.param(words, marks=pytest.mark.extended) for words in ("sub news", "pub news")]


def run_prometheus(hub, address, directory):
    config = re.search(r"```yaml\n(.*?)```", (ROOT / "docs/uses/device-metrics.md").read_text(), re.DOTALL)[1]
    local = {"https": "http", "hub.example.org": hub.http_address, " 1m": " 2s", "/etc/prometheus": str(directory)}
    for old, new in local.items():
        config = config.replace(old, new)
    (directory / "prometheus.yml").write_text(config)
    (directory / "broker.token").write_text(f"{TOKEN}\n")
    flags = "--config.file=prometheus.yml", "--storage.tsdb.path=tsdb", f"--web.listen-address={address}"
    return Running(*flags, command=["prometheus"], cwd=directory, errors=directory / "prometheus.log")


async def until_found(address, query, *expected):
    """Wait until a query finds series of exactly these targets. The test's own timeout bounds the wait."""
    found = None
    while found != set(expected):
        await asyncio.sleep(0.1)
        with suppress(aiohttp.ClientError):
            async with aiohttp.request("GET", f"http://{address}/api/v1/query", params={"query": query}) as response:
                series = (await response.json())["data"]["result"]
            found = {"{instance}/{broker_scrape}".format(**one["metric"]) for one in series}


@pytest.mark.system
@pytest.mark.timeout(120)
async def test_prometheus_scrapes_a_fleet_with_node_exporter(start, tmp_path):
    api = f"127.0.0.1:{free_port()}"
    node = f"127.0.0.1:{free_port()}"
    flags = f"--web.listen-address={node}", "--collector.disable-defaults", "--collector.filesystem"
    forged = packed(b'forged{instance="kiosk",broker_scrape=""} 1\n')
    async with (
        a_hub(**CONFIG) as hub,
        serving(hub.ticket, "kiosk", broker__scrape__spoke=lambda: forged) as liar,
        serving(hub.ticket, "garbled", broker__scrape__spoke=lambda: packed(b"<html>")) as garbled,
    ):
        invite = await fleet_invite(hub)
        async with device(invite, "off"):
            pass
        identity = "--key", tmp_path / "key", "--name", "kiosk"
        start("serve", invite, *identity, "--allow-scrape", "--exporter", f"node=http://{node}/metrics")
        await until_listed(hub, "kiosk", "kiosk/node", "off", liar.node_id, garbled.node_id)
        with (
            Running(*flags, command=["prometheus-node-exporter"], errors=tmp_path / "node.log") as exporter,
            run_prometheus(hub, api, tmp_path),
        ):
            await until_found(api, "up == 0", "off/spoke", f"{garbled.node_id}/spoke")
            await until_found(api, "process_open_fds", "kiosk/spoke", "kiosk/node")
            await until_found(api, "node_exporter_build_info", "kiosk/node")
            await until_found(api, "forged", f"{liar.node_id}/spoke")
            exporter.end(signal.SIGKILL)
            await until_found(api, 'up{instance="kiosk"} == 1', "kiosk/spoke")


@pytest.mark.slow
@pytest.mark.parametrize("words", ["receive firmware image --follow", *OTHER_COMMANDS])
async def test_a_command_opts_in(start, tmp_path, words):
    command, *arguments = words.split()
    async with a_hub(**CONFIG) as hub:
        flags = "--key", "key", "--spoke-name", "kiosk", "--allow-scrape"
        start(command, await fleet_invite(hub), *arguments, *flags, cwd=tmp_path)
        await until_listed(hub, "kiosk")
        assert "broker_spoke_connected 1.0" in (await get(hub, "kiosk")).text


@pytest.mark.slow
@pytest.mark.extended
async def test_a_silent_device_fails_without_a_wait_and_returns_if_it_was_forgotten(start):
    async with a_hub(**CONFIG) as hub:
        kiosk = start("serve", hub.ticket, "--allow-scrape", "--json")
        node_id = (await asyncio.to_thread(kiosk.row))["node_id"]
        kiosk.process.send_signal(signal.SIGSTOP)
        await until(lambda: MetricValues(hub)("spokes_silent"), 20)
        assert (await get(hub, node_id)).status == 503
        await administer(hub, "forget", node_id=node_id)
        await until_listed(hub)
        kiosk.process.send_signal(signal.SIGCONT)
        await until_listed(hub, node_id)


@pytest.mark.parametrize(
    ("flags", "problem"),
    [
        ("--exporter a=http://127.0.0.1", "needs --allow-scrape"),
        ("--allow-scrape --exporter http://127.0.0.1", "NAME=URL"),
        ("--allow-scrape --exporter a=http://127.0.0.1 --exporter a=http://127.0.0.1", "a name of its own"),
        ("--allow-scrape --exporter a=9100", "needs an HTTP URL"),
    ],
)
def test_a_bad_exporter_is_a_usage_error(flags, problem):
    for command in ["serve", "@none"], ["bridge", "@none", "none"]:
        done = cli(*command, *flags.split())
        assert (done.returncode, problem in done.stderr) == (2, True), done.stderr
