"""A hub that is put back from plain copies, and the tests that hold for that on every engine."""

import asyncio
import logging
import shutil
import sqlite3
from base64 import urlsafe_b64decode
from contextlib import AsyncExitStack, closing

import pytest

from broker import Spoke, connect
from broker import _gossip_ext as ext
from broker.admin import Admin
from broker.hub import files
from broker.runtime.tasks import in_background
from broker.spoke.files import receiving
from tests.rig import FAST, TIMEOUT, MetricValues, a_hub, cut, details, take, until
from tests.spoke.files.rig import TOPIC, Installer, content, kept_offline, reaches, until_status

ADMIN = ext.generate_secret()
BAD, GOOD = content(1, 2_000), content(2, 2_000)


class Site:
    """One hub with a data directory, whose spokes keep running while it is stopped."""

    def __init__(self, folder, **config):
        self.folder = folder
        self.data = folder / "data"
        self.config = {"data": self.data, "admission": {"admins": [ext.node_id(ADMIN)]}} | config
        self._running = AsyncExitStack()
        self._spokes = AsyncExitStack()

    async def __aenter__(self):
        await self.start()
        return self

    async def __aexit__(self, *_):
        await self._spokes.aclose()
        await self.stop()

    async def start(self):
        self.hub = await self._running.enter_async_context(a_hub(**self.config))

    async def stop(self):
        await self._running.aclose()

    async def restart(self, meanwhile=lambda: None):
        await self.stop()
        meanwhile()
        await self.start()

    def copy(self):
        """Copy the hub's files as they are at one moment, as a snapshot does."""
        copy = shutil.copytree(self.data, self.folder / "copy", ignore=shutil.ignore_patterns(".*", "topics.db*"))
        for store in self.data.glob("topics.db"):
            with closing(sqlite3.connect(store)) as source, closing(sqlite3.connect(copy / store.name)) as target:
                source.backup(target)

    def put_back(self):
        shutil.rmtree(self.data)
        shutil.copytree(self.folder / "copy", self.data)

    @property
    def is_restored(self):
        return bool(MetricValues(self.hub)("store_restored"))

    def connect(self, name="visitor", **options):
        return connect(self.hub.ticket, name=name, options=FAST, timeout=TIMEOUT, **options)

    async def device(self, name="witness", **options):
        return await self._spokes.enter_async_context(self.connect(name, **options))

    async def switch_off_devices(self):
        await self._spokes.aclose()

    async def publish(self, topic, value):
        async with self.connect() as spoke:
            await spoke.publish(topic, value, confirm=True)

    async def send(self, data):
        (source := self.folder / "source").write_bytes(data)
        async with self.connect() as spoke:
            await spoke.send_file(TOPIC, source)

    async def accept(self):
        async with self.connect(secret=ADMIN) as spoke:
            await Admin(spoke).accept_loss()

    async def last(self, **how):
        """Return the last values that a new device gets, and its verdict."""
        async with self.connect() as spoke, spoke.subscribe("config.*", since="last", **how) as events:
            verdict = await events.settle(TIMEOUT)
            return sorted(details(await take(events, events.queued))), verdict

    async def with_lost_value(self):
        """Copy the hub with a1 and b1, and then publish a2. Return a device that has connected since."""
        await self.publish("config.a", "a1")
        await self.publish("config.b", "b1")
        self.copy()
        await self.publish("config.a", "a2")
        return await self.witness()

    async def witness(self, name="witness"):
        spoke = await self.device(name)
        await until(lambda: stamps_of(spoke))
        return spoke

    async def restore(self):
        await self.restart(self.put_back)
        await until(lambda: self.is_restored)


def stamps_of(spoke):
    return spoke._runtime.registration()["stamps"]


def version_of(spoke):
    """Return the version of the store in a spoke's newest stamp."""
    return int.from_bytes(urlsafe_b64decode(stamps_of(spoke)[-1])[8:16])


async def has_returned(spoke):
    """Wait until a spoke is connected again, and the hub has judged its stamp."""
    await spoke.wait_connected(TIMEOUT)
    await spoke.publish("barrier", confirm=True)


