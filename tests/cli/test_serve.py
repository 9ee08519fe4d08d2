"""``broker serve`` with an application: its lifespan, its log, its shutdown, and ``BROKER_TICKET``."""

from __future__ import annotations

import signal

import pytest

from broker.cli.app import main
from broker.cli.serve import load_app
from broker.errors import UsageError
from tests.cli.processes import broker, cli, eventually, rows

APP = """
import asyncio, contextlib, logging
from broker import Spoke

log = logging.getLogger("shop")

@contextlib.asynccontextmanager
async def lifespan(app):
    START_UP
    log.info("pool opened")
    yield
    log.info("pool closed")

app = Spoke("shop", lifespan=lifespan)

@app.on("orders")
async def order(event):
    log.info("order begun")
    while app.ready:
        await asyncio.sleep(0.005)
    await app.publish("receipts", 1)
    log.info("order done")

AT_IMPORT
"""
BASIC_CONFIG = 'logging.basicConfig(level=logging.INFO, format="own %(message)s")'


def write_app(folder, *, start_up="pass", at_import=""):
    (folder / "shop.py").write_text(APP.replace("START_UP", start_up).replace("AT_IMPORT", at_import))


@pytest.mark.slow
def test_sighup_drains_and_the_log_is_the_application_s(start, hub, tmp_path):
    write_app(tmp_path, at_import=BASIC_CONFIG)
    spoke = start("serve", "shop:app", cwd=tmp_path, BROKER_TICKET=hub.ticket)
    eventually(lambda: "connected to hub" in spoke.errors)
    assert cli("pub", "--connect-timeout", "30", "orders", "1", BROKER_TICKET=hub.ticket).returncode == 0
    eventually(lambda: "order begun" in spoke.errors)
    assert spoke.end(signal.SIGHUP) == 129
    lines = [line for line in spoke.errors.splitlines() if "connected to hub" not in line]
    assert lines == [
        "own pool opened",
        "own order begun",
        "own order done",
        "drained; nothing was dropped",
        "own pool closed",
    ]


@pytest.mark.slow
@pytest.mark.parametrize(("start_up", "flags"), [(BASIC_CONFIG, ()), ("pass", ("--log-level", "info"))])
def test_a_listening_spoke_has_a_lifespan_and_either_setting_shows_its_log(start, tmp_path, start_up, flags):
    write_app(tmp_path, start_up=start_up)
    spoke = start("serve", "--listen", "shop:app", "--json", "--log-format", "json", *flags, cwd=tmp_path)
    assert spoke.row()["event"] == "listening"
    assert spoke.end(signal.SIGTERM) == 0
    assert spoke.errors.count("pool opened") == spoke.errors.count("pool closed") == 1
    assert rows(spoke.errors.splitlines()[-1])[0]["message"] == "pool closed"


@pytest.mark.slow
def test_giving_up_on_published_events_is_a_failure(start, tmp_path):
    write_app(tmp_path, start_up='await app.publish("receipts", 1)')
    spoke = start("serve", "@missing.ticket", "shop:app", "--drain-timeout", "0", cwd=tmp_path)
    eventually(lambda: "waiting for a ticket" in spoke.errors)
    assert spoke.end(signal.SIGTERM) == 1
    assert "dropped: 1 published event that the hub has not acknowledged" in spoke.errors
    assert "nothing was dropped" not in spoke.errors
    assert "pool opened" not in spoke.errors, "nothing asked for the application's INFO log"


@pytest.mark.slow
def test_a_failing_lifespan_shows_its_traceback(tmp_path):
    write_app(tmp_path, start_up='raise OSError("no database")')
    ended = broker("serve", "@missing.ticket", "shop:app", cwd=tmp_path)
    assert ended.returncode == 1
    assert 'shop.py", line 9, in lifespan' in ended.stderr
    assert "bug in broker" not in ended.stderr


@pytest.mark.parametrize("line", ['os.environ["SHOP_UNSET"]', 'json.loads("{")', "def ("])
def test_an_import_error_names_the_application_s_line(tmp_path, monkeypatch, line):
    (tmp_path / "shop_settings.py").write_text(f"import json, os\n{line}\n")
    (tmp_path / "failing_shop.py").write_text("import shop_settings\n")
    monkeypatch.syspath_prepend(tmp_path)
    with pytest.raises(UsageError, match=r"shop_settings\.py:2$"):
        load_app("failing_shop:app")


@pytest.mark.parametrize(
    ("args", "used"),
    [
        (["ls"], "default.ticket"),
        (["ls", "groups"], "default.ticket"),
        (["call", "--timeout", "3", "hub1.status", "@detail.json"], "default.ticket"),
        (["ban", "a" * 64], "default.ticket"),
        (["ls", "@other.ticket"], "other.ticket"),
        (["sub", "--count", "1", "@other.ticket", "orders"], "other.ticket"),
        (["sub", "other.ticket", "orders"], "other.ticket is a file"),
        (["sub", "abc@example.org:4433", "orders"], "NodeId"),
    ],
)
def test_a_command_uses_the_variable_unless_it_is_given_a_hub(args, used, tmp_path, monkeypatch, capfd):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("BROKER_TICKET", "@default.ticket")
    monkeypatch.setattr("logging.root.handlers", [])
    (tmp_path / "detail.json").write_text("{}")
    for name in ("default.ticket", "other.ticket"):
        (tmp_path / name).write_bytes(b"\xff")  # not text, so that the error names the file
    assert main(args) != 0
    assert used in capfd.readouterr().err
