"""``broker store REDIS_URL --restored`` reports a loss that no hub has witnessed."""

import asyncio

import pytest

from broker.admin import Admin
from tests.cli.processes import broker, cli, rows
from tests.redis.moved_history_rig import CARRIERS, read, running
from tests.redis.rig import backup, verdicts
from tests.redis.servers import PASSWORD

pytestmark = [pytest.mark.system, pytest.mark.timeout(120)]

CLUSTER = {"secret": "5e" * 32}


async def test_hubs_without_directories_report_each_mark_until_it_is_accepted(server):
    async with running(None, server.url, cluster=CLUSTER) as admin:
        assert await verdicts(admin) == ["complete"] * 3
        await admin.publish("a.x", "kept", confirm=True)
        saved = {carrier: (await read(admin, "a.*", "start", carrier))[2] for carrier in CARRIERS}
    restore = backup(server)
    async with running(None, server.url, cluster=CLUSTER) as admin:
        await admin.publish("a.x", "lost", confirm=True)
    restore()

    marked = await asyncio.to_thread(broker, "store", server.url, "--restored", "--json")
    assert [row["event"] for row in rows(marked.stdout)] == ["restored"]
    assert PASSWORD not in marked.stdout + marked.stderr
    async with running(None, server.url, cluster=CLUSTER) as admin:
        assert await verdicts(admin) == ["unknown", "unknown", "complete"]
        for carrier, positions in saved.items():
            assert (await read(admin, "a.*", positions, carrier))[:2] == ([], "unknown")
        await Admin(admin).accept_loss()
        assert await verdicts(admin) == ["complete"] * 3

        await asyncio.to_thread(broker, "store", "store.engine", "--restored", BROKER_STORE_ENGINE=server.url)
        await admin.publish("a.x", "new", confirm=True)  # the running hub sees the mark with its next commit
        assert await verdicts(admin) == ["unknown", "unknown", "complete"]


@pytest.mark.parametrize(
    ("flags", "error"),
    [(["--restored"], "ignores dump.rdb"), ([], "only --restored"), (["--restored", "--check"], "only --restored")],
)
def test_an_empty_database_and_other_flags_are_refused(server, flags, error):
    refused = cli("store", server.url, *flags)
    assert refused.returncode != 0
    assert error in refused.stderr
    assert PASSWORD not in refused.stderr
    assert server.client.keys() == []
