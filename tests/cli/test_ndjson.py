"""NDJSON input: each value is read unchanged, or its line is reported with the cause."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest

from broker.cli import output
from broker.cli.ndjson import MAX_LINE_CHARACTERS, ProgressBar, json_lines
from broker.errors import EventTooLarge, UsageError
from broker.protocol.codec import MAX_NESTING
from tests.cli.processes import Running, broker, rows

VALUES = [{"id": 1, "name": "Zoë"}, None, "Łukasz 👩‍🔧", -2.5, ["a", 18446744073709551615], -9223372036854775808]
TEXT = "\n".join(json.dumps(value, ensure_ascii=False) for value in VALUES)


class Counting(ProgressBar):
    def __init__(self) -> None:
        super().__init__(None)
        self.bytes = 0

    def advance(self, amount: int) -> None:
        self.bytes += amount


async def read(path: Path | str, progress: ProgressBar | None = None) -> list[tuple[str, Any]]:
    return [row async for batch in json_lines(str(path), progress or ProgressBar(None)) for row in batch]


@pytest.mark.parametrize("chunk", [1, 3, 65_536])
@pytest.mark.parametrize("ends", ["\n", "\r\n", "\r"], ids=["lf", "crlf", "cr"])
@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig"])
async def test_a_byte_order_mark_and_any_line_ends(
    encoding: str, ends: str, chunk: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Also if it comes a little at a time."""
    monkeypatch.setattr(output, "READ_BYTES", chunk)
    path = tmp_path / "f"
    path.write_bytes(f"{TEXT}\n\n  \n7".replace("\n", ends).encode(encoding))
    found = await read(path)
    assert [value for _, value in found] == [*VALUES, 7]
    assert found[-1][0] == f"{path}:{len(VALUES) + 3}"


@pytest.mark.parametrize("text", [TEXT, "1\n2\n", "7"])
@pytest.mark.parametrize("encoding", ["utf-16", "utf-16-le", "utf-16-be", "utf-32"])
async def test_no_value_is_read_from_a_wide_encoding(encoding: str, text: str, tmp_path: Path) -> None:
    (path := tmp_path / "f").write_bytes(text.encode(encoding))
    with pytest.raises(UsageError, match=r"/f cannot be read: it is not UTF-8 text \(line 1\); save it as UTF-8"):
        await anext(json_lines(str(path), ProgressBar(None)))


@pytest.mark.parametrize("chunk", [1, 65_536])
@pytest.mark.parametrize("rest", [b'"Zo\xeb"\n4\n', b'"Zo\xc3'], ids=["latin-1", "cut off"])
async def test_the_lines_before_one_that_is_not_utf_8_are_read(
    rest: bytes, chunk: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(output, "READ_BYTES", chunk)
    (path := tmp_path / "f").write_bytes(b"1\n" + rest)
    lines = json_lines(str(path), ProgressBar(None))
    assert await anext(lines) == [(f"{path}:1", 1)]
    with pytest.raises(UsageError, match=r"it is not UTF-8 text \(line 2\)"):
        await anext(lines)


@pytest.mark.parametrize(
    ("line", "why"),
    [
        (b'{"a": NaN}', "no NaN"),
        (b"-Infinity", "no Infinity"),
        (b'{"a": 18446744073709551616}', "18446744073709551616 is a whole number over 64 bits"),
        (b"[-9223372036854775809]", "-9223372036854775809 is a whole number over 64 bits"),
        (b"[", "the value does not end on its line"),
        (b"// exported", "column 1: '// exported'"),
        (b'{"a": 1},', "column 9: ','"),
    ],
)
async def test_an_invalid_line_is_reported_with_its_cause(line: bytes, why: str, tmp_path: Path) -> None:
    path = tmp_path / "f"
    path.write_bytes(b'1\n"1234567890123456789012"\n' + line + b"\n4\n")
    lines = json_lines(str(path), ProgressBar(None))
    assert [value for _, value in await anext(lines)] == [1, "1234567890123456789012"]
    with pytest.raises(UsageError) as raised:
        await anext(lines)
    assert str(raised.value).startswith(f"{path}:3: not JSON: ")
    assert why in str(raised.value)


@pytest.mark.slow
async def test_a_line_without_an_end_is_refused_at_the_limit(tmp_path: Path) -> None:
    path, progress = tmp_path / "f", Counting()
    with path.open("wb") as file:
        file.write(b'1\n"')
        for _ in range(4):
            file.write(b"x" * MAX_LINE_CHARACTERS)
    with pytest.raises(EventTooLarge, match=":2: this line has no end"):
        await read(path, progress)
    assert progress.bytes < 1.5 * MAX_LINE_CHARACTERS


@pytest.mark.slow
def test_an_event_nested_too_deeply_is_reported_and_earlier_ones_arrive(hub: Running) -> None:
    deep = MAX_NESTING - 1
    lines = f"1\n{'[' * deep}{']' * deep}\n{'[' * (deep + 1)}{']' * (deep + 1)}\n4\n"
    done = broker("pub", hub.ticket, "a.b", "--json", input=lines)
    assert done.returncode == 2
    assert done.stderr.startswith("error: <stdin>:3: ")
    assert "nested deeper than" in done.stderr
    assert json.loads(done.stdout)["count"] == 2
    alone = broker("pub", hub.ticket, "a.b", "[" * 300 + "]" * 300)
    assert (alone.returncode, alone.stdout) == (2, "")
    assert "DATA is not JSON: nested deeper than" in alone.stderr
    heard = rows(broker("sub", hub.ticket, "a.b", "--since", "start", "--count", 2).stdout)
    assert heard[0]["detail"] == 1
    assert json.dumps(heard[1]["detail"]) == "[" * deep + "]" * deep
