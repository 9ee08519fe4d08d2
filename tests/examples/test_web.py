"""The FastAPI and Django examples under their real servers, and a deploy of them and their worker under load."""

from __future__ import annotations

import asyncio
import json
import re
from collections import Counter
from contextlib import ExitStack, suppress
from itertools import count
from signal import SIGHUP, SIGKILL, SIGTERM

import aiohttp
import pytest

from broker import connect
from tests.docs.blocks import parse
from tests.examples.web_rig import WEB, Deployment, until


@pytest.fixture
async def site(tmp_path):
    # A new connection for each request spreads the requests over a server's processes.
    async with aiohttp.ClientSession(connector=aiohttp.TCPConnector(force_close=True)) as http:
        with ExitStack() as stack:
            site = Deployment(tmp_path, stack, http)
            yield site
    for process in site.processes:
        assert "Traceback" not in process.errors, f"{process.name}: {process.errors}"


@pytest.mark.parametrize("name", ["fastapi_shop.py", "django_shop.py"])
def test_an_example_has_at_most_ten_lines_of_glue(name):
    code = (WEB / name).read_text().split('"""', 2)[2].splitlines()
    assert 0 < len([line for line in code if line.endswith("# glue")]) <= 10
    others = [line for line in code if re.search(r"\b(bus|broker|BrokerError)\b", line) and not line.endswith("# glue")]
    assert [line for line in others if not re.search(r"bus\.(sync\.)?(publish|call|subscribe)\(", line)] == []


async def check_routes(site, server):
    """Check the routes that both examples have, on a server that has had no orders."""
    ids = [f"{server.name}-first-{number}" for number in range(12)]
    assert await asyncio.gather(*(site.order(server, id) for id in ids)) == 12 * [202]
    assert await site.order(server, "invalid", quantity=0) == 422
    await until(lambda: site.fulfilled() >= set(ids))
    for id, expected in (ids[0], "fulfilled"), ("unknown", "pending"):
        status, text = await site.get(server, f"/orders/{id}")
        assert (status, json.loads(text)) == (200, {"status": expected})
    for _ in range(6):
        assert "\nshop_orders_accepted_total 12.0\n" in (await site.get(server, "/metrics"))[1]


class Load:
    """Posts orders to the current server of each kind, like a load balancer, and records the answers."""

    def __init__(self, site, **servers):
        self.site, self.servers = site, servers
        self.accepted = set()
        self.answers = Counter()
        """The number of answers by server name and HTTP status."""
        self._numbers = count()

    async def post(self, kind):
        """Post one order and return the HTTP status."""
        server = self.servers[kind]
        id = f"{server.name}-{next(self._numbers)}"
        status = await self.site.order(server, id)
        self.answers[server.name, status] += 1
        if status == 202:
            self.accepted.add(id)
        return status

    async def keep_posting(self, kind):
        while True:
            with suppress(aiohttp.ClientError):  # the server is stopping, and has promised nothing
                await self.post(kind)
            await asyncio.sleep(0.1)

    async def flowing(self):
        """Wait until each current server has accepted five more orders."""
        before = self.answers.copy()
        await until(lambda: all((self.answers - before)[one.name, 202] >= 5 for one in self.servers.values()), "orders")

    async def replace(self, kind):
        """Start a new server, and stop the old one while it still gets requests."""
        old, new = self.servers[kind], await getattr(self.site, kind)()
        await self.site.ready(new)
        stopped = asyncio.create_task(old.stop(SIGTERM))
        await old.logged("Shutting down|Handling signal: term")
        self.servers[kind] = new
        assert await stopped == 0
        await self.flowing()


async def stop_in_a_job(worker, signal):
    """Signal a worker that has just started a job, and return its exit status."""
    started = len(worker.orders("started"))
    await until(lambda: set(worker.orders("started")[started:]) - set(worker.orders("done")), "a running job")
    return await worker.stop(signal)


