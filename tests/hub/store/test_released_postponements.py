"""The current code continues a rollout whose installers had postponed it under a release. See write_fixtures.py."""

# ruff: noqa: F811 - fixtures of a rig
import asyncio
import shutil
from dataclasses import asdict

import pytest

from broker import connect
from broker.runtime.tasks import in_background
from tests.hub.store.released_stores_rig import (
    copy_data,
    engine,  # noqa: F401
    expected,  # noqa: F401
    kind,  # noqa: F401
    released_since,
    written_by,
    written_on,
)
from tests.hub.store.write_fixtures import (
    CENTURY,
    FILE_TOPIC,
    FLEET_ADMIN,
    POSTPONING,
    WHY_POSTPONED,
    prepare_devices_hub,
    wait_for_steps,
)
from tests.rig import TIMEOUT, MetricValues, a_hub

pytestmark = pytest.mark.parametrize("release", released_since("35998544"))


@pytest.fixture
def fixture(kind, release):
    return written_by(release) / "postponed" / written_on(kind)


@pytest.fixture
async def hub(fixture, engine, tmp_path):
    await copy_data(fixture, tmp_path / "data", engine)
    async with a_hub(**prepare_devices_hub(tmp_path / "data", engine)) as hub:
        yield hub


@pytest.fixture
async def admin(hub):
    async with connect(hub.ticket, secret=FLEET_ADMIN, timeout=TIMEOUT) as admin:
        yield admin


async def test_receipts_have_the_reason_and_the_version_that_still_runs(admin, expected):
    receipts = await admin.receipts(FILE_TOPIC, timeout=0, max_offline=CENTURY)
    assert receipts.newest.label == "2.0"
    assert [(one.step, one.error, one.downloaded) for one in receipts.missing] == [("postponed", WHY_POSTPONED, 1)] * 2
    versions = {one.name: one.installed and asdict(one.installed) for one in receipts.subscribers}
    assert versions == {"known": expected["installed"], "new": None}


@pytest.mark.parametrize(("name", "other"), [("known", "new"), ("new", "known")])
@pytest.mark.usefixtures("no_wait_for_witnesses")
async def test_a_device_installs_the_postponed_file_without_a_download(hub, admin, fixture, tmp_path, name, other):
    path, installed = shutil.copytree(fixture / "devices", tmp_path / "devices") / name, []

    async def install(file):
        installed.append((file.changed, path.read_text()))

    async with (
        asyncio.timeout(TIMEOUT),
        connect(hub.ticket, secret=POSTPONING[name]) as device,
        in_background(device.follow_file(FILE_TOPIC, path, install, may_postpone=True)),
    ):
        receipts = await wait_for_steps(admin, {name: "installed", other: "postponed"})
    assert installed == [(False, "2.0")]
    assert [(one.name, one.installed.label, one.error) for one in receipts.received] == [(name, "2.0", None)]
    assert MetricValues(hub)("file_pieces_total") == 0
