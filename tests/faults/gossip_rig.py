"""Runs hubs, publishers and subscribers of gossip topics as separate processes, and checks their verdicts.

The processes run on loopback, or on the hosts of a virtual network that a test can degrade or partition.
"""

from __future__ import annotations

import itertools
import json
import os
import signal
import subprocess
import sys
import time
import urllib.request
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Self

from broker.lab.network import Network, check_privileges
from tests.cli.forked import COMMAND, environment, popen

__all__ = ["TOPIC", "ProcessLauncher", "Program", "Subscriber", "a_network", "metric", "numbers", "published", "until"]

TOPIC = "flood.one"
START_TIMEOUT = 60.0
"""Seconds that a process may take to report that it is ready, on a busy machine."""


def until(true: Callable[[], Any], within: float, why: Callable[[], object] = lambda: "it did not come true") -> None:
    """Poll until a condition holds, and fail with the text of ``why()`` after ``within`` seconds."""
    deadline = time.monotonic() + within
    while not true():
        assert time.monotonic() < deadline, f"after {within:g} s: {why()}"
        time.sleep(0.02)


@contextmanager
def a_network(letter: str, *hosts: str) -> Iterator[Network]:
    """Create a virtual network with these hosts, and remove it on exit."""
    check_privileges()
    network = Network(f"{letter}{os.getpid() % 4096:03x}", f"10.93.{ord(letter)}")
    try:
        network.up()
        for host in hosts:
            network.add(host)
        yield network
    finally:
        network.down()


class Program:
    """A running ``broker`` command. Its output goes to files, so that it never blocks on a pipe.

    If ``input`` is None, standard input is the pipe ``process.stdin``.
    """

    def __init__(self, command: list[str], folder: Path, name: str, input: str | None, env: Mapping[str, str]) -> None:
        self.out, self._err, stdin_file = folder / f"{name}.out", folder / f"{name}.err", folder / f"{name}.in"
        stdin_file.write_text(input or "")
        with stdin_file.open("rb") as file, self.out.open("wb") as stdout, self._err.open("wb") as stderr:
            stdin = subprocess.PIPE if input is None else file
            self.process = popen(
                command, stdin=stdin, stdout=stdout, stderr=stderr, env=environment(**env), process_group=0
            )

    @property
    def errors(self) -> str:
        return self._err.read_text()

    @property
    def running(self) -> bool:
        return self.process.poll() is None

    def rows(self) -> list[Any]:
        """Return the complete lines of standard output so far, parsed as JSON."""
        text = self.out.read_text()
        return [json.loads(line) for line in text[: text.rfind("\n") + 1].splitlines()]

    def lines(self) -> int:
        return self.out.read_bytes().count(b"\n")

    def wait_for_log(self, words: str) -> None:
        """Wait until the process has written this text to standard error."""
        until(lambda: words in self.errors or not self.running, START_TIMEOUT, lambda: self.errors)
        assert words in self.errors, self.errors

    def send(self, number: signal.Signals) -> None:
        self.process.send_signal(number)

    def kill(self) -> None:
        self.process.kill()
        self.process.wait()

    def status(self, within: float) -> int:
        """Wait up to ``within`` seconds for the process to exit, and return its exit status."""
        until(lambda: not self.running, within, lambda: (self.lines(), self.errors))
        return self.process.wait()


class Subscriber:
    """A ``broker sub --check`` process that exits once ``count`` events have arrived or are reported lost."""

    def __init__(self, program: Program, count: int) -> None:
        self.program, self.count = program, count

    def verdict(self, publishers: Mapping[tuple[str, str], int], within: float) -> list[int]:
        """Wait for the subscriber to exit, check its verdicts, and return the number of lost events of each sequence.

        ``publishers`` maps each ``(NodeId, epoch)`` to its number of events, whose details count up from 1.
        """
        status = self.program.status(within)
        rows = self.program.rows()
        verdicts = {(row["author"], row["epoch"]): row for row in rows if row.get("event") == "verdict"}
        got: dict[tuple[str, str], list[int]] = {key: [] for key in publishers}
        for row in rows:
            if "meta" in row:
                assert row["detail"] == row["meta"]["seq"]
                got[row["meta"]["author"], row["meta"]["epoch"]].append(row["detail"])
        assert set(verdicts) == set(publishers), self.program.errors
        lost_of = [_check_verdict(verdicts[key], got[key], count) for key, count in publishers.items()]
        unsure = {row["subscription"] for row in verdicts.values()} == {"unknown"}  # a hub was killed
        assert status == (1 if any(lost_of) or unsure else 0), self.program.errors
        return lost_of


