"""Compares the names that the user docs show with those of the last release: `make lint-api`.

The names are those on the API page, with their members and parameters; those that guides and examples import; and the
commands, flags, variables, config keys, metrics and labels of the generated references. A name may go only if the
changelog's newest section has it in backticks, spelt as this check prints it. Additions need no edit.

griffe reads the source without importing it, so the release needs no build.
"""

from __future__ import annotations

import gc
import re
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Final

import griffe

from tests.releases import LAST, ROOT, extract

Name = tuple[str, ...]
"""A name after those that contain it, such as a class, its method and a parameter. The first is a page or section."""

API_PAGE: Final = "docs/api.rst"
NOT_FOR_USERS: Final = ("decisions", "internals")
"""Folders of docs/."""
API_ENTRY: Final = re.compile(r"^\.\. \w+:: (?P<path>[\w.]+)(?P<signature>.*)\n(?P<body>(?:(?: .*)?\n)*)", re.M)
IMPORT: Final = re.compile(r"^ *from (broker[\w.]*) import (\([^)]*\)|[\w, ]+)", re.M)
PYTHON: Final = "Python"


def load(root: Path) -> griffe.Module:
    package = griffe.load("broker", search_paths=[root], try_relative_path=False, allow_inspection=False)
    assert isinstance(package, griffe.Module)
    return package


def _find(package: griffe.Module, path: str) -> griffe.Object | None:
    """Follow imports to the definition. Returns None if that is not in the package."""
    try:
        found = package.modules_collection[path]
        return found.final_target if found.is_alias else found
    except (KeyError, griffe.AliasResolutionError, griffe.CyclicAliasError):
        return None


# Python names.


def api_objects(root: Path, package: griffe.Module) -> Iterator[tuple[Name, griffe.Object | None]]:
    """Yield each name of the API page that the source has, with its definition. A parameter has none."""
    for entry in API_ENTRY.finditer((root / API_PAGE).read_text()):
        path, body = entry["path"], entry["body"]
        if (found := _find(package, path)) is None:
            continue
        if ":no-members:" in body:
            members = re.findall(r"\.\. auto\w+:: (\w+)", body)
        else:
            excluded = re.findall(r"\w+", "".join(re.findall(r":exclude-members:(.*)", body)))
            members = [one for one in _members(found) if one not in excluded]
        yield from _walk(package, (PYTHON, path), found, members, hides_signature=entry["signature"] == "()")


def _walk(
    package: griffe.Module, name: Name, found: griffe.Object, members: list[str], *, hides_signature: bool = False
) -> Iterator[tuple[Name, griffe.Object | None]]:
    yield name, found
    if not hides_signature:
        yield from (((*name, f"{name[-1]}({parameter}=)"), None) for parameter in _parameters(found))
    # A module's member has the same name if the page lists it separately, or if a guide imports it.
    parents = (PYTHON,) if found.is_module else name
    for one in members:
        member = _find(package, found.all_members[one].path) if one in found.all_members else None
        if member is not None and not member.is_module:
            yield from _walk(package, (*parents, f"{name[-1]}.{one}"), member, _members(member))


def _members(parent: griffe.Object) -> list[str]:
    """Return the names that Sphinx lists under a module or class."""
    if parent.is_module:
        return [name for name, member in parent.members.items() if member.is_public]
    if not parent.is_class:
        return []
    return [name for name, member in parent.all_members.items() if _is_listed(parent, name, member)]


def _is_listed(parent: griffe.Object, name: str, member: griffe.Object | griffe.Alias) -> bool:
    if name.startswith(("_", "model_")):  # pydantic's, which a model has whether or not it overrides them
        return False
    is_only_assigned = member.labels == {"instance-attribute"} and not member.annotation and not member.docstring
    return not is_only_assigned or bool(parent.docstring and re.search(rf"\b{name}: ", parent.docstring.value))


def _parameters(found: griffe.Object) -> set[str]:
    """Return the parameters of a function or a constructor. Those of a dataclass are its members."""
    if found.is_class and "dataclass" not in found.labels and "__init__" in found.all_members:
        found = found.all_members["__init__"]
    if not found.is_function:
        return set()
    named = (griffe.ParameterKind.positional_or_keyword, griffe.ParameterKind.keyword_only)
    parameters = (one for signature in (found, *(found.overloads or ())) for one in signature.parameters)
    return {one.name for one in parameters if one.kind in named and not one.name.startswith("_")} - {"self", "cls"}


