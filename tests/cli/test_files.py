"""``broker send`` and ``broker receive``."""

import json
import os
import shutil
import signal

import pytest

from broker.cli import execute
from tests.cli.processes import TIMEOUT, broker, cli, environment, eventually, rows
from tests.cli.rig import on_terminal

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


def test_exec_decides_the_receipt_and_the_status(hub, tmp_path):
    def receive(script, *flags):
        args = "receive", hub.ticket, "model", "$(copy)", "--key", "key", "--exec", f"sh -c '{script}'", *flags
        return cli(*args, cwd=tmp_path).returncode, rows(cli("receipts", hub.ticket, "model").stdout)[0]["counts"]

    cli("key", "new", tmp_path / "key")
    (sent,) = rows(cli("send", hub.ticket, "model", __file__).stdout)
    assert receive('cat > input; mv "$BROKER_FILE" $BROKER_FILE_SHA256') == (0, {"received": 1})
    assert (tmp_path / sent["sha256"]).stat().st_size == sent["size"]
    assert json.loads((tmp_path / "input").read_text()) | {"event": "sent"} == sent | {"changed": True}
    shutil.copy(__file__, tmp_path / "$(copy)")
    assert receive("sleep 60", "--timeout", "3") == (3, {"offline": 1})
    assert receive("true") == (0, {"received": 1})
    assert receive("false") == (1, {"offline": 1})
    for path in ("-", "models/"):
        done = cli("receive", hub.ticket, "model", path, cwd=tmp_path)
        assert (done.returncode, "this writes a file named" in done.stderr) == (0, True)


def test_a_follower_keeps_trying_until_the_hub_admits_it(start, tmp_path):
    admin = "--key", tmp_path / "data/admin.key"
    ticket = start("hub", "--open", "--data", tmp_path / "data", "--http", "off", "--json").row()["ticket"]
    cli("key", "new", key := tmp_path / "key")
    assert cli("ban", ticket, node_id := cli("key", "show", key).stdout.strip(), *admin).returncode == 0
    follower = start("receive", ticket, "model", tmp_path / "copy", "--follow", "--key", key)
    eventually(lambda: "still trying" in follower.errors or follower.process.poll())
    assert cli("unban", ticket, node_id, *admin).returncode == 0
    assert cli("send", ticket, "model", __file__, *admin).returncode == 0
    assert follower.row()["changed"]


def test_a_rate_limit_holds_a_download_back_and_a_bad_one_is_refused(hub, tmp_path):
    (source := tmp_path / "source").write_bytes(os.urandom(300_000))
    assert cli("send", hub.ticket, "limited", source).returncode == 0
    receive = "receive", hub.ticket, "limited", tmp_path / "copy", "--limit-rate"
    assert cli(*receive, "10kB", "--timeout", 1.5).returncode == 3
    refused = cli(*receive, "fast")
    assert refused.returncode == 2
    assert "--limit-rate must be" in refused.stderr


def test_an_installer_with_a_daemon_ends_and_its_last_line_is_shown_as_text(start, tmp_path):
    ticket = start("hub", "--open", "--data", tmp_path / "data", "--http", "off", "--json").row()["ticket"]
    (tmp_path / "install.sh").write_text(
        "setsid sleep 100 > /dev/null 2>&1 & echo $! > daemon\n"
        r"echo flashing; printf 'checking\n[red]bad\033[2J\n\n' >&2; exit 7"
    )
    cli("send", ticket, "model", __file__, "--label", "[b]2.4")
    try:
        done = broker("receive", ticket, "model", "copy", "--exec", "sh install.sh", cwd=tmp_path)
    finally:
        os.kill(int((tmp_path / "daemon").read_text()), signal.SIGKILL)
    assert (done.returncode, "flashing" in done.stdout, "checking" in done.stderr) == (1, True, True), done
    status, shown = on_terminal("receipts", ticket, "model", "--key", tmp_path / "data/admin.key", env=environment())
    assert status == 1
    assert all(text in shown for text in ("[b]2.4", "failed", r"sh ended with status 7: [red]bad\x1b[2J")), shown


async def test_an_installer_has_not_ended_before_its_background_job(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    script = "(while kill -0 $$; do sleep 0.05; done; sleep 0.2; touch finished) &"
    await execute.Command("model", ("sh", "-c", script)).install({}, {})
    assert (tmp_path / "finished").exists()


def test_a_command_postpones_until_its_window_and_a_failure_ends_the_wait(hub, start, tmp_path):
    def receive(script, *flags):
        return "receive", hub.ticket, "model", "copy", "--key", "key", "--spoke-name", "lima", "--exec", script, *flags

    script = "sh -c 'test -e night || { echo looking >&2; echo not before 2:00 >&2; exit 9; }'"
    postponing = receive(script, "--postpone-status", 9)
    cli("key", "new", tmp_path / "key")
    cli("send", hub.ticket, "model", __file__)
    done = cli(*postponing, "--timeout", 2, cwd=tmp_path)
    assert (done.returncode, "has postponed it: not before 2:00" in " ".join(done.stderr.split())) == (3, True)
    status, shown = on_terminal("receipts", hub.ticket, "model", env=environment())
    assert (status, "only administrators see why a device has postponed" in shown) == (1, True)

    waiting = start(*postponing, "--postpone-after", 0, cwd=tmp_path)
    eventually(lambda: "2:00" in waiting.errors)
    (tmp_path / "night").touch()
    assert waiting.end() == 0

    (tmp_path / "night").unlink()
    assert cli(*receive(script), cwd=tmp_path).returncode == 1  # without the option, that status is a failure
    status, shown = on_terminal("receipts", hub.ticket, "model", "--wait", 1_000, "--fail-fast", env=environment())
    assert (status, "ended at the failure of lima" in shown) == (1, True)
    sending = start("send", hub.ticket, "model", __file__, "--receipts", 1_000, "--fail-fast")
    sending.row()
    cli(*receive("false"), cwd=tmp_path)
    assert [(one["name"], one["step"]) for one in sending.row()["missing"]] == [("lima", "failed")]
    assert sending.end() == 1


@pytest.mark.parametrize(
    ("line", "error"),
    [
        ("receive T model copy --postpone-status 9", "needs a command"),
        ("receive T model copy --exec true --postpone-status 0", "from 1 to 255"),
        ("receive T model copy --exec true --postpone-status 75", "announces a reboot"),
        ("receive T model copy --exec true --postpone-after 5", "needs --postpone-status"),
        ("receive T model copy --exec true --postpone-status 9 --postpone-after 8d", "from 0 to a week"),
        ("send T model FILE --fail-fast", "needs --receipts"),
        ("receipts T model --fail-fast", "needs --wait"),
    ],
)
def test_options_that_cannot_work_are_refused(line, error):
    done = cli(*(__file__ if word == "FILE" else word for word in line.split()))
    assert (done.returncode, error in done.stderr) == (2, True), done.stderr
