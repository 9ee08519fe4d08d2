"""The protocol core imports nothing that does I/O, reads a clock, generates random numbers or logs."""

from __future__ import annotations

import ast
from pathlib import Path

import pytest

import broker.protocol

pytestmark = pytest.mark.lint

CORE = Path(broker.protocol.__path__[0])

# An allow list, so that a new source of I/O cannot be overlooked.
ALLOWED = frozenset(
    {
        *(
            "__future__",
            "abc",
            "array",
            "base64",
            "binascii",
            "codecs",
            "bisect",
            "collections",
            "contextlib",
            "copy",
            "dataclasses",
            "decimal",
        ),
        *("enum", "functools", "hashlib", "heapq", "hmac", "ipaddress", "itertools", "json", "math", "operator", "re"),
        *("string", "struct", "types", "typing", "typing_extensions", "urllib.parse", "zlib"),
        *("datetime.date", "datetime.datetime", "datetime.time", "datetime.timedelta"),  # as types; see CLOCKS
        "sys.intern",
        "uuid.UUID",
        *("idna", "orjson", "pydantic", "pydantic_core", "broker.errors", "broker.protocol"),
    }
)
FORBIDDEN_BUILTINS = frozenset({"open", "print", "input", "exec", "eval", "__import__", "breakpoint"})
CLOCKS = frozenset({"date.today", "datetime.today", "datetime.now", "datetime.utcnow"})


def violations(source: str) -> list[str]:
    """Return the forbidden imports, calls and async constructs in a module's source."""
    found = []
    for node in ast.walk(ast.parse(source)):
        match node:
            case ast.Import(names=names):
                found += [alias.name for alias in names if not allowed(alias.name)]
            case ast.ImportFrom(level=level) if level > 0:
                found.append("a relative import")
            case ast.ImportFrom(module=str(module), names=names):
                found += [full for alias in names if not allowed(full := f"{module}.{alias.name}")]
            case ast.Call(func=ast.Name(id=name)) if name in FORBIDDEN_BUILTINS:
                found.append(f"{name}()")
            case ast.Attribute(value=ast.Name(id=owner), attr=name) if f"{owner}.{name}" in CLOCKS:
                found.append(f"{owner}.{name}")
            case ast.AsyncFunctionDef() | ast.Await() | ast.AsyncFor() | ast.AsyncWith():
                found.append("async")
    return found


def allowed(name: str) -> bool:
    return any(name == module or name.startswith(f"{module}.") for module in ALLOWED)


@pytest.mark.parametrize("path", sorted(CORE.rglob("*.py")), ids=lambda path: path.relative_to(CORE).as_posix())
def test_the_core_is_pure(path: Path) -> None:
    assert violations(path.read_text()) == []


def test_the_checked_directory_is_the_core() -> None:
    assert {"__init__.py", "codec.py", "calls", "topics", "gossip", "access"} <= {path.name for path in CORE.iterdir()}


@pytest.mark.parametrize(
    "snippet",
    [
        *(
            "import asyncio",
            "import socket",
            "import time",
            "import random",
            "import secrets",
            "import uuid",
            "import os",
        ),
        *("import os.path", "import logging", "import datetime", "import threading", "import prometheus_client"),
        *(
            "import broker",
            "import broker.hub.router",
            "import broker._gossip_ext as ext",
            "from broker import _gossip_ext",
        ),
        *(
            "from broker import hub",
            "from broker.spoke import link",
            "from time import monotonic",
            "from . import calls",
        ),
        *("from os import urandom", "import math, time", "import pathlib", "import importlib", "import broker.errorsx"),
        *("def f():\n    import time", "if True:\n    from random import random", "__import__('time')", "open('x')"),
        *("async def f(): pass", "try:\n    import ssl\nexcept ImportError:\n    pass"),
    ],
)
def test_the_check_can_fail(snippet: str) -> None:
    assert violations(snippet)


@pytest.mark.parametrize(
    "snippet",
    [
        *("import orjson", "from broker.errors import FrameError", "from broker.protocol import wire", "import heapq"),
        *(
            "from broker.protocol.codec import decode",
            "from collections.abc import Iterator",
            "from urllib.parse import quote",
        ),
    ],
)
def test_the_check_accepts_pure_imports(snippet: str) -> None:
    assert violations(snippet) == []
