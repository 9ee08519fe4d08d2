"""A receiver that has an earlier version of a file gets a patch."""

from unittest.mock import Mock

import pytest

from broker import _gossip_ext as ext
from broker.hub.exchange import patches
from broker.runtime.tasks import cancel_and_wait
from broker.spoke.files.patching import Patching
from tests.rig import until
from tests.spoke.test_exchange import CHANGED, DATA, a_fleet
from tests.spoke.test_files import STEP, content


@pytest.fixture
async def fleet(tmp_path):
    async with a_fleet(tmp_path) as fleet:
        yield fleet


async def test_a_patch_is_made_once_and_only_for_those_with_its_base(fleet, monkeypatch):
    monkeypatch.setattr(patches, "ext", counted := Mock(wraps=ext))
    for data in DATA, CHANGED, CHANGED:
        await fleet.send(data)
    for has, count in (DATA, 11), (DATA, 11), (DATA[:-1], 105), (None, 105):
        device = await fleet.add(has)
        await fleet.until_installed(CHANGED)
        await cancel_and_wait(device.task)
        assert (device.pieces("received"), device.done) == (count, len(CHANGED))
    assert [one.args for one in counted.compress.call_args_list if len(one.args) == 2] == [(CHANGED, DATA)]
    assert (fleet.sent("patch"), list(fleet.directory.glob(".*.parts"))) == (22, [])


async def test_a_receiver_does_not_wait_for_a_patch_that_is_unlikely(fleet):
    await fleet.send(DATA)
    device, new = await fleet.add(DATA), content(2, 20_000) + DATA
    await fleet.send(new, slice(20))
    await until(lambda: device.done == 20_000)
    await fleet.send(new, slice(20, None))
    await fleet.until_installed(new)


@pytest.mark.parametrize("why", ["saves little", "too large", "no room", "wrong result", "base changed"])
async def test_on_any_doubt_about_a_patch_the_whole_file_comes(fleet, monkeypatch, why):
    new, apply = DATA[:40_000] + content(2, 65_000) if why == "saves little" else CHANGED, Patching.step
    if limit := {"too large": "MAX_PATCHED_BYTES"}.get(why):
        monkeypatch.setattr(patches, limit, STEP)
    if why == "no room":
        monkeypatch.setattr("broker.hub.exchange.spool.Spool.append", lambda *_: False)
    if why == "wrong result":
        monkeypatch.setattr("broker.spoke.files.patching.ext", Mock(decompress=lambda *_: new[::-1]))
    if why == "base changed":
        monkeypatch.setattr(Patching, "step", lambda *args: device.path.write_bytes(DATA[::-1]) and apply(*args))
    await fleet.send(DATA)
    await fleet.send(new)
    device = await fleet.add(DATA)
    await fleet.until_installed(new)
    assert (fleet.sent(), bool(fleet.sent("patch"))) == (105, why in ("wrong result", "base changed"))
