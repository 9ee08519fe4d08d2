"""A test network with a hub behind one NAT, spokes behind two others, and relays between them.

It carries 100 calls and 100 events per second while a test injects faults, and checks that no event is lost.
"""

from __future__ import annotations

import contextlib
import os
import pty
import re
import signal
import subprocess
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from benchmarks.access_link import InternetWithLinks
from broker.lab.authority import Authority
from broker.lab.internet import Lan, Nat, sweep
from broker.lab.network import GATEWAY, check_privileges, run_command
from tests.faults.gossip_rig import START_TIMEOUT, ProcessLauncher, Program, published, until

__all__ = [
    "NatNetwork",
    "NatTraffic",
    "RelayNetwork",
    "change_host_address",
    "change_public_address",
    "nat_network",
    "wait_until_ready",
]

RATE = 100
"""The number of calls, and of events, per second."""
RELAY = 3340
WITHIN = 30.0


class RelayNetwork(ProcessLauncher):
    """Programs on an emulated internet, whose public hosts ``relay1``, ``relay2``, ... run relays."""

    def __init__(self, folder: Path, internet: InternetWithLinks, relays: int) -> None:
        super().__init__(folder, internet)
        self.internet = internet
        self.relays: dict[str, Program] = {}
        authority = self.authority = Authority(folder)
        self._ca = {"BROKER_RELAY_CA": str(authority.file)}
        for number in range(1, relays + 1):
            name = f"relay{number}"
            internet.add(name)
            authority.issue(name, [internet.address(name)])
            self.start_relay(name)

    def url(self, relay: str) -> str:
        return f"https://{self.internet.address(relay)}:{RELAY}"

    def start_relay(self, name: str) -> None:
        bind = f"{self.internet.address(name)}:{RELAY}"
        cert, key = self.folder / f"{name}.pem", self.folder / f"{name}.key"
        relay = self.start(name, "relay", "--bind", bind, "--tls-cert", cert, "--tls-key", key, "--http", "off",
                           "--open", "--json")  # fmt: skip
        wait_until_ready(relay)
        self.relays[name] = relay


class NatNetwork(RelayNetwork):
    """Programs on an emulated internet. The hosts ``hub``, ``near`` and ``far`` are each behind their own NAT.

    ``near`` calls and publishes; ``far`` answers and subscribes.
    """

    def __init__(self, folder: Path, internet: InternetWithLinks, hub_nat: Nat, spoke_nat: Nat, relays: int) -> None:
        super().__init__(folder, internet, relays)
        self.lans: dict[str, Lan] = {}
        self.hub_program: Program
        for name, nat in (("hub", hub_nat), ("near", spoke_nat), ("far", spoke_nat)):
            self.lans[name] = internet.add_lan(f"nat-{name}", nat, name)

    def start_hub(self) -> None:
        """Start or restart the hub. Its key and port persist in the data directory."""
        ticket = self.folder / "hub.ticket"
        ticket.unlink(missing_ok=True)
        relays = [word for name in self.relays for word in ("--relay", self.url(name))]
        hub = self.start(
            "hub", "hub", "--open", "--data", self.folder / "hub-data", "--bind", "0.0.0.0:0", "--http", "off",
            "--json", "--ticket-file", ticket, *relays, **self._ca,
        )  # fmt: skip
        wait_until_ready(hub)
        self.hub_program = hub

    def spoke(self, host: str, command: str, *args: object, input: str = "") -> Program:
        ticket = f"@{self.folder / 'hub.ticket'}"
        return self.start(host, *command.split(), ticket, *args, input=input, **self._ca)

    def traffic(self) -> NatTraffic:
        """Start calls and events, and return once they flow. They continue until `NatTraffic.finish`."""
        number = next(self._numbers)
        return NatTraffic(self, f"nat.events{number}", Feed(self.folder / f"{number}.fifo"))


class Feed(threading.Thread):
    """A thread that writes the lines 1, 2, 3, ... to a publisher's named pipe, RATE per second, until it is stopped."""

    def __init__(self, fifo: Path) -> None:
        super().__init__(daemon=True)
        os.mkfifo(fifo)
        self.fifo, self.count = fifo, 0
        self._stopping = threading.Event()

    def run(self) -> None:
        # A broken pipe means that the publisher has exited, which other checks report.
        with contextlib.suppress(BrokenPipeError), self.fifo.open("w", buffering=1) as pipe:
            while not self._stopping.wait(1 / RATE):
                self.count += 1
                pipe.write(f"{self.count}\n")

    def stop(self) -> int:
        """Stop writing, and return the number of lines written."""
        self._stopping.set()
        self.join(START_TIMEOUT)
        return self.count


