"""There is no import cycle in the Python package or the Rust crate, between files or between sibling packages.

Imports inside functions and under ``TYPE_CHECKING`` count: they hide a cycle from the interpreter, not from a reader.
"""

import ast
import re
from collections import defaultdict
from graphlib import CycleError, TopologicalSorter
from pathlib import Path

import pytest

pytestmark = pytest.mark.lint

ROOT = Path(__file__).resolve().parent.parent
PACKAGE, CRATE = ROOT / "broker", ROOT / "gossip_ext/src"


def python_imports(package):
    """Yield (importer, imported) as tuples of path components; a package's own file ends in ``__init__``."""
    files = {path.relative_to(package.parent).with_suffix("").parts: path for path in package.rglob("*.py*")}
    files = {parts: path for parts, path in files.items() if path.suffix in (".py", ".pyi")}

    def resolve(name):
        parts = tuple(name.split("."))
        return next((one for one in (parts, (*parts, "__init__")) if one in files), None)

    for importer, path in files.items():
        for node in ast.walk(ast.parse(path.read_text())):
            if isinstance(node, ast.Import):
                targets = [resolve(alias.name) for alias in node.names]
            elif isinstance(node, ast.ImportFrom):
                assert node.level == 0, f"{path}: relative imports are not followed"
                targets = [resolve(f"{node.module}.{alias.name}") or resolve(node.module) for alias in node.names]
            else:
                continue
            yield from ((importer, target) for target in targets if target)


def rust_imports(source):
    """Yield (importer, imported) for every ``crate::`` or ``super::`` path that names a file of the crate."""
    files = {path.relative_to(source).with_suffix("").parts: path for path in source.rglob("*.rs")}
    for importer, path in files.items():
        code = re.sub(r"//.*", "", path.read_text())
        for start in re.finditer(r"\b(crate|super)::", code):
            base = importer[:-1] if start[1] == "super" else ()
            for parts in _rust_paths(re.findall(r"\w+|::|\S", code[start.end() :]), base):
                candidates = (parts[:2], (parts[0], "mod"), parts[:1])
                if target := next((one for one in candidates if one in files), None):
                    yield importer, target


def _rust_paths(tokens, prefix):
    """Consume one path from the front of ``tokens``, and yield each path that its braces expand to."""
    token = tokens.pop(0)
    if token == "{":
        while tokens[0] != "}":
            yield from _rust_paths(tokens, prefix)
            while tokens[0] != "}" and tokens.pop(0) != ",":  # also skips `as NAME`
                pass
        tokens.pop(0)
    elif tokens[0] == "::" and tokens[1] != "<":
        tokens.pop(0)
        yield from _rust_paths(tokens, (*prefix, token))
    else:
        yield (*prefix, token)


def find_cycle(imports):
    """Return a cycle among the files and packages of any one folder, or None.

    An import counts between the two siblings at which its paths diverge, so this also finds every cycle of files.
    """
    graph = defaultdict(set)
    for importer, imported in imports:
        if importer != imported:
            depth = next(at for at, (a, b) in enumerate(zip(importer, imported, strict=False), 1) if a != b)
            graph["/".join(importer[:depth])].add("/".join(imported[:depth]))
    assert graph
    try:
        TopologicalSorter(graph).prepare()
    except CycleError as error:
        return error.args[1][::-1]
    return None


def test_the_package_has_no_import_cycle():
    assert find_cycle(python_imports(PACKAGE)) is None


def test_the_crate_has_no_import_cycle():
    assert find_cycle(rust_imports(CRATE)) is None


def test_only_the_binding_layer_of_the_crate_uses_python():
    importers = {importer[0] for importer, imported in rust_imports(CRATE) if imported[0] == "python"}
    importers |= {path.relative_to(CRATE).parts[0] for path in CRATE.rglob("*.rs") if "pyo3::" in path.read_text()}
    assert importers - {"lib", "lib.rs"} == {"python"}


@pytest.mark.parametrize(
    ("read", "files"),
    [
        (python_imports, {"a.py": "import p.b", "b.py": "if TYPE_CHECKING:\n    from p.a import A"}),
        (python_imports, {"a/x.py": "from p.b import y", "a/y.py": "", "b/x.py": "import p.a.y", "b/y.py": ""}),
        (rust_imports, {"m/a.rs": "use crate::m::{c as d, b::{B, C}};", "m/b.rs": "fn f() { super::a::g(); }"}),
    ],
    ids=["type-only", "between packages", "rust"],
)
def test_a_cycle_is_found(tmp_path, read, files):
    for name, text in files.items():
        (tmp_path / "p" / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / "p" / name).write_text(text)
    assert find_cycle(read(tmp_path / "p")) is not None
