"""End-to-end tests of the Docker testbed: start, monitor, scale, inject faults and shut down.

The tests share one testbed. Each must also pass alone, because CI reruns a failed test that way.
"""

from __future__ import annotations

import json
import os
import re
import shlex
import subprocess
import time
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import aiohttp
import pytest

from broker import connect
from grafana.boards import BOARDS, fill
from grafana.draw import dashboard
from tests.docs.blocks import parse
from tests.testbed.testbed import ROOT, SERVICES, Testbed, fresh_wheel, run, until

pytestmark = [pytest.mark.system, pytest.mark.alone, pytest.mark.timeout(1200)]

CHAOS_TIMEOUT = 300.0
"""Seconds for three scenarios on a testbed that recovers."""

TUTORIAL = "docs/start/tutorial.md"
START, ASK, _, STOP = (one.text for one in parse(TUTORIAL, (ROOT / TUTORIAL).read_text()) if "docker " in one.text)
"""The tutorial's Docker commands, which start, query and stop this testbed. test_own_project.py runs the third."""


def _paste(bed: Testbed, command: str, *arguments: str) -> str:
    """Run a command of the tutorial in a shell, with this testbed's Compose and further arguments."""
    line = command.replace("docker compose", shlex.quote(bed.program))
    return run("bash", "-ec", f"{line} {shlex.join(arguments)}", env=bed.env)


@pytest.fixture(scope="module")
def testbed() -> Iterator[Testbed]:
    bed = Testbed(f"brokertest{os.getpid()}")
    try:
        with fresh_wheel():  # a plain `up`, on a machine that has neither image
            bed.compose("--profile", "chaos", "up", "tools")
            _paste(bed, START, *SERVICES)  # all but Grafana
        yield bed
    finally:
        bed.down()


def _wait_for_targets(bed: Testbed, spokes: int) -> None:
    """Wait until Prometheus scrapes every hub and node."""

    def up() -> Counter[str]:
        return Counter(labels["node"] for labels, _ in bed.query('up{node!=""} == 1'))

    wanted = {"hub1": 1, "hub2": 1, "spoke": spokes, "publisher": 1, "worker": 2, "observer": 1}
    until(lambda: up() == wanted, lambda: f"{bed.diagnose()}\nup in Prometheus: {dict(up())}, and not {wanted}")


def _wait_for_traffic(bed: Testbed) -> None:
    """Wait until new events reach the observer and new calls succeed."""
    received, answered = "sum(broker_observer_events_received_total)", 'sum(broker_calls_total{code="OK"})'
    before = bed.wait_for_value(received), bed.wait_for_value(answered)
    until(lambda: bed.value(received) > before[0] + 50 and bed.value(answered) > before[1] + 10, "traffic flows")


def _wait_for_jobs(bed: Testbed) -> None:
    """Wait until the consumer group acknowledges new events."""
    before = bed.wait_for_value(done := 'sum(broker_name_acknowledged_total{name="workers"})')
    until(lambda: bed.value(done) > before + 2, "the workers acknowledge jobs")


def _group(bed: Testbed) -> Any:
    """Return the row of the only consumer group in ``broker ls``."""
    return json.loads(bed.broker("hub1", "ls", "@/tickets/hub1", "groups", "--json"))


def _wait_until_complete(bed: Testbed, sequences: int) -> None:
    """Wait until at least ``sequences`` are tracked and all are complete or repaired. Assert that nothing was lost."""
    good = 'sum(broker_observer_sequences{verdict=~"complete|repaired"})'
    whole = f"{good} == sum(broker_observer_sequences)"
    try:
        until(lambda: bed.value(whole) >= sequences, f"{sequences} sequences, all of them complete or repaired")
    except AssertionError as error:
        verdicts = {labels["verdict"]: count for labels, count in bed.query("broker_observer_sequences")}
        logs = bed.compose("logs", "--no-color", "--tail", "20", "observer", "hub1", "hub2")
        raise AssertionError(f"{error}; the observer has {verdicts}\n{logs}") from None
    assert bed.value("sum(broker_observer_events_lost_total)") == 0


