"""A receiver that has an earlier version of a file gets a patch."""

# ruff: noqa: F811 - fixtures of a rig
import asyncio
from contextlib import AsyncExitStack
from unittest.mock import Mock, patch

import pytest

from broker import _gossip_ext as ext
from broker import connect, keys
from broker.admin import Admin
from broker.hub.exchange import makers
from broker.hub.exchange.patches import Patcher
from broker.hub.files import FileSearch
from broker.runtime.tasks import cancel_and_wait
from broker.spoke.files import fetcher
from broker.spoke.files.patching import Patching
from broker.spoke.files.share import Share
from tests.rig import FAST, TIMEOUT, MetricValues, until
from tests.spoke.files.exchange_rig import (
    CHANGED,
    DATA,
    a_fleet,
    withheld,  # noqa: F401
)
from tests.spoke.files.patches_rig import segmented  # noqa: F401 - a fixture
from tests.spoke.files.rig import STEP, TOPIC, content, pieces, publish


@pytest.fixture
async def fleet(tmp_path):
    async with a_fleet(tmp_path) as fleet:
        yield fleet


class BaseReads:
    """Counts the hub's reads of `DATA`, and holds them back until `release`."""

    def __init__(self, monkeypatch):
        self.count = 0
        self.held = []
        self._is_released = False
        self._read = FileSearch.read_pieces
        monkeypatch.setattr(FileSearch, "read_pieces", lambda *arguments: self._on_read(*arguments))

    def _on_read(self, files, topic, transfer, *rest):
        is_base = transfer.size == len(DATA)
        self.count += is_base
        if is_base and not self._is_released:
            self.held.append((files, topic, transfer, *rest))
        else:
            self._read(files, topic, transfer, *rest)

    def pass_one(self):
        self._read(*self.held.pop())

    def release(self):
        self._is_released = True
        self.pass_one()


@pytest.fixture
async def reads(fleet, segmented, monkeypatch):
    """Start a patch for one device, and stop it in its first turn."""
    await fleet.send(DATA)
    await fleet.send(CHANGED)
    reads = BaseReads(monkeypatch)
    await fleet.add(DATA)
    await until(lambda: reads.held)
    return reads


async def patch_another_topic(fleet):
    path = fleet.directory / "other"
    path.write_bytes(DATA[:5_000])
    for piece in pieces(DATA[:5_000]) + pieces(DATA[:5_001]):
        await fleet.sender.publish("other", piece)
    await fleet.sender.flush()
    await fleet.sender.receive_file("other", path, timeout=TIMEOUT)


async def test_a_patch_is_made_once_and_only_for_those_with_its_base(fleet, monkeypatch):
    monkeypatch.setattr(makers, "ext", counted := Mock(wraps=ext))
    for data in DATA, CHANGED, CHANGED:
        await fleet.send(data)
    for has, count in (DATA, 11), (DATA, 11), (DATA[:-1], 105), (None, 105):
        device = await fleet.add(has)
        await fleet.until_installed(CHANGED)
        await cancel_and_wait(device.task)
        assert (device.pieces("received"), device.done) == (count, len(CHANGED))
    assert [one.args[:2] for one in counted.compress.call_args_list if len(one.args) > 1] == [(CHANGED, DATA)]
    assert (fleet.sent("patch"), list(fleet.directory.glob(".*.parts"))) == (22, [])


async def test_a_receiver_does_not_wait_for_a_patch_that_is_unlikely(fleet):
    await fleet.send(DATA)
    device, new = await fleet.add(DATA), content(2, 20_000) + DATA
    await fleet.send(new, slice(20))
    await until(lambda: device.done == 20_000)
    await fleet.send(new, slice(20, None))
    await fleet.until_installed(new)


@pytest.mark.parametrize("why", ["saves little", "spool lost", "no room", "wrong result", "base changed"])
async def test_on_any_doubt_about_a_patch_the_whole_file_comes(fleet, monkeypatch, why):
    new, apply = DATA[:40_000] + content(2, 65_000) if why == "saves little" else CHANGED, Patching.step
    if why == "spool lost":
        monkeypatch.setattr("broker.hub.exchange.spool.Spool.has", lambda *_: False)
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


@pytest.mark.slow
async def test_a_receiver_that_replaces_the_base_of_a_patch_gets_another_patch(fleet, monkeypatch, caplog):
    """Two sends overlap. The receiver installs the first file while it applies the patch for the second."""
    later = CHANGED + content(3, 5_000)
    answers = []
    patchings = []
    list_files = fetcher.list_files
    step = Patching.step

    async def hold_answer(*arguments):
        files = await list_files(*arguments)
        answers.append(release := asyncio.Event())
        await release.wait()
        return files

    def stall_the_second(patching):
        if patching not in patchings:
            patchings.append(patching)
        is_stalled = patching is not patchings[0] and device.has(DATA)
        return None if is_stalled else step(patching)

    def bases_asked_for():
        return [one.args[2].base for one in joins.call_args_list if one.args[2].base]

    with patch.object(Share, "__init__", autospec=True, side_effect=Share.__init__) as joins:
        async with connect(fleet.hub.ticket, options=FAST) as rival:
            await fleet.send(DATA)
            await fleet.send(CHANGED, slice(-1))
            await publish(rival, pieces(later)[:-1])
            device = await fleet.add(DATA)
            await until(lambda: len(bases_asked_for()) == 2)

            monkeypatch.setattr(fetcher, "list_files", hold_answer)
            monkeypatch.setattr(Patching, "step", stall_the_second)
            await fleet.send(CHANGED, slice(-1, None))
            await until(lambda: answers and patchings)
            await publish(rival, pieces(later)[-1:])
            await until(lambda: len(patchings) == 2)

            answers.pop().set()
            await until(lambda: answers and len(bases_asked_for()) > 2)
            monkeypatch.setattr(fetcher, "list_files", list_files)
            answers.pop().set()
            await fleet.until_installed(later)
    assert "does not give the right file" not in caplog.text
    assert len(bases_asked_for()) == 3, "it does not ask for the file that it has replaced"
    assert fleet.sent() == 0


