"""``limit_rate`` where a file travels as events. A busy machine only makes these downloads slower, which is allowed."""

import asyncio
import math
import time
from contextlib import asynccontextmanager

import pytest

from broker import Client, connect
from broker.errors import AccessDenied, FileError, UsageError
from broker.runtime.tasks import in_background
from broker.spoke.files import paced, pull
from broker.testing import in_memory
from tests.rig import TIMEOUT, a_hub, cut
from tests.spoke.files.rig import OLD, TOPIC, Installer, a_rig, content, pieces, publish, until_status, use_events

pytestmark = pytest.mark.slow

RATE = 400_000
SLOWEST = 10_000
SLACK = 100_000
"""The bytes of one piece, and of the other messages during a test."""
FILE = content(1, 600_000)
LARGE = content(2, 2_000_000)


@pytest.fixture(autouse=True)
def as_events(monkeypatch):
    use_events(monkeypatch)
    monkeypatch.setattr(paced, "POLL_INTERVAL", 0.3)
    monkeypatch.setattr(pull, "FIRST_TIMEOUT", 0.3)


@asynccontextmanager
async def restarted(directory, data=FILE):
    """Yield a rig whose hub has a file only in its store."""
    async with a_rig(directory, data=directory / "data") as rig:
        await rig.send(data)
    async with a_rig(directory, data=directory / "data") as rig:
        yield rig


def meter(spoke, rate):
    """Return a function that asserts that the spoke has kept to a rate since now."""
    began = time.monotonic()

    def check(*_):
        stats = spoke.stats()
        assert max(stats.bytes_received, stats.bytes_sent) < rate * (time.monotonic() - began) + SLACK

    return check


async def statuses(rig, sent, timeout=0):
    receipts = await rig.sender.receipts(TOPIC, sent.first, sent.last, timeout=timeout)
    return {one.name: one.status for one in receipts.subscribers}


async def test_a_stored_file_arrives_within_the_limit_beside_an_idle_receiver_of_the_topic(tmp_path):
    async with restarted(tmp_path) as rig:
        check = meter(rig.device, RATE)
        (tmp_path / "idle").write_bytes(FILE)
        async with in_background(rig.device.follow_file(TOPIC, tmp_path / "idle", limit_rate=SLOWEST)):
            await until_status(rig.sender, "received", "device")
            await rig.receive(limit_rate="400kB", progress=check)
        assert (rig.path.read_bytes(), rig.leftovers()) == (FILE, [])


async def test_a_file_that_is_sent_during_a_download_is_not_pushed(tmp_path):
    async with restarted(tmp_path) as rig:
        check = meter(rig.device, SLOWEST)
        async with in_background(rig.device.follow_file(TOPIC, rig.path, limit_rate=SLOWEST)):
            await rig.until_begun(FILE)
            await until_status(rig.sender, "behind", "device")
            await publish(rig.other, pieces(LARGE)[:1])
            sent = await rig.send(LARGE)
            assert await statuses(rig, sent) == {"device": "behind"}
            check()


@pytest.mark.parametrize("carrier", ["stream", "gossip"])
async def test_a_limited_device_holds_up_no_sender_neighbour_or_other_topic(tmp_path, carrier):
    async with a_rig(tmp_path, topics={"carrier": carrier}) as rig, rig.device.subscribe("till") as till:
        check = meter(rig.device, SLOWEST)
        waiting = await rig.start_receiving(limit_rate=SLOWEST)
        async with rig.other.subscribe(TOPIC, carrier=carrier):
            sent = await rig.send(LARGE)
            await rig.other.receive_file(TOPIC, tmp_path / "other", timeout=TIMEOUT)
        await rig.until_begun(LARGE)
        await rig.sender.publish("till", "sale")
        assert (await anext(till)).detail == "sale"
        assert (await statuses(rig, sent))["device"] == "behind"
        assert not rig.device._runtime.swarms.carries(TOPIC)  # noqa: SLF001
        check()
        waiting.cancel()
        await asyncio.wait([waiting])