def test_the_testbed_comes_up_and_traffic_flows(testbed: Testbed) -> None:
    try:
        _wait_for_targets(testbed, 3)
        _wait_for_traffic(testbed)
        _wait_until_complete(testbed, 3)
    except AssertionError:  # start afresh, or the following tests would report the same fault again
        testbed.compose("down", "--volumes", "--timeout", "1")
        testbed.up(spokes=3)
        raise


def test_prometheus_has_the_major_version_of_the_default_image(testbed: Testbed) -> None:
    assert "${PROMETHEUS_IMAGE:-prom/prometheus:v3." in (ROOT / "docker-compose.yml").read_text()
    assert until(lambda: testbed.api("status/buildinfo"), "Prometheus answers")["version"].startswith("3.")


def test_the_tutorials_query_shows_that_every_event_arrives(testbed: Testbed) -> None:
    testbed.wait_for_value("sum(broker_observer_sequences) > 0")  # the command fails until Prometheus is up

    def verdicts() -> set[str]:
        return set(re.findall(r'verdict="(\w+)"', _paste(testbed, ASK)))

    until(lambda: (found := verdicts()) and found <= {"complete", "repaired"}, verdicts)


def test_every_node_at_both_hubs_reads_the_broadcast_by_gossip(testbed: Testbed) -> None:
    readers = 'broker_topic_subscribers{topic="lab.broadcast", carrier="gossip"}'
    # Three nodes and the observer start at hub1, and two workers at hub2. After a stall, a node moves to the other hub.
    wanted = 6

    def found() -> dict[str, float]:
        return {labels["node"]: count for labels, count in testbed.query(readers)}

    until(lambda: sum(found().values()) == wanted, lambda: f"{found()} are not {wanted}; {testbed.diagnose()}")
    rows = testbed.compose("exec", "-T", "hub1", "broker", "ls", "@/tickets/hub1", "topics", "--json").splitlines()
    (row,) = [row for row in map(json.loads, rows) if row["topic"] == "lab.broadcast"]
    assert row["by_gossip"] <= row["subscribers"]  # the other hub is in the swarm, but is no subscriber
    received = 'count(broker_spoke_events_received_total{node=~"spoke|worker"} > 0)'
    until(lambda: testbed.value(received) == 5, "each has received events")


def test_workers_at_the_second_hub_share_jobs_and_answer_calls(testbed: Testbed) -> None:
    until(lambda: testbed.value('sum(broker_name_members{name="workers"})') == 2, "both have joined")
    _wait_for_jobs(testbed)
    until(lambda: testbed.value('sum(broker_calls_total{node="hub2", code="OK"})') > 0, "calls at hub2")


async def test_the_console_works_from_the_host(testbed: Testbed) -> None:
    """Opens the WebSocket as the page would, and logs in with the link that docs/uses/testbed.md says how to create."""
    origin = f"http://127.0.0.1:{testbed.env['HUB_PORT']}"
    async with aiohttp.ClientSession(origin) as browser:
        for own in (origin, origin.replace("127.0.0.1", "localhost")):
            async with browser.ws_connect("/ws", origin=own, protocols=["alkhub.1"]) as socket:
                assert (await socket.receive_json())["type"] == "hub.challenge"
        with pytest.raises(aiohttp.WSServerHandshakeError, match="403"):
            await browser.ws_connect("/ws", origin="http://elsewhere.example", protocols=["alkhub.1"])
    admin = "--key", "/data/admin.key", "--scopes", "admin", "--web", origin
    async with connect(testbed.broker("hub1", "invite", "@/tickets/hub1", *admin).strip(), timeout=60) as console:
        assert await console.call("hub.invite", {"scopes": [], "ttl": 60}), "only an administrator may"


