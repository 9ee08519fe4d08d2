"""The current code continues where a release's hub and devices were killed during a rollout. See write_fixtures.py."""

# ruff: noqa: F811 - fixtures of a rig
import shutil

import pytest

from broker import connect
from broker.errors import Refused
from tests.hub.store.released_stores_rig import (
    copy_data,
    engine,  # noqa: F401
    expected,  # noqa: F401
    kind,  # noqa: F401
    released_since,
    written_by,
    written_on,
)
from tests.hub.store.rig import enrol
from tests.hub.store.write_fixtures import (
    BANNED,
    CENTURY,
    FAILED,
    FETCHING,
    FILE_TOPIC,
    FLEET_ADMIN,
    HOLES,
    INSTALLED,
    NEW_IMAGE,
    PATCHING,
    prepare_crash_hub,
)
from tests.rig import TIMEOUT, MetricValues, a_hub, a_peer, details, take
from tests.spoke.files.rig import use_events

pytestmark = pytest.mark.parametrize("release", released_since("b7ca666"))

DEVICES = {"installed": INSTALLED, "failed": FAILED, "fetching": FETCHING, "patching": PATCHING}


@pytest.fixture
def fixture(kind, release):
    return written_by(release) / "crash" / written_on(kind)


@pytest.fixture
async def hub(fixture, engine, tmp_path):
    await copy_data(fixture, tmp_path / "data", engine)
    async with a_hub(**prepare_crash_hub(tmp_path / "data", engine)) as hub:
        yield hub


@pytest.fixture
async def admin(hub):
    async with connect(hub.ticket, secret=FLEET_ADMIN, timeout=TIMEOUT) as admin:
        yield admin


async def test_enrolments_the_ban_and_the_invites_last_use_are_there(hub, expected):
    for name, secret in DEVICES.items():
        async with connect(hub.ticket, secret=secret, timeout=TIMEOUT) as device:
            await device.publish(f"sales.{name}", confirm=True)
    with pytest.raises(Refused, match="banned"):
        await enrol(hub, expected["invite"], "banned", BANNED)
    await enrol(hub, expected["invite"], "last")
    with pytest.raises(Refused):
        await enrol(hub, expected["invite"], "surplus")


async def test_the_hub_knows_how_far_each_forgotten_run_came(hub):
    async with a_peer(hub.ticket, secret=FLEET_ADMIN) as peer:
        for run in range(11):
            epoch = f"{run:016x}"
            peer.send("topic.head", {"topic": "t", "epoch": epoch, "seq": 1, "first": 1, "acked": 0})
            ack = await peer.receive("topic.ack", epoch=epoch)
            assert ack["seq"] == (1 if run < 10 else 0)


async def test_only_a_resume_from_before_the_forgotten_runs_lacks_events(admin, expected):
    for name, verdicts in {"before all": ("lost", "unknown"), "before the retained": ("complete", "repaired")}.items():
        async with admin.subscribe("t", since=expected["positions"][name]) as events:
            assert (await events.settle(TIMEOUT)).startswith(verdicts)
            assert details(await take(events, events.queued)) == [7, 8, 9]


async def test_file_receipts_show_which_device_has_installed(admin):
    receipts = await admin.receipts(FILE_TOPIC, timeout=0, max_offline=CENTURY)
    assert {one.name for one in receipts.received} == {"installed"}
    assert {one.name for one in receipts.missing} == {"failed", "fetching", "patching"}


@pytest.mark.parametrize(("name", "pieces"), [("fetching", "file"), ("patching", "patch")])
async def test_an_exchange_continues_with_only_the_missing_pieces(hub, fixture, tmp_path, name, pieces):
    devices = shutil.copytree(fixture / "devices", tmp_path / "devices")
    async with connect(hub.ticket, secret=DEVICES[name], timeout=TIMEOUT) as device:
        await device.receive_file(FILE_TOPIC, devices / name, timeout=TIMEOUT)
    assert (devices / name).read_bytes() == NEW_IMAGE
    assert not (devices / f".{name}.parts").exists()
    metrics = MetricValues(hub)
    assert metrics("file_pieces_total") == metrics("file_pieces_total", kind=pieces) == len(HOLES)


@pytest.mark.parametrize("name", ["fetching", "patching"])
async def test_events_finish_an_exchange_and_leave_none_of_its_files(hub, fixture, tmp_path, monkeypatch, caplog, name):
    use_events(monkeypatch)
    devices = shutil.copytree(fixture / "devices", tmp_path / "devices")
    async with connect(hub.ticket, secret=DEVICES[name], timeout=TIMEOUT) as device:
        await device.receive_file(FILE_TOPIC, devices / name, timeout=TIMEOUT)
    assert (devices / name).read_bytes() == NEW_IMAGE
    assert not (devices / f".{name}.parts").exists()
    assert "fetched again" not in caplog.text
