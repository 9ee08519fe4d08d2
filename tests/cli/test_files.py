"""``broker send`` and ``broker receive``."""

import os
import signal

import pytest

from tests.cli.processes import TIMEOUT, cli, environment, rows
from tests.cli.test_demo import on_terminal

pytestmark = pytest.mark.slow


def test_files_reach_a_follower_and_the_status_says_who_lacks_one(hub, start, tmp_path):
    source, copy = tmp_path / "source", tmp_path / "copy"
    follower = start("receive", hub.ticket, "model", copy, "--follow", "--spoke-name", "lima")
    for _ in range(2):
        source.write_bytes(os.urandom(100_000))
        done = cli("send", hub.ticket, "model", source, "--receipts", TIMEOUT)
        sent, receipts = rows(done.stdout)
        assert (done.returncode, receipts["counts"]) == (0, {"received": 1})
        assert copy.read_bytes() == source.read_bytes()
        assert follower.row()["sha256"] == sent["sha256"]
    assert follower.end(signal.SIGTERM) == 0

    source.write_bytes(os.urandom(100_000))
    status, shown = on_terminal("send", hub.ticket, "model", source, "--receipts", 0, env=environment())
    assert status == 1
    assert all(text in shown for text in ("100%", "received by 0 of 1 subscribers", "lima"))
    status, shown = on_terminal("receive", hub.ticket, "model", copy, env=environment())
    assert (status, copy.read_bytes()) == (0, source.read_bytes())
    assert all(text in shown for text in ("100%", "now has the newest file"))

    assert cli("receive", hub.ticket, "other", copy, "--timeout", 0.1).returncode == 3
    assert cli("receive", hub.ticket, "model", copy, "--timeout", 1, "--follow").returncode == 2
    assert cli("receive", hub.ticket, "model", tmp_path / "none" / "copy").returncode == 1
    assert cli("send", hub.ticket, "model", tmp_path / "none").returncode == 2
