"""The metrics that hubs, spokes and relays have in common."""

from collections import defaultdict

import aiohttp
import pytest
from prometheus_client.openmetrics.parser import text_string_to_metric_families as parse_openmetrics
from prometheus_client.parser import text_string_to_metric_families as parse_text

from tests.monitoring.servers_rig import servers


async def scrape_all(accept="text/plain", parse=parse_text):
    """Return the metric families of a hub, a spoke and a relay, by program."""
    found = {}
    async with servers() as addresses, aiohttp.ClientSession(headers={"Accept": accept}) as http:
        for program, address in addresses.items():
            async with http.get(f"http://{address}/metrics") as response:
                found[program] = list(parse(await response.text()))
    return found


@pytest.mark.parametrize("format", [("text/plain", parse_text), ("application/openmetrics-text", parse_openmetrics)])
async def test_a_name_has_the_same_type_in_all_programs(format):
    types = defaultdict(dict)
    for program, families in (await scrape_all(*format)).items():
        for family in families:
            for name in {family.name, *(sample.name for sample in family.samples)}:
                types[name][program] = family.type
    assert types["broker_build_info"].keys() == {"hub", "spoke", "relay"}
    assert types["broker_border_batch_items_count"].keys() == {"hub", "spoke"}
    assert {name: found for name, found in types.items() if len(set(found.values())) > 1} == {}


async def test_a_spoke_counts_its_batches_of_network_input():
    (family,) = (one for one in (await scrape_all())["spoke"] if one.name == "broker_border_batch_items")
    values = {sample.labels.get("le", sample.name.rpartition("_")[2]): sample.value for sample in family.samples}
    assert 0 < values["1"] <= values["8192"] == values["count"] <= values["sum"]


@pytest.mark.parametrize("limit", [None, 2**28])
async def test_all_programs_export_their_memory_limit_if_they_have_one(monkeypatch, limit):
    monkeypatch.setattr("broker.monitoring.process.memory_limit", lambda: limit)
    found = {
        program: next((one.samples[0].value for one in families if one.name == "broker_memory_limit_bytes"), None)
        for program, families in (await scrape_all()).items()
    }
    assert found == {"hub": limit, "spoke": limit, "relay": limit}