def test_prometheus_scrapes_a_device_that_it_cannot_reach(testbed: Testbed) -> None:
    until(lambda: testbed.value('broker_spoke_connected{instance="kiosk-1"}') == 1, testbed.diagnose)
    dial = "bash", "-c", f"echo > /dev/tcp/{testbed.address('remote-device')}/9464"
    run("docker", "exec", testbed.container("remote-gateway"), *dial)
    with pytest.raises(AssertionError, match=r"ended with 124|unreachable"):
        run("docker", "exec", testbed.container("prometheus"), "timeout", "1", *dial)


def test_containers_leave_no_volumes_when_they_go(testbed: Testbed) -> None:
    containers = testbed.compose("ps", "-q").split()
    mounts = run("docker", "inspect", "--format", "{{range .Mounts}}{{.Name}} {{end}}", *containers).split()
    assert f"{testbed.project}_tickets" in mounts
    assert [name for name in mounts if not name.startswith(f"{testbed.project}_")] == []


def test_the_broker_command_works_in_a_hubs_container(testbed: Testbed) -> None:
    command = "exec", "-T", "hub1", "broker", "ls", "@/tickets/hub1", "spokes", "--json"
    until(lambda: '"name":"observer"' in testbed.compose(*command), "the observer is listed")


def test_the_hubs_form_a_cluster(testbed: Testbed) -> None:
    """A node of the second hub publishes; the observer, at the first, gets it."""
    (hub,) = testbed.compose("ps", "-q", "hub2").split()
    before = testbed.wait_for_value("sum(broker_observer_sequences)")
    run("docker", "exec", hub, "python3", "-m", "broker", "pub", "@/tickets/hub2", "lab.from-hub2", "{}")
    until(lambda: testbed.value("sum(broker_observer_sequences)") > before, "an event of hub2 at the observer")


def test_every_panel_shows_something(testbed: Testbed) -> None:
    """Runs every dashboard query on the testbed's Prometheus, except those of panels that may be empty."""
    _wait_for_panel_data(testbed, "")


def _wait_for_panel_data(bed: Testbed, profile: str) -> None:
    """Wait until all panels that need this Compose profile ("" for none) have data."""
    wanted: dict[tuple[str, ...], str] = {
        (board.title, panel.title, legend): fill(expression)
        for board in BOARDS
        for panel in board.panels
        for legend, expression in panel.queries.items()
        if panel.profile == profile and (profile or not panel.empty)
    }
    assert wanted
    # A ratio of two rates has no value in an interval without events, so each query only needs data at some point.
    until(lambda: not _remove_answered(wanted, bed), ("panels that show nothing", wanted))


def _remove_answered(wanted: dict[tuple[str, ...], str], bed: Testbed) -> dict[tuple[str, ...], str]:
    """Remove the queries that now return data from ``wanted``, and return the rest."""
    for key in [key for key, expression in wanted.items() if bed.query(expression)]:
        del wanted[key]
    return wanted


def test_prometheus_evaluates_every_rule(testbed: Testbed) -> None:
    """No rule has an error, each recording rule has data, and each annotation query is valid."""
    groups = until(lambda: (testbed.api("rules") or {}).get("groups"), "rules")
    rules = [rule for group in groups for rule in group["rules"]]
    assert [(rule["name"], rule["health"], rule.get("lastError")) for rule in rules if rule["health"] != "ok"] == []
    recorded: dict[tuple[str, ...], str] = {
        ("rule", rule["name"]): rule["name"] for rule in rules if rule["type"] == "recording"
    }
    # These list only targets that have never answered or have stopped, and other exporters in the jobs of our own.
    for name in ("broker:target:presumed", "broker:target:stopped_seconds", "job:broker_other_exporters:group"):
        del recorded["rule", name]
    del recorded["rule", "broker:device:fault"]
    assert len(recorded) >= 3
    until(lambda: not _remove_answered(recorded, testbed), ("rules that give no series", recorded))
    for board in BOARDS:
        for annotation in json.loads(dashboard(board))["annotations"]["list"]:
            assert testbed.api("query", query=fill(annotation["expr"])) is not None, annotation


