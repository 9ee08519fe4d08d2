"""Devices with default settings on bad links: an outage fails no call, a dead device delays nobody for long, and a slow
link connects."""

from __future__ import annotations

import json
import signal
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from benchmarks.access_link import AccessLink, InternetWithLinks
from broker.lab.authority import Authority
from broker.lab.network import run_command
from tests.faults.gossip_rig import START_TIMEOUT, ProcessLauncher, Program, until
from tests.nat.rig import NatNetwork, nat_network

pytestmark = [pytest.mark.system, pytest.mark.timeout(300)]

OUTAGE = 8.0
SPOKE = Path(__file__).with_name("outage_spoke.py")
RECOVERY = 40.0
"""Seconds allowed for all calls and events to arrive after an outage: more than a call's timeout."""
DEVICES = {
    # name: the counterpart, the device's router, and the path to the hub
    "plain": ("office", "port-keeping", "direct"),
    "shortcut": ("office", "port-keeping", "direct"),
    "websocket": ("office", "port-keeping", "websocket"),
    "punched": ("near", "port-keeping", "direct"),
    "relayed": ("near", "udp-blocked", "relay"),
}
"""``office`` is at a hub with a public address and no relay, and ``near`` at a hub behind NAT."""


@pytest.fixture
def wan(tmp_path: Path) -> Iterator[NatNetwork]:
    with nat_network(tmp_path) as network:
        yield network


@pytest.fixture
def without_relay(tmp_path: Path) -> Iterator[ProcessLauncher]:
    internet = InternetWithLinks()
    try:
        internet.up()
        with ProcessLauncher(tmp_path, internet) as launcher:
            yield launcher
    finally:
        internet.down()


def start_public_hub(wan: ProcessLauncher) -> tuple[str, str, Path]:
    """Start a hub without a relay on the host ``office``. Return its ticket, its WebSocket URL and its authority."""
    address, authority = wan.network.add("office"), Authority(wan.folder / "web")
    issued, ticket = authority.issue("office", [address]), wan.folder / "public.ticket"
    wan.start(
        "office", "hub", "--open", "--bind", f"{address}:4433", "--http", f"{address}:8443", "--ticket-file", ticket,
        BROKER_WEB_CERT=str(issued.cert), BROKER_WEB_KEY=str(issued.key),
    )  # fmt: skip
    until(ticket.exists, START_TIMEOUT)
    return f"@{ticket}", f"wss://{address}:8443/ws", authority.file


def last(spoke: Program) -> dict:
    until(lambda: spoke.lines() or not spoke.running, START_TIMEOUT, lambda: spoke.errors)
    assert spoke.running, spoke.errors
    return json.loads(spoke.out.read_text().rsplit("\n", 2)[-2])


def check_recovery(spokes: dict[str, Program], peers: dict[str, list[str]]) -> None:
    """Stop the traffic of outage_spoke.py just after an outage, and assert that all of it arrives, once."""
    time.sleep(2)  # calls that are made while the connections recover must not fail either
    for spoke in spokes.values():
        spoke.send(signal.SIGUSR1)
    until(lambda: all(last(spoke)["stopped"] for spoke in spokes.values()), START_TIMEOUT)
    sent = {name: last(spoke)["sent"] for name, spoke in spokes.items()}

    def faults() -> list[str]:
        found = []
        for name, spoke in spokes.items():
            row = last(spoke)
            found += [f"{name}: {len(row['failures'])} failed, first {one}" for one in row["failures"][:1]]
            found += [f"{name} reconnected: {spoke.errors}"] * (row["connects"] != 1)
            for peer in peers[name]:
                numbers = list(range(1, sent[peer] + 1))
                checks = {
                    "every call ended": row["calls"].get(f"to {peer}") == sent[name],
                    "every call ran once": row["calls"].get(f"from {peer}") == sent[peer],
                    "calls waited for the outage": row["longest"].get(peer, 0) > OUTAGE - 1,
                    "every event arrived, and no will": row["events"].get(peer) == numbers,
                    "every job ran once": row["jobs"].get(peer) == numbers,
                }
                found += [f"{name} with {peer}: not true that {what}" for what, holds in checks.items() if not holds]
        return found

    until(lambda: not faults(), RECOVERY, lambda: "\n".join(faults()))


