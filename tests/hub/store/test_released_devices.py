"""The current code finds the invites, installed versions and outbox that a release left. See write_fixtures.py."""

# ruff: noqa: F811 - fixtures of a rig
import shutil
from dataclasses import asdict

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
from tests.hub.store.write_fixtures import CENTURY, FILE_TOPIC, FLEET_ADMIN, SALES, TILL, prepare_devices_hub
from tests.rig import TIMEOUT, a_hub, take
from tests.spoke.outboxes.rig import drain, offline

pytestmark = pytest.mark.parametrize("release", released_since("8977bde"))

USES_LEFT = {"in the file": 1, "unused": 1, "partly used": 1, "spent": 0, "withdrawn": 0, "withdrawn later": 0}


@pytest.fixture
def fixture(kind, release):
    return written_by(release) / "devices" / written_on(kind)


@pytest.fixture
async def hub(fixture, engine, tmp_path):
    await copy_data(fixture, tmp_path / "data", engine)
    async with a_hub(**prepare_devices_hub(tmp_path / "data", engine)) as hub:
        yield hub


@pytest.fixture
async def admin(hub):
    async with connect(hub.ticket, secret=FLEET_ADMIN, timeout=TIMEOUT) as admin:
        yield admin


async def test_each_invite_has_exactly_its_remaining_uses(hub, expected):
    for number, (name, uses) in enumerate(USES_LEFT.items()):
        if uses:
            await enrol(hub, expected["invites"][name], f"new-{number}")
        with pytest.raises(Refused):
            await enrol(hub, expected["invites"][name], "surplus")


async def test_receipts_have_the_step_version_and_error_of_each_device(admin, expected):
    first, second = expected["versions"]
    receipts = await admin.receipts(FILE_TOPIC, timeout=0, max_offline=CENTURY)
    assert {one.name: (one.step, asdict(one.installed), one.error) for one in receipts.subscribers} == {
        "updated": ("installed", second, None),
        "stuck": ("failed", first, "RuntimeError: this device's installer is meant to fail"),
        "absent": ("waiting", first, None),
    }


async def test_the_outbox_of_a_killed_device_delivers_each_event_once_and_in_order(
    hub, admin, fixture, expected, tmp_path
):
    path = shutil.copytree(fixture / "till", tmp_path / "till") / "outbox.db"
    new = {"detail": "new", "id": "id-new", "key": "basket", "headers": {}}
    async with offline(path, TILL) as outbox:
        outbox.add(SALES, **new)
    backlog = await drain(hub.ticket, path, TILL)
    assert (backlog.events, backlog.foreign_events) == (0, 1)

    async with admin.subscribe(SALES, since="start", carrier="log") as events:
        sales = await take(events, len(expected["sales"]) + 1)
        assert (await events.settle(TIMEOUT), events.queued) == ("complete", 0)
    found = [{"detail": one.detail, "id": one.id, "key": one.meta["key"], "headers": one.headers} for one in sales]
    assert found == [*expected["sales"], new]
