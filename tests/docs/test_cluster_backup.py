"""Follows docs/operate/cluster-backup.md, with the clients of backup_clients.py between its steps."""

import json

import pytest

from tests.cli.processes import ROOT
from tests.docs.backup_clients import CARRIERS
from tests.docs.runner import run

pytestmark = [pytest.mark.system, pytest.mark.extended, pytest.mark.timeout(300)]

CLIENTS = f"""
python {ROOT}/tests/docs/backup_clients.py &
CLIENTS=$!
ask() {{
    touch $1.asked
    while test -e $1.asked; do kill -0 $CLIENTS || return; sleep 0.1; done
}}
"""
COMMANDS_BEFORE = {
    "## Back up\n": CLIENTS + "ask before_backup",
    "## Restore\n": "ask after_backup",
    "6. Accept the loss": "ask restored",
    "## Change to another Redis server\n": "ask accepted",
    "Give every hub the new URL": "ask changed; wait $CLIENTS",
}


@pytest.mark.parametrize("has_directories", [False, True])
def test_a_restore_is_reported_to_every_reader_and_a_change_of_server_loses_nothing(tmp_path, has_directories):
    page = (ROOT / "docs/operate/cluster-backup.md").read_text()
    for text, commands in COMMANDS_BEFORE.items():
        before, after = page.split(text)
        page = f"{before}```bash\n{commands}\n```\n{text}{after}"
    if has_directories:
        page = page.replace("broker hub ", "broker hub --data $name ")
    run("cluster-backup.md", page, tmp_path)
    steps = "restored", "accepted", "changed"
    restored, accepted, changed = (json.loads((tmp_path / f"{step}.json").read_text()) for step in steps)

    newer = list(range(100, 150))
    stored = [0, 1, 2, *newer]
    for carrier in CARRIERS:
        for reader in ("running early", "running late", "since early", "since late"):
            numbers, verdict = restored[f"{reader} {carrier}"]
            assert (numbers[-len(newer) :], verdict) == (newer, "unknown")
            assert accepted[f"{reader} {carrier}"][1] == "unknown"
        assert restored[f"since start {carrier}"] == [stored, "unknown"]
        assert accepted[f"since start {carrier}"] == [stored, "complete"]
        assert changed[f"since start {carrier}"] == [[*stored, 150, 151], "complete"]
        for reader in ("running new", "since new"):
            name = f"{reader} {carrier}"
            numbers, verdict = changed[name]
            assert numbers == [150, 151]
            assert verdict.startswith(("complete", "repaired")), f"{name}: {changed['why'][name]}"
    assert (restored["group"], restored["partial"]) == ("unknown", "restored")
    assert accepted["group"] == changed["group"] == "complete"
    assert restored["admitted"] == changed["admitted"] == (["newer"] if has_directories else ["banned"])
