"""Reads a TOML file, such as a config or fault scenarios, and finds the lines of its mistakes and keys."""

from __future__ import annotations

import re
import tomllib
from pathlib import Path
from typing import Any, Final

from broker.errors import ConfigError
from broker.runtime.files import read_text

__all__ = ["key_lines", "read_toml"]

MAX_NESTING: Final = 32
"""The most levels of tables and lists. A valid file has five, and a few hundred would exhaust the validator's stack."""
TOO_DEEP: Final = f"tables and lists are nested deeper than {MAX_NESTING} levels"
_TOKEN: Final = re.compile(
    r'"""(?:\\.|[^\\])*?"{3,5}(?!")' + r"|'''.*?'{3,5}(?!')" + r'|"(?:\\.|[^"\\\n])*"' + r"|'[^'\n]*'"
    r"|#[^\n]*|\n|[\[\]{}=.,]|[^\s\"'#\[\]{}=.,]+",
    re.DOTALL,
)


def read_toml(path: Path) -> tuple[str, dict[str, Any]]:
    """Return the text of a TOML file and its parsed content.

    Raises:
        OSError: The file cannot be read as text.
        ConfigError: The text is not valid TOML, or is nested too deeply.
    """
    text = read_text(path)
    try:
        content = tomllib.loads(text)
    except RecursionError:
        raise ConfigError(TOO_DEEP, file=str(path)) from None
    except ValueError as error:  # also raised for an integer with thousands of digits
        message, line = _syntax_error(str(error), text)
        raise ConfigError(f"not valid TOML: {message}", line=line, file=str(path)) from None
    if _is_deeper(content, MAX_NESTING):
        raise ConfigError(TOO_DEEP, file=str(path))
    return text, content


def _is_deeper(value: Any, levels: int) -> bool:
    if not isinstance(value, dict | list):
        return False
    members = value.values() if isinstance(value, dict) else value
    return levels == 0 or any(_is_deeper(one, levels - 1) for one in members)


def _syntax_error(message: str, text: str) -> tuple[str, int]:
    """Split a tomllib error message into its description and its line number, which tomllib gives only as text."""
    position = re.search(r" \(at (?:line (\d+), column \d+|end of document)\)$", message)
    if position is None:
        return message, 1
    lines = text.split("\n")
    description = message[: position.start()]
    line = int(position[1] or len(text.splitlines()) or 1)
    # The lengths are limited so that a secret without quotes is not repeated.
    if bare := re.search(r"=\s*([0-9.]{1,20} ?[A-Za-z][A-Za-z0-9./]{0,20})\s*(?:[,}#]|$)", lines[line - 1]):
        description += f'; a value with a unit needs quotes: "{bare[1]}"'
    elif hidden := next((one for one in lines[line - 1] if not one.isprintable() and one != "\t"), None):
        description += f"; the line has the invisible character U+{ord(hidden):04X}"
    return description, line


def key_lines(text: str) -> dict[tuple[str, ...], int]:
    """Find the line of each table header and assignment in a TOML text. tomllib returns only values.

    Args:
        text: A text that tomllib has parsed without error.

    Returns:
        Line numbers, from 1, by key. A key is the tuple of its parts.
    """
    lines: dict[tuple[str, ...], int] = {}
    table: tuple[str, ...] = ()
    parts: list[str] = []
    line = 1
    depth = 0
    in_value = False
    in_header = False
    for match in _TOKEN.finditer(text):
        token = match[0]
        if token == "\n":
            if not depth:
                parts = []
                in_value = False
                in_header = False
        elif in_value:
            depth += (token in ("[", "{")) - (token in ("]", "}"))
        elif token == "[":
            in_header = True
        elif token == "]" and in_header and parts:
            table = tuple(parts)
            parts = []
            lines.setdefault(table, line)
        elif token == "=":
            lines.setdefault((*table, *parts), line)
            in_value = True
        elif token not in (".", "]") and not token.startswith("#"):
            parts.append(token[1:-1] if token[0] in "\"'" else token)
        line += token.count("\n")
    return lines
