"""An outbox on a shared log, where a hub waits for the events that are missing from a sequence."""

import pytest

from broker.errors import OutboxDamaged
from tests.ports import free_port
from tests.rig import a_hub, details
from tests.spoke.outboxes.rig import drain, fill, logged, online

pytestmark = [pytest.mark.system, pytest.mark.timeout(120)]


@pytest.mark.parametrize("transport", ["iroh", "websocket"])
async def test_a_topic_continues_after_a_discarded_event(server, tmp_path, transport):
    path = tmp_path / "outbox.db"
    await fill(path, ["1 euro", "2 euro", "3 euro"])
    path.write_bytes(path.read_bytes().replace(b"2 euro", b"9 euro"))
    address = f"127.0.0.1:{free_port()}"
    config = {"store": {"engine": server.url}, "cluster": {"secret": bytes(range(32)).hex()}}
    async with a_hub(http=address, **config) as hub, a_hub(**config) as other:
        async with online(hub.ticket if transport == "iroh" else f"ws://{address}/ws", path) as (_, outbox):
            with pytest.raises(OutboxDamaged):
                await outbox.flush()
            outbox.discard_refused("sales.a")
            await outbox.flush(60)
        assert details(await logged(other.ticket)) == ["1 euro", "3 euro"]


async def test_the_events_behind_a_damaged_page_arrive(server, tmp_path):
    path = tmp_path / "outbox.db"
    await fill(path, ([sale, "x" * 500] for sale in range(10)))
    content = path.read_bytes()
    path.write_bytes(content[:-6_144] + bytes(2_048) + content[-4_096:])
    async with a_hub(store={"engine": server.url}, cluster={"secret": bytes(range(32)).hex()}) as hub:
        await drain(hub.ticket, path)
        assert [sale for sale, _ in details(await logged(hub.ticket))] == [0, 1, 2, 6, 7, 8, 9]
