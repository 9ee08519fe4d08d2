"""Follows docs/operate/leaked-keys.md at closed hubs with running devices. The thief has a copy of a data directory."""

import json
import re
import secrets
import shutil

import pytest

from tests.cli.processes import ROOT, rows
from tests.docs.page_rig import Page, stop
from tests.faults.gossip_rig import START_TIMEOUT, until

pytestmark = [pytest.mark.system, pytest.mark.extended, pytest.mark.timeout(300)]

PAGE = "docs/operate/leaked-keys.md"
ADMIN = "--key hub-data/admin.key"
REFUSED = 3
REPLACE_ALL = "mv new-hub.key"


class Fleet(Page):
    """The page's hub, with ``hub-data`` and ``hub.ticket``, and further ones whose files are named likewise."""

    def start_hub(self, name="hub", options="", variables="", *, has_data=True):
        data = f"--data {name}-data" if has_data else ""
        http = "" if "--http" in options else "--http 127.0.0.1:0"
        hub = self.start(f"{variables} broker hub {data} --ticket-file {name}.ticket --json {http} {options}")
        until(lambda: hub.lines() or not hub.running, START_TIMEOUT, lambda: hub.errors)
        assert hub.running, hub.errors
        if name == "hub":
            shown = json.loads(self.run("broker ticket show @hub.ticket --json"))
            self.replacements["hub.example.org:4433"] = shown["addrs"][0]
        return hub

    def enrol(self, name, readers="", invite=f"broker invite @hub.ticket {ADMIN}"):
        self.run(f"{invite} --scopes full --uses 2 > {name}.ticket")
        return self.start_device(name, readers)

    def start_device(self, name, readers=""):
        device = self.start(f"python {ROOT}/tests/docs/key_device.py {name} {readers}")
        until(device.lines, START_TIMEOUT, lambda: device.errors)
        return device

    def wait_for_spoke(self, name, hub="hub"):
        def names():
            listed = self.run(f"broker ls @{hub}.ticket spokes --json --key {hub}-data/admin.key")
            return [row["name"] for row in rows(listed)]

        until(lambda: name in names(), START_TIMEOUT, names)

    def check_events(self, name, device):
        """Wait until each reader has all that the device has added, once and in order. Return their verdicts."""
        added = device.lines()
        self.wait_for_spoke(name)

        def status():
            return json.loads(self.run(f"broker call @hub.ticket status --to {name} --json {ADMIN}"))

        def has_all():
            last.update(status())
            has_events = all(len(last["received"][kind]) >= added for kind in last["verdicts"])
            return last["verdicts"] and has_events and "pending" not in last["verdicts"].values()

        last = {}
        until(has_all, START_TIMEOUT, lambda: last)
        for numbers in last["received"].values():
            assert numbers == list(range(1, len(numbers) + 1))
        return last["verdicts"]

    def admissions(self, hub="hub", key=ADMIN):
        return rows(self.run(self.block("broker ls").replace("@hub", f"@{hub}").replace(ADMIN, key) + " --json"))

    def names_and_bans(self, hub="hub", key=ADMIN):
        listed = self.admissions(hub, key)
        return {
            (row["list"], row["node_id"], row.get("name")) for row in listed if "name" in row or row["list"] == "banned"
        }

    def is_refused(self, key, hub="hub"):
        return self.start(f"broker ls @{hub}.ticket --key {key} --connect-timeout 3").status(START_TIMEOUT) == REFUSED

    def leak(self, name="hub"):
        shutil.copytree(self.folder / f"{name}-data", self.folder / "thief-data")

    def delete_admin_key_and_secret(self, name="hub"):
        (command,) = re.findall(r"^rm .+", self.text, re.MULTILINE)
        self.run(command.replace("hub-data", f"{name}-data"))


@pytest.fixture
def fleet(tmp_path):
    with Fleet(PAGE, tmp_path) as page:
        yield page


@pytest.mark.parametrize("change", ["rm hub-data/hub.key", "broker key new new.key; mv new.key hub-data/hub.key"])
def test_the_error_for_a_changed_key_names_the_section(fleet, change):
    stop(fleet.start_hub())
    fleet.run(change)
    hub = fleet.start("broker hub --data hub-data --http off")
    assert hub.status(START_TIMEOUT) == 2
    assert f"{PAGE}#replace-the-hubs-key" in hub.errors
    assert "\n## Replace the hub's key\n" in fleet.text


