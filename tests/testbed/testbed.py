"""Runs docker-compose.yml on a real Docker engine, with its own project name and ports.

:meth:`Testbed.down` removes everything that was started.
"""

from __future__ import annotations

import atexit
import fcntl
import functools
import importlib.metadata
import json
import math
import os
import platform
import re
import shutil
import subprocess
import time
import urllib.parse
import urllib.request
import zipfile
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Final

from tests.ports import free_port

ROOT: Final = Path(__file__).parents[2]
IMAGES: Final = Path(__file__).with_name("images.sh")
SERVICES: Final = ("hub1", "invite", "hub2", "spoke", "publisher", "worker", "observer", "remote-device", "prometheus")
"""The services that the tests start, besides those that they depend on. Grafana is omitted because it has no
replacement image for offline machines."""
BEHIND_NAT: Final = ("relay", "home-router", "away-router", "home-hub", "away-spoke", "away-observer")
"""The services of the Compose profile nat."""
BUILD_TIMEOUT: Final = 900.0
TIMEOUT: Final = 120.0
"""Seconds for a condition of the whole testbed to come true."""
FRAMEWORK_FRAME: Final = r'File "\S*/(typer/|threading|asyncio/(base_events|runners))|<frozen runpy>'
"""Matches the stack frames that say nothing about a fault."""


def run(*command: str, env: Mapping[str, str] | None = None, timeout: float = BUILD_TIMEOUT) -> str:
    """Run a command and return its output. Raise AssertionError, with the output, if it fails."""
    done = subprocess.run(command, cwd=ROOT, env=env, capture_output=True, text=True, timeout=timeout, check=False)
    assert done.returncode == 0, f"{' '.join(command)} ended with {done.returncode}:\n{done.stdout}\n{done.stderr}"
    return done.stdout


