"""A hub of the last release serves current spokes."""

import random

import pytest

from tests import releases
from tests.faults.hub_process import hub_process
from tests.hub.cluster.rig import echo
from tests.rig import TIMEOUT, details, serving, take

pytestmark = [pytest.mark.system, pytest.mark.extended, pytest.mark.timeout(releases.BUILD_TIMEOUT)]

EVENTS = list(range(300))
CONTENT = random.Random(1).randbytes(300_000)


@pytest.fixture
def release():
    return releases.environment(releases.LAST)


async def call_broadcast_and_send(sender, receiver, folder):
    assert await sender.call("echo", {"text": "hello"}, to=receiver.name, timeout=TIMEOUT) == "hello"

    topic = f"news.{sender.name}"
    async with receiver.subscribe(topic, since="start", carrier="gossip") as events:
        await events.settle(TIMEOUT)
        for number in EVENTS:
            await sender.publish(topic, number)
        assert details(await take(events, len(EVENTS))) == EVENTS
        assert (await events.settle(TIMEOUT)).startswith(("complete", "repaired"))

    topic, source, copy = f"files.{sender.name}", folder / "source", folder / receiver.name
    for content in CONTENT, CONTENT + b"patched":
        source.write_bytes(content)
        async with receiver.subscribe(topic) as events:
            await events.settle(TIMEOUT)
            sent = await sender.send_file(topic, source)
            while (await take(events, 1))[0].meta["seq"] != sent.last.seq:  # until the receiver's hub has it all
                pass
        await receiver.receive_file(topic, copy, timeout=TIMEOUT)
        assert copy.read_bytes() == content


async def test_current_spokes_work_at_the_released_hub(release, tmp_path):
    async with (
        hub_process(tmp_path / "data", env=release) as (_, released),
        serving(released["ticket"], "sender") as sender,
        serving(released["ticket"], "receiver", echo=echo) as receiver,
    ):
        await call_broadcast_and_send(sender, receiver, tmp_path)
