"""Checks the rules of CONTRIBUTING.md on the locations and names of files."""

from __future__ import annotations

import ast
import importlib
import os
import re
import subprocess
import sys
import tomllib
from itertools import chain

import pytest

from tests.layout_rig import FILES, ROOT

pytestmark = pytest.mark.lint

MAX_INIT_LINES = 60

MUST_EXIST = {
    "CHANGELOG.md", "CONTRIBUTING.md", "LICENSE", "LICENSE-APACHE", "LICENSE-CRATES", "LICENSE-MIT", "Makefile",
    "README.md", "broker", "docs", "gossip_ext", "pyproject.toml", "tests",
}  # fmt: skip
MAY_EXIST = {
    ".ci", ".dockerignore", ".editorconfig", ".gitattributes", ".gitignore", "Dockerfile", "benchmarks",
    "docker-compose.yml", "examples", "grafana", "scripts",
}  # fmt: skip

# Written in pieces, so that this file does not match itself. Cargo's lock files are exempt: they name the registry.
REGISTRIES = re.compile("|".join(rf"\b{a}\.{b}\b" for a, b in [
    ("pypi", "org"), ("pythonhosted", "org"), ("crates", "io"), ("debian", "org"), ("npmjs", "(org|com)"),
    ("docker", "io"), ("ghcr", "io"), ("quay", "io"),
]))  # fmt: skip
MACHINE_PATHS = re.compile(r"(?<![\w.~$}*-])/(home/\w|Users/\w|root/|work/)")
GENERATED = {f"{crate}/Cargo.lock" for crate in ("gossip_ext", "gossip_ext/fuzz", "gossip_ext/wasm")}


PYTHON = [name for name in FILES if name.endswith((".py", ".pyi"))]


def lines(name: str) -> int:
    return len((ROOT / name).read_text().splitlines())


def test_the_package_init_only_exports_names() -> None:
    assert lines("broker/__init__.py") <= MAX_INIT_LINES
    tree = ast.parse((ROOT / "broker/__init__.py").read_text())
    allowed = (ast.Import, ast.ImportFrom, ast.Assign, ast.AnnAssign, ast.Expr, ast.If)
    nodes = [one for node in tree.body for one in (node.body if isinstance(node, ast.If) else [node])]
    others = [node for node in nodes if not isinstance(node, allowed)]
    assert [getattr(node, "name", ast.unparse(node)) for node in others] == ["__getattr__", "__dir__"], (
        "only the hooks for lazy names"
    )


def test_top_level_is_as_designed() -> None:
    top = {name.partition("/")[0] for name in FILES}
    assert sorted(MUST_EXIST - top) == []
    assert sorted(top - MUST_EXIST - MAY_EXIST) == [], "new at the top level: does it belong in docs/ or tests/?"


def imported_tests(source: str) -> list[str]:
    """Return the test files and conftest files from which a module imports."""
    names = []
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.Import):
            names += [alias.name for alias in node.names]
        elif isinstance(node, ast.ImportFrom):
            names += [node.module or "", *(f"{node.module}.{alias.name}" for alias in node.names)]
    paths = (f"{name.replace('.', '/')}.py" for name in names)
    return [path for path in paths if re.search(r"/(test_\w+|conftest)\.py$", path) and path in PYTHON]


def test_tests_import_from_rigs_and_never_from_each_other() -> None:
    # The fuzzer runs the property tests themselves, and the hooks of conftest.py have a test.
    exceptions = {"tests/fuzz/targets.py", "tests/test_conftest.py"}
    found = {name: imported_tests((ROOT / name).read_text()) for name in PYTHON if name not in exceptions}
    assert {name: tests for name, tests in found.items() if tests} == {}, "move the helper into a rig"


@pytest.mark.parametrize(
    "line", ["import tests.test_keys", "from tests import test_keys", "from tests.test_keys import a"]
)
def test_each_form_of_import_is_found(line: str) -> None:
    assert imported_tests(line) == ["tests/test_keys.py"]


def test_the_extension_is_imported_from_the_package_only() -> None:
    """`import gossip_ext` from the root would give an empty namespace package and no error."""
    assert "gossip_ext/__init__.py" not in FILES
    pattern = re.compile(r"^\s*(import|from) gossip_ext\b", re.MULTILINE)
    assert [name for name in PYTHON if pattern.search((ROOT / name).read_text())] == []


@pytest.mark.parametrize("pattern", [REGISTRIES, MACHINE_PATHS], ids=["registry hosts", "machine paths"])
def test_files_contain_no_registry_host_or_machine_path(pattern: re.Pattern[str]) -> None:
    found = [
        f"{name}:{number}: {match.group()}"
        for name in FILES
        if name not in GENERATED
        for number, line in enumerate((ROOT / name).read_text(errors="replace").splitlines(), 1)
        if (match := pattern.search(line))
    ]
    assert found == []


