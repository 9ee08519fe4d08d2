"""Runs the testbed as local processes: hubs, Redis, nodes, an observer and Prometheus, each on its own emulated host.

One directory holds the data, tickets and logs, and ``state.json``, from which later commands load the lab. Hosts are
network namespaces (network.py), optionally behind routers (internet.py). A ``plain`` lab runs on loopback instead, and
does not support link faults.
"""

from __future__ import annotations

import contextlib
import json
import os
import shutil
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Mapping
from dataclasses import asdict, dataclass, field
from importlib.util import find_spec
from pathlib import Path
from typing import Any, Final, Literal, Self
from zlib import crc32

from broker.errors import UsageError
from broker.lab.authority import Authority
from broker.lab.internet import Internet
from broker.lab.network import Network, check_privileges
from broker.protocol.wire import CLUSTER_SCOPE

__all__ = ["STATE_FILE", "LabProcess", "ProcessLab", "Role", "build"]

Role = Literal["hub", "spoke", "observer", "misfit", "prometheus", "relay", "redis"]
STATE_FILE: Final = "state.json"
LAB_VARIABLE: Final = "BROKER_LAB"
"""The environment variable that holds the lab's directory in each of its processes.

It is checked before a signal is sent, so that an unrelated process with a reused pid is never affected.
"""
BROKER_COMMAND: Final = (sys.executable, "-P", "-m", "broker")
"""The command that runs this package. -P prevents Python from importing a ``broker`` in the working directory."""
STOP_TIMEOUT: Final = 15.0
"""Seconds that a lab process gets to drain before it is killed."""
ENVIRONMENT_ATTEMPTS: Final = 20
ENVIRONMENT_RETRY_DELAY: Final = 0.005
INVITE_TIMEOUT: Final = 60.0
"""Seconds to wait for the first hub's ticket or invite. It is long because many processes are starting at that time."""
HTTP_PORT: Final = 9464
UDP_PORT: Final = 4433
PROMETHEUS_PORT: Final = 9090
REDIS_PORT: Final = 6379
RELAY_PORT: Final = 3340
HOME, AWAY = "home", "away"
"""The router names in a lab with NAT: the hub is behind HOME, and the spokes are behind AWAY."""
CLUSTER_CONFIG: Final = """\
[store]
engine = "redis://{}"
[topics.retention]  # Redis holds all stored events in memory
"lab.>" = {{age = 300, bytes = 8_000_000}}
"""
SMALL_DISK_FREE_BYTES: Final = 8 << 20
"""Free bytes on the file system that :meth:`ProcessLab.shrink_disk` creates."""


@dataclass(slots=True)
class LabProcess:
    """One process of a lab: its role, HTTP or Redis address, command line and, once started, process id."""

    name: str
    role: Role
    http: str
    command: list[str]
    pid: int = 0
    environment: dict[str, str] = field(default_factory=dict)


def _free_port(kind: int = socket.SOCK_STREAM) -> int:
    with socket.socket(type=kind) as probe:
        probe.bind(("127.0.0.1", 0))
        return int(probe.getsockname()[1])