@functools.cache
def current_compose() -> str:
    """Return the path of conda-forge's current Compose, which is installed once for each machine."""
    prefix = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "iroh-broker/compose"
    prefix.parent.mkdir(parents=True, exist_ok=True)
    with prefix.with_suffix(".lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not (program := prefix / "bin/docker-compose").exists():
            assert shutil.which("micromamba"), "micromamba must be on PATH to install Compose from conda-forge"
            channel = "--override-channels", "--channel", "conda-forge"
            run("micromamba", "create", "--quiet", "--yes", "--prefix", str(prefix), *channel, "docker-compose")
    return str(program)


def old_compose() -> str:
    """Return the path of Compose 1.29, which is Debian 12's."""
    program = shutil.which("docker-compose")
    assert program, (
        "docker-compose is not installed. As root, type: apt-get install --no-install-recommends docker-compose"
    )
    return program


def until(condition: Callable[[], Any], what: object, timeout: float = TIMEOUT) -> Any:
    """Wait until ``condition`` returns a true value, and return that. On timeout, the error shows ``what``, or its
    result if it is a function."""
    deadline = time.monotonic() + timeout
    while not (found := condition()):
        assert time.monotonic() < deadline, f"not within {timeout} s: {what() if callable(what) else what}"
        time.sleep(0.25)
    return found


def _describe_processes(container: Mapping[str, Any]) -> str:
    """Return the threads and the end of the log of a container, given its ``docker inspect``."""

    def docker(command: str, *options: str, after: tuple[str, ...] = ()) -> str:
        line = ["docker", command, *options, container["Id"], *after]
        return subprocess.run(line, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, timeout=60).stdout

    if container["Config"]["Cmd"][:2] in (["lab", "node"], ["lab", "observer"]):
        docker("kill", "--signal", "USR1")  # they then log their stacks
    threads = docker("top", after=("-Lo", "pid,stat,time,wchan:24,comm"))
    log = [line for line in docker("logs", "--tail", "200").splitlines() if not re.search(FRAMEWORK_FRAME, line)]
    return re.sub(" {2,}", " ", threads) + "\n".join(log[-30:])


def volumes() -> set[str]:
    return set(run("docker", "volume", "ls", "-q").split())


@contextmanager
def hide_wheels(dist: Path) -> Iterator[None]:
    """Hide the wheels in ``dist`` for the duration of the context, then delete any new ones and restore the old."""
    hidden = [wheel.rename(wheel.with_name(f"{wheel.name}.aside")) for wheel in dist.glob("*.whl")]
    try:
        yield
    finally:
        for wheel in dist.glob("*.whl"):
            wheel.unlink()
        for wheel in hidden:
            wheel.rename(wheel.with_name(wheel.name.removesuffix(".aside")))


@contextmanager
def fresh_wheel(dist: Path = ROOT / "dist") -> Iterator[None]:
    """Have a wheel of the current sources in dist/, which avoids compiling all Rust dependencies in Docker.

    It is packed from the extension that the tests use, because maturin would compile the crate again for minutes.
    tests/test_packaging.py checks maturin's own wheel.
    """
    installed = importlib.metadata.distribution("iroh-broker")
    name, tag = f"iroh_broker-{installed.version}", f"cp311-abi3-linux_{platform.machine()}"
    metadata = {
        "METADATA": installed.read_text("METADATA"),
        "entry_points.txt": installed.read_text("entry_points.txt"),
        "WHEEL": f"Wheel-Version: 1.0\nRoot-Is-Purelib: false\nTag: {tag}\n",
        "RECORD": "",
    }
    dist.mkdir(exist_ok=True)
    with hide_wheels(dist):
        with zipfile.ZipFile(dist / f"{name}-{tag}.whl", "w") as wheel:
            for path in sorted((ROOT / "broker").rglob("*")):
                if path.is_file() and "__pycache__" not in path.parts:
                    wheel.write(path, path.relative_to(ROOT))
            for file, text in metadata.items():
                wheel.writestr(f"{name}.dist-info/{file}", text)
        yield


def remove_images(*tags: str) -> None:
    """Remove images, but leave the layers below them in Docker's cache, so that the next build installs no package."""
    subprocess.run(["docker", "image", "rm", "--no-prune", *tags], capture_output=True, check=False)


@functools.cache
def built_images() -> Mapping[str, str]:
    """Build the runtime and tools images once for this process, and return the variables that name them and the base
    images. They are removed when the process exits."""
    bed = Testbed(f"brokerimages{os.getpid()}")
    atexit.register(remove_images, bed.env["BROKER_IMAGE"], bed.env["TOOLS_IMAGE"])
    bed.build()
    return {name: value for name, value in bed.env.items() if name.endswith("_IMAGE")}


class Testbed:
    __test__ = False

    def __init__(self, project: str, *, old: bool = False) -> None:
        self.project, self.old = project, old
        self.program = old_compose() if old else current_compose()
        self._before = volumes()
        self.prometheus = f"http://127.0.0.1:{(port := free_port())}"
        images = dict(line.split("=", 1) for line in run(str(IMAGES)).splitlines())
        self.env = {
            **{name: value for name, value in os.environ.items() if not name.startswith("COMPOSE_")},
            **images,
            "COMPOSE_PROJECT_NAME": project,
            "BROKER_IMAGE": f"{project}:test",
            "TOOLS_IMAGE": f"{project}:tools",
            "SERVICE_IMAGE": f"{project}:service",
            "COMPOSE_FILE": str(ROOT / "docker-compose.yml"),
            "PROMETHEUS_PORT": str(port),
            "HUB_PORT": str(free_port()),
            "ROLLOUT_PORT": str(free_port()),
            "GRAFANA_PORT": str(free_port()),
            "SPOKES": "3",
            "AWAY_SPOKES": "2",
            "CHAOS_REST": "0",
        }

    def compose(self, *arguments: str) -> str:
        return run(self.program, *arguments, env=self.env)

    def container(self, service: str) -> str:
        """Return the id of a service's first container."""
        return self.compose("ps", "-q", *(() if self.old else ("--all",)), service).split()[0]

    def broker(self, service: str, *arguments: str) -> str:
        """Run a ``broker`` command in a service's container, and return its output."""
        return run("docker", "exec", self.container(service), "broker", *arguments, timeout=TIMEOUT)

    def build(self) -> None:
        with fresh_wheel():
            for service in ("hub1", "tools"):  # side by side, the old builder would build their common stages twice
                self.compose("--profile", "chaos", "build", "--quiet", service)

    def up(self, *, spokes: int) -> None:
        """Start the default services. Compose builds the broker's image if it is missing."""
        self.env["SPOKES"] = str(spokes)
        self.compose("up", "-d", "--scale", f"spoke={spokes}", *SERVICES)

    @contextmanager
    def addresses_taken(self, count: int) -> Iterator[None]:
        """Create the testbed's network, and occupy its first addresses, so that the services get others than before."""
        self.compose("up", "--no-start", "redis")
        idle = [
            "docker",
            "run",
            "-d",
            "--rm",
            "--network",
            f"{self.project}_lab",
            self.env["BASE_IMAGE"],
            "sleep",
            "900",
        ]
        holders = [run(*idle).strip() for _ in range(count)]
        try:
            yield
        finally:
            run("docker", "rm", "--force", *holders)

    def is_healthy(self, service: str) -> bool:
        status = run("docker", "inspect", "--format", "{{.State.Health.Status}}", self.container(service))
        return status.strip() == "healthy"

    def crosses(self, topic: str) -> bool:
        """Publish an event at hub1, and return whether a subscriber at hub2 receives it."""
        self.broker("hub1", "pub", "@/tickets/hub1", topic, '"across"')
        return "across" in self.broker("hub2", "sub", "@/tickets/hub2", topic, "--since", "start", "--count", "1")

    def address(self, service: str) -> str:
        return run("docker", "exec", self.container(service), "hostname", "-i").strip()

    def up_nat(self, **variables: str) -> None:
        """Start the services of the profile `nat`. They are recreated, because each looks up its router only at its
        start."""
        self.env |= variables
        self.compose("--profile", "nat", "up", "-d", "--no-build", "--force-recreate", *BEHIND_NAT)

    def down_nat(self) -> None:
        self.compose("--profile", "nat", "rm", "--stop", "--force", "-v", *BEHIND_NAT)

    def down(self) -> None:
        self.compose("--profile", "*", "down", "--volumes", "--remove-orphans", "--timeout", "5")
        remove_images(*(f"{self.project}:{tag}" for tag in ("service", "test", "tools")))

    def query(self, expression: str) -> list[tuple[dict[str, str], float]]:
        """An instant query: (labels, value) of each series, without NaN; empty while Prometheus does not answer."""
        found = self.api("query", query=expression)
        rows = [(row["metric"], float(row["value"][1])) for row in (found or {}).get("result", ())]
        return [(labels, value) for labels, value in rows if not math.isnan(value)]

    def api(self, what: str, **arguments: str) -> Any:
        """Return the data from a request to Prometheus's HTTP API, or None if it is unreachable."""
        url = f"{self.prometheus}/api/v1/{what}?{urllib.parse.urlencode(arguments)}"
        try:
            with urllib.request.urlopen(url, timeout=5) as answer:
                found = json.load(answer)
        except OSError:
            return None
        assert found["status"] == "success", found
        return found["data"]

    def value(self, expression: str) -> float:
        """Return the value of a query with exactly one series. Otherwise return NaN, for which ordinary comparisons
        fail."""
        found = self.query(expression)
        return found[0][1] if len(found) == 1 else math.nan

    def wait_for_value(self, expression: str) -> float:
        """Wait until a query has exactly one series, and return its value."""
        until(lambda: not math.isnan(self.value(expression)), f"a value of {expression}")
        return self.value(expression)

    def diagnose(self) -> str:
        """Describe what is wrong: in one line the machine's load, the containers that are not well and the targets
        that are down, and then the threads, the Python stacks and the log of each such container."""
        targets = (self.api("targets") or {}).get("activeTargets", ())
        down = {one["labels"]["instance"]: one["lastError"] for one in targets if one["health"] != "up"}
        summary, details = [], []
        for container in json.loads(run("docker", "inspect", *self.compose("ps", "-aq").split())):
            name, state = container["Name"][len(self.project) + 2 :], container["State"]
            health, restarts = state.get("Health", {}).get("Status", "healthy"), container["RestartCount"]
            networks = container["NetworkSettings"]["Networks"].values()
            scraped = not any(f"{one['IPAddress']}:9464" in down for one in networks)
            if restarts or state["ExitCode"] or (state["Running"] and not (scraped and health == "healthy")):
                summary.append(f"{name} is {state['Status']} and {health}, with {restarts} restarts")
                details.append(f"--- {name}\n{_describe_processes(container)}")
        line = f"load {os.getloadavg()[0]:.0f}; {'; '.join(summary) or 'all containers are well'}; targets down: {down}"
        return "\n".join([line, *details])

    def leftovers(self) -> list[str]:
        """Return this project's remaining containers, volumes and networks, plus any new anonymous volumes."""
        label = f"label=com.docker.compose.project={self.project}"
        kinds = (("container", "ls", "-a"), ("volume", "ls"), ("network", "ls"))
        labelled = [line for kind in kinds for line in run("docker", *kind, "-q", "--filter", label).split()]
        return labelled + sorted(volumes() - self._before - set(labelled))