@pytest.mark.extended
def test_an_outage_of_8_s_fails_no_call_and_loses_no_event(wan: NatNetwork) -> None:
    """Each device is caller and provider, publisher, subscriber and group member, and has a will."""
    public, url, hub_ca = start_public_hub(wan)
    behind_nat, by_relay = f"@{wan.folder / 'hub.ticket'}", {"relay_ca": str(wan.authority.file), "direct": False}
    settings = {
        "office": (public, {"direct": True}),
        "plain": (public, {"direct": False}),
        "shortcut": (public, {"direct": True}),
        "websocket": (url, {"hub_ca": str(hub_ca)}),
        **dict.fromkeys(("near", "punched", "relayed"), (behind_nat, by_relay)),
    }
    links = {name: AccessLink(rtt=0.08) for name in DEVICES}
    peers: dict[str, list[str]] = {"office": [], "near": []}
    for name, (counterpart, nat, _) in DEVICES.items():
        wan.internet.add_lan(f"nat-{name}", nat, name, link=links[name])
        peers[name] = [counterpart]
        peers[counterpart].append(name)
    spokes = {
        name: wan.start(name, ticket, name, ",".join(peers[name]), json.dumps(options), script=[str(SPOKE)])
        for name, (ticket, options) in settings.items()
    }

    def is_ready(name: str) -> bool:
        row, counterpart = last(spokes[name]), DEVICES[name][0]
        bypasses_hub = name != "shortcut" or (row["direct"]["asked"] and row["direct"].get("answered"))
        return row["path"] == DEVICES[name][2] and counterpart in row["jobs"] and bypasses_hub

    for name in DEVICES:
        until(lambda name=name: is_ready(name), START_TIMEOUT, lambda name=name: (name, last(spokes[name])))
    for link in links.values():
        link.is_down = True
    time.sleep(OUTAGE)
    for link in links.values():
        link.is_down = False
    check_recovery(spokes, peers)
    log = wan.hub_program.errors
    assert log.count("has sent nothing") == 2, f"a connection fell silent again after the outage: {log}"


@pytest.mark.extended
def test_calls_outlast_an_outage_in_which_the_relay_disconnects_the_device(wan: NatNetwork) -> None:
    """The relay closes a connection whose socket stays full. A small send buffer makes that independent of TCP's
    congestion control."""
    run_command(*wan.internet.command("relay1", "sysctl", "-qw", "net.ipv4.tcp_wmem=4096 16384 32768"))
    ticket = f"@{wan.folder / 'hub.ticket'}"
    options = json.dumps({"relay_ca": str(wan.authority.file), "direct": False})
    links = {f"device{number}": AccessLink(rtt=0.08) for number in range(4)}
    peers, spokes = {}, {}
    for device, link in links.items():
        wan.internet.add_lan(f"nat-{device}", "udp-blocked", device, link=link)
        backend = f"for-{device}"
        peers |= {device: [backend], backend: [device]}
        spokes[device] = wan.start(device, ticket, device, backend, options, script=[str(SPOKE)])
        spokes[backend] = wan.start("near", ticket, backend, device, options, script=[str(SPOKE)])
    until(lambda: all(last(spoke)["sent"] > 20 for spoke in spokes.values()), START_TIMEOUT)
    for link in links.values():
        link.is_down = True
    time.sleep(OUTAGE)
    closing = subprocess.check_output(wan.internet.command("relay1", "ss", "-Htn", "state", "fin-wait-1"))
    for link in links.values():
        link.is_down = False
    assert closing, "the relay has kept all its connections"
    check_recovery(spokes, peers)


BROADCASTER = """
import asyncio, os, sys, broker
async def main():
    async with broker.connect(sys.argv[1]) as app:
        while True:
            await app.publish("news", os.urandom(700).hex())
            await asyncio.sleep(0.2)
broker.run(main())
"""
LISTENER = """
import json, sys, time, broker
async def main():
    async with broker.connect(sys.argv[1]) as app, app.subscribe("news", carrier="stream") as events:
        async for event in events:
            print(json.dumps({"at": time.time(), "connects": app.counts()["connects"]}), flush=True)
broker.run(main())
"""