class ProcessLab:
    """A testbed of local processes (its "members"), such as hubs, spokes and Prometheus. Add each process, then start
    it. If ``network`` is None, all run on loopback."""

    def __init__(self, directory: Path, *, network: Network | None) -> None:
        # The path must be absolute: it identifies the lab's processes, and later commands may run in other directories.
        self.directory = directory.resolve()
        self.network = network
        self.members: dict[str, LabProcess] = {}
        self.relay_ca_flags: tuple[str, ...] = ()
        """The command-line flags that make a process trust the certificate of the lab's relay."""

    @property
    def internet(self) -> Internet | None:
        """The lab's network if it has NAT routers, otherwise None."""
        return self.network if isinstance(self.network, Internet) else None

    # State.

    @classmethod
    def load(cls, directory: Path) -> Self:
        """Load the running lab from its state file in ``directory``. Raise UsageError if there is none."""
        try:
            state = json.loads((directory / STATE_FILE).read_bytes())
        except FileNotFoundError:
            raise UsageError(f"there is no lab in {directory}; start one with `broker lab up`") from None
        network = state["network"]
        found = Internet.load(network) if network and "lans" in network else network and Network(**network)
        lab = cls(directory, network=found)
        lab.relay_ca_flags = tuple(state["trusting"])
        lab.members = {row["name"]: LabProcess(**row) for row in state["members"]}
        return lab

    def save(self) -> None:
        members = [asdict(member) for member in self.members.values()]
        state = {"network": self.network and self.network.state(), "trusting": self.relay_ca_flags, "members": members}
        partial = self.directory / f".{STATE_FILE}"
        partial.write_text(json.dumps(state, indent=1))
        partial.replace(self.directory / STATE_FILE)

    def with_role(self, *roles: Role) -> list[LabProcess]:
        return [member for member in self.members.values() if member.role in roles]

    # Building.

    def create(self) -> None:
        for name in ("data", "logs", "tickets"):
            (self.directory / name).mkdir(parents=True, exist_ok=True)
        if self.network is not None:
            self.network.up()
        self.save()

    def add_relay(self, name: str, port: int = RELAY_PORT) -> tuple[str, ...]:
        """Add a relay server without access control to the lab. All processes added later trust its certificate. Return
        the flags that make a hub use it."""
        host, http = self._add_host(name, HTTP_PORT)
        authority = Authority(self.data("certificates"))
        issued = authority.issue(name, [host])
        command = ["relay", "--bind", f"{host}:{port}", "--http", http, "--open", "--json"]
        command += ["--tls-cert", str(issued.cert), "--tls-key", str(issued.key)]
        self.relay_ca_flags = ("--relay-ca", str(authority.file))
        self.add(LabProcess(name, "relay", http, command))
        return "--relay", f"https://{host}:{port}"

    def add_redis(self) -> tuple[str, ...]:
        """Add the Redis server that a cluster needs, and return the flags that make a hub use it."""
        host, address = self._add_host("redis", REDIS_PORT)
        self.data("redis").mkdir(exist_ok=True)
        command = ["redis-server", "--bind", host, "--port", address.rpartition(":")[2], "--protected-mode", "no"]
        command += ["--dir", str(self.data("redis")), "--appendonly", "yes", "--appendfsync", "always", "--save", ""]
        command += ["--set-proc-title", "no"]  # a title would overwrite `LAB_VARIABLE`
        self.add(LabProcess("redis", "redis", address, command))
        config = self.directory / "data" / "hub.toml"
        config.write_text(CLUSTER_CONFIG.format(address))
        return "--config", str(config)

    def add_hub(self, name: str, *options: str) -> LabProcess:
        host, http = self._add_host(name, HTTP_PORT, HOME)
        udp = UDP_PORT if self.network else _free_port(socket.SOCK_DGRAM)
        command = ["hub", "--open", "--name", name, "--data", str(self.directory / "data" / name)]
        command += ["--bind", f"{host}:{udp}", "--http", http, "--ticket-file", str(self.ticket(name))]
        command += [*self.relay_ca_flags, *options]
        return self.add(LabProcess(name, "hub", http, command))

    def add_node(self, name: str, hub: str, *, rate: float, size: int, calls: float) -> LabProcess:
        _, http = self._add_host(name, HTTP_PORT, AWAY)
        command = ["lab", "node", f"@{self.ticket(hub)}", "--name", name, "--http", http, *self.relay_ca_flags]
        command += ["--rate", str(rate), "--size", str(size), "--calls", str(calls)]
        return self.add(LabProcess(name, "spoke", http, command))

    def add_observer(self, name: str, hub: str) -> LabProcess:
        _, http = self._add_host(name, HTTP_PORT, AWAY)
        command = ["lab", "observer", f"@{self.ticket(hub)}", "lab.>", "--name", name, "--http", http]
        command += self.relay_ca_flags
        return self.add(LabProcess(name, "observer", http, command))

    def add_misfit(self, name: str, hub: str, kind: str) -> LabProcess:
        _, http = self._add_host(name, HTTP_PORT)
        return self.add(LabProcess(name, "misfit", http, ["lab", "misfit", f"@{self.ticket(hub)}", kind]))

    def add_prometheus(self) -> LabProcess | None:
        """Add a Prometheus server that scrapes the lab's processes and itself. Return None if Prometheus is not
        installed."""
        program = shutil.which("prometheus")
        if program is None:
            return None
        _, http = self._add_host("prometheus", PROMETHEUS_PORT)
        folder = self.directory / "prometheus"
        folder.mkdir(exist_ok=True)
        self.write_scrape_targets()
        config = {"global": {"scrape_interval": "1s", "scrape_timeout": "1s", "evaluation_interval": "1s"},
                  "scrape_configs": [{"job_name": "lab", "file_sd_configs": [
                      {"files": [str(folder / "targets.json")], "refresh_interval": "1s"}]}]}  # fmt: skip
        (folder / "prometheus.yml").write_text(json.dumps(config))  # JSON is YAML
        command = [program, f"--config.file={folder / 'prometheus.yml'}", f"--storage.tsdb.path={folder / 'data'}",
                   f"--web.listen-address={http}", "--storage.tsdb.retention.time=1d",
                   "--enable-feature=exemplar-storage"]  # fmt: skip
        return self.add(LabProcess("prometheus", "prometheus", http, command))

    def write_scrape_targets(self) -> None:
        """Write the HTTP addresses of the lab's processes to the file from which Prometheus discovers its targets."""
        folder = self.directory / "prometheus"
        if folder.exists():
            rows = [
                {"targets": [one.http], "labels": {"job": one.role, "node": one.name}}
                for one in self.with_role("hub", "spoke", "observer", "relay", "prometheus")
            ]
            (folder / "targets.new").write_text(json.dumps(rows))
            (folder / "targets.new").replace(folder / "targets.json")

    def ticket(self, hub: str) -> Path:
        return self.directory / "tickets" / hub

    def log(self, name: str) -> Path:
        return self.directory / "logs" / f"{name}.log"

    def data(self, name: str) -> Path:
        return self.directory / "data" / name

    def shrink_disk(self, name: str) -> None:
        """Move a member's data directory to a new tmpfs with little free space. Requires root."""
        size = SMALL_DISK_FREE_BYTES + sum(path.stat().st_size for path in self.data(name).rglob("*"))
        self._remount(name, "mount", "-t", "tmpfs", "-o", f"size={size}", "tmpfs")

    def restore_disk(self, name: str) -> None:
        """Move a member's data directory back from the small tmpfs of :meth:`shrink_disk`, preserving what it has
        written since. It must be stopped."""
        self._remount(name, "umount")

    def _remount(self, name: str, *command: str) -> None:
        """Run ``mount`` or ``umount`` on a member's data directory, and carry its files over."""
        data = self.data(name)
        backup = self.directory / "data" / f".{name}"
        shutil.copytree(data, backup)
        subprocess.run([*command, str(data)], check=True)
        shutil.copytree(backup, data, dirs_exist_ok=True)
        shutil.rmtree(backup)

    def invite(self, hub: str) -> Path:
        """Ask the lab's first hub (hub1) for an invite with which ``hub`` can join its cluster. Return the file that
        holds the invite."""
        _wait_for_ticket(self.ticket("hub1"))
        key = self.data("hub1") / "admin.key"
        file = self.directory / "tickets" / f"{hub}.invite"
        command = ["invite", f"@{self.ticket('hub1')}", "--key", str(key), "--scopes", CLUSTER_SCOPE, "--json"]
        command += self.relay_ca_flags
        asking = [*BROKER_COMMAND, *command]
        try:
            done = subprocess.run(asking, capture_output=True, text=True, timeout=INVITE_TIMEOUT, check=False)
        except subprocess.TimeoutExpired:
            raise UsageError(
                f"hub1 issued no invite for {hub} within {INVITE_TIMEOUT:g} s; see {self.log('hub1')}"
            ) from None
        if done.returncode:
            raise UsageError(f"hub1 did not issue an invite: {done.stderr.strip()}")
        file.write_text(json.loads(done.stdout)["ticket"])
        return file

    def _add_host(self, name: str, port: int, router: str | None = None) -> tuple[str, str]:
        """Create an emulated host for a lab process, behind the NAT router ``router`` if the lab has routers. Return
        its IP address and its HTTP address."""
        if self.network is None:
            return "127.0.0.1", f"127.0.0.1:{_free_port()}"
        lan = self.internet.lans[router] if self.internet and router else self.network
        host = lan.add(name)
        return host, f"{host}:{port}"

    def add(self, member: LabProcess) -> LabProcess:
        """Register a process with the lab without starting it. Its host must already exist, unless the lab runs on
        loopback."""
        self.members[member.name] = member
        self.write_scrape_targets()
        self.save()
        return member

    def remove(self, name: str) -> None:
        """Kill the lab process ``name``, and remove it and its emulated host from the lab."""
        self.stop(name, signal.SIGKILL)
        if self.network is not None:
            self.network.remove(name)
        del self.members[name]
        self.write_scrape_targets()
        self.save()

    # Processes.

    def start(self, name: str, environment: Mapping[str, str] | None = None) -> None:
        member = self.members[name]
        if environment is not None:
            member.environment = dict(environment)
        own = member.role not in ("prometheus", "redis")
        command = [*BROKER_COMMAND, *member.command] if own else member.command
        if self.network is not None:
            command = self.network.command(name, *command)
        variables = {key: value for key, value in os.environ.items() if not key.startswith("BROKER_")}
        variables |= {LAB_VARIABLE: str(self.directory), "PYTHONUNBUFFERED": "1", **member.environment}
        # subprocess.Popen expects to wait for its child, but these processes outlive the command that starts them.
        member.pid = os.posix_spawn(
            shutil.which(command[0]) or command[0],
            command,
            variables,
            file_actions=[
                (os.POSIX_SPAWN_OPEN, 0, os.devnull, os.O_RDONLY, 0),
                (os.POSIX_SPAWN_OPEN, 1, str(self.log(name)), os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o644),
                (os.POSIX_SPAWN_DUP2, 1, 2),
            ],
            setsid=True,
        )
        self.save()

    def is_running(self, name: str) -> bool:
        """Return whether the lab process ``name`` exists, belongs to this lab and is not a zombie."""
        pid = self.members[name].pid
        try:
            environment = _environment(pid)
            status = Path(f"/proc/{pid}/stat").read_bytes().rpartition(b")")[2].split()[0]
        except OSError:
            return False
        return status != b"Z" and f"{LAB_VARIABLE}={self.directory}".encode() in environment.split(b"\0")

    def send(self, name: str, number: signal.Signals) -> None:
        if self.is_running(name):
            os.kill(self.members[name].pid, number)

    def stop(self, name: str, number: signal.Signals = signal.SIGTERM) -> None:
        """Send a signal to the lab process ``name``, and wait until it has exited. Kill it after STOP_TIMEOUT."""
        self.send(name, signal.SIGCONT)
        self.send(name, number)
        self._wait_for_exit(name, time.monotonic() + STOP_TIMEOUT)

    def _wait_for_exit(self, name: str, deadline: float) -> None:
        while self.is_running(name):
            if time.monotonic() > deadline:
                self.send(name, signal.SIGKILL)
            _reap(self.members[name].pid)
            time.sleep(0.02)
        _reap(self.members[name].pid)

    def down(self) -> None:
        """Stop all processes, and remove the network and all files except the logs."""
        order = [*self.with_role("prometheus", "misfit", "observer", "spoke"), *self.with_role("hub", "relay")]
        for member in order:
            self.send(member.name, signal.SIGCONT)
            self.send(member.name, signal.SIGTERM)
        deadline = time.monotonic() + STOP_TIMEOUT  # shared, because they drain concurrently
        for member in order:
            self._wait_for_exit(member.name, deadline)
        for member in self.with_role("redis"):  # only now, because the hubs commit as they stop
            self.stop(member.name)
        if self.network is not None:
            self.network.down()
        for member in self.with_role("hub", "redis"):
            if self.data(member.name).is_mount():
                self.restore_disk(member.name)
        for name in ("data", "tickets", "prometheus"):
            shutil.rmtree(self.directory / name, ignore_errors=True)
        (self.directory / STATE_FILE).unlink(missing_ok=True)

    def rows(self) -> list[dict[str, Any]]:
        """Return one status row for each process of the lab, as ``broker lab status`` prints them."""
        return [
            {
                "name": member.name,
                "role": member.role,
                "running": self.is_running(member.name),
                "pid": member.pid,
                "http": f"{'redis' if member.role == 'redis' else 'http'}://{member.http}",
                "log": str(self.log(member.name)),
            }
            for member in self.members.values()
        ]


