"""What the API comparison reports and what it accepts, on a small package."""

import sys
from types import ModuleType

import pytest

from tests import public_api

pytestmark = pytest.mark.slow

INIT = """
from typing import TYPE_CHECKING
from broker.internal import Client, Options
if TYPE_CHECKING:
    from broker.internal import Lazy
__all__ = ["Client", "Lazy", "Options"]
"""
INTERNAL = """
from dataclasses import dataclass
from typing import overload

class Lazy:
    store: str = "memory"

@dataclass
class Options:
    limit: int = 1

class Client(TimeoutError):
    TIMEOUT = 10
    async def done(self, timeout=30): ...
    @overload
    def subscribe(self, *, since: int): ...
    @overload
    def subscribe(self, *, at_once: int): ...
    def subscribe(self, *, since=0, at_once=1): ...

def helper(): ...
"""
RENAMED = "async def ack(self, {}): ...\n    done = ack"


def package(directory, old="", new=""):
    assert old in INIT + INTERNAL
    (directory / "broker").mkdir(parents=True)
    for name, text in (("__init__", INIT), ("internal", INTERNAL)):
        (directory / f"broker/{name}.py").write_text(text.replace(old, new))
    return public_api.load(directory)


def breaks(tmp_path, old, new):
    return list(public_api.breaks(package(tmp_path / "old"), package(tmp_path / "new", old, new)))


@pytest.mark.parametrize(
    ("old", "new", "reported"),
    [
        ("def done", "def ack", "Client.done"),
        ("async def done", "def done", "async def"),
        ("async def done(self, timeout=30): ...", RENAMED.format("wait=30"), "timeout"),
        ("timeout=30", "timeout=30, *, why", "why"),
        ("at_once", "concurrency", "at_once"),
        ("at_once: int", "concurrency: int", "in no overload: at_once"),
        ("(TimeoutError)", "(OSError)", "subclass of TimeoutError"),
        ("store:", "storage:", "Lazy.store"),
        ("limit:", "most:", "Options.limit"),
        ("internal import Lazy", "moved_away import Lazy", "cannot be followed"),
    ],
)
def test_a_break_is_reported(tmp_path, old, new, reported):
    assert reported in "\n".join(breaks(tmp_path, old, new))


@pytest.mark.parametrize(
    ("old", "new"),
    [
        ("TIMEOUT = 10", "TIMEOUT = 20"),
        ('"memory"', '"sqlite"'),
        ("limit: int = 1", "limit: int = 2\n    more: int = 0"),
        ("timeout=30", "timeout=None, *, why=''"),
        ("async def done(self, timeout=30)", "def done(self, timeout=30) -> Coroutine[Any, Any, None]"),
        ("def helper", "def renamed"),
        ("async def done(self, timeout=30): ...", RENAMED.format("timeout=30")),
        ('class Lazy:\n    store: str = "memory"', 'class Late:\n    store: str = "memory"\nLazy = Late'),
    ],
)
def test_a_compatible_change_is_accepted(tmp_path, old, new):
    assert breaks(tmp_path, old, new) == []


def test_a_class_that_moved_behind_a_re_export_is_still_compared(tmp_path):
    old = package(tmp_path / "old", "from broker.internal import Client, Options", INTERNAL)
    new = package(tmp_path / "new", "def done", "def ack")
    assert list(public_api.breaks(old, new)) == ["broker.Client.done: Removed"]


def test_a_name_that_is_only_in_the_source_is_reported(tmp_path, monkeypatch):
    module = ModuleType("broker")
    vars(module).update(Client=object, Options=object, __all__=["Client", "Lazy"])
    monkeypatch.setitem(sys.modules, "broker", module)
    found = sorted(public_api.missing_at_run_time(package(tmp_path)))
    assert found == ["broker.Lazy: Import fails", "broker.Options: Removed from __all__"]
