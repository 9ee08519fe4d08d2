"""Starts Prometheus and queries it, and locates the recorded scrapes of a fleet."""

import asyncio
import json
import re
from contextlib import suppress
from pathlib import Path

import aiohttp

from broker.monitoring.alerts.render import Site, render_alerts, render_rules
from tests.cli.processes import Running
from tests.ports import free_port
from tests.rig import TIMEOUT

RECORDING, INTERVAL = Path(__file__).with_name("fleet_scrapes.jsonl"), 15


def start_prometheus(folder, hubs):
    """Run Prometheus with the generated rules, whose waits and medians are cut to seconds."""
    (folder / "rules.yml").write_text(render_rules(Site()))
    (folder / "alerts.yml").write_text(
        re.sub(r"for: \w+", "for: 1s", render_alerts(Site())).replace("}[1m])\n", "}[3s])\n")
    )
    targets = [{"targets": [hub.http_address], "labels": {"team": "shop", "pod": hub.node_id}} for hub in hubs]
    config = {
        "global": {"scrape_interval": "1s", "evaluation_interval": "1s"},
        "rule_files": ["rules.yml", "alerts.yml"],
        "scrape_configs": [{"job_name": "messaging", "static_configs": targets}],
    }
    (folder / "prometheus.yml").write_text(json.dumps(config))
    address = f"127.0.0.1:{free_port()}"
    flags = "--config.file=prometheus.yml", "--storage.tsdb.path=data", f"--web.listen-address={address}"
    server = Running(*flags, command=["prometheus"], cwd=folder, errors=folder / "log")
    server.ready = {"url": f"http://{address}/api/v1/query"}
    return server


async def first_result(server, query):
    async with aiohttp.ClientSession() as http, asyncio.timeout(3 * TIMEOUT):
        while True:
            with suppress(aiohttp.ClientError):
                async with http.get(server.ready["url"], params={"query": query}) as answer:
                    if found := (await answer.json())["data"]["result"]:
                        return found
            await asyncio.sleep(0.2)