def _wait_for_ticket(file: Path) -> None:
    deadline = time.monotonic() + INVITE_TIMEOUT
    while not file.exists():
        if time.monotonic() > deadline:
            raise UsageError(f"the first hub did not write {file} within {INVITE_TIMEOUT:g} s; see its log")
        time.sleep(0.05)


def _environment(pid: int) -> bytes:
    """Read a process's environment. Retry if it is empty, as it briefly is while `ip netns exec` replaces itself."""
    for _ in range(ENVIRONMENT_ATTEMPTS):
        if environment := Path(f"/proc/{pid}/environ").read_bytes():
            return environment
        time.sleep(ENVIRONMENT_RETRY_DELAY)
    return b""


def _reap(pid: int) -> None:
    """Collect the exit status of a finished child process, so that it does not remain a zombie."""
    with contextlib.suppress(ChildProcessError):
        os.waitpid(pid, os.WNOHANG)


def build(
    directory: Path, *, hubs: int, spokes: int, rate: float, size: int, calls: float, plain: bool, nat: bool = False
) -> ProcessLab:
    """Create and start a testbed of local processes: hubs, load-generating spokes, an observing subscriber and
    Prometheus. With ``nat``, the hub and the spokes are behind two routers, with a relay between them.

    Raises:
        UsageError: A lab already exists in ``directory``, or the new one cannot be created. Nothing of it is left
            behind.
    """
    if (directory / STATE_FILE).exists():
        raise UsageError(f"a lab already exists in {directory}; stop it with `broker lab down`, or change --dir")
    if nat and hubs > 1:
        raise UsageError(f"--nat supports one hub, not {hubs}: the hubs of a cluster must reach each other directly")
    if hubs > 1:
        _check_redis()
    if not plain:
        check_privileges()
    where = _prefix_and_subnet(directory)
    lab = ProcessLab(directory, network=None if plain else Internet(*where) if nat else Network(*where))
    try:
        lab.create()
        relay = _add_routers_and_relay(lab) if lab.internet else ()
        store = lab.add_redis() if hubs > 1 else ()
        lab.add_hub("hub1", *relay, *store)
        for member in lab.with_role("redis", "hub"):
            lab.start(member.name)
        for number in range(2, hubs + 1):
            lab.add_hub(f"hub{number}", *store, "--join", f"@{lab.invite(f'hub{number}')}")
        for number in range(1, spokes + 1):
            lab.add_node(f"spoke{number}", "hub1", rate=rate, size=size, calls=calls)
        lab.add_observer("observer", "hub1")
        if lab.add_prometheus() and lab.internet:
            lab.internet.allow_inbound("prometheus", HTTP_PORT)
        for name in lab.members:
            if not lab.members[name].pid:
                lab.start(name)
    except BaseException:
        lab.down()
        raise
    return lab


def _check_redis() -> None:
    advice = "several hubs need Redis; {}, or start a lab with --hubs 1"
    if shutil.which("redis-server") is None:
        raise UsageError(advice.format("as root, run: apt-get install redis-server"))
    if find_spec("redis") is None:
        raise UsageError(advice.format("run: pip install 'iroh-broker[redis]'"))


def _add_routers_and_relay(lab: ProcessLab) -> tuple[str, ...]:
    """Add two port-preserving NAT routers to the lab, and start a relay between them. Return the flags that make a hub
    use the relay."""
    assert lab.internet is not None
    for router in (HOME, AWAY):
        lab.internet.add_lan(router, "port-keeping")
    flags = lab.add_relay("relay")
    lab.start("relay")
    return flags


def _prefix_and_subnet(directory: Path) -> tuple[str, str]:
    """Derive a namespace prefix and a subnet from the lab's directory, so that labs on one machine do not collide."""
    number = crc32(str(directory.resolve()).encode())
    return f"bl{number % 4096:03x}", f"10.{77 + number % 16}.{number // 16 % 256}"
