"""The content of the files that tests send, a hub with a sender and a device, and an installer."""

import asyncio
import hashlib
import itertools
import random
import time
from base64 import b64encode
from contextlib import asynccontextmanager
from unittest.mock import patch

import pytest

from broker import Postpone, connect
from broker import _gossip_ext as ext
from broker.admin import mark_restored
from broker.errors import ExecutionFailed
from broker.runtime.tasks import in_background
from broker.spoke.files.follower import Follower
from tests.rig import FAST, TIMEOUT, MetricValues, a_hub, cut, spokes, until

TOPIC = "fleet.firmware"
OLD = b"the old file"
STEP = 1_000
ADMIN = ext.generate_secret()
ADMINS = {"admission": {"admins": [ext.node_id(ADMIN)]}}
NIGHT = "outside the maintenance window"
KEY = ext.generate_secret()


def pieces(data):
    """Return the payloads of a file as docs/reference/protocol.md describes them."""
    file = {"sha256": hashlib.sha256(data).hexdigest(), "size": len(data), "step": STEP}
    return [file | {"offset": at, "data": b64encode(data[at : at + STEP]).decode()} for at in range(0, len(data), STEP)]


async def publish(spoke, details):
    for detail in details:
        await spoke.publish(TOPIC, detail)
    await spoke.flush()


class Rig:
    def __init__(self, hub, directory, sender, other, device):
        self.hub, self.directory, self.sender, self.other, self.device = hub, directory, sender, other, device
        (directory / "device").mkdir(exist_ok=True)
        self.path = directory / "device" / "firmware"
        self.path.write_bytes(OLD)
        self.progress = []

    async def send(self, data, spoke=None, **options):
        source = self.directory / hashlib.sha256(data).hexdigest()
        source.write_bytes(data)
        return await (spoke or self.sender).send_file(TOPIC, source, **options)

    def receive(self, **options):
        options = {"timeout": TIMEOUT, "progress": lambda done, _: self.progress.append(done)} | options
        return asyncio.create_task(self.device.receive_file(TOPIC, self.path, **options))

    async def start_receiving(self, **options):
        """Start a receiver, and wait until it has asked the hub."""
        before = MetricValues(self.hub)("calls_total")
        task = self.receive(**options)
        await until(lambda: MetricValues(self.hub)("calls_total") > before or task.done())
        return task

    async def until_received(self, size):
        await until(lambda: size in self.progress)

    async def until_begun(self, data):
        """Wait until the receiver has a part of a file. Until then, it would skip that file for one being sent."""
        await until((self.path.with_name(".firmware.parts") / hashlib.sha256(data).hexdigest()).exists)

    def part_bytes(self):
        return sum(one.stat().st_size for one in self.leftovers() if one.is_file())

    def leftovers(self):
        return [one for one in self.path.parent.rglob("*") if one != self.path]


@asynccontextmanager
async def a_rig(directory, **config):
    async with a_hub(**config) as hub, spokes(hub.ticket, "sender", "other", "device") as connected:
        yield Rig(hub, directory, *connected)


def use_events(monkeypatch):
    """Have receivers use events from their first query on, as they do once the hub has refused an exchange."""
    always = property(lambda _: True, lambda *_: None)
    monkeypatch.setattr(Follower, "prefers_events", always, raising=False)


def content(seed, size=100_000):
    return random.Random(seed).randbytes(size)


@asynccontextmanager
async def administered(directory, **config):
    """Run `a_rig` with an administrator's spoke as ``admin``."""
    async with a_rig(directory, **ADMINS, **config) as rig, connect(rig.hub.ticket, secret=ADMIN) as rig.admin:
        yield rig


async def reaches(spoke, step, name="lima", where=lambda _: True):
    """Return a device's receipt once it has this step."""
    deadline = time.monotonic() + 3 * TIMEOUT
    while True:
        receipts = await spoke.receipts(TOPIC)
        for one in receipts.subscribers:
            if (one.name, one.step) == (name, step) and where(one):
                return one
        assert time.monotonic() < deadline, receipts
        await asyncio.sleep(0.01)


@asynccontextmanager
async def kept_offline(hub, spoke, name):
    """Cut a spoke off until the block ends."""
    with patch.object(spoke._link._dialler, "_dial", lambda _: asyncio.sleep(0)):
        cut(hub, name)
        await until(lambda: not spoke._link.up)
        yield


class Window:
    """An installer that postpones every file while its maintenance window is closed."""

    def __init__(self, path, *, is_open=False, after=0, reasons=None):
        self.path = path
        self.is_open = is_open
        self.runs = []
        self.flashed = []
        self._after = after
        self._reasons = reasons or itertools.repeat(NIGHT)

    def __call__(self, file):
        self.runs.append(file)
        if not self.is_open:
            raise Postpone(self._after, why=next(self._reasons))
        self.flashed.append(self.path.read_bytes())

    async def runs_again(self, times=1):
        wanted = len(self.runs) + times
        await until(lambda: len(self.runs) >= wanted)


@pytest.fixture(params=["stored", "not stored", "by events"])
async def rig(request, tmp_path, monkeypatch):
    if request.param == "by events":
        use_events(monkeypatch)
    async with a_rig(tmp_path, **({"data": tmp_path / "data"} if request.param != "not stored" else {})) as rig:
        yield rig


BACKUP = content(9)


class Installer:
    """An installer whose runs end when and how the test says."""

    def __init__(self):
        self.started, self._outcomes = asyncio.Queue(), asyncio.Queue()

    async def __call__(self, file):
        self.started.put_nowait(file)
        if not await self._outcomes.get():
            raise ExecutionFailed("no luck")

    def finish(self, *, succeeds=True):
        self._outcomes.put_nowait(succeeds)


@asynccontextmanager
async def booted(hub, path):
    async with (
        connect(hub.ticket, name="lima", secret=KEY, options=FAST) as spoke,
        in_background(spoke.follow_file(TOPIC, path, installer := Installer())),
    ):
        yield installer


async def until_installed(spoke):
    """Wait until a spoke's only receiver has installed its file, and the hub has heard that."""
    await until(lambda: spoke._runtime.following.receivers[TOPIC][0].receipt.is_installed)
    await spoke.call("hub.topics")


async def status(spoke, name="lima", topic=TOPIC):
    return {one.name: one.status for one in (await spoke.receipts(topic)).subscribers}.get(name)


async def until_status(spoke, wanted, name="lima", topic=TOPIC):
    async with asyncio.timeout(TIMEOUT):
        while await status(spoke, name, topic) != wanted:  # noqa: ASYNC110
            await asyncio.sleep(0.01)


async def restored(directory):
    async with a_rig(directory, data=(data := directory / "data")) as rig:
        await rig.send(BACKUP)
    mark_restored(data)
    return data
