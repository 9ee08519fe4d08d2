"""Runs the testbed that pictures.py plots: local processes, scraped by a real Prometheus, with injected faults."""

from __future__ import annotations

import json
import shutil
import signal
import socket
import subprocess
import time
import urllib.parse
import urllib.request
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Final

from broker.lab.process_lab import BROKER_COMMAND, LabProcess, ProcessLab
from broker.monitoring.job import render_job

__all__ = ["Prometheus", "new_token", "run_prometheus", "stage"]

RULES: Final = Path(__file__).with_name("prometheus")
SPOKES: Final = 10
EVENTS, CALLS = 20.0, 5.0
"""The events and calls that each spoke generates per second."""
BROADCAST, JOBS = "lab.broadcast", "jobs.resize"
WORKERS: Final = 3
"""The first spoke broadcasts to all others by gossip. The second queues jobs for a consumer group of this many."""
KIOSKS: Final = 4
"""The devices that receive a file and are scraped through a hub. The first cannot install it, and the last dies."""
TIMEOUT: Final = 60.0
SCRAPE_INTERVAL: Final = "1s"
WARM_UP_SECONDS: Final = 35.0
"""Seconds of traffic before the plotted period begins, because rates look back 30 s."""


class Prometheus:
    """A client for the query API of a running Prometheus server."""

    def __init__(self, address: str) -> None:
        self._api = f"http://{address}/api/v1"

    def _get(self, path: str, **parameters: Any) -> list[dict[str, Any]]:
        url = f"{self._api}/{path}?{urllib.parse.urlencode(parameters)}"
        with urllib.request.urlopen(url, timeout=10) as answer:
            found: list[dict[str, Any]] = json.load(answer)["data"]["result"]
        return found

    def now(self, expression: str, at: float | None = None) -> list[tuple[dict[str, str], float]]:
        """Run an instant query for the Unix time ``at`` or for now, and return (labels, value) for each series."""
        rows = self._get("query", query=expression, time=time.time() if at is None else at)
        return [(row["metric"], float(row["value"][1])) for row in rows]

    def range(
        self, expression: str, start: float, end: float, step: float
    ) -> list[tuple[dict[str, str], list[tuple[float, float]]]]:
        """Run a range query, and return (labels, [(time, value), ...]) for each series."""
        rows = self._get("query_range", query=expression, start=start, end=end, step=step)
        return [(row["metric"], [(float(at), float(value)) for at, value in row["values"]]) for row in rows]

    def wait_until(self, expression: str, minimum: float) -> None:
        """Wait until the sum of a query's series is at least ``minimum``."""
        _wait_until(lambda: sum(value for _, value in self.now(expression)) >= minimum, f"{expression} >= {minimum:g}")


def _wait_until(condition: Callable[[], bool], what: str) -> None:
    deadline = time.monotonic() + TIMEOUT
    while True:
        try:
            if condition():
                return
        except OSError:
            pass  # Prometheus is still starting
        if time.monotonic() > deadline:
            raise SystemExit(f"timed out after {TIMEOUT:g} s waiting for {what}")
        time.sleep(0.2)


@contextmanager
def stage(directory: Path, seconds: float) -> Iterator[tuple[Prometheus, float, float]]:
    """Run a testbed for ``seconds``, then yield its Prometheus and the start and end times of the run.

    One member of the consumer group is paused for the second third of the run. At the start of the last third, a hub
    is killed and restarted. Then two subscribers of the broadcast die.
    """
    for program in ("prometheus", "redis-server"):
        if shutil.which(program) is None:
            raise SystemExit(f"{program} is not installed; run `make system-packages` as root")
    with _run_lab(directory) as lab:
        members = lab.with_role("hub", "spoke", "observer", "relay")
        targets = [(one.http, {"job": one.role, "instance": one.name}) for one in members if one.http]
        rules = [RULES / "rules.yml", RULES / "alerts.yml"]
        job = render_job(f"http://{lab.members['hub2'].http}", directory / "token", interval=2)
        with run_prometheus(directory / "pictures", targets, rules, job) as prometheus:
            prometheus.wait_until("sum(broker_spokes_connected)", SPOKES + 1)
            time.sleep(WARM_UP_SECONDS)
            began = time.time()
            _administer(lab, "send", "firmware", __file__)
            time.sleep(seconds / 3)
            lab.send("spoke3", signal.SIGSTOP)
            time.sleep(seconds / 3)
            lab.send("spoke3", signal.SIGCONT)
            lab.stop("hub1", signal.SIGKILL)
            prometheus.wait_until('sum(1 - up{job="hub"})', 1)
            lab.start("hub1")
            prometheus.wait_until("count(broker_connects_total)", 2)
            time.sleep(seconds / 12)
            for number in (SPOKES - 1, SPOKES):
                lab.stop(f"spoke{number}", signal.SIGKILL)
            lab.stop(f"kiosk-{KIOSKS}", signal.SIGKILL)
            time.sleep(seconds / 4)
            yield prometheus, began, time.time()


