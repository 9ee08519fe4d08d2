"""Follows the rollout of docs/uses/firmware.md with real processes and a real Prometheus."""

import asyncio
import hashlib
import shutil
import signal
import sys
import time
from functools import partial
from types import SimpleNamespace

import pytest

from tests.cli.processes import Running, cli, eventually, rows
from tests.cli.rig import start  # noqa: F401
from tests.docs.rig import GUIDES, Pipeline
from tests.monitoring.alerts.rig import first_result, start_prometheus
from tests.ports import free_port

pytestmark = [pytest.mark.system, pytest.mark.extended, pytest.mark.timeout(300)]

STAGES = {"lima": "canary", "oslo": "canary", "pune": "stable", "rome": "stable"}
INSTALLER = """#!/bin/sh
test -e broken && touch failed && exit 1
test -e power-cut && rm power-cut && kill -KILL $(cat pid) && exit
if test -e orphan; then
    cp "$1" orphan && mv orphan orphan.bin && kill -KILL $(cat pid)
    while cmp -s "$1" orphan.bin; do sleep 0.1; done
    sleep 2  # time for the next installer to overtake this one
    exec mv orphan.bin running.bin
fi
cp "$1" new.bin && mv new.bin running.bin
"""


def test_receipts_and_prometheus_agree_with_what_is_installed(tmp_path, start, request):  # noqa: F811
    def administer(*args):
        return cli(*args, cwd=tmp_path, BROKER_KEY="hub-data/admin.key")

    def start_hub():
        (hub := start(*GUIDES.command("hub "), "--http", http, "--json", cwd=tmp_path)).row()
        return hub

    def boot(name):
        options = {"cwd": tmp_path / name, "errors": tmp_path / name / "log", "KIOSK": name, "STAGE": STAGES[name]}
        kiosks[name] = Running("updater.py", command=[sys.executable], **options)
        (tmp_path / name / "pid").write_text(str(kiosks[name].process.pid))
        request.addfinalizer(partial(kiosks[name].__exit__, None, None, None))

    def send(stage, version):
        (tmp_path / "release").write_text(version * 30_000)
        assert administer("send", "@hub.ticket", f"firmware.{stage}", "release").returncode == 0

    def installed(name):
        return hashlib.sha256((tmp_path / name / "running.bin").read_bytes()).hexdigest()

    def check(stage, *lacking):
        topic, count = f"firmware.{stage}", 2 - len(lacking)
        named = f'broker_coverage_missing_subscriber_seconds{{topic="{topic}", spoke=~"{"|".join(lacking) or ".+"}"}}'
        received = f'broker_coverage_subscribers{{topic="{topic}", status="received"}}'
        fresh = f"timestamp({received}) > {time.time()}"
        query = f"{received} == {count} and {fresh} {'and' if lacking else 'unless'} on (topic) {named}"
        asyncio.run(first_result(prometheus, query))
        done = administer("receipts", "@hub.ticket", topic, "--wait", 0 if lacking else 30)
        (receipts,) = rows(done.stdout)
        others = [one for one in STAGES if STAGES[one] == stage and installed(one) != receipts["newest"]["sha256"]]
        assert [one["name"] for one in receipts["missing"]] == others == list(lacking)
        assert (receipts["counts"]["received"], done.returncode) == (count, bool(lacking))

    http, kiosks, image = f"127.0.0.1:{free_port()}", {}, Pipeline(tmp_path).image
    (tmp_path / "hub.toml").write_text(GUIDES.hub_config)
    hub = start_hub()
    (image / "fleet.invite").write_text(administer(*GUIDES.command("invite @")).stdout)
    (image / "install.sh").write_text(INSTALLER)
    for name in STAGES:
        shutil.copytree(image, tmp_path / name)
        boot(name)

    with start_prometheus(tmp_path, [SimpleNamespace(http_address=http, node_id="hub")]) as prometheus:
        send("canary", "v1"), send("stable", "v1")
        eventually(lambda: all((tmp_path / name / "running.bin").exists() for name in STAGES))
        check("canary"), check("stable")

        (tmp_path / "oslo/broken").touch(), (tmp_path / "rome/power-cut").touch()
        send("canary", "v2"), send("stable", "v2")
        eventually((tmp_path / "oslo/failed").exists)
        assert kiosks["rome"].end() == -signal.SIGKILL
        check("canary", "oslo"), check("stable", "rome")

        (tmp_path / "oslo/broken").unlink()
        send("canary", "v1")  # the rollback
        boot("rome")
        check("canary"), check("stable")

        (tmp_path / "lima/orphan").touch()  # its installer outlives the updater, until the rollback has arrived
        send("canary", "v2")
        assert kiosks["lima"].process.wait(60) == -signal.SIGKILL
        send("canary", "v1"), boot("lima")
        eventually(lambda: not (tmp_path / "lima/orphan.bin").exists())
        check("canary")

        kiosks["pune"].end(signal.SIGKILL)  # it falls back to its old firmware, and is then switched off
        (tmp_path / "pune/running.bin").write_text("v1"), (tmp_path / "pune/broken").touch()
        boot("pune")
        check("stable", "pune")
        kiosks["pune"].end(signal.SIGKILL), kiosks["lima"].end(signal.SIGKILL)

        assert hub.end(signal.SIGTERM) == 0
        start_hub()
        check("canary"), check("stable", "pune")

    (parts := tmp_path / "rome/.firmware.bin.parts").rmdir(), parts.touch()  # it cannot write the next file
    send("stable", "v3")
    eventually(lambda: "cannot be replaced" in kiosks["rome"].errors)
    assert administer("call", "@hub.ticket", "kiosk.status", "--to", "rome").returncode == 0
