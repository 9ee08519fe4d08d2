"""A subscribe request reads no more last values than its connection can take."""

import pytest

from broker import connect
from tests.hub.topics.rig import unread
from tests.rig import a_hub


@pytest.mark.slow
async def test_last_values_beyond_the_send_queue_are_read_when_it_drains(tmp_path, monkeypatch):
    async with (
        a_hub(data=tmp_path, http="127.0.0.1:0", limits={"topics_queue_bytes": 65_536}) as hub,
        connect(f"ws://{hub.http_address}/ws") as spoke,
    ):
        for number in range(30):
            await spoke.publish(f"t.{number}", [number, "x" * 20_000], confirm=True)
        states, lagging, waiting = hub.router.topics.matching(["t.*"]), hub.router.lagging, []
        read = lagging.read_ring

        def counted(state, peer):
            waiting.append(sum(bool(one.lagging.get(peer)) for one in states))
            return read(state, peer)

        monkeypatch.setattr(lagging, "read_ring", counted)
        async with spoke.subscribe("t.*", since="last") as events:
            assert sorted(number for number, _ in await unread(events)) == [*range(30)]
        assert max(waiting) <= 2
