"""Scrapes of healthy processes, and the rest of a Prometheus that our targets share."""

import asyncio

import pytest

from scripts.reference import all_metrics
from tests.monitoring.alerts.replay import FAILED, Target, fetch, parse, without_lag
from tests.monitoring.servers_rig import servers


@pytest.fixture(scope="session")
def healthy():
    """One scrape each of a real hub, spoke and relay, by role."""

    async def record():
        async with servers() as addresses:
            return {role: parse(await asyncio.to_thread(fetch, address)) for role, address in addresses.items()}

    # That spoke also serves the metrics of the testbed's observer.
    return {
        role: {key: value for key, value in without_lag(scrape).items() if "observer" not in key[0]}
        for role, scrape in asyncio.run(record()).items()
    }


@pytest.fixture(scope="session")
def neighbours(healthy):
    """A function that returns this many scrapes of a healthy second installation and of broken foreign exporters."""

    def targets(count):
        database = [
            {("process_resident_memory_bytes", ()): 9e9, ("process_cpu_seconds_total", ()): 1}
            | {("process_start_time_seconds", ()): number}
            for number in range(count)
        ]
        return [
            *(
                Target({"job": "pods", "namespace": "staging", "instance": f"staging-{role}"}, [scrape] * count)
                for role, scrape in healthy.items()
            ),
            Target({"job": "pods", "namespace": "prod", "instance": "database"}, database),
            Target({"job": "pods", "namespace": "prod", "instance": "batch"}, [database[0], FAILED, None]),
            Target({"job": "hub", "namespace": "prod", "instance": "usb-hub"}, database),
            Target({"job": "hub", "namespace": "prod", "instance": "unplugged-usb-hub"}, [FAILED] * count),
        ]

    return targets


@pytest.fixture(scope="session")
def label_names():
    """The label names of every series that a hub, spoke or relay exports."""
    found = {"process_resident_memory_bytes": set(), "process_start_time_seconds": set()}
    for program in all_metrics().values():
        for name, (kind, labels, _) in program.items():
            if kind == "histogram":
                found |= {f"{name}_count": labels, f"{name}_sum": labels, f"{name}_bucket": {*labels, "le"}}
            else:
                found[name] = labels
    return found
