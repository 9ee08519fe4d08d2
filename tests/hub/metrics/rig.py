"""Reads hubs' metrics as Prometheus does: from ``/metrics``."""

import asyncio
import time

import aiohttp
from prometheus_client.parser import text_string_to_metric_families

from tests.rig import TIMEOUT

HTTP = "127.0.0.1:0"


class Scrape:
    """The samples of one or more hubs. Index it with ``"name label=value ..."``, without ``broker_``, for the sum of
    the series that have those labels, or None if there is no such series."""

    def __init__(self, pages):
        families = (family for page in pages for family in text_string_to_metric_families(page))
        self.samples = [sample for family in families for sample in family.samples]

    def __getitem__(self, query):
        name, *pairs = query.split()
        name, labels = f"broker_{name}", dict(pair.split("=") for pair in pairs).items()
        values = [sample.value for sample in self.samples if sample.name == name and labels <= sample.labels.items()]
        return sum(values) if values else None

    def values(self, label):
        return {sample.labels[label] for sample in self.samples if label in sample.labels}


async def scrape(*hubs):
    pages = []
    async with aiohttp.ClientSession(raise_for_status=True) as session:
        for hub in hubs:
            async with session.get(f"http://{hub.http_address}/metrics") as response:
                pages.append(await response.text())
    return Scrape(pages)


async def shows(hubs, expected):
    """Wait until the sums over the hubs equal ``expected``, a dict by query, and return that scrape."""
    deadline = time.monotonic() + TIMEOUT
    while True:
        seen = await scrape(*hubs)
        wrong = {query: (seen[query], value) for query, value in expected.items() if seen[query] != value}
        if not wrong:
            return seen
        assert time.monotonic() < deadline, f"(shown, expected): {wrong}"
        await asyncio.sleep(0.05)