def test_the_healthy_testbed_fires_no_alert(testbed: Testbed) -> None:
    """Leaves out the alerts about speed, which depend on how busy this machine is."""
    until(lambda: testbed.value('count_over_time(up{node="hub2"}[1h])') >= 20, "40 s of metrics")
    fired = 'max_over_time(ALERTS{alertstate="firing", alertname!~"LoopLag|StoreSlow|CallsSlow"}[1h])'
    alerts = [f"{labels['alertname']} at {labels.get('instance')}" for labels, _ in testbed.query(fired)]
    assert not alerts, f"{alerts}; {testbed.diagnose()}"


@pytest.mark.extended
def test_a_killed_node_raises_an_alert(testbed: Testbed) -> None:
    usual = 'min(broker:target:expected{node="spoke"})'
    until(lambda: testbed.value(usual) == 6, "the rules know the usual number of nodes, which started one by one")
    node, instance = testbed.container("spoke"), f"{testbed.address('spoke')}:9464"
    run("docker", "kill", node)
    alert = f'ALERTS{{alertname="SpokesGone", node="spoke", instance="{instance}", alertstate="firing"}}'
    until(lambda: testbed.query(alert), "the alert fires")
    run("docker", "start", node)
    until(lambda: not testbed.query('ALERTS{alertname="SpokesGone", node="spoke"}'), "it is back")


@pytest.mark.extended
def test_scaled_nodes_appear_by_themselves_and_one_replaces_a_removed_node(testbed: Testbed) -> None:
    offline = 'sum(broker_coverage_subscribers{topic="lab.broadcast", status="offline"})'
    run("docker", "rm", "--force", testbed.container("spoke"))
    until(lambda: testbed.value(offline) == 1, "the hubs miss the removed node")
    (hub,) = testbed.compose("ps", "-q", "hub2").split()
    invite = run("docker", "exec", hub, "cat", "/invites/hub2")
    testbed.up(spokes=10)
    assert run("docker", "exec", hub, "cat", "/invites/hub2") == invite, "another invite for the same first hub"
    _wait_for_targets(testbed, 10)
    until(lambda: testbed.value("sum(broker_spokes_connected)") >= 11, "all have a hub")
    until(lambda: testbed.value(offline) == 0, "a new container has the removed node's identity")
    _wait_until_complete(testbed, 10)


def test_a_hub_that_is_killed_comes_back_and_nothing_is_lost(testbed: Testbed) -> None:
    _wait_until_complete(testbed, nodes := int(testbed.env["SPOKES"]))
    testbed.compose("kill", "hub1")
    until(lambda: testbed.value('sum(up{job="hub"})') == 1, "Prometheus sees that a hub is gone")
    until(lambda: testbed.query('ALERTS{alertname="HubDown", alertstate="firing"}'), "the alert fires")
    assert testbed.value('up{instance="hub1:9464"}') == 0, "it stays a target, so that the alert stays"
    testbed.compose("start", "hub1")
    until(lambda: testbed.value("min(broker_spoke_connected)") == 1, "all nodes have their hub again")
    _wait_for_traffic(testbed)
    _wait_until_complete(testbed, nodes)