def test_a_fleet_survives_a_new_hub_key(fleet):
    hub = fleet.start_hub()
    ready = hub.rows()[0]
    running = fleet.enrol("running", "subscription log group")
    late = fleet.enrol("late", "log")
    fleet.run(f"broker invite @hub.ticket {ADMIN} --web http://{ready['http']} --scopes full --uses 1 > web.ticket")
    web = fleet.start_device("web", "log")
    fleet.run(f"broker ban @hub.ticket $(broker key new banned.key) {ADMIN}")
    fleet.check_events("late", late)
    stop(late)
    before = fleet.names_and_bans()
    assert len(before) == 4

    fleet.leak()
    fleet.run("broker invite @hub.ticket --key thief-data/admin.key --scopes admin > accomplice.invite")
    fleet.run("broker ls @accomplice.invite --key accomplice.key")

    fleet.run(fleet.block("broker key new new-hub.key"))
    fleet.run("cp new.ticket running.ticket")
    assert "unknown" not in fleet.check_events("running", running).values(), "it is still at the old hub"
    stop(hub)
    fleet.run(fleet.block(REPLACE_ALL))
    hub = fleet.start_hub(options=f"--http {ready['http']}")

    assert hub.rows()[0]["node_id"] != ready["node_id"]
    assert fleet.check_events("running", running) == {"subscription": "unknown", "log": "complete", "group": "complete"}
    assert fleet.check_events("web", web) == {"log": "complete"}
    assert fleet.names_and_bans() == before
    assert fleet.is_refused("thief-data/admin.key")

    assert not fleet.is_refused("accomplice.key")
    ban, withdraw = fleet.block("broker withdraw").splitlines()
    fleet.run(ban.replace("NODE_ID", "$(broker key show accomplice.key)"))
    for row in fleet.admissions():
        if row["list"] == "invites":
            fleet.run(withdraw.replace("INVITE_ID", row["id"]))
    assert fleet.is_refused("accomplice.key")
    assert "invites" not in {row["list"] for row in fleet.admissions()}

    # The thief's hub takes the real one's port, as if it had diverted the devices' packets.
    stop(hub)
    thief = fleet.start_hub("thief")
    late = fleet.start_device("late")
    fleet.wait_for_spoke("late", "thief")
    running.wait_for_log("another NodeId than the ticket's")
    stop(thief)

    fleet.start_hub()
    late.wait_for_log("another NodeId than the ticket's")
    fleet.run("cp new.ticket late.ticket")
    fleet.wait_for_spoke("late")
    assert fleet.check_events("running", running)["log"] == "complete"


def test_the_old_administrator_stays_if_the_clusters_state_is_kept(fleet):
    hub = fleet.start_hub()
    fleet.run(f"broker ban @hub.ticket $(broker key new banned.key) {ADMIN}")  # makes the hub write realm.json
    stop(hub)
    fleet.leak()
    fleet.run(fleet.block("broker key new new-hub.key"))
    fleet.run(fleet.block(REPLACE_ALL).replace(" hub-data/realm.json", ""))
    fleet.start_hub()
    assert not fleet.is_refused("thief-data/admin.key"), "the page warns of this"


def test_devices_need_nothing_for_a_new_administrators_key(fleet):
    hub = fleet.start_hub()
    device = fleet.enrol("device", "subscription log group")
    fleet.leak()
    stop(hub)
    fleet.delete_admin_key_and_secret()
    fleet.start_hub()
    assert fleet.is_refused("thief-data/admin.key")
    assert fleet.run("cat hub-data/realm.key") != fleet.run("cat thief-data/realm.key")
    verdicts = fleet.check_events("device", device).values()
    assert all(verdict.startswith(("complete", "repaired")) for verdict in verdicts), verdicts


def test_a_cluster_on_redis_without_data_directories_replaces_its_secret(fleet):
    socket = fleet.folder / "redis.sock"
    fleet.start(f"redis-server --port 0 --unixsocket {socket} --appendonly yes --appendfsync always")
    until(socket.exists, START_TIMEOUT)
    fleet.replacements["-u REDIS_URL"] = f"-s {socket}"
    (fleet.folder / "cluster.secret").write_text(secrets.token_hex(32))
    variables = f"BROKER_STORE_ENGINE=unix://{socket} BROKER_CLUSTER_SECRET=$(cat cluster.secret)"
    fleet.run(f"{variables} broker key admin old-admin.key")
    hubs = [fleet.start_hub("second", variables=variables, has_data=False)]
    device = fleet.enrol("device", "log group", "broker invite @second.ticket --key old-admin.key")
    fleet.run("broker ban @second.ticket $(broker key new banned.key) --key old-admin.key")
    before = fleet.names_and_bans("second", "--key old-admin.key")
    assert len(before) == 2

    hubs.append(fleet.start_hub(variables=variables))
    fleet.run(fleet.block("broker key show hub-data/hub.key") + "\ncp new.ticket device.ticket")
    for hub in hubs:
        stop(hub)
    fleet.delete_admin_key_and_secret()
    fleet.run(fleet.block("redis-cli"))
    fleet.start_hub(variables=variables)
    fleet.start_hub("second", variables=variables, has_data=False)

    assert fleet.check_events("device", device) == {"log": "complete", "group": "complete"}
    for name in "hub", "second":
        assert fleet.names_and_bans(name) == before
        assert fleet.is_refused("old-admin.key", name)