class NatTraffic:
    """Calls from ``near`` to ``far`` and events the same way, through the hub."""

    def __init__(self, wan: NatNetwork, topic: str, feed: Feed) -> None:
        self._feed = feed
        server = wan.spoke("far", "serve", "broker.lab.probe:app", "--json")
        self._subscriber = wan.spoke(
            "far", "sub", topic, "--check", "--json", "--since", "start", "--log-level", "info"
        )
        wait_until_ready(server)
        self._subscriber.wait_for_log("subscribed to")
        self.caller = wan.spoke("near", "lab probe", "--watch", 0, "--rate", RATE)
        self._publisher = wan.spoke("near", "pub", topic, "--file", feed.fifo, "--json", "--timeout", 60)
        feed.start()
        until(lambda: self._answered() and self._subscriber.lines(), START_TIMEOUT, self._diagnostics)

    def _answered(self) -> bool:
        return any(row["event"] == "answer" for row in self.caller.rows())

    def _diagnostics(self) -> object:
        return self.caller.rows(), self.caller.errors, self._subscriber.errors, self._publisher.errors

    @property
    def path(self) -> str:
        """The caller's current network path."""
        paths = [row["path"] for row in self.caller.rows() if row["event"] == "path"]
        return paths[-1] if paths else "none"

    def wait_path(self, path: str, within: float) -> float:
        """Wait until the caller uses ``path``, and return the seconds that it took."""
        began = time.monotonic()
        until(lambda: self.path == path, within, lambda: [*self.caller.rows(), self.caller.errors])
        return time.monotonic() - began

    def received(self) -> int:
        """Return the number of events that the subscriber has received."""
        return self._subscriber.lines()

    def wait_for_events(self, within: float, events: int = RATE // 2) -> None:
        """Wait until the subscriber has received ``events`` more events."""
        before = self.received()
        until(lambda: self.received() >= before + events, within, self._diagnostics)

    def finish(self, within: float = 60.0) -> dict[str, Any]:
        """Stop the traffic, assert that every event was acknowledged and received, and return the caller's
        statistics."""
        count = self._feed.stop()
        publisher, epoch = published(self._publisher, count, within)[0]
        until(lambda: self.received() >= count, within, self._diagnostics)
        self._subscriber.send(signal.SIGINT)
        self._subscriber.status(within)
        rows = self._subscriber.rows()
        got = [row["detail"] for row in rows if "meta" in row]
        assert got == list(range(1, count + 1)), "each once, in order"
        (verdict,) = [row for row in rows if row.get("event") == "verdict"]
        assert (verdict["author"], verdict["epoch"]) == (publisher, epoch)
        assert verdict["verdict"].partition("(")[0] in ("complete", "repaired"), verdict
        self.caller.send(signal.SIGTERM)
        assert self.caller.status(within) == 0, self.caller.errors
        (calls,) = [row for row in self.caller.rows() if row["event"] == "calls"]
        assert calls["left_out"] == 0
        return {**calls, "said": [row for row in self.caller.rows() if row["event"] != "calls"]}


def change_public_address(lan: Lan) -> str:
    """Give a router a new public address, as an internet provider might, and return it. Its mappings are lost."""
    internet, router = lan.internet, lan.router
    before = internet.address(router)
    internet.hosts[router] = 1 + max(internet.hosts.values())
    lan.replace_address(router, before, internet.address(router))
    return internet.address(router)


def change_host_address(lan: Lan, host: str) -> str:
    """Give a host a new address in its local network, and return it."""
    before = lan.address(host)
    lan.hosts[host] = 1 + max(lan.hosts.values())
    lan.replace_address(host, before, lan.address(host))
    run_command(*lan.command(host, "ip", "route", "add", "default", "via", f"{lan.subnet}.{GATEWAY}"))
    return lan.address(host)


def wait_until_ready(program: Program) -> None:
    until(lambda: program.lines() or not program.running, START_TIMEOUT, lambda: program.errors)
    assert program.lines(), program.errors


@contextmanager
def nat_network(
    folder: Path, *, hub: Nat = "port-keeping", spokes: Nat = "port-keeping", relays: int = 1
) -> Iterator[NatNetwork]:
    """Create the network, start its relays and hub, and remove everything afterwards."""
    check_privileges()
    sweep()
    internet = InternetWithLinks()
    try:
        internet.up()
        with NatNetwork(folder, internet, hub, spokes, relays) as wan:
            wan.start_hub()
            yield wan
    finally:
        internet.down()


class Terminal:
    """A command that runs on a terminal, as when a user types it. Some commands print secrets only there."""

    def __init__(self, command: list[str], cwd: Path, variables: dict[str, str]) -> None:
        self._screen, keyboard = pty.openpty()
        os.set_blocking(self._screen, False)
        self._output = b""
        self.process = subprocess.Popen(
            command, cwd=cwd, env=variables, stdin=subprocess.DEVNULL, stdout=keyboard, stderr=keyboard
        )
        os.close(keyboard)

    def text(self) -> str:
        """Return all that the command has printed, without colours."""
        with contextlib.suppress(OSError):  # there is nothing new, or the command has ended
            while chunk := os.read(self._screen, 65_536):
                self._output += chunk
        return re.sub(r"\x1b\[[0-9;?]*[a-zA-Z]", "", self._output.decode(errors="replace"))

    def find(self, pattern: str) -> str:
        """Wait until the command has printed a match of a regular expression, and return it."""
        until(lambda: re.search(pattern, self.text()), WITHIN, self.text)
        return str(re.findall(pattern, self.text())[0])

    def result(self) -> str:
        """Wait until the command has succeeded, and return what it printed."""
        until(lambda: self.text() is not None and self.process.poll() is not None, WITHIN, self.text)
        assert self.process.returncode == 0, self.text()
        return self.text()

    def stop(self) -> None:
        self.process.terminate()
        self.result()

    def close(self) -> None:
        self.process.kill()
        self.process.wait()
        os.close(self._screen)