@pytest.mark.extended
def test_after_down_and_up_with_other_addresses_events_cross_and_the_group_continues(testbed: Testbed) -> None:
    _wait_for_jobs(testbed)
    testbed.compose("stop", "worker")
    testbed.broker("hub1", "pub", "@/tickets/hub1", "lab.jobs", '"left for later"')
    before = {testbed.address(hub) for hub in ("hub1", "hub2")}
    testbed.compose("down", "--timeout", "10")
    stopped = time.time()
    with testbed.addresses_taken(max(int(address.rpartition(".")[2]) for address in before)):
        testbed.compose("up", "-d", "hub2")
        assert not before & {testbed.address(hub) for hub in ("hub1", "hub2")}
        until(lambda: testbed.is_healthy("hub2"), "hub2 is ready")
        assert testbed.crosses("after.up")
        assert _group(testbed)["waiting"] >= 1
        testbed.up(spokes=4)
    _wait_for_targets(testbed, 4)
    until(lambda: testbed.value("sum(broker_cluster_peer_up)") == 2, "each hub reaches the other")
    _wait_for_jobs(testbed)
    oldest = "min(timestamp(broker_name_oldest_seconds) - broker_name_oldest_seconds)"
    until(lambda: testbed.value(oldest) > stopped, "no job from before `down` is left")
    group = _group(testbed)
    assert (group["lost"], group["unknown"]) == (0, False)


@pytest.fixture(scope="module")
def guest(testbed: Testbed) -> Testbed:
    """The testbed with the service of examples/service."""
    testbed.env["COMPOSE_FILE"] += f":{ROOT}/examples/service/docker-compose.override.yml"
    testbed.compose("up", "-d", "--no-deps", "mine")
    return testbed


@pytest.mark.extended
def test_the_example_service_is_built_and_scraped(guest: Testbed) -> None:
    until(lambda: guest.value('broker_spoke_connected{node="guest"}') == 1, "the spoke's metrics")
    until(lambda: guest.value("sizes_broadcasts_total") > 0, "the service's own metric")
    assert "1.5 MB" in guest.broker("hub1", "call", "@/tickets/hub1", "size.format", '{"size": 1500000}')


def _start_chaos(bed: Testbed, *services: str, **variables: str) -> None:
    command = bed.program, "--profile", "chaos", "up", "-d", "--no-deps", "--force-recreate", *services
    run(*command, env=bed.env | variables)


def _wait_for_chaos(bed: Testbed, *services: str) -> tuple[list[int], str]:
    """Wait until the services have ended, and return their exit statuses and their log."""
    statuses = run("docker", "wait", *map(bed.container, services), timeout=CHAOS_TIMEOUT).split()
    return list(map(int, statuses)), bed.compose("--profile", "chaos", "logs", "--no-color", *services)


@pytest.mark.extended
def test_faults_in_the_example_service_are_injected_and_checked(guest: Testbed) -> None:
    names = "reads-again-after-kill", "pause-guest", "cut-guest", "reads-on-a-bad-line"
    file = "./examples/service/scenarios.toml"
    _start_chaos(guest, "chaos-mine", CHAOS_ROUNDS="4", GUEST_SCENARIOS=" ".join(names), GUEST_FILE=file)
    statuses, log = _wait_for_chaos(guest, "chaos-mine")
    assert statuses == [0], log
    assert all(f"{name}: passed" in log for name in names), log
    assert "python3 was killed; restarting" in guest.compose("logs", "mine")
    assert "line: no longer emulated" in guest.compose("logs", "mine")


@pytest.mark.extended
def test_faults_in_the_hubs_are_injected_and_checked_despite_the_example_service(guest: Testbed) -> None:
    """Runs two scenarios that kill or pause the hub with the most nodes, from inside its container."""
    _start_chaos(guest, "chaos1", "chaos2", CHAOS_ROUNDS="2", CHAOS_SCENARIOS="kill-hub pause-hub")
    until(lambda: guest.query("broker_chaos_active == 1"), "something is being broken, and Prometheus knows what")
    _wait_for_panel_data(guest, "chaos")
    statuses, log = _wait_for_chaos(guest, "chaos1", "chaos2")
    assert statuses == [0, 0], log
    assert "kill-hub: passed" in log
    assert "pause-hub: passed" in log
    until(lambda: not guest.query('up{job="chaos"}'), "whoever broke things is gone from Prometheus")
    _wait_for_jobs(guest)