@pytest.mark.slow
async def test_repeated_sends_do_not_use_up_the_bases(fleet):
    for data in DATA, DATA[:2_000], DATA[:2_000], DATA[:3_000], CHANGED, CHANGED:
        await fleet.send(data)
    await fleet.add(DATA)
    await fleet.until_installed(CHANGED)
    assert fleet.sent() == 0


@pytest.mark.slow
@pytest.mark.parametrize("config", [{}, {"data": None}], ids=["stored", "in memory"])
async def test_a_file_too_large_for_one_frame_gets_a_patch(tmp_path, segmented, monkeypatch, config):
    monkeypatch.setattr(makers, "MAX_PATCHED_BYTES", STEP)
    monkeypatch.setattr("broker.spoke.files.patching.MAX_PATCHED_BYTES", STEP)
    async with a_fleet(tmp_path, **config) as fleet:
        await fleet.send(DATA)
        await fleet.send(CHANGED)
        await fleet.add(DATA)
        await fleet.until_installed(CHANGED)
        assert (fleet.sent(), fleet.sent("patch")) == (0, 11)


@pytest.mark.slow
async def test_a_receiver_stops_fetching_the_whole_file_when_a_patch_is_likely_again(fleet, segmented):
    new = content(2, 20_000) + DATA[20_000:]
    await fleet.send(DATA)
    await fleet.send(new, slice(20))
    device = await fleet.add(DATA)
    await until(lambda: device.done == 20_000)
    with patch.object(Share, "leave", autospec=True, side_effect=Share.leave) as leave:
        await fleet.send(new, slice(20, 45))
        await until(lambda: leave.called)
    await fleet.send(new, slice(45, None))
    await fleet.until_installed(new)
    assert fleet.sent() <= 45


@pytest.mark.slow
async def test_a_long_patch_lets_that_of_another_topic_pass(fleet, reads):
    with patch.object(Patcher, "submit", autospec=True, side_effect=Patcher.submit) as submit:
        other = asyncio.create_task(patch_another_topic(fleet))
        await until(lambda: submit.called)
    reads.pass_one()
    await other
    assert (fleet.sent(), fleet.sent("patch")) == (0, 1)
    reads.release()
    await fleet.until_installed(CHANGED)


@pytest.mark.slow
async def test_a_patch_pauses_while_nobody_wants_it(fleet, reads):
    (device,) = fleet.devices
    await cancel_and_wait(device.task)
    await until(lambda: not MetricValues(fleet.hub)("topic_subscribers"))
    reads.release()
    await patch_another_topic(fleet)
    assert reads.count == 1
    with patch("broker.hub.exchange.patches.choose_maker", return_value=None):  # it must not begin again
        await fleet.start(device)
        await fleet.until_installed(CHANGED)
    assert fleet.sent() == 0


@pytest.mark.slow
async def test_a_purge_ends_a_patch_and_the_next_one_is_made(fleet, reads):
    async with connect(fleet.hub.ticket, secret=keys.load(fleet.directory / "data/admin.key")) as admin:
        await Admin(admin).purge(TOPIC)
    reads.release()
    await patch_another_topic(fleet)
    assert (reads.count, fleet.sent("patch")) == (1, 1)
    assert fleet.devices[0].has(DATA)


@pytest.mark.slow
async def test_a_patch_continues_after_a_restart_of_the_hub(tmp_path, segmented, withheld):
    withheld.add(10)
    async with AsyncExitStack() as stack:
        async with a_fleet(tmp_path) as fleet:
            fleet.stack = stack
            await fleet.send(DATA)
            await fleet.send(CHANGED)
            device = await fleet.add(DATA)
            await until(lambda: device.done == len(CHANGED) * 10 // 11)
        withheld.clear()
        async with a_fleet(tmp_path):
            await fleet.until_installed(CHANGED)
        assert device.pieces("received") == 11


@pytest.mark.slow
async def test_a_receiver_that_stops_while_it_applies_a_patch_downloads_nothing_again(fleet, segmented):
    steps = []
    step = Patching.step

    def stall_near_the_end(patching):
        if len(steps) < 8:
            steps.append(step(patching))

    await fleet.send(DATA)
    await fleet.send(CHANGED)
    with patch.object(Patching, "step", stall_near_the_end):
        device = await fleet.add(DATA)
        await until(lambda: len(steps) == 8)
        await cancel_and_wait(device.task)
    part = min((fleet.directory / ".device-0.parts").iterdir())
    assert len(CHANGED) / 2 < part.stat().st_size < len(CHANGED)
    await fleet.start(device)
    await fleet.until_installed(CHANGED)
    assert device.pieces("received") == 11
