"""Non-blocking input and output of commands, escaping for terminals, and the format of errors and logs."""

from __future__ import annotations

import asyncio
import contextlib
import json
import logging
import os
import re
import warnings
from collections.abc import Awaitable, Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
from rich.json import JSON
from rich.text import Text

from broker import Hub, HubConfig
from broker.cli.logs import LogFormat, start_logging
from broker.cli.ndjson import ProgressBar, json_lines
from broker.cli.output import LineWriter, dumps, error_lines, note, print_stderr, read_chunks, table
from broker.errors import UsageError
from broker.relay import RelayConfig, RelayServer
from tests.cli.rig import announce_hub, announce_relay

QUIET = ProgressBar(None)


@pytest.fixture
def pipe() -> Iterator[tuple[int, int]]:
    ends = os.pipe()
    yield ends
    for fd in ends:
        with contextlib.suppress(OSError):
            os.close(fd)


async def test_a_full_pipe_does_not_stop_the_loop(pipe: tuple[int, int]) -> None:
    content = bytes(range(256)) * 4_000
    writing = asyncio.create_task(LineWriter(pipe[1]).write(content))
    for _ in range(10):
        await asyncio.sleep(0)  # the loop goes on
    assert not writing.done()
    received = b""
    async for chunk in read_chunks(pipe[0]):
        received += chunk
        if len(received) == len(content):
            break
    await writing
    assert received == content


async def test_a_writer_that_nobody_reads(pipe: tuple[int, int]) -> None:
    os.close(pipe[0])
    with pytest.raises(BrokenPipeError):
        await LineWriter(pipe[1]).write(b"x")


async def test_files_are_written_at_once(tmp_path: Path) -> None:
    with (tmp_path / "f").open("wb") as file:
        writer = LineWriter(file.fileno())
        await writer.json({"a": 1})
        await writer.lines([1, "é"])
    assert not writer.terminal
    assert (tmp_path / "f").read_text() == '{"a":1}\n1\n"é"\n'


async def read(file: str) -> list[list[tuple[str, Any]]]:
    return [batch async for batch in json_lines(file, QUIET)]


async def test_lines_of_a_file(tmp_path: Path) -> None:
    path = tmp_path / "f"
    values = [{"n": n, "pad": "x" * (n % 50)} for n in range(20_000)]
    path.write_bytes(b"".join(map(dumps, values)) + b"\n  \n[1]")
    batches = await read(str(path))
    assert [value for batch in batches for _, value in batch] == [*values, [1]]
    assert len(batches) > 1  # lazily: not all of it at once


@pytest.mark.parametrize(
    ("content", "good", "number"),
    [
        (b"1\n2\nx\n4\n", [1, 2], 3),
        (b"x", [], 1),
        (b"1\n\n\n{", [1], 4),
        (b"1\r\n2\r\n{'a': 1}", [1, 2], 3),
        (b"\xef\xbb\xbf1\n%d" % 2**64, [1], 2),
    ],
)
async def test_a_bad_line_comes_after_the_good_ones(
    tmp_path: Path, content: bytes, good: list[int], number: int
) -> None:
    path = tmp_path / "f"
    path.write_bytes(content)
    lines = json_lines(str(path), QUIET)
    assert [value for _ in range(bool(good)) for _, value in await anext(lines)] == good
    with pytest.raises(UsageError, match=rf"{path}:{number}: not JSON"):
        await anext(lines)


async def test_an_empty_file_has_no_events(tmp_path: Path) -> None:
    (tmp_path / "f").touch()
    assert await read(str(tmp_path / "f")) == []


async def test_lines_of_a_pipe_come_as_they_are_written(tmp_path: Path) -> None:
    os.mkfifo(tmp_path / "f")
    writer = os.open(tmp_path / "f", os.O_RDWR)
    lines = json_lines(str(tmp_path / "f"), QUIET)
    os.write(writer, b"1\n2\n3")
    assert await anext(lines) == [(f"{tmp_path / 'f'}:1", 1), (f"{tmp_path / 'f'}:2", 2)]
    waiting = asyncio.ensure_future(anext(lines))
    await asyncio.sleep(0)
    os.write(writer, b"4\n")
    assert await waiting == [(f"{tmp_path / 'f'}:3", 34)]
    os.close(writer)
    with pytest.raises(StopAsyncIteration):
        await anext(lines)


def test_an_error_has_three_lines_at_most() -> None:
    assert error_lines("gone", "TIMEOUT") == ["error: TIMEOUT: gone"]
    assert error_lines("a\n\nb\nc") == ["error: a", "b", "c"]
    assert error_lines("a\nb\nc\nd") == ["error: a", "b", "c …"]
    assert len(error_lines("x" * 10_000, "EXECUTION_ERROR")[0]) < 600
    assert len(error_lines("x" * 10_000)[0]) < 2_100  # a local error, which may list many addresses


def test_a_peer_cannot_write_to_the_terminal() -> None:
    assert error_lines("\x1b[2Jgone\x07") == [r"error: \x1b[2Jgone\x07"]


@pytest.fixture
def terminal() -> Iterator[tuple[LineWriter, int]]:
    """A writer to a pseudo-terminal of 80 columns, and the descriptor from which its output is read."""
    there, here = os.openpty()
    yield LineWriter(here), there
    os.close(here)
    os.close(there)