@pytest.mark.extended
def test_devices_stay_connected_if_a_broadcast_fills_the_hubs_windows_in_their_outage(without_relay) -> None:
    """The outages end at different moments between two of QUIC's probes."""
    wan, links, devices = without_relay, [AccessLink(rtt=0.08) for _ in range(14)], []
    public, _, _ = start_public_hub(wan)
    for number, link in enumerate(links):
        wan.network.add_lan(f"nat-d{number}", "port-keeping", f"d{number}", link=link)
        devices.append(wan.start(f"d{number}", public, script=["-c", LISTENER]))
    wan.start("office", public, script=["-c", BROADCASTER])
    until(lambda: all(device.lines() > 10 for device in devices), START_TIMEOUT, lambda: devices[0].errors)
    for link in links:
        link.is_down = True
    time.sleep(OUTAGE)
    for link in links:
        link.is_down = False
        time.sleep(1)
    ended = time.time()
    until(lambda: all(last(device)["at"] > ended for device in devices), RECOVERY)
    assert [last(device)["connects"] for device in devices] == [1] * len(devices)


def test_calls_avoid_a_dead_device_and_its_will_is_published_before_it_times_out(
    without_relay: ProcessLauncher,
) -> None:
    wan = without_relay
    public, _, _ = start_public_hub(wan)
    wan.network.add_lan("nat-device", "port-keeping", "device", link=(link := AccessLink(rtt=0.08)))
    provider = (
        "import sys, broker\n"
        "app = broker.Spoke(sys.argv[2], will=broker.Will('wills', sys.argv[2], after=0))\n"
        "@app.operation('who')\n"
        "async def who() -> str: return sys.argv[2]\n"
        "broker.run(app.run(sys.argv[1]))"
    )
    for host in ("device", "office"):
        wan.start(host, public, host, script=["-c", provider])

    def ask(*args: str) -> list:
        command = wan.start("office", args[0], public, *args[1:])
        assert command.status(START_TIMEOUT) == 0, command.errors
        return command.rows()

    # One program that is already running does the checks, which must all precede the connection's timeout. The
    # will follows 6 s of silence, which `silent_for` may understate by a second (RESOLUTION in hub/spokes/silence.py).
    checks = (
        "import json, sys, broker\n"
        "async def main():\n"
        "    async with broker.connect(sys.argv[1]) as app, app.subscribe('wills', since='start') as wills:\n"
        "        print('{}', flush=True)\n"
        "        will = (await anext(wills)).detail\n"
        "        answers = [await app.call('who') for _ in range(2)]\n"
        "        silent = [row['name'] for row in await app.call('hub.spokes') if row['silent_for'] >= 5]\n"
        "        print(json.dumps({'will': will, 'answers': answers, 'silent': silent}))\n"
        "broker.run(main())"
    )
    watcher = wan.start("office", public, script=["-c", checks])
    until(watcher.rows, START_TIMEOUT)
    until(lambda: {"device", "office"} <= {row["name"] for row in ask("call", "hub.spokes")[0]}, START_TIMEOUT)
    link.is_down = True
    assert watcher.status(START_TIMEOUT) == 0, watcher.errors
    assert watcher.rows()[1] == {"will": "device", "answers": ["office"] * 2, "silent": ["device"]}


@pytest.mark.extended
def test_devices_on_48_kbit_with_800_ms_connect_by_relay_to_a_hub_behind_nat(wan: NatNetwork) -> None:
    calls = []
    for number, nat in enumerate(("port-keeping", "symmetric", "udp-blocked")):
        wan.internet.add_lan(f"nat-slow{number}", nat, f"slow{number}", link=AccessLink(rtt=0.8, kbit=48, queue=2))
        calls.append(wan.spoke(f"slow{number}", "call", "hub.topics"))
    assert [call.status(START_TIMEOUT) for call in calls] == [0] * len(calls), [call.errors for call in calls]