@pytest.mark.usefixtures("no_wait_for_witnesses")
async def test_a_follower_reconnects_and_fetches_the_next_file_during_the_install(tmp_path):
    installer = Installer()
    async with restarted(tmp_path) as rig:
        following = asyncio.create_task(rig.device.follow_file(TOPIC, rig.path, installer, limit_rate=RATE))
        await rig.until_begun(FILE)
        cut(rig.hub, "device")
        await installer.started.get()
        await rig.send(content(3))
        await rig.until_begun(content(3))
        assert rig.path.read_bytes() == FILE
        installer.finish()
        installer.finish()
        await until_status(rig.sender, "received", "device")
        assert rig.path.read_bytes() == content(3)
        await rig.device.close()
        await following


async def test_continuous_sends_do_not_keep_every_file_from_a_device(tmp_path):
    async with a_rig(tmp_path) as rig:
        await rig.send(content(1))
        await publish(rig.other, pieces(LARGE)[:1])
        waiting = await rig.start_receiving(limit_rate=RATE, until_changed=True)
        details = pieces(content(2, 2_000))
        await publish(rig.sender, details[:1])
        await publish(rig.other, pieces(LARGE)[1:2])
        await publish(rig.sender, details[1:])
        assert (await waiting).size == 2_000


async def test_a_device_skips_to_the_newest_file_when_retention_deletes_its_own(tmp_path):
    async with a_rig(tmp_path, topics={"ring_events": 30}) as rig:
        await rig.send(FILE)
        waiting = rig.receive(limit_rate=50_000)
        await rig.until_begun(FILE)
        await publish(rig.sender, pieces(content(3, 29_000)))
        await waiting
        assert (rig.path.read_bytes(), rig.leftovers()) == (content(3, 29_000), [])


@pytest.mark.parametrize("change", [{"data": pieces(FILE)[9]["data"]}, {"data": "not base64"}, {"sha256": "0" * 64}])
async def test_a_damaged_file_is_never_installed(tmp_path, change):
    details = pieces(content(1, 5_000))
    details[2] |= change
    async with a_rig(tmp_path) as rig:
        await publish(rig.sender, details)
        with pytest.raises(FileError, match="is damaged"):
            await rig.receive(limit_rate=RATE)
        assert rig.path.read_bytes() == OLD


def test_the_blocking_client_takes_a_limit_and_needs_the_right_to_subscribe(tmp_path):
    config = {"access": {"scopes": {"send": {"publish": [TOPIC]}, "receive": {"subscribe": [TOPIC]}}}}
    (source := tmp_path / "empty").touch()
    with (
        in_memory(config=config, scopes={"test": ["send"], "device": ["receive"]}) as sender,
        Client(sender.ticket, name="device") as device,
    ):
        sender.send_file(TOPIC, source)
        assert device.receive_file(TOPIC, tmp_path / "copy", timeout=TIMEOUT, limit_rate="1Mbit/s").changed
        with pytest.raises(AccessDenied):
            sender.follow_file(TOPIC, tmp_path / "other", limit_rate=RATE)


async def test_a_bad_limit_is_refused_at_once(tmp_path):
    async with a_hub() as hub, connect(hub.ticket) as spoke:
        for bad in (0, -1, 500, math.nan, True, "", "fast", "500k", b"500kB"):
            for name in ("receive_file", "follow_file"):
                with pytest.raises(UsageError, match="limit_rate"):
                    await getattr(spoke, name)(TOPIC, tmp_path / "copy", limit_rate=bad)
                with pytest.raises(UsageError, match="limit_rate"):
                    getattr(spoke.sync, name)(TOPIC, tmp_path / "copy", limit_rate=bad)


@pytest.mark.slow
async def test_a_limited_device_is_behind_until_its_installer_has_ended(tmp_path):
    installer = Installer()
    async with a_rig(tmp_path, data=tmp_path / "data", topics={"ring_events": 16}) as rig:  # so the store is read
        check = meter(rig.device, RATE)
        async with in_background(rig.device.follow_file(TOPIC, rig.path, installer, limit_rate=RATE, progress=check)):
            sent = await rig.send(FILE)
            await rig.until_begun(FILE)
            assert await statuses(rig, sent) == {"device": "behind"}
            await installer.started.get()
            assert await statuses(rig, sent) == {"device": "behind"}
            installer.finish()
            assert await statuses(rig, sent, TIMEOUT) == {"device": "received"}
        assert rig.path.read_bytes() == FILE
