"""The hub's confirmation that every installer waits for: how old it may be, and what happens without one."""

import asyncio
import logging
import sys
from dataclasses import replace
from types import SimpleNamespace

import pytest

from broker import connect
from broker.admin import Admin
from broker.errors import CallTimeout, FileError
from broker.runtime.tasks import in_background
from broker.spoke.files import answer_age, fetcher
from broker.spoke.files.receiving import receiving
from tests.rig import TIMEOUT, until
from tests.spoke.files.rig import (
    KEY,
    TOPIC,
    a_rig,
    administered,
    content,
    pieces,
    publish,
    reaches,
    restored,
    status,
)

DATA = content(0, 5_000)


def accepted(*ages, slept=0, unused=None):
    """Return which of some answers in a row count. The one at the index ``unused`` is not for the installer."""
    now = SimpleNamespace(monotonic=0, date=1e9)
    timer = answer_age.AnswerAge(SimpleNamespace(monotonic=lambda: now.monotonic, time=lambda: now.date))
    found = []
    for index, age in enumerate(ages):
        timer.on_asking()
        now.monotonic += age
        now.date += age + slept
        if index != unused and timer.accept():
            found.append(index)
    return found


@pytest.mark.parametrize(
    ("ages", "indexes"),
    [
        pytest.param([0, 5], [0, 1], id="prompt"),
        pytest.param([20, 1], [1], id="an outage"),
        pytest.param([20, 20, 1], [2], id="two outages"),
        pytest.param([6, 6, 6, 6, 6, 6], [2, 5], id="slow"),
        pytest.param([6, 6, 20, 6], [3], id="slow, with an outage"),
        pytest.param([6, 25, 25, 6], [3], id="slow, with two outages"),
        pytest.param([6, 40, 12, 70, 15], [4], id="varying"),
        pytest.param([6, 30, 30, 30], [3], id="slower"),
        pytest.param([130] * 5, [], id="too slow"),
    ],
)
def test_a_late_answer_counts_only_on_a_line_that_is_as_slow(ages, indexes):
    assert accepted(*ages) == indexes


def test_earlier_slowness_does_not_excuse_an_outage():
    assert accepted(20, 20, 1, 20, unused=2) == []


def test_no_answer_counts_that_a_device_has_slept_over():
    assert accepted(1, 1, 1, 1, slept=10) == []


async def test_an_installer_runs_on_a_line_whose_answers_are_all_late(tmp_path, monkeypatch):
    async def list_files(*arguments, real=fetcher.list_files, **query):
        answer = await real(*arguments, **query)
        await asyncio.sleep(0.01)
        return answer

    monkeypatch.setattr(answer_age, "PROMPT_AGE", 0)
    monkeypatch.setattr(fetcher, "list_files", list_files)
    async with a_rig(tmp_path) as rig, in_background(rig.device.follow_file(TOPIC, rig.path, lambda _: None)):
        await rig.send(DATA)
        await reaches(rig.sender, "installed", "device")


async def receive_once(rig, runs, timeout=TIMEOUT):
    """Do what ``broker receive --exec`` does without ``--follow``."""
    async with receiving(rig.device._runtime, TOPIC, rig.path, runs.append) as receiver:  # noqa: SLF001
        return await receiver.receive(until_changed=False, timeout=timeout, progress=None)


async def test_a_single_run_waits_for_a_send_and_says_so(tmp_path, caplog):
    caplog.set_level(logging.INFO, "broker.spoke")
    runs, (*most, last) = [], pieces(content(1, 5_000))
    async with a_rig(tmp_path) as rig:
        rig.path.write_bytes(DATA)
        await rig.send(DATA)
        await publish(rig.other, most)
        message, timeout = "", 0.05
        while "because another file is being sent" not in message:  # the timeout can pass before the hub answers
            assert timeout < TIMEOUT
            with pytest.raises(CallTimeout) as error:
                await receive_once(rig, runs, timeout)
            message, timeout = str(error.value), 2 * timeout
        caplog.clear()
        async with in_background(receive_once(rig, runs)) as run:
            await until(lambda: "because another file is being sent" in caplog.text)
            await publish(rig.other, [last])
            await run
        assert [one.sha256 for one in runs] == [last["sha256"]]


async def test_a_single_run_fails_if_the_hub_has_deleted_the_start_of_its_file(tmp_path, monkeypatch):
    async def list_files(*arguments, real=fetcher.list_files, **query):
        answer = await real(*arguments, **query)
        return replace(answer, transfers=(replace(answer.newest, oldest=answer.newest.first + 1),))

    runs = []
    monkeypatch.setattr(fetcher, "list_files", list_files)
    async with a_rig(tmp_path) as rig:
        rig.path.write_bytes(DATA)
        await rig.send(DATA)
        with pytest.raises(FileError, match=r"so the installer of .* does not run; send the file again"):
            await receive_once(rig, runs)
        assert not runs
        assert await status(rig.sender, "device") != "received"


async def test_a_file_that_was_purged_during_the_reboot_is_not_confirmed(tmp_path, caplog):
    runs = []
    async with administered(tmp_path, data=tmp_path / "data") as rig:
        await rig.send(DATA)
        async with (
            connect(rig.hub.ticket, name="lima", secret=KEY) as spoke,
            in_background(spoke.follow_file(TOPIC, rig.path, lambda _: sys.exit(75))),
        ):
            await reaches(rig.admin, "rebooting")
        await Admin(rig.admin).purge(TOPIC)
        async with (
            connect(rig.hub.ticket, name="lima", secret=KEY) as spoke,
            in_background(spoke.follow_file(TOPIC, rig.path, runs.append)),
        ):
            await until(lambda: "does not run; send the file again" in caplog.text)
            assert (runs, await status(rig.sender)) == ([], "behind")


async def test_a_follower_says_that_its_installer_waits_for_a_first_file(tmp_path, caplog):
    caplog.set_level(logging.INFO, "broker.spoke")
    async with a_rig(tmp_path) as rig, in_background(rig.device.follow_file(TOPIC, rig.path, print)):
        await until(lambda: "has no file yet" in caplog.text)


async def test_a_restored_file_is_not_fetched_for_an_empty_path(tmp_path):
    runs = []
    async with a_rig(tmp_path, data=await restored(tmp_path)) as rig:
        rig.path.unlink()
        async with in_background(receive_once(rig, runs)) as receiving_once:
            await reaches(rig.sender, "kept", "device")
            assert (runs, rig.path.exists()) == ([], False)
            await rig.send(DATA)
            await receiving_once
        assert (len(runs), rig.path.read_bytes()) == (1, DATA)