@contextmanager
def _run_lab(directory: Path) -> Iterator[ProcessLab]:
    """Run a relay, two hubs that share a Redis store, the nodes and an observer."""
    lab = ProcessLab(directory, network=None)
    lab.create()
    port = _free_port()
    config = directory / "hub.toml"
    config.write_text(
        f'store.engine = "redis://127.0.0.1:{port}"\ntopics.carriers."{BROADCAST}" = "gossip"\n'
        f'admission.allow = ["{new_token(directory / "token")}"]\n'
    )
    redis = ["redis-server", "--bind", "127.0.0.1", "--port", str(port), "--dir", str(directory)]
    with _running([*redis, "--appendonly", "yes", "--appendfsync", "always"]):
        try:
            flags = "--config", str(config), *lab.add_relay("relay", _free_port())
            lab.start("relay")
            lab.add_hub("hub1", *flags)
            lab.start("hub1")
            lab.add_hub("hub2", "--join", f"@{lab.invite('hub2')}", *flags)
            _add_nodes(lab)
            _add_kiosks(lab)
            for name in lab.members:
                if not lab.is_running(name):
                    lab.start(name)
            yield lab
        finally:
            lab.down()


def _add_nodes(lab: ProcessLab) -> None:
    for number in range(1, SPOKES + 1):
        node = lab.add_node(f"spoke{number}", "hub1", rate=EVENTS, size=1000 if number == 1 else 0, calls=CALLS)
        node.command += ["--topic", BROADCAST] if number == 1 else ["--subscribe", BROADCAST]
        if number == 2:
            node.command += ["--topic", JOBS]
        elif 2 < number <= 2 + WORKERS:
            node.command += ["--consume", JOBS]
    lab.add_observer("observer", "hub1")


def _add_kiosks(lab: ProcessLab) -> None:
    invite = _administer(lab, "invite", "--uses", str(KIOSKS))
    for number in range(1, KIOSKS + 1):
        name = f"kiosk-{number}"
        command = ["receive", invite, "firmware", str(lab.data(name)), "--follow", "--allow-scrape"]
        command += ["--exec", "false" if number == 1 else "true", "--spoke-name", name]
        command += ["--key", str(lab.data(f"{name}.key")), *lab.relay_ca_flags]
        lab.add(LabProcess(name, "spoke", "", command))


def _administer(lab: ProcessLab, command: str, *arguments: str) -> str:
    """Run a command as the administrator of hub1, and return its output."""
    flags = "--key", str(lab.data("hub1") / "admin.key"), *lab.relay_ca_flags
    line = [*BROKER_COMMAND, command, f"@{lab.ticket('hub1')}", *arguments, *flags]
    return subprocess.check_output(line, text=True, timeout=TIMEOUT).strip()


def new_token(file: Path) -> str:
    """Write a new token to a file from which Prometheus can read it, and return its NodeId."""
    token, node_id = subprocess.check_output([*BROKER_COMMAND, "key", "token"], text=True, timeout=TIMEOUT).split()
    file.write_text(token)
    return node_id


@contextmanager
def run_prometheus(
    folder: Path, targets: Iterable[tuple[str, dict[str, str]]], rules: Iterable[Path] = (), jobs: str = ""
) -> Iterator[Prometheus]:
    """Run a Prometheus server on a free port of loopback, with its data in ``folder``/data.

    Args:
        folder: The directory for its files.
        targets: The address and the labels of each target, which is scraped every second.
        rules: The rule files to load.
        jobs: Further entries of ``scrape_configs``, as YAML that is indented by two spaces.
    """
    folder.mkdir(exist_ok=True)
    static = [{"targets": [address], "labels": labels} for address, labels in targets]
    config = {
        "global": dict.fromkeys(("scrape_interval", "scrape_timeout", "evaluation_interval"), SCRAPE_INTERVAL),
        "rule_files": [str(path) for path in rules],
    }
    lines = [f"{key}: {json.dumps(value)}" for key, value in config.items()]  # JSON is YAML
    lines += ["scrape_configs:", f"  - {json.dumps({'job_name': 'lab', 'static_configs': static})}", jobs]
    (folder / "prometheus.yml").write_text("\n".join(lines))
    address = f"127.0.0.1:{_free_port()}"
    command = ["prometheus", f"--config.file={folder / 'prometheus.yml'}", f"--storage.tsdb.path={folder / 'data'}"]
    command += [f"--web.listen-address={address}", "--enable-feature=exemplar-storage", "--log.level=error"]
    with _running(command):
        prometheus = Prometheus(address)
        prometheus.wait_until("vector(1)", 1)
        yield prometheus


@contextmanager
def _running(command: list[str]) -> Iterator[None]:
    with subprocess.Popen(command, stdout=subprocess.DEVNULL, start_new_session=True) as process:
        try:
            yield
        finally:
            process.terminate()


def _free_port() -> int:
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        return int(probe.getsockname()[1])
