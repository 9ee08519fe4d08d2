"""Gives one host of a testbed an emulated line with delay, loss and a limited uplink, through wan_router.c.

``python -m broker.lab.line DIRECTORY`` runs the line in the host's network namespace, and needs NET_ADMIN. Its settings
are the variables that start with ``$TESTBED_LINE``, overridden by the requests of a scenario. It exits when there are
neither. In a container, runtime/line.sh starts it; in a lab of processes, faults.py does.

A request is a line of JSON in the file ``DIRECTORY/ADDRESS``, and counts only while its writer locks the file, so a
killed fault injector leaves nothing shaped. ``ADDRESS.answer`` then appears: empty, or with an error.
"""

from __future__ import annotations

import fcntl
import json
import os
import random
import sys
import tempfile
import time
from collections.abc import Iterable, Mapping
from contextlib import closing, suppress
from pathlib import Path
from typing import IO, Final

from broker.errors import UsageError
from broker.lab.namespace import Namespace
from broker.lab.network import run_command
from broker.lab.quantity import parse_line
from broker.lab.wan import DEVICE_QUEUE_PACKETS, QUEUE_SECONDS, run_ip
from broker.lab.wan_router import DEVICE, count_overruns, start_router
from broker.runtime.container import on_host_network

__all__ = ["LineRequests"]

OWN: Final = 1
"""The host's number in the packet router. Everybody else is host 0."""
TABLE: Final = 77
ICMP, TCP, UDP = 1, 6, 17
"""Protocol numbers. ``ip`` knows their names only with /etc/protocols, which the image lacks."""
SERVED_PORTS: Final = "9464-9465"
"""The host's own TCP ports that bypass its line: metrics, health checks and the console."""
SERVERS: Final = ((TCP, 6379), (TCP, 9090), (TCP, 53), (UDP, 53))
"""The servers that a host reaches without its line: Redis, Prometheus and DNS."""
SYSCTLS: Final = {"ip_forward": "1", "ip_early_demux": "0"}
"""The host forwards packets to the router. With early demux, it would drop those for connected sockets instead."""
POLL_SECONDS: Final = 0.1
REPORT_SECONDS: Final = 10.0
ANSWER_SECONDS: Final = 60.0
"""Seconds that the lines have to answer a request. Fifty of them may have to start first."""