@pytest.mark.extended
def test_a_failed_scenario_of_the_users_ends_both_chaos_services_with_status_1(guest: Testbed, tmp_path: Path) -> None:
    file = tmp_path / "own.toml"
    file.write_text('[never]\ntext = "t"\nsteps = [{see = "no_such_metric", within = 0.1}]\n')
    file.chmod(0o600)
    _start_chaos(guest, "chaos1", "chaos2", CHAOS_ROUNDS="1", CHAOS_FILE=str(file))
    statuses, log = _wait_for_chaos(guest, "chaos1", "chaos2")
    assert statuses == [1, 1], log
    assert "FAILED: not seen within 0.1 s: no_such_metric" in log


@pytest.mark.extended
def test_variables_give_a_node_and_a_service_in_any_image_a_bad_line(testbed: Testbed) -> None:
    probe = "python3", "-c", (ROOT / "tests/lab/line_probe.py").read_text()
    env = testbed.env | {"COMPOSE_FILE": f"{ROOT}/docker-compose.yml:{ROOT}/examples/service/any-image.override.yml"}
    for prefix in ("SPOKE", "GUEST"):
        env |= {f"{prefix}_DELAY": "100ms", f"{prefix}_LOSS": "10%", f"{prefix}_UPLINK": "1Mbit"}
    plain = "docker", "run", "--rm", "--cap-drop", "ALL", "--no-healthcheck", "--entrypoint", ""
    once, image = (testbed.program, "run", "--no-deps", "-T"), env["BROKER_IMAGE"]
    far = run(*plain, "-d", "--network", f"{testbed.project}_lab", image, *probe).strip()
    line = run(*once, "-d", "line", env=env).strip()
    try:
        address = run("docker", "exec", far, "hostname", "-i").strip()
        node = run(*once, "--rm", "--entrypoint", "tini -- broker-line", "spoke", *probe, address, env=env)
        until(lambda: run("docker", "inspect", "--format", "{{.State.Health.Status}}", line) == "healthy\n", "a line")
        for found in map(json.loads, (node, run(*plain, "--network", f"container:{line}", image, *probe, address))):
            assert found["rtt"] >= 0.2
            assert 0.1 < found["lost"] < 0.3, "a round trip can be lost in both directions: 19%"
            assert found["mbit"] < 1.5
    finally:
        run("docker", "rm", "--force", "--volumes", far, line)


@pytest.mark.extended
def test_the_first_hub_refuses_a_bad_variable_of_any_line(testbed: Testbed) -> None:
    with pytest.raises(AssertionError, match=r"(?s)ended with 2.*SPOKE_LOSS must be at most 100%"):
        run(testbed.program, "run", "--rm", "--no-deps", "-T", "hub1", env=testbed.env | {"SPOKE_LOSS": "150%"})


@pytest.mark.extended
def test_the_experiment_service_passes_on_its_status(testbed: Testbed) -> None:
    options = "--nodes 3 --rate 20 --duration 1s --carrier stream,gossip --expect gossip:p99<0.001ms --json"
    command = [testbed.program, "run", "--rm", "-T", "experiment", *options.split()]
    done = subprocess.run(command, cwd=ROOT, env=testbed.env, capture_output=True, text=True, timeout=300, check=False)
    assert done.returncode == 1, done.stderr
    stream, gossip = json.loads(done.stdout)["results"]
    assert (stream["delivered"], gossip["delivered"]) == (60, 60)
    assert (len(stream["failures"]), len(gossip["failures"])) == (0, 1)


AWAY = 3
"""Nodes behind the second router: two spokes and their observer."""


def _paths(bed: Testbed, path: str) -> float:
    """Return the number of spokes that use ``path`` to reach the hub behind NAT."""
    return bed.value(f'sum(broker_spokes_connected{{node="home-hub", path="{path}"}})')


