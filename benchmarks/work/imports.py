"""Counts what ``import broker`` loads, in a way that does not depend on the versions of its dependencies."""

from __future__ import annotations

import builtins
import re
import sys
import tomllib
from pathlib import Path
from typing import Any
from unittest.mock import patch

from benchmarks.work.rows import Counts

__all__ = ["count_imports"]


def count_imports(pyproject: Path) -> Counts:
    """Import ``broker``, and count its own modules, the standard modules that they name, and each dependency as 1."""
    standard, real_import = set(), builtins.__import__

    def record(name: str, globals: dict[str, Any] | None = None, *args: Any, **kwargs: Any) -> Any:
        if _package((globals or {}).get("__name__", "")) == "broker" and _package(name) in sys.stdlib_module_names:
            standard.add(name)
        return real_import(name, globals, *args, **kwargs)

    with patch("builtins.__import__", record):
        real_import("broker")
    own = [name for name in sys.modules if _package(name) == "broker"]
    loaded = sorted(_dependencies(pyproject) & sys.modules.keys())
    return {"program": {"own modules": len(own), "standard modules": len(standard), **dict.fromkeys(loaded, 1)}}


def _package(module: str) -> str:
    return module.partition(".")[0]


def _dependencies(pyproject: Path) -> set[str]:
    """Return the dependencies' import names, except typing_extensions, which the others may load or not."""
    project = tomllib.loads(pyproject.read_text())["project"]
    groups = project["dependencies"], *project["optional-dependencies"].values()
    names = (re.split(r"[^\w-]", requirement)[0] for group in groups for requirement in group)
    return {name.removesuffix("-api").replace("-", "_") for name in names} - {"typing_extensions"}