def _check_verdict(verdict: Mapping[str, Any], got: list[int], count: int) -> int:
    lost = [n for first, last in verdict["lost"] for n in range(first, last + 1)]
    assert got == sorted(set(got)), "in order, nothing twice"
    assert sorted(got + lost) == list(range(1, count + 1)), f"each arrived or is reported lost: {verdict}"
    assert (verdict["received"], verdict["missing"]) == (len(got), [])
    status = verdict["verdict"].partition("(")[0]
    assert status == "lost" if lost else status in ("complete", "repaired"), verdict
    return len(lost)


class ProcessLauncher:
    """Starts the processes of one test, on loopback or in a virtual network, and kills them on exit."""

    def __init__(self, folder: Path, network: Network | None = None) -> None:
        self.folder, self.network = folder, network
        self._numbers = itertools.count()
        self._programs: list[Program] = []

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_exc: object) -> None:
        for program in self._programs:
            if program.running:
                program.kill()

    def start(
        self, host: str, *args: object, input: str | None = "", script: Iterable[str] | None = None, **env: str
    ) -> Program:
        """Start a ``broker`` command on a host, which on loopback is only a label.

        If ``script`` is given, Python is run with those arguments instead of the command.
        """
        command = [*(COMMAND if script is None else (sys.executable, *script)), *map(str, args)]
        if self.network is not None:
            command = self.network.command(host, *command)
        program = Program(command, self.folder, f"{next(self._numbers)}-{host}", input, env)
        self._programs.append(program)
        return program

    def hub(
        self, host: str, *options: object, script: Iterable[str] | None = None, **env: str
    ) -> tuple[Program, dict[str, Any]]:
        """Start a hub that delivers by gossip, and return it with its ready line. A host keeps its data and address."""
        config = self.folder / "hub.toml"
        config.write_text('[topics]\ncarrier = "gossip"\n')
        where: list[object] = ["--http", "127.0.0.1:0"]
        if self.network is not None:
            address = self.network.address(host)
            where = ["--bind", f"{address}:4433", "--http", f"{address}:9464"]
        data = self.folder / f"data-{host}"
        hub = self.start(
            host, "hub", "--config", config, "--data", data, "--open", "--json", *where, *options, script=script, **env
        )
        until(lambda: hub.lines() or not hub.running, START_TIMEOUT, lambda: hub.errors)
        assert hub.lines(), hub.errors
        return hub, hub.rows()[0]

    def sub(self, host: str, ticket: str, count: int, *options: object, topics: Iterable[str] = (TOPIC,)) -> Subscriber:
        """Start a subscriber to ``count`` events, and wait until it has subscribed."""
        program = self.start(
            host, "sub", ticket, *topics, "--carrier", "gossip", "--check", "--json", "--count", count,
            "--log-level", "info", *options,
        )  # fmt: skip
        program.wait_for_log("subscribed to")
        return Subscriber(program, count)

    def pub(
        self, host: str, ticket: str, count: int | None, *options: object, topic: str = TOPIC, **env: str
    ) -> Program:
        """Start a publisher of the numbers 1 to ``count``. With None, it publishes what is written to its stdin."""
        lines = None if count is None else numbers(1, count)
        return self.start(
            host, "pub", ticket, topic, "--file", "-", "--carrier", "gossip", "--json", "--timeout", 150,
            "--log-level", "info", *options, input=lines, **env,
        )  # fmt: skip


def numbers(first: int, last: int) -> str:
    """Return the input of a publisher: the numbers from ``first`` to ``last``, one on each line."""
    return "".join(f"{number}\n" for number in range(first, last + 1))


def published(publisher: Program, count: int, within: float) -> tuple[tuple[str, str], int]:
    """Wait until a publisher has exited with all events acknowledged, and return ``((NodeId, epoch), count)``."""
    assert publisher.status(within) == 0, publisher.errors
    (row,) = publisher.rows()
    assert (row["count"], row["first_seq"], row["last_seq"]) == (count, 1, count)
    return (row["author"], row["epoch"]), count


def metric(ready: Mapping[str, Any], name: str) -> float:
    """Scrape a hub, given its ready line, and return the sum of a metric's samples."""
    with urllib.request.urlopen(f"http://{ready['http']}/metrics", timeout=START_TIMEOUT) as response:
        lines = response.read().decode().splitlines()
    return sum(float(line.rpartition(" ")[2]) for line in lines if line.startswith((f"{name}{{", f"{name} ")))