def _flows_through_nat(bed: Testbed) -> None:
    received = 'sum(broker_observer_events_received_total{node="away-observer"})'
    answered = 'sum(broker_calls_total{node="home-hub", code="OK"})'
    before = bed.wait_for_value(received), bed.wait_for_value(answered)
    until(lambda: bed.value(received) > before[0] + 20 and bed.value(answered) > before[1] + 2, "traffic through NAT")
    assert bed.value('sum(broker_observer_events_lost_total{node="away-observer"})') == 0


@pytest.mark.extended
def test_behind_nat_the_relay_brings_spokes_to_their_hub_and_routers_decide_the_path(testbed: Testbed) -> None:
    testbed.up_nat()
    up = 'count(up{job="relay"} == 1) + count(up{node="home-hub"} == 1) + count(up{node=~"away-.*"} == 1)'
    until(lambda: testbed.value(up) == 2 + AWAY, "relay, hub and nodes are up in Prometheus")
    until(lambda: testbed.value('min(broker_relay_reachable{node="home-hub"})') == 1, "the hub is reached by its relay")
    until(lambda: _paths(testbed, "direct") == AWAY, "all have a direct path, which they cannot begin with")
    _flows_through_nat(testbed)
    _wait_for_panel_data(testbed, "nat")
    testbed.up_nat(AWAY_NAT="symmetric")
    until(lambda: _paths(testbed, "relay") == AWAY, "all are on the relay")
    _flows_through_nat(testbed)
    assert _paths(testbed, "direct") == 0, "through such a router no hole can be punched"
    testbed.down_nat()
    until(lambda: not testbed.query('up{job="relay"}'), "the relay is gone from Prometheus")


def test_containers_have_no_rights_they_do_not_need(testbed: Testbed) -> None:
    (hub,) = testbed.compose("ps", "-q", "hub1").split()
    inspected = run("docker", "inspect", "--format", "{{.HostConfig.ReadonlyRootfs}} {{.Config.User}}", hub)
    assert inspected.split() == ["true", "broker"]
    for container in (hub, testbed.container("spoke")):
        rows = [row for row in run("docker", "top", container, "-o", "pid,comm").splitlines() if "python3" in row]
        assert rows
        for row in rows:
            status = Path("/proc", row.split()[0], "status").read_text()
            assert "CapPrm:\t0000000000000000" in status
            assert "NoNewPrivs:\t1" in status
    for service in ("redis", "prometheus"):
        assert run("docker", "exec", testbed.container(service), "id", "-u").strip() != "0"
    with pytest.raises(AssertionError, match="Read-only file system"):
        run("docker", "exec", hub, "touch", "/opt/broker/x")


def test_a_data_volume_that_is_read_only_is_named(testbed: Testbed) -> None:
    volume = ("-v", f"{testbed.project}_hub2:/data:ro")
    with pytest.raises(AssertionError, match=r"/data.*Read-only file system"):
        run("docker", "run", "--rm", *volume, testbed.env["BROKER_IMAGE"], "hub", "--open", "--data", "/data")


def test_an_image_that_is_missing_is_named(testbed: Testbed) -> None:
    env = {**testbed.env, "PROMETHEUS_IMAGE": "local/nobody-has-this:1"}
    with pytest.raises(AssertionError, match=r"local/nobody-has-this:1"):
        run(testbed.program, "up", "-d", "--no-build", "--no-deps", "prometheus", env=env)


def test_the_image_is_small(testbed: Testbed) -> None:
    sizes = [
        int(run("docker", "image", "inspect", "--format", "{{.Size}}", testbed.env[name]).strip())
        for name in ("BROKER_IMAGE", "BASE_IMAGE")
    ]
    assert sizes[0] - sizes[1] <= 146_000_000


def test_down_leaves_nothing(testbed: Testbed) -> None:
    assert testbed.leftovers()
    _paste(testbed, STOP, "--timeout", "5")
    assert testbed.leftovers() == []