def _imported_names(root: Path, package: griffe.Module) -> Iterator[Name]:
    pages = [one for one in root.glob("docs/**/*.md") if one.parent.name not in NOT_FOR_USERS]
    for page in (*root.glob("README.md"), *pages, *root.glob("examples/**/*.py")):
        for module, imported in IMPORT.findall(page.read_text()):
            paths = (f"{module}.{name}" for name in re.findall(r"(\w+)(?: as \w+)?", imported))
            yield from ((PYTHON, path) for path in paths if _find(package, path))


# The generated references.


def _rows(page: Path) -> Iterator[tuple[str, dict[str, list[str]]]]:
    """Yield each heading with an empty row, and with the rows below it. A row has the code spans of each column."""
    heading, columns = "", list[str]()
    for line in page.read_text().splitlines():
        cells = [cell.strip() for cell in re.split(r"(?<!\\)\|", line)[1:-1]]
        if line.startswith("##"):
            heading = line.strip("#` ")
            yield heading, {}
        elif line.startswith("| `"):
            yield heading, {column: _code_spans(cell) for column, cell in zip(columns, cells, strict=True)}
        elif line.startswith("| "):
            columns = cells


def _code_spans(markdown: str) -> list[str]:
    return re.findall(r"`([^`\n]+)`", markdown)


def _commands(page: Path) -> Iterator[Name]:
    for command, row in _rows(page):
        if not command:
            continue
        yield (parent := ("commands", command))
        yield from ((*parent, variable) for variable in row.get("Variable", ()))
        for usage in row.get("Argument or option", ()):
            flag, _, value = usage.partition(" ")
            if flag.startswith("-"):
                yield (option := (*parent, f"{command} {flag}"))
                choices = [one for one in value.split("\\|") if one.islower()]
                yield from ((*option, f"{command} {flag} {choice}") for choice in choices)


def _config_keys(page: Path) -> Iterator[Name]:
    for heading, row in _rows(page):
        for name in (*row.get("Key", ()), *row.get("Variable", ())):
            yield f"config, {heading}", name


def _metrics(page: Path) -> Iterator[Name]:
    for heading, row in _rows(page):
        for metric in row.get("Metric", ()):
            yield (parent := (f"metrics, {heading}", metric))
            yield from ((*parent, f"{metric}{{{label}}}") for label in row["Labels"])


# The comparison.


def documented_names(root: Path) -> dict[Name, str]:
    """Return the names that the user docs of a checkout show, each with what it stands for.

    Several Python names can stand for one definition, as an inherited method does, and need only one line together.
    """
    package, reference = load(root), root / "docs/reference"
    others = (
        *_imported_names(root, package),
        *_commands(reference / "commands.md"),
        *_config_keys(reference / "config.md"),
        *_metrics(reference / "metrics.md"),
    )
    names = {name: name[-1] for name in others}
    for name, found in api_objects(root, package):
        names[name] = found.path if found is not None else names[name[:-1]] + name[-1].removeprefix(name[-2])
    return names


def changes_since(released: Path, current: Path) -> str:
    """Return the newest section of the current changelog, or nothing if that is still the release's."""
    old, new = ((root / "CHANGELOG.md").read_text().split("\n## ")[1] for root in (released, current))
    return "" if old.split()[0] == new.split()[0] else new


def unannounced(released: Path, current: Path) -> list[Name]:
    """Return the names that have gone without a line in the changelog. A name stands for all that it contains."""
    old = documented_names(released)
    gone = old.keys() - documented_names(current).keys()
    spans = _code_spans(changes_since(released, current))
    announced = {old[name] for name in gone if name[-1] in spans}
    return sorted(name for name in gone if name[:-1] not in gone and old[name] not in announced)


def main() -> str | None:
    with tempfile.TemporaryDirectory() as directory:
        try:
            extract(LAST, Path(directory), "broker", "docs", "examples", "README.md", "CHANGELOG.md")
        except LookupError as error:
            return str(error)
        names = unannounced(Path(directory), ROOT)
    if not names:
        return None
    return (
        f"The docs of the release {LAST} show these names, and the current ones do not.\n"
        "Restore each, or give its upgrade step in the newest section of CHANGELOG.md, with the name as it is here:\n"
    ) + "\n".join(f"  `{name[-1]}` ({name[-2] if name[0] == 'commands' else name[0]})" for name in names)


if __name__ == "__main__":
    gc.set_threshold(500_000)  # with the default, collections take over a third of the time
    sys.exit(main())