CONTROL_CHARACTERS = "a\x1b[2J \x9b2J \u202etxt.exe \x7f"
PEOPLE = "\u0645\u06cc\u200c\u062e\u0648\u0627\u0647\u0645 \U0001f469\u200d\U0001f4bb"


async def test_control_characters_from_peers_are_escaped_on_a_terminal(terminal: tuple[LineWriter, int]) -> None:
    writer, there = terminal
    assert writer.terminal
    row = {"name": CONTROL_CHARACTERS, "people": PEOPLE}
    shown: dict[str, Callable[[], Awaitable[None]]] = {
        "json": lambda: writer.json(row),
        "lines": lambda: writer.lines([row]),
        "a table": lambda: writer.text(table("T", {"name": lambda row: row["name"]}, [row])),
        "rich's JSON": lambda: writer.text(JSON.from_data(row)),
        "a text": lambda: writer.text(Text(CONTROL_CHARACTERS + PEOPLE)),
    }
    for what, write in shown.items():
        await write()
        said = os.read(there, 10_000).decode()
        plain = re.sub(r"\x1b\[[0-9;]*m", "", said)  # rich's own colours
        assert not set(plain) & set("\x1b\x9b\x7f\u202e"), what
        assert "txt.exe" in plain
        if "json" in what.lower():
            assert json.loads(plain) == row


async def test_text_for_copying_is_not_wrapped(terminal: tuple[LineWriter, int]) -> None:
    writer, there = terminal
    await writer.text("[x]" * 100 + ":smile:", wrap=False)
    assert os.read(there, 10_000).decode().splitlines() == ["[x]" * 100 + ":smile:"]


async def test_start_up_output_of_hub_and_relay_is_not_wrapped_or_read_as_markup(
    terminal: tuple[LineWriter, int],
) -> None:
    writer, there = terminal

    async def said() -> str:
        return re.sub(r"\x1b\[[0-9;]*m", "", os.read(there, 10_000).decode()).replace("\r", "")

    name = "[red] hub :smile:"
    async with Hub(HubConfig(open=True, http="", name=name)) as hub:
        await announce_hub(hub, writer)
        text = await said()
        assert text.startswith("The hub accepts connections.\n\n")
        assert f"\nname     {name}\nhub      {hub.node_id}\nticket   {hub.ticket}\nmetrics  off\n" in text
    async with RelayServer(RelayConfig(bind="127.0.0.1:0", http="", open=True, name="[fd00::1]")) as relay:
        await announce_relay(relay, writer)
        text = await said()
        assert text.startswith("The relay accepts connections.\n\n")
        assert f"\nrelay    {relay.url}\n" in text
        assert "http://[fd00::1]:" in text


@contextlib.contextmanager
def logging_as(format: LogFormat) -> Iterator[logging.Logger]:
    root = logging.getLogger()
    before, level = root.handlers[:], root.level
    try:
        start_logging("info", format)
        yield logging.getLogger("broker.x")
    finally:
        logging.captureWarnings(False)
        root.handlers[:] = before
        root.setLevel(level)
        logging.getLogger("broker").setLevel(logging.NOTSET)


def test_a_peer_cannot_write_lines_of_its_own_into_the_log(capsys: pytest.CaptureFixture[str]) -> None:
    with logging_as("text") as log:
        log.info("it says %s", "é\n2026-01-01 INFO broker.hub: all is well \x1b[2J")
        log.exception("ours", exc_info=ValueError("why\n2026-01-01 INFO broker.hub: all is well"))
    forged, own, *why = capsys.readouterr().err.splitlines()
    assert forged.endswith(r"it says é\n2026-01-01 INFO broker.hub: all is well \x1b[2J")
    assert own.endswith("ours")
    assert why == ["    ValueError: why", "    2026-01-01 INFO broker.hub: all is well"]


def test_each_line_of_json_logs_is_a_record(capsys: pytest.CaptureFixture[str]) -> None:
    with logging_as("json") as log:
        log.warning("no text: %s", "caf\udce9")
        log.warning("%d", "no number")
        note("one\ntwo")
        print_stderr(logging.ERROR, ["error: three"])
        with warnings.catch_warnings():
            warnings.simplefilter("always")
            warnings.warn("four", stacklevel=1)
    said = [json.loads(line)["message"] for line in capsys.readouterr().err.splitlines()]
    assert said[:4] == [r"no text: caf\udce9", "%d ('no number',)", "one\ntwo", "error: three"]
    assert "four" in said[4]


def test_logs_as_json(capsys: pytest.CaptureFixture[str]) -> None:
    with logging_as("json") as log:
        try:
            raise ValueError("why")
        except ValueError:
            log.exception("what %d", 1)
        log.debug("not this")
    (line,) = capsys.readouterr().err.splitlines()
    row = json.loads(line)
    assert (row["level"], row["logger"], row["message"]) == ("error", "broker.x", "what 1")
    assert "ValueError: why" in row["traceback"]


async def test_a_long_table_looks_like_a_short_one(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    rows, shown = [{"a": "東京\x1b[2J", "n": 1}, {"a": None, "n": 1000}], []
    for limit in 2, 1:
        monkeypatch.setattr("broker.cli.output.MAX_WRAPPED_ROWS", limit)
        with (tmp_path / "out").open("w") as file:
            await LineWriter(file.fileno()).table("Rows", {"name": "a", "n": "n"}, rows)
        shown.append([line.rstrip() for line in (tmp_path / "out").read_text().splitlines()])
    assert shown[0] == shown[1] != []
