"""Runs the testbed that pictures.py plots: local processes, scraped by a real Prometheus, with two injected faults."""

from __future__ import annotations

import json
import os
import shutil
import signal
import socket
import subprocess
import time
import urllib.parse
import urllib.request
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Final

from broker.lab.process_lab import ProcessLab

__all__ = ["Prometheus", "stage"]

RULES: Final = Path(__file__).with_name("prometheus")
SPOKES: Final = 10
EVENTS, CALLS = 20.0, 5.0
"""The events and calls that each spoke generates per second."""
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
            raise SystemExit(f"timed out after {TIMEOUT:g} s waiting for {what}; the logs are in the lab's directory")
        time.sleep(0.2)


@contextmanager
def stage(directory: Path, seconds: float) -> Iterator[tuple[Prometheus, float, float]]:
    """Run a testbed for ``seconds``, then yield its Prometheus and the start and end times of the run.

    One spoke is paused for the second third of the run. At the start of the last third, a hub is killed and restarted.
    """
    program = shutil.which("prometheus")
    if program is None:
        raise SystemExit("prometheus is not installed; run `make system-packages` as root")
    lab = _build_lab(directory)
    try:
        for name in lab.members:
            if not lab.is_running(name):
                lab.start(name)
        with _prometheus(program, directory) as prometheus:
            prometheus.wait_until("sum(broker_spokes_connected)", SPOKES + 1)
            time.sleep(WARM_UP_SECONDS)
            began = time.time()
            time.sleep(seconds / 3)
            lab.send("spoke2", signal.SIGSTOP)
            time.sleep(seconds / 3)
            lab.send("spoke2", signal.SIGCONT)
            lab.stop("hub1", signal.SIGKILL)
            prometheus.wait_until("sum(1 - up)", 1)
            lab.start("hub1")
            time.sleep(seconds / 3)
            yield prometheus, began, time.time()
    finally:
        lab.down()


def _build_lab(directory: Path) -> ProcessLab:
    lab = ProcessLab(directory, network=None)
    lab.create()
    relay = lab.add_relay("relay")
    lab.start("relay")
    lab.add_hub("hub1", *relay)
    lab.start("hub1")
    lab.add_hub("hub2", "--join", f"@{lab.invite('hub2')}", *relay)
    for number in range(1, SPOKES + 1):
        lab.add_node(f"spoke{number}", "hub1", rate=EVENTS, size=0, calls=CALLS)
    lab.add_observer("observer", "hub1")
    return lab


@contextmanager
def _prometheus(program: str, directory: Path) -> Iterator[Prometheus]:
    """Run a Prometheus server that scrapes every lab member under its name, with the testbed's rules and alerts."""
    folder = directory / "pictures"
    folder.mkdir()
    targets = folder / "targets.json"
    lab = ProcessLab.load(directory)
    rows = [
        {"targets": [one.http], "labels": {"job": one.role, "instance": one.name}}
        for one in lab.with_role("hub", "spoke", "observer", "relay")
    ]
    targets.write_text(json.dumps(rows))
    every = {
        "scrape_interval": SCRAPE_INTERVAL,
        "scrape_timeout": SCRAPE_INTERVAL,
        "evaluation_interval": SCRAPE_INTERVAL,
    }
    config = {
        "global": every,
        "rule_files": [str(RULES / "rules.yml"), str(RULES / "alerts.yml")],
        "scrape_configs": [{"job_name": "lab", "file_sd_configs": [{"files": [str(targets)]}]}],
    }
    (folder / "prometheus.yml").write_text(json.dumps(config))  # JSON is YAML
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        address = f"127.0.0.1:{probe.getsockname()[1]}"
    command = [program, f"--config.file={folder / 'prometheus.yml'}", f"--storage.tsdb.path={folder / 'data'}"]
    command += [f"--web.listen-address={address}", "--enable-feature=exemplar-storage", "--log.level=error"]
    process = subprocess.Popen(command, env={**os.environ}, start_new_session=True)
    try:
        yield Prometheus(address)
    finally:
        process.terminate()
        process.wait()
