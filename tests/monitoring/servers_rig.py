"""A relay, a hub and a spoke that serve HTTP, and the metrics that each of them declares."""

from contextlib import AsyncExitStack, asynccontextmanager
from unittest import mock

import aiohttp
from prometheus_client import CollectorRegistry
from prometheus_client.parser import text_string_to_metric_families

from broker.cli.spoke_http import spoke_http
from broker.lab.observer import Progress, VerdictCollector
from broker.relay import RelayConfig, RelayServer
from tests.rig import TIMEOUT, a_hub, serving, take


@asynccontextmanager
async def servers():
    """Run a relay, a hub and a spoke with some traffic. Yields the HTTP address of each."""

    async def echo():
        return None

    async with AsyncExitStack() as stack:
        enter = stack.enter_async_context
        relay = await enter(RelayServer(RelayConfig(open=True, bind="127.0.0.1:0", http="127.0.0.1:0")))
        hub = await enter(a_hub(http="127.0.0.1:0", relays=[relay.url]))
        spoke = await enter(serving(hub.ticket, "spoke", echo=echo))
        await enter(spoke.subscribe("t", group="group"))
        events = await enter(spoke.subscribe("t", since="start"))
        address = await enter(spoke_http("127.0.0.1:0", spoke, collectors=[VerdictCollector(events), Progress("node")]))
        await spoke.call("echo", timeout=TIMEOUT)
        await spoke.publish("t")
        await take(events, 1)
        yield {"hub": hub.http_address, "relay": relay.http_address, "spoke": address}


async def metrics(address):
    """Scrape a server. Returns the type, label names and description of each metric, by the name in its TYPE line."""
    # The text has no labels for a metric without samples, so the declared ones are read on the way.
    declared, collect = {}, CollectorRegistry.collect

    def recording(registry):
        for family in collect(registry):
            declared[family.name] = _declared_labels(family)
            yield family

    with mock.patch.object(CollectorRegistry, "collect", recording):
        async with aiohttp.ClientSession() as http, http.get(f"http://{address}/metrics") as response:
            text = await response.text()
    found = {}
    for family in text_string_to_metric_families(text):
        labels = {label for sample in family.samples for label in sample.labels} - {"le"}
        name = family.name + "_total" * (family.type == "counter")
        found[name] = (
            family.type,
            labels if family.samples else set(declared.get(family.name, ())),
            family.documentation,
        )
    return found


def _declared_labels(family):
    """Return the label names of a family from prometheus_client or from broker.monitoring.exposition."""
    if label := getattr(family, "_label", None):
        return [label]
    return getattr(family, "_labelnames", getattr(family, "_names", ()))
