"""Runs the examples as a user would, and checks their output. tests/groups/test_processes.py runs 09 and 10."""

from __future__ import annotations

import json
import signal
import sys
import urllib.request
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.cli.processes import ROOT, Running, broker, eventually

pytestmark = pytest.mark.slow

EXAMPLES = {path.stem: path for path in (ROOT / "examples").glob("*.py")}
Example = Callable[..., Running]


@pytest.fixture
def example(tmp_path: Path) -> Iterator[Example]:
    """Provide a function that starts an example. Examples that still run when the test ends are killed."""
    with ExitStack() as stack:

        def example(name: str, *args: object) -> Running:
            command = sys.executable, "-u", str(EXAMPLES[name])
            errors = tmp_path / f"{name}.err"
            return stack.enter_context(Running(*args, errors=errors, command=command, cwd=tmp_path))

        yield example


@pytest.fixture
def hub(tmp_path: Path) -> Iterator[None]:
    """Run a hub that writes its ticket to hub.ticket."""
    with Running(
        "hub", "--open", "--http", "off", "--ticket-file", "hub.ticket", cwd=tmp_path, errors=tmp_path / "hub.err"
    ):
        yield


def printed(running: Running) -> list[str]:
    """Wait for an example to exit successfully, and return its lines of output."""
    lines = running.stdout.read().decode().splitlines()
    assert running.end() == 0, running.errors
    assert "Traceback" not in running.errors
    return lines


def line(running: Running) -> str:
    text = running.stdout.readline().decode()
    assert text, running.errors
    return text.rstrip()


@pytest.mark.lint
def test_the_readme_lists_every_example() -> None:
    text = (ROOT / "examples" / "README.md").read_text()
    assert [name for name in sorted(EXAMPLES) if f"[{name}.py]({name}.py)" not in text] == []


def test_first_message(example: Example) -> None:
    assert printed(example("01_first_message")) == ["Hello, Ada!", "guests.greeted {'name': 'Ada'}"]


@pytest.mark.usefixtures("hub")
def test_service(example: Example) -> None:
    took, sold_out, invalid = printed(example("02_service", "@hub.ticket"))
    assert took == "took 3, 2 left"
    assert sold_out == "not enough of apple: {'left': 2}"
    assert invalid.startswith("invalid input: stock.take: item.quantity")


@pytest.mark.usefixtures("hub")
def test_progress(example: Example) -> None:
    assert [text.strip() for text in printed(example("03_progress"))] == [f"{done}%" for done in range(10, 101, 10)]


@pytest.mark.usefixtures("hub")
def test_dashboard(example: Example) -> None:
    running = example("04_dashboard")
    while "kitchen" not in (text := line(running)):  # the first line may precede the last sensor's event
        pass
    assert text.startswith("temperature.attic ")
    assert text.endswith("   complete")
    assert running.end(signal.SIGINT) == 130
    assert "Traceback" not in running.errors


@pytest.mark.usefixtures("hub")
def test_a_consumer_that_is_killed_receives_every_event(example: Example, tmp_path: Path) -> None:
    def publish(*ids: int) -> None:
        lines = "".join(f"{id}\n" for id in ids)
        assert broker("pub", "@hub.ticket", "orders.created", "--file", "-", input=lines, cwd=tmp_path).returncode == 0

    received: list[int] = []

    def consume(until: int) -> Running:
        running = example("05_restart", "@hub.ticket", "positions.json")
        while until not in received:
            received.append(int(line(running).removeprefix("orders.created ")))
        return running

    publish(*range(300))
    killed = consume(until=40)
    killed.end(signal.SIGKILL)
    received += [int(text.split()[-1]) for text in killed.stdout.read().decode().splitlines()]  # up to the kill
    publish(*range(300, 600))
    running = consume(until=599)
    assert sorted(set(received)) == list(range(600))
    assert len(received) <= 601, "only the event that the kill interrupted may be delivered twice"
    assert running.end(signal.SIGTERM) == 143
    assert "Traceback" not in running.errors


@pytest.mark.usefixtures("hub")
def test_roll_call(example: Example) -> None:
    answers = printed(example("06_roll_call"))
    assert sorted(answers) == ["berlin: 41%", "lima: 93%", "osaka: no answer"]


@pytest.mark.usefixtures("hub")
def test_fleet_config(example: Example) -> None:
    assert printed(example("11_fleet_config")) == ["2 of 3 received it", "osaka: offline", "3 of 3 received it"]


def test_closed_fleet(example: Example) -> None:
    assert printed(example("12_closed_fleet")) == [
        "lima runs version 1 on disk-2",
        "berlin may not publish as lima",
        "missing: lima",
        "lima runs version 2 on disk-3",
    ]


def test_web_back_end(example: Example, tmp_path: Path) -> None:
    web = example("07_web_back_end", 0)
    url = line(web).split()[-2]
    count = ["serve", "@hub.ticket", "--exec", "count=wc -w", "--json"]
    with Running(*count, cwd=tmp_path, errors=tmp_path / "serve.err") as worker:
        worker.row()
        with urllib.request.urlopen(f"{url}/count", data=b'"how many words are these"') as response:
            assert json.load(response) == {"words": 5}
    assert web.end(signal.SIGINT) == 0
    assert "Traceback" not in web.errors


def test_behind_nat(example: Example, tmp_path: Path) -> None:
    relay = ["relay", "--open", "--bind", "127.0.0.1:0", "--http", "off", "--json"]
    with Running(*relay, errors=tmp_path / "relay.err") as server:
        url = server.row()["url"]
        hub = ["hub", "--open", "--http", "off", "--relay", url, "--ticket-file", "hub.ticket"]
        with Running(*hub, cwd=tmp_path, errors=tmp_path / "hub.err"):
            camera = example("08_behind_nat", "@hub.ticket", "camera")
            eventually(lambda: "camera.look" in broker("ls", "@hub.ticket", "operations", cwd=tmp_path).stdout)
            by_hub, connected, directly = printed(example("08_behind_nat", "@hub.ticket"))
            assert camera.end(signal.SIGINT) == 130
    assert (by_hub, connected, directly) == (
        "through the hub: a cat", "connected to camera", "directly: a cat"
    )  # fmt: skip
    assert "Traceback" not in camera.errors