class LineRequests:
    """One scenario's changes to the lines that watch ``directory``."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self._files: dict[str, IO[str]] = {}

    def send(self, addresses: Iterable[str], settings: Mapping[str, str]) -> None:
        """Ask the hosts with these addresses to change the given settings, until :meth:`release`."""
        for address in addresses:
            (self.directory / f"{address}.answer").unlink(missing_ok=True)
            if address not in self._files:
                (self.directory / address).unlink(missing_ok=True)
                self._files[address] = (self.directory / address).open("x")
                os.fchmod(self._files[address].fileno(), 0o644)
                fcntl.flock(self._files[address], fcntl.LOCK_EX)
            print(json.dumps([time.time_ns(), settings]), file=self._files[address], flush=True)

    def wait(self, addresses: Iterable[str]) -> None:
        """Wait until these hosts have applied the request. Raises UsageError if one fails or does not answer."""
        deadline = time.monotonic() + ANSWER_SECONDS
        for address in addresses:
            while not (answer := self.directory / f"{address}.answer").exists():
                if time.monotonic() > deadline:
                    raise UsageError(f"{address} did not answer; to give it a line, see docs/uses/fault-injection.md")
                time.sleep(POLL_SECONDS)
            if error := answer.read_text():
                raise UsageError(f"the line of {address} failed: {error}")

    def release(self) -> None:
        """Withdraw all requests, so that each line returns to what its variables say."""
        while self._files:
            address, file = self._files.popitem()
            (self.directory / address).unlink(missing_ok=True)
            file.close()


def _variables(prefix: str) -> dict[str, str]:
    """Return the settings in the variables with this prefix, such as SPOKE. Raises UsageError for a bad value."""
    found = {key: text for key in ("delay", "loss", "uplink") if (text := os.getenv(f"{prefix}_{key.upper()}"))}
    parse_line(found, lambda key: f"{prefix}_{key.upper()}")
    return found


def _requests(path: Path) -> list[tuple[int, dict[str, str]]]:
    """Return the requests in a file with their times, or none if their writer is gone."""
    with suppress(FileNotFoundError), path.open() as file:
        try:
            fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
        except BlockingIOError:
            return [json.loads(line) for line in file if line.endswith("\n")]
    return []


def _answer(paths: Iterable[Path], text: str) -> None:
    for path in filter(Path.exists, paths):
        (partial := Path(f"{path}.partial")).write_text(text)
        partial.replace(f"{path}.answer")


def _divert(routes: list[dict[str, str]], sources: Mapping[str, str]) -> None:
    """Route the host's packets through the TUN device, in both directions. ``sources`` has each interface's address.

    The rule that looks up local addresses moves behind the rules for the device, as in wan.py. The rules stay for the
    next line, and have no effect without the device. They name protocols, or the host would no longer answer ARP.
    """
    for name, value in SYSCTLS.items():
        with suppress(OSError):  # read-only in a container
            Path("/proc/sys/net/ipv4", name).write_text(value)
        if Path("/proc/sys/net/ipv4", name).read_text().strip() != value:
            raise UsageError(f'add net.ipv4.{name}: "{value}" to the sysctls of this service')
    commands = [f"link set {DEVICE} addrgenmode none", f"link set {DEVICE} txqueuelen {DEVICE_QUEUE_PACKETS} up"]
    if run_command("ip", "rule", "show", "priority", "0"):
        bypass = [f"iif {DEVICE}"]
        bypass += [f"ipproto {kind} {end} {port}" for kind, port in SERVERS for end in ("sport", "dport")]
        for own in sources.values():
            bypass += [f"from {own} ipproto {TCP} sport {SERVED_PORTS}", f"to {own} ipproto {TCP} dport {SERVED_PORTS}"]
        commands += ["rule add priority 4 lookup local", "rule add priority 1 iif lo lookup local"]
        commands += [f"rule add priority 2 {match} goto 4" for match in bypass]
        commands += [f"rule add priority 3 ipproto {kind} lookup {TABLE}" for kind in (ICMP, TCP, UDP)]
        commands += ["rule delete priority 0"]
    commands += [f"route replace {one['dst']} dev {DEVICE} src {sources[one['dev']]} table {TABLE}" for one in routes]
    run_ip(commands)


def _emulate(
    namespace: Namespace,
    given: dict[str, str],
    paths: list[Path],
    routes: list[dict[str, str]],
    sources: dict[str, str],
) -> int:
    """Run the line while there are ``given`` settings or requests, and return the exit status."""
    router, state = start_router(namespace, random.getrandbits(31), own=sources.values())
    link = state.links[OWN]
    applied = None
    reported = (0, 0)
    report_at = 0.0
    link.uplink = OWN
    link.queue = QUEUE_SECONDS
    while (requests := [one for path in paths for one in _requests(path)]) or given:
        if router.poll() is not None:
            _report(f"the packet router ended with status {router.returncode} {namespace.read_log('router')}")
            return 1
        if requests != applied:
            settings = given | {key: text for _, one in requests for key, text in one.items()}
            link.delay, link.loss, link.up_rate = parse_line(settings)
            if applied is None:
                _divert(routes, sources)
            applied = requests
            _report(", ".join(f"{key} {text}" for key, text in settings.items()))
            _answer(paths if requests else (), "")
        drops = state.counters[OWN].queue_drops, count_overruns(namespace, state)
        if drops != reported and time.monotonic() > report_at:
            _report("packets dropped so far: {} by the full uplink, {} by overruns of the emulator".format(*drops))
            reported = drops
            report_at = time.monotonic() + REPORT_SECONDS
        time.sleep(POLL_SECONDS)
    _report("no longer emulated")
    return 0


def _report(text: str) -> None:
    sys.stderr.write(f"line: {text}\n")


def main(argument: str) -> int:
    """Run the line that watches the directory ``argument``, or with ``--check`` only check the variables."""
    prefix = os.getenv("TESTBED_LINE", "")
    paths = []
    try:
        if argument == "--check":
            for one in ("HUB", "SPOKE", "GUEST", prefix):
                _variables(one)
            return 0
        if on_host_network():
            raise UsageError("a line needs a network namespace of its own, and this is the host's")
        routes = json.loads(run_command("ip", "-json", "route"))
        sources = {route["dev"]: route["prefsrc"] for route in routes if "prefsrc" in route}
        paths = [Path(argument, address) for address in sources.values()]
        with tempfile.TemporaryDirectory() as scratch, closing(Namespace(Path(scratch), isolate=False)) as namespace:
            return _emulate(namespace, _variables(prefix), paths, routes, sources)
    except (UsageError, OSError) as error:
        _report(f"error: {error}")
        _answer(paths, str(error))
        return 2


if __name__ == "__main__":
    sys.exit(main(sys.argv[1]))
