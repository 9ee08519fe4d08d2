"""Checks that keep the package easy to read, in its source and at the prompt."""

from __future__ import annotations

import ast
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.lint

ROOT = Path(__file__).resolve().parent.parent
CODE = ("broker", "tests", "benchmarks", "docs", "examples", "grafana", "scripts")
EMPTY = {"()", "[]", "{}", "''", "b''", "set()", "frozenset()", "tuple()", "list()", "dict()", "range(0)"}


def hidden_conditions(source):
    """Return the lines on which a loop's iterable is, or contains, a choice between something and nothing."""
    return [
        node.lineno
        for loop in ast.walk(ast.parse(source))
        if isinstance(loop, ast.For | ast.AsyncFor | ast.comprehension)
        for node in ast.walk(loop.iter)
        if isinstance(node, ast.IfExp) and not EMPTY.isdisjoint(map(ast.unparse, (node.body, node.orelse)))
    ]


@pytest.mark.parametrize(
    ("source", "is_hidden"),
    [
        ("for x in xs if c else (): pass", True),
        ("for x in [] if c else xs: pass", True),
        ("for x in reversed(xs if c else []): pass", True),
        ("[x for x in (xs if c else ())]", True),
        ("for x in xs if c else ys: pass", False),
        ("[x if c else () for x in xs]", False),
    ],
)
def test_the_search_for_hidden_conditions(source, is_hidden):
    assert bool(hidden_conditions(source)) == is_hidden


def test_no_loop_hides_a_condition_in_its_iterable():
    found = [
        f"{path.relative_to(ROOT)}:{line}"
        for folder in CODE
        for path in (ROOT / folder).rglob("*.py")
        for line in hidden_conditions(path.read_text())
    ]
    assert found == [], "put an `if` before the loop"


def test_help_shows_the_hub_although_import_and_dir_do_not_load_it():
    program = (
        "import broker, pydoc, sys\n"
        "assert set(broker.__all__) <= set(dir(broker))\n"
        "assert 'broker.hub' not in sys.modules\n"
        "print(pydoc.render_doc(broker, renderer=pydoc.plaintext))"
    )
    shown = subprocess.run([sys.executable, "-c", program], stdout=subprocess.PIPE, check=True, timeout=60).stdout
    assert b"class Hub(" in shown
    assert b"class HubConfig(" in shown
