"""Measures what it costs a hub when Prometheus scrapes a fleet through it: ``python -m benchmarks.scrape``."""

from __future__ import annotations

import argparse
import asyncio
import gc
import os
import secrets
import sys
import tempfile
from collections import Counter
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any

import aiohttp
import orjson
from prometheus_client import CollectorRegistry

from benchmarks.build import warn_of_development_build
from benchmarks.old.history import device_name, device_secret
from benchmarks.processes import READY_TIMEOUT, CpuMeter, Process, Worker, WorkerIO
from benchmarks.servers import certificates, free_port
from broker import Spoke, SpokeOptions, connect, keys, run
from broker import _gossip_ext as ext
from broker.runtime.system import raise_open_file_limit

HUB = """
data = "{directory}/hub"
ticket_file = "{directory}/ticket"
http = "{address}"
web = {{cert = "{cert}", key = "{key}", connections_per_address = 20000}}
admission.allow = ["{node_id}"]
access.nodes.{node_id} = ["prometheus"]
access.scopes.prometheus.call = ["broker.scrape.*", "hub.spokes"]
access.scopes.kiosk.offer = ["broker.scrape.*"]
"""
FLEET_PROCESSES = 4
BOOTS = 3
"""Devices of one process that connect at a time."""
BOOT_TIMEOUT = 600.0
DISCOVERY_SECONDS = 15.0
"""Seconds that Prometheus has to start and to read the list."""
QUERIES = {
    "up": "sum(up)",
    "always_up": "sum(min_over_time(up[1h]))",
    "series": "max(scrape_samples_scraped)",
    "median_scrape_ms": "quantile(0.5, scrape_duration_seconds) * 1000",
}
MIB = 2**20


async def devices(job: dict[str, Any], io: WorkerIO) -> None:
    """Run a part of the fleet, and answer each request with the bytes of all its messages so far."""
    gc.disable()  # one collection over thousands of spokes would delay their answers
    slots = asyncio.Semaphore(BOOTS)

    async def boot(name: str) -> Spoke:
        spoke = Spoke(name, secret=device_secret(name), options=SpokeOptions(hub_ca=job["ca"]))
        spoke.export_metrics(CollectorRegistry(), allow_scrape=True)
        async with slots:
            spoke.start(job["url"])
            await spoke.wait_connected(READY_TIMEOUT)
        return spoke

    async def traffic(_: object) -> dict[str, int]:
        stats = [one for spoke in fleet if (one := spoke.stats())]
        return {"sent": sum(one.bytes_sent for one in stats), "received": sum(one.bytes_received for one in stats)}

    fleet = await asyncio.gather(*(boot(device_name(number)) for number in job["numbers"]))
    await io.serve(traffic)


async def _traffic(fleet: list[Worker]) -> Counter[str]:
    return sum([Counter(await part.request({})) for part in fleet], Counter[str]())


async def _watch(processes: dict[str, Process], fleet: list[Worker], count: int, seconds: int) -> dict[str, float]:
    """Return what the processes use in one interval. CPU time and bytes are for each of ``count`` devices."""
    before = await _traffic(fleet)
    fleet_meters = [CpuMeter(part.pid) for part in fleet]
    meters = {name: CpuMeter(one.pid) for name, one in processes.items()}
    await asyncio.sleep(seconds)
    usage = {f"{name}_cpu_ms": meter.lap()["all"] / count * 1e3 for name, meter in meters.items()}
    usage["device_cpu_ms"] = sum(meter.lap()["all"] for meter in fleet_meters) / count * 1e3
    usage |= {f"{name}_mib": one.rss / MIB for name, one in processes.items()}
    usage |= {f"{name}_bytes": (total - before[name]) / count for name, total in (await _traffic(fleet)).items()}
    return {name: round(value, 2) for name, value in usage.items()}


