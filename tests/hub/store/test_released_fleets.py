"""The current code uses the device names, invites, files and coverage that a release stored. See write_fixtures.py."""

# ruff: noqa: F811 - fixtures of a rig
import shutil

import pytest
import redis

from broker import connect
from broker.errors import AccessDenied, Refused
from broker.hub.store import retention
from tests.hub.store.released_stores_rig import (
    NO_AGE_LIMIT,
    copy_data,
    engine,  # noqa: F401
    expected,  # noqa: F401
    kind,  # noqa: F401
    released_since,
    written_by,
    written_on,
)
from tests.hub.store.retention_rig import DAY, set_clock, set_log_clock  # noqa: F401 - a fixture
from tests.hub.store.rig import enrol
from tests.hub.store.write_fixtures import FILE_TOPIC, FIRMWARE, FLEET_ADMIN, KIOSK, REPLACED, SPARE, prepare_fleet_hub
from tests.rig import TIMEOUT, MetricValues, a_hub, serving, until
from tests.spoke.files.rig import use_events

pytestmark = pytest.mark.parametrize("release", released_since("c40fe2a"))

PIECES = 4
"""The number of events in which the file is stored."""


@pytest.fixture
def fixture(kind, release):
    return written_by(release) / "fleet" / written_on(kind)


@pytest.fixture
async def config(fixture, engine, tmp_path):
    if fixture.name == "sqlite":
        await copy_data(fixture, tmp_path / "data", engine)
    return prepare_fleet_hub(tmp_path / "data", fixture.name) | {"store": {"engine": engine}}


@pytest.fixture
async def hub(config):
    async with a_hub(**config, topics=NO_AGE_LIMIT) as hub:
        yield hub


async def test_devices_have_their_recorded_names(hub):
    async def who():
        return device.node_id

    async with connect(hub.ticket, secret=FLEET_ADMIN, timeout=TIMEOUT) as admin:
        for secret, name, other in ((KIOSK, "kiosk-1", "kiosk-2"), (SPARE, "kiosk-2", "kiosk-1")):
            async with serving(hub.ticket, "any label", secret=secret, who=who) as device:
                assert await admin.call("who", to=name) == device.node_id
                await device.publish(f"sales.{name}", confirm=True)
                with pytest.raises(AccessDenied):
                    await device.publish(f"sales.{other}", confirm=True)


async def test_the_last_use_of_the_invite_goes_to_a_new_device_with_a_free_name(hub, expected):
    with pytest.raises(Refused, match="taken"):
        await enrol(hub, expected["invite"], "kiosk-1")
    with pytest.raises(Refused):
        await enrol(hub, expected["invite"], "kiosk-3", REPLACED)
    with pytest.raises(Refused):
        await enrol(hub, expected["withdrawn"], "kiosk-3")
    await enrol(hub, expected["invite"], "kiosk-3")
    with pytest.raises(Refused):
        await enrol(hub, expected["invite"], "kiosk-4")


async def test_the_stored_file_is_received(hub, expected, tmp_path):
    async with connect(hub.ticket, secret=SPARE, timeout=TIMEOUT) as device:
        received = await device.receive_file(FILE_TOPIC, tmp_path / "firmware", timeout=TIMEOUT)
    assert ((tmp_path / "firmware").read_bytes(), received.author) == (FIRMWARE, expected["sender"])
    assert MetricValues(hub)("file_pieces_total") == PIECES


async def test_the_stored_file_outlives_the_default_age(config, engine, set_clock, tmp_path, monkeypatch):
    monkeypatch.setattr(retention, "CHECK_INTERVAL", 0.01)
    set_clock(400 * DAY)
    if engine != "sqlite":
        with redis.Redis.from_url(engine) as client:
            set_log_clock(client)
    async with a_hub(**config, topics={"retention": {FILE_TOPIC: {"bytes": "1GB"}}}) as hub:
        stored = hub.router.store.topics[FILE_TOPIC]
        await until(lambda: stored.next in (stored.aged, stored.first))
        async with connect(hub.ticket, secret=SPARE, timeout=TIMEOUT) as device:
            await device.receive_file(FILE_TOPIC, tmp_path / "firmware", timeout=TIMEOUT)
    assert (tmp_path / "firmware").read_bytes() == FIRMWARE


async def test_a_half_received_file_resumes_with_only_the_rest(hub, fixture, tmp_path):
    directory = shutil.copytree(fixture / "device", tmp_path / "device")
    async with connect(hub.ticket, secret=KIOSK, timeout=TIMEOUT) as device:
        await device.receive_file(FILE_TOPIC, directory / "firmware", timeout=TIMEOUT)
    assert MetricValues(hub)("file_pieces_total") == PIECES / 2
    assert {path.name: path.read_bytes() for path in directory.iterdir()} == {"firmware": FIRMWARE}


@pytest.mark.parametrize("rate", [None, pytest.param("10MB", marks=pytest.mark.slow)])
async def test_a_half_received_file_resumes_as_events_too(hub, fixture, tmp_path, monkeypatch, rate):
    use_events(monkeypatch)
    directory = shutil.copytree(fixture / "device", tmp_path / "device")
    async with connect(hub.ticket, secret=KIOSK, timeout=TIMEOUT) as device:
        await device.receive_file(FILE_TOPIC, directory / "firmware", timeout=TIMEOUT, limit_rate=rate)
        assert device.stats().bytes_received < len(FIRMWARE)
    assert {path.name: path.read_bytes() for path in directory.iterdir()} == {"firmware": FIRMWARE}


@pytest.mark.slow
async def test_coverage_knows_that_the_offline_devices_have_the_broadcast(hub):
    await until(lambda: MetricValues(hub)("coverage_subscribers", topic="fleet.config", status="received") == 2)
