"""Starts a fleet on an emulated network, and waits for its broadcasts."""

import asyncio

from broker.lab.wan import PUBLISHER

TOPIC = "fleet.news"
GOSSIP = '[topics]\ncarrier = "gossip"\n'


async def until(condition, timeout=40):
    """Polls an async condition."""
    async with asyncio.timeout(timeout):
        while not await condition():  # noqa: ASYNC110 - the state is in other processes
            await asyncio.sleep(0.2)


async def until_carrier(fleet, hosts, carrier):
    async def reached():
        carriers = await fleet.carriers(TOPIC)
        return all(carriers[host] == carrier for host in hosts)

    await until(reached)


async def until_metric(lab, name, least=1):
    async def reached():
        return sum((await lab.metrics(name)).values()) >= least

    await until(reached)


async def start(lab, hosts, config=""):
    """A hub, a publisher and subscribers that have had one small event."""
    await lab.start_hub("--data", "data", "--log-level", "info", config=config)
    publisher, fleet = await lab.start_fleet(), await lab.start_fleet()
    await asyncio.gather(publisher.connect([PUBLISHER]), fleet.connect(hosts, TOPIC))
    await publisher.publish(TOPIC)
    assert await fleet.wait(1)
    await fleet.report()
    return publisher, fleet


async def assert_all_have(fleet, numbers, timeout=90):
    await fleet.wait(len(numbers), timeout=timeout)
    reports = await fleet.report()
    for host, report in reports.items():
        assert (report.numbers, report.duplicates, report.out_of_order) == (numbers, 0, 0), host
        assert not report.verdict.startswith("lost"), host
    return reports
