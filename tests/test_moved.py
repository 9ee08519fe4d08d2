"""The old import paths of internal modules still import."""

from __future__ import annotations

import sys
from importlib import import_module

import pytest

from broker.moved import MOVED


@pytest.mark.parametrize("old", sorted(MOVED))
def test_a_module_is_found_by_its_older_name(old: str) -> None:
    assert import_module(old) is sys.modules[MOVED[old]]
    package, _, name = old.rpartition(".")
    assert getattr(sys.modules[package], name) is sys.modules[MOVED[old]]


def test_an_unknown_module_is_not_found() -> None:
    with pytest.raises(ModuleNotFoundError, match=r"broker\.hub\.nowhere"):
        import_module("broker.hub.nowhere")