async def settled(site):
    """Wait until the consumer group has no work left, and return its row."""
    async with connect(f"@{site.folder}/hub.ticket") as spoke:

        async def row():
            (group,) = await spoke.call("hub.names")
            return group["waiting"] == group["out"] == 0 and group

        return await until(row, "the end of the backlog")


@pytest.mark.system
@pytest.mark.timeout(240)
@pytest.mark.extended
async def test_the_examples_work_and_a_deploy_under_load_loses_no_accepted_order(site):
    hub = await site.hub()
    worker, uvicorn, gunicorn = await asyncio.gather(site.worker(), site.uvicorn(), site.gunicorn())
    for server in uvicorn, gunicorn:
        await site.ready(server)
        await check_routes(site, server)
    assert "\nbroker_spoke_connected 1.0\n" in (await site.get(worker, "/metrics"))[1]

    load = Load(site, uvicorn=uvicorn, gunicorn=gunicorn)
    async with asyncio.TaskGroup() as tasks:
        customers = [tasks.create_task(load.keep_posting(kind)) for kind in 2 * ["uvicorn", "gunicorn"]]

        async with site.http.get(f"{uvicorn.url}/live") as live:
            async for line in live.content:  # server-sent events include the orders of the other framework
                if line.startswith(b"data: ") and json.loads(line[6:])["id"].startswith("gunicorn"):
                    break
            else:
                pytest.fail("the event stream ended")

        # A rolling deploy. No job is cancelled, and so none runs twice.
        await asyncio.gather(load.replace("uvicorn"), load.replace("gunicorn"))
        gunicorn = load.servers["gunicorn"]
        gunicorn.process.send_signal(SIGHUP)
        await gunicorn.logged("Worker exiting", times=2)
        old, worker = worker, await site.worker()
        assert await stop_in_a_job(old, SIGTERM) == 143
        assert sorted(old.orders("done")) == sorted(old.orders("started"))
        await load.flowing()
        accepted = load.accepted.copy()
        await until(lambda: site.fulfilled() >= accepted, "the orders of the rolling deploy")
        assert set(Counter(old.orders("started") + worker.orders("started")).values()) == {1}
        assert {status for _, status in load.answers} == {202}

        # A worker crashes, and another one repeats its jobs.
        old, worker = worker, await site.worker()
        await stop_in_a_job(old, SIGKILL)
        await until(lambda: site.fulfilled() >= set(old.orders("started")), "the jobs of the killed worker")

        # The hub crashes, and so do the servers before it is back: the events that only they hold are gone.
        await hub.stop(SIGKILL)
        without_hub = await asyncio.gather(*map(load.post, load.servers))
        for server in load.servers.values():
            await site.ready(server, 503)
            server.kill()
        await site.hub()
        load.servers["uvicorn"], load.servers["gunicorn"] = await asyncio.gather(site.uvicorn(), site.gunicorn())
        await load.flowing()
        for customer in customers:
            customer.cancel()

    group = await settled(site)
    assert load.accepted - site.fulfilled() == set()
    assert group["dead"] == group["lost"] == 0
    assert without_hub == [503, 503]


@pytest.mark.slow
async def test_the_guides_subscriber_runs_in_the_workers_of_a_preloaded_server(site):
    blocks = parse("guide", (WEB / "../../docs/programs/web-frameworks.md").read_text())
    (site.folder / "flags.py").write_text(next(one.text for one in blocks if one.text.startswith("# flags.py")))
    (site.folder / "gunicorn.conf.py").write_text("from flags import post_worker_init")
    (site.folder / "preloaded.py").write_text(
        "import flags\ndef application(_, start):\n    start('200 OK', [])\n    return [str(flags.values).encode()]"
    )
    await site.hub()
    async with connect(f"@{site.folder}/hub.ticket") as admin:
        event = await admin.publish("flags.sale", True, confirm=True)
        server = await site.gunicorn()

        async def both_have_it():
            confirmed = (await admin.receipts("flags.sale", event)).received
            return len(confirmed) == 2 and await site.get(server, "/") == (200, "{'flags.sale': True}")

        await until(both_have_it)
    assert await server.stop(SIGTERM) == 0
