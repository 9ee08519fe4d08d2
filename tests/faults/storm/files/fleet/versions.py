"""The content of a fleet's files: a line of JSON, which is also the payload of the version's event, and filling."""

from __future__ import annotations

import random
from pathlib import Path
from typing import Any

import orjson

__all__ = ["content", "read_version"]

SMALL = 5_000


def content(version: dict[str, Any]) -> bytes:
    return orjson.dumps(version) + b"\n" + random.Random(version["number"]).randbytes(version.get("size", SMALL))


def read_version(path: Path) -> dict[str, Any] | None:
    """Return the version at a path, or None if its file is missing or damaged."""
    try:
        found = path.read_bytes()
    except FileNotFoundError:
        return None
    version: dict[str, Any] = orjson.loads(found.partition(b"\n")[0])
    return version if content(version) == found else None
