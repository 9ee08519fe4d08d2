"""The comparison of `make lint-api`, on a small project before and after a change."""

import pkgutil

import pytest

from tests.compatibility.names import PYTHON, documented_names, unannounced
from tests.releases import ROOT

PROJECT = {
    "broker/__init__.py": """
from broker.inner import Base, Client, Stream, connect
__all__ = ["Base", "Client", "Stream", "connect"]
""",
    "broker/inner.py": """
class Base:
    def close(self): ...

class Client(Base):
    '''Attributes:
        ticket: The hub's address.'''
    def __init__(self, address):
        self.ticket = self.scratch = address
    def call(self, operation, *, timeout=None): ...
    def _retry(self): ...

class Stream:
    def settle(self): ...
    def feed(self): ...

def connect(url): ...
def helper(): ...
def shown(): ...
""",
    "docs/api.rst": """
.. automodule:: broker
   :exclude-members: +Stream

.. autoclass:: broker.Stream()
   :no-members:

   .. automethod:: settle
""",
    "docs/guide.md": "from broker.inner import shown\n",
    "docs/internals/design.md": "from broker.inner import helper\n",
    "docs/reference/commands.md": r"""
## broker sub

| Argument or option | Description | Default | Variable |
|---|---|---|---|
| `TICKET` | The hub. | required |  |
| `--group NAME`, `-g NAME` | Join a `group`. |  | `BROKER_SUB_GROUP` |
| `--policy block\|drop` | What to do. | `block` |  |

## broker pub

| Argument or option | Description | Default | Variable |
|---|---|---|---|
| `--group KEY` | Another flag. |  |  |
""",
    "docs/reference/config.md": """
## Hub

| Key | Default | Description | Variable |
|---|---|---|---|
| `bind` | unset | The hub's. | `BROKER_BIND` |

## Relay

| Key | Default | Description | Variable |
|---|---|---|---|
| `bind` | unset | The relay's. | `BROKER_RELAY_BIND` |
""",
    "docs/reference/metrics.md": """
## Hub

| Metric | Type | Labels | Description |
|---|---|---|---|
| `broker_calls_total` | counter | `code`, `operation` | Calls. |
""",
    "CHANGELOG.md": "# Changelog\n\n## 1.0 (unreleased)\n",
}
NEXT = "# Changelog\n\n## 2.0\n\n{}\n\n## 1.0\n"


@pytest.fixture
def reported(tmp_path):
    """Return a function that replaces text in all files, and returns what the check then reports."""

    def reported(old, new, changelog=None):
        changed = {name: text.replace(old, new) for name, text in PROJECT.items()}
        assert changed != PROJECT
        changed["CHANGELOG.md"] = changelog or NEXT.format("")
        for folder, files in (("released", PROJECT), ("current", changed)):
            for name, text in files.items():
                (path := tmp_path / folder / name).parent.mkdir(parents=True, exist_ok=True)
                path.write_text(text)
        return [name[-1] for name in unannounced(tmp_path / "released", tmp_path / "current")]

    return reported


@pytest.mark.parametrize(
    ("old", "new", "name"),
    [
        ("def connect", "def dial", "broker.connect"),
        ('"Client", ', "", "broker.Client"),
        ("def call", "def ask", "broker.Client.call"),
        ("self.ticket = ", "", "broker.Client.ticket"),
        ("timeout=", "wait=", "broker.Client.call(timeout=)"),
        ("operation, *", "operation, /, *", "broker.Client.call(operation=)"),
        ("address", "where", "broker.Client(address=)"),
        ("def settle", "def wait", "broker.Stream.settle"),
        (".. automethod:: settle", "", "broker.Stream.settle"),
        ("def shown", "def hidden", "broker.inner.shown"),
        ("## broker sub", "## broker listen", "broker sub"),
        ("--group NAME", "--name NAME", "broker sub --group"),
        (", `-g NAME`", "", "broker sub -g"),
        (r"block\|drop", r"block\|skip", "broker sub --policy drop"),
        ("BROKER_SUB_GROUP", "BROKER_GROUP", "BROKER_SUB_GROUP"),
        ("`bind` | unset | The relay's", "`listen` | unset | The relay's", "bind"),
        ("BROKER_BIND", "BROKER_LISTEN", "BROKER_BIND"),
        ("broker_calls_total", "broker_rpc_total", "broker_calls_total"),
        ("`code`, ", "", "broker_calls_total{code}"),
    ],
)
def test_a_name_may_go_only_with_a_line_in_the_changelog(reported, old, new, name):
    assert reported(old, new) == [name]
    assert reported(old, new, NEXT.format(f"- Replace `{name}`.")) == []


@pytest.mark.parametrize(
    ("old", "new"),
    [
        ("timeout=None", "timeout=5, headers=None"),
        ("def _retry", "def _repeat"),
        ("def feed", "def push"),
        ("def helper", "def assist"),
        ("self.scratch = ", ""),
        ("`TICKET`", "`HUB`"),
        ("Join a `group`.", "Join."),
        (".. automodule:: broker\n", ".. autofunction:: broker.connect\n.. automodule:: broker\n"),
    ],
)
def test_additions_and_what_the_docs_do_not_show_are_free(reported, old, new):
    assert reported(old, new) == []


@pytest.mark.parametrize(
    "changelog",
    [
        NEXT.format("`call` has gone."),
        NEXT.format("`broker.Stream.call` has gone."),
        NEXT.format("`broker.Client` is faster."),
        NEXT.format("`broker.Client.call(timeout=)` has gone."),
        NEXT.format("broker.Client.call has gone."),
        NEXT.format("") + "`broker.Client.call` is new.",
        "# Changelog\n\n## 1.0\n\n`broker.Client.call` is new.",
    ],
)
def test_only_the_whole_name_counts_and_only_in_a_section_after_the_release(reported, changelog):
    assert reported("def call", "def ask", changelog) == ["broker.Client.call"]


def test_one_line_is_enough_for_a_method_that_two_classes_inherit(reported):
    assert reported("def close", "def end") == ["broker.Base.close", "broker.Client.close"]
    assert reported("def close", "def end", NEXT.format("`broker.Client.close`")) == []


@pytest.mark.lint
def test_the_real_pages_give_each_kind_of_name_and_the_python_names_import():
    names = documented_names(ROOT)
    assert {name[-1] for name in names} >= {
        "broker.Spoke.subscribe(group=)",
        "broker.spoke.Subscription.settle",
        "broker.config.TopicsConfig.retention",
        "broker.keys.load",
        "broker sub --carrier gossip",
        "BROKER_SUB_GROUP",
        "topics.retention",
        "broker_calls_total{code}",
    }
    for place, path, *_ in names:
        if place == PYTHON:
            pkgutil.resolve_name(path)  # the source shows a lazy name only to type checkers