def test_the_host_and_path_patterns_match() -> None:
    registries = [
        "https://" + host for host in ("py" + "pi.org/simple", "static.crates" + ".io", "deb.debian" + ".org")
    ]
    paths = ["cd " + os.sep + "root/x", '"' + os.sep + 'home/alice"', "file://" + os.sep + "work/main"]
    assert all(REGISTRIES.search(text) for text in registries)
    assert all(MACHINE_PATHS.search(text) for text in paths)
    assert not any(
        MACHINE_PATHS.search(text) for text in ("docs/work/x", "$HOME/root/", "~/work/", "example.com/home/a")
    )


def test_package_and_crate_have_one_version() -> None:
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())
    crate = tomllib.loads((ROOT / "gossip_ext/Cargo.toml").read_text())
    assert project["project"]["version"] == crate["package"]["version"]


def declared_dependencies() -> set[str]:
    """Return the names of all Python, Rust and Debian dependencies."""
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())
    crate = tomllib.loads((ROOT / "gossip_ext/Cargo.toml").read_text())
    listed = [*project["build-system"]["requires"], *project["project"]["dependencies"]]
    listed += chain.from_iterable(project["project"]["optional-dependencies"].values())
    listed += chain.from_iterable(project["dependency-groups"].values())
    packages = re.search(r"^SYSTEM_PACKAGES := (.*)$", (ROOT / "Makefile").read_text(), re.MULTILINE)
    assert packages
    crates = {name for table in crate if table.endswith("dependencies") for name in crate[table]}
    return {re.split(r"[^\w.-]", line)[0] for line in listed} | crates | set(packages[1].split())


def test_every_dependency_is_documented() -> None:
    page = (ROOT / "docs/internals/dependencies.md").read_text()
    documented = set(re.findall(r"^\| `([^`]+)` \|", page, re.MULTILINE))
    declared = declared_dependencies()
    assert sorted(declared - documented) == [], "docs/internals/dependencies.md does not give a reason for these"
    assert sorted(documented - declared) == [], "dependencies.md lists dependencies that are no longer used"


def bound_names(tree: ast.Module, *, imports: bool) -> set[str]:
    """Return the public names that a module binds at its top level, also under ``if``, and optionally its imports."""
    names: set[str] = set()
    blocks = [tree.body]
    while blocks:
        for node in blocks.pop():
            match node:
                case ast.If():
                    blocks += [node.body, node.orelse]
                case ast.FunctionDef(name=name) | ast.AsyncFunctionDef(name=name) | ast.ClassDef(name=name):
                    names.add(name)
                case ast.Assign(targets=targets):
                    names |= {target.id for target in targets if isinstance(target, ast.Name)}
                case ast.AnnAssign(target=ast.Name(id=name)):
                    names.add(name)
                case ast.ImportFrom(module=module, names=aliases) if imports and module not in ("__future__", "typing"):
                    names |= {alias.asname or alias.name for alias in aliases}
                case ast.Import(names=aliases) if imports:
                    names |= {(alias.asname or alias.name).partition(".")[0] for alias in aliases}
    return {name for name in names if not name.startswith("_")}


@pytest.mark.parametrize(("module", "path"), [("broker", "broker/__init__.py"), ("broker.errors", "broker/errors.py")])
def test_all_is_what_is_public(module: str, path: str) -> None:
    loaded = importlib.import_module(module)
    names = bound_names(ast.parse((ROOT / path).read_text()), imports=module == "broker")
    exported = [name for name in loaded.__all__ if name != "__version__"]
    assert sorted(exported) == sorted(names)
    assert [name for name in loaded.__all__ if not hasattr(loaded, name)] == []


def test_importing_the_package_does_not_load_the_hub() -> None:
    """Without aiohttp and the hub's metrics, a spoke starts in half the time."""
    look = "import sys, broker; print(*sys.modules); broker.Hub, broker.HubConfig"
    loaded = subprocess.run([sys.executable, "-c", look], cwd=ROOT, check=True, capture_output=True, text=True).stdout
    assert "broker.spoke" in loaded.split()
    assert {"broker.hub", "broker.config", "aiohttp", "prometheus_client"}.isdisjoint(loaded.split())


def test_the_command_line_loads_the_hub_only_for_commands_that_need_it() -> None:
    look = "import sys, broker.cli.app; broker.cli.app.build_app(); print(*sys.modules)"
    loaded = subprocess.run([sys.executable, "-c", look], cwd=ROOT, check=True, capture_output=True, text=True).stdout
    assert "broker.cli.store" in loaded.split()
    assert {"broker.hub", "aiohttp"}.isdisjoint(loaded.split())


@pytest.mark.parametrize("name", ["broker.Hub", "broker.config.HubConfig", "broker.hub.Hub"])
def test_lazy_names_need_no_further_import(name: str) -> None:
    subprocess.run([sys.executable, "-c", f"import broker; {name}"], cwd=ROOT, check=True)
