"""Where a patch does not fit into the free memory, the whole file comes."""

import threading
from unittest.mock import Mock

import pytest

from broker import _gossip_ext as ext
from broker.hub.exchange import makers
from broker.runtime import memory
from broker.spoke.files import patching
from tests.rig import TIMEOUT, until
from tests.spoke.files.exchange_rig import CHANGED, DATA, a_fleet
from tests.spoke.files.rig import STEP, TOPIC, content, pieces

pytestmark = pytest.mark.slow

SMALL = DATA[: 5 * STEP]


@pytest.fixture
async def fleet(tmp_path, monkeypatch):
    monkeypatch.setattr(makers, "THOROUGH", makers.THOROUGH._replace(table_bytes=0))
    async with a_fleet(tmp_path, topics={"carrier": "stream"}) as fleet:
        await fleet.send(DATA)
        yield fleet


@pytest.mark.parametrize(
    ("new", "free", "refuser"),
    [
        pytest.param(CHANGED, 900_000, None, id="room"),
        pytest.param(CHANGED, 800_000, "the hub", id="hub"),
        pytest.param(CHANGED, 600_000, "this receiver", id="receiver"),
        pytest.param(SMALL, 225_000, "the hub", id="hub with a large base"),
        pytest.param(SMALL, 200_000, "this receiver", id="receiver with a large base"),
    ],
)
async def test_a_patch_may_take_half_of_the_free_memory(fleet, monkeypatch, caplog, new, free, refuser):
    monkeypatch.setattr(memory, "free_memory", lambda: free)
    await fleet.send(new)
    await fleet.add(DATA)
    await fleet.until_installed(new)
    if refuser:
        assert (fleet.sent(), fleet.sent("patch")) == (len(pieces(new)), 0)
        assert caplog.text.count(f"{refuser} cannot spare") == 1
    else:
        assert fleet.sent() == 0


async def test_a_hub_without_room_serves_followers_during_the_upload_and_patches_a_later_file(fleet, monkeypatch):
    monkeypatch.setattr(memory, "free_memory", lambda: 800_000)
    await fleet.send(CHANGED, slice(20))
    devices = [await fleet.add(DATA), await fleet.add(DATA)]
    await until(lambda: all(one.done == 20 * STEP for one in devices))
    await fleet.send(CHANGED, slice(20, None))
    await fleet.until_installed(CHANGED)
    await fleet.send(SMALL)
    await fleet.until_installed(SMALL)
    assert fleet.sent("patch") == 2


async def test_a_receiver_drops_a_patch_if_the_memory_was_taken_during_its_download(fleet, monkeypatch):
    await fleet.send(CHANGED)
    device = await fleet.add(DATA)
    monkeypatch.setattr(memory, "free_memory", lambda: 0 if device.pieces("received") else None)
    await fleet.until_installed(CHANGED)
    assert (fleet.sent(), fleet.sent("patch")) == (105, 11)


async def test_the_receivers_of_a_process_apply_their_patches_in_turn(fleet, monkeypatch):
    may_finish = threading.Event()

    def decompress(*arguments):
        may_finish.wait(TIMEOUT)
        return ext.decompress(*arguments)

    monkeypatch.setattr(patching, "ext", counted := Mock(decompress=Mock(wraps=decompress)))
    await fleet.send(CHANGED)
    for _ in range(3):
        await fleet.add(DATA)
        await until(lambda: fleet.devices[-1].done == len(CHANGED) and counted.decompress.called)
    at_once = counted.decompress.call_count
    may_finish.set()
    await fleet.until_installed(CHANGED)
    assert (at_once, fleet.sent()) == (1, 0)


async def test_the_memory_for_a_patch_does_not_grow_with_the_file(tmp_path, monkeypatch):
    monkeypatch.setattr(memory, "free_memory", lambda: 112 * 2**20)
    old = content(1, 24_000_000)
    new = old[12_000_000:] + b"inserted" + old[:12_000_000]
    path = tmp_path / "file"
    async with a_fleet(tmp_path, topics={"retention": {TOPIC: {"bytes": "100MB"}}}) as fleet:
        for data in old, new:
            path.write_bytes(data)
            await fleet.sender.send_file(TOPIC, path)
        path.write_bytes(old)
        await fleet.sender.receive_file(TOPIC, path, timeout=TIMEOUT)
        assert (fleet.sent(), fleet.sent("patch")) == (0, 1)
    is_right = path.read_bytes() == new  # pytest would take minutes to show a difference
    assert is_right