async def _start_prometheus(start: Callable[..., Awaitable[Process]], directory: Path, address: str) -> Process:
    files = f"--config.file={directory}/prometheus.yml", f"--storage.tsdb.path={directory}/tsdb"
    prometheus = await start("prometheus", *files, f"--web.listen-address={address}")
    await asyncio.sleep(DISCOVERY_SECONDS)
    return prometheus


def _prometheus_config(hub: str, token: str, ca: str, interval: int) -> bytes:
    login = {"authorization": {"credentials": token}, "tls_config": {"ca_file": ca}}
    discovery = {"url": f"https://{hub}/scrape", **login}
    job = {"job_name": "devices", "scheme": "https", "scrape_interval": f"{interval}s", "http_sd_configs": [discovery]}
    return orjson.dumps({"scrape_configs": [job | login]})


async def _query(address: str, query: str) -> float:
    async with aiohttp.request("GET", f"http://{address}/api/v1/query", params={"query": query}) as response:
        return float((await response.json())["data"]["result"][0]["value"][1])


async def _invite(directory: Path, count: int) -> str:
    async with asyncio.timeout(READY_TIMEOUT):
        while not (directory / "ticket").exists():  # noqa: ASYNC110 - the hub is another process
            await asyncio.sleep(0.1)
    async with connect(f"@{directory}/ticket", secret=keys.load(directory / "hub/admin.key")) as admin:
        return str((await admin.call("hub.invite", {"uses": count, "scopes": ["kiosk"]}))["secret"])


async def measure(count: int, interval: int, directory: Path) -> dict[str, Any]:
    """Watch a fleet for one interval without Prometheus, and for two with it."""
    files = certificates(directory)
    log = directory / "log"
    address = f"127.0.0.1:{free_port()}"
    token = f"tok_{secrets.token_hex(32)}"
    node_id = ext.node_id(keys.secret_of(token))
    (directory / "hub.toml").write_text(HUB.format(directory=directory, address=address, node_id=node_id, **files))
    (directory / "prometheus.yml").write_bytes(_prometheus_config(address, token, files["ca"], interval))
    async with AsyncExitStack() as stack:

        async def start(*command: str) -> Process:
            process = await Process.start(*command, log=log, stdout=asyncio.subprocess.DEVNULL)
            stack.push_async_callback(process.kill)
            return process

        hub = await start(sys.executable, "-m", "broker", "hub", "--config", f"{directory}/hub.toml")
        url = f"wss://{address}/ws#invite={await _invite(directory, count)}"
        job = {"system": "scrape", "role": "devices", "url": url, "ca": files["ca"]}
        jobs = [{**job, "numbers": list(range(first, count, FLEET_PROCESSES))} for first in range(FLEET_PROCESSES)]
        fleet = await asyncio.gather(*(Worker.launch(one, log, BOOT_TIMEOUT) for one in jobs))
        for part in fleet:
            stack.push_async_callback(part.kill)
        processes = {"hub": hub}
        idle = await _watch(processes, fleet, count, interval)
        api = f"127.0.0.1:{free_port()}"
        processes["prometheus"] = await _start_prometheus(start, directory, api)
        scraped = [await _watch(processes, fleet, count, interval) for _ in range(2)]
        answers = {name: await _query(api, query) for name, query in QUERIES.items()}
    return {"devices": count, "idle": idle, "scraped": scraped, **answers, "load": os.getloadavg()}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--devices", type=int, default=2_000)
    parser.add_argument("--interval", type=int, default=60, help="seconds between two scrapes of a device")
    arguments = parser.parse_args()
    warn_of_development_build()
    raise_open_file_limit()
    with tempfile.TemporaryDirectory() as directory:
        result = run(measure(arguments.devices, arguments.interval, Path(directory)))
    print(orjson.dumps(result).decode())
    if result["always_up"] != arguments.devices:
        sys.exit("some scrapes have failed")


if __name__ == "__main__":
    main()