class RestoreContract:
    """A subclass provides the fixture ``site``."""

    @pytest.mark.parametrize("restarts", [False, True])
    async def test_old_values_are_withheld_until_they_are_replaced_or_released(self, site, restarts):
        await site.with_lost_value()
        if restarts:  # so the stamp is from a run that the copy knows nothing of
            await site.restart()
            await site.publish("config.a", "a3")
            await site.witness("later")
        await site.restore()
        assert await site.last() == await site.last(carrier="log") == ([], "unknown")
        await site.publish("config.a", "a4")
        await site.restart()
        assert await site.last() == await site.last(carrier="log") == (["a4"], "unknown")
        await site.accept()
        assert not site.is_restored
        assert await site.last() == await site.last(carrier="log") == (["a4", "b1"], "complete")

    @pytest.mark.parametrize("is_offline", [False, True])
    async def test_a_service_starts_says_why_it_waits_and_gets_the_released_values(self, site, caplog, is_offline):
        await site.with_lost_value()
        await site.restore()
        got = []
        app = Spoke("kiosk", options=FAST)
        app.on("config.*", since="last")(lambda event: got.append(event.detail))
        async with app.running(site.hub.ticket), AsyncExitStack() as away:
            assert "withholds last values" in caplog.text
            assert "subscribers wait for the last value of config." in caplog.text
            if is_offline:
                await away.enter_async_context(kept_offline(site.hub, app, "kiosk"))
            await site.publish("config.a", "a3")
            await site.accept()
            assert is_offline or "to make them agree: config.b\n" in caplog.text
            await away.aclose()
            await until(lambda: sorted(got) == ["a3", "b1"])
            async with site.connect() as spoke:
                await until_status(spoke, "received", "kiosk", "config.b")
        assert sorted(got) == ["a3", "b1"]

    @pytest.mark.parametrize("how", [{}, {"carrier": "log"}])
    async def test_a_reader_says_why_it_has_no_value(self, site, how):
        await site.with_lost_value()
        await site.restore()
        async with site.connect() as spoke, spoke.subscribe("config.*", since="last", **how) as events:
            assert await events.settle(TIMEOUT) == "unknown"
            assert "--accept-loss" in events.why

    async def test_a_late_witness_ends_every_complete_verdict_and_spares_newer_values(self, site):
        witness = await site.with_lost_value()
        async with AsyncExitStack() as away, AsyncExitStack() as stack:
            await away.enter_async_context(kept_offline(site.hub, witness, "witness"))
            await site.restart(site.put_back)
            await site.publish("config.a", "a3")
            await site.send(GOOD)
            spoke = await site.device("reader")
            hows = {}, {"carrier": "log"}, {"group": "g"}
            readers = [await stack.enter_async_context(spoke.subscribe("other", **how)) for how in hows]
            assert [await one.settle(TIMEOUT) for one in readers] == ["complete"] * 3
            await away.aclose()
            await until(lambda: [one.verdict for one in readers] == ["unknown"] * 3)
        assert await site.last() == (["a3"], "unknown")
        await spoke.receive_file(TOPIC, path := site.folder / "file", timeout=TIMEOUT)
        assert path.read_bytes() == GOOD

    async def test_a_second_witness_does_not_undo_the_acceptance(self, site):
        await site.with_lost_value()
        second = await site.witness("second")
        async with kept_offline(site.hub, second, "second"):
            await site.restore()
            await site.accept()
        await has_returned(second)
        assert await site.last() == (["a1", "b1"], "complete")

    async def test_a_second_restore_of_one_copy_is_noticed_too(self, site):
        witness = await site.with_lost_value()
        before = stamps_of(witness)
        await site.restore()
        await until(lambda: stamps_of(witness) != before)
        await site.restore()

    async def test_a_subscriber_that_stays_connected_becomes_a_witness(self, site):
        spoke = await site.witness()
        async with spoke.subscribe("config.*") as events:
            await events.settle(TIMEOUT)
            site.copy()
            await site.publish("config.a", "a1")
            await until(lambda: site.hub.router.losses.stamp().version <= version_of(spoke))
        await site.restore()

    async def test_restarts_and_a_moved_disk_raise_no_alarm(self, site):
        await site.publish("config.a", "a1")
        witness = await site.witness()
        for meanwhile in (lambda: None, lambda: (site.copy(), site.put_back())):
            await site.restart(meanwhile)
            await has_returned(witness)
        assert await site.last() == (["a1"], "complete")

    @pytest.mark.parametrize("withdrawal", ["rollback", "purge"])
    async def test_a_rebooted_device_that_returns_first_installs_no_withdrawn_file(
        self, site, withdrawal, caplog, monkeypatch
    ):
        monkeypatch.setattr(receiving, "RESTORED_INTERVAL", 0.05)
        caplog.set_level(logging.INFO, "broker.spoke")
        await site.send(BAD)
        site.copy()
        if withdrawal == "rollback":
            await site.send(GOOD)
        else:
            async with site.connect(secret=ADMIN) as admin:
                await Admin(admin).purge(TOPIC)
        witness = await site.witness()
        path = site.folder / "firmware"  # an earlier installer has moved the file away
        async with AsyncExitStack() as away:
            await away.enter_async_context(kept_offline(site.hub, witness, "witness"))
            await site.restart(site.put_back)
            monkeypatch.setattr(files, "WITNESS_WAIT", TIMEOUT)
            device = await site.device("lima")
            async with in_background(device.follow_file(TOPIC, path, installer := Installer())):
                await until(lambda: "the hub has just started" in caplog.text)
                await away.aclose()
                await until(lambda: site.is_restored)
                monkeypatch.setattr(files, "WITNESS_WAIT", 0)
                cut(site.hub, "lima")  # so that it asks again
                await reaches(await site.device("operator"), "kept")
                assert installer.started.empty()
                assert not path.exists()
                await site.accept()
                await asyncio.wait_for(installer.started.get(), TIMEOUT)
                installer.finish()
        assert path.read_bytes() == BAD
