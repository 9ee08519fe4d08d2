"""Defines the public Python API and compares it with every release: `make lint-api`.

Public are the names that the modules in PUBLIC export, and the members of those classes without a leading underscore,
wherever a class is defined. Every other module is internal. Commands, config keys, routes and metrics are checked in
tests/compatibility/.

griffe reads the source and compares signatures. The walk is done here because `griffe check` silently skips a
definition that has become a re-export and a re-export that it cannot follow, ignores overloads and `async`, and cannot
tell whether a lazy name still imports. A changed value or default is not a break.
"""

from __future__ import annotations

import builtins
import gc
import sys
import tempfile
from collections.abc import Iterator
from importlib import import_module
from pathlib import Path
from typing import Final

import griffe
from pydantic import BaseModel

from tests.releases import RELEASES, ROOT, extract

PUBLIC: Final = (
    "broker",
    "broker.admin",
    "broker.border",
    "broker.config",
    "broker.errors",
    "broker.events",
    "broker.keys",
    "broker.loop",
    "broker.otel",
    "broker.protocol",
    "broker.protocol.codec",
    "broker.protocol.ticket",
    "broker.spoke",
    "broker.targets",
    "broker.targets.redis",
    "broker.testing",
)
MAY_CHANGE: Final = {
    "Subscription.announced": "called by the spoke only",
    "Subscription.began": "the spoke's own bookkeeping",
    "Subscription.began_at": "the spoke's own bookkeeping",
    "Subscription.receive": "called by the spoke only",
    "redis.event_of": "shared with the Redis bridge; the module is public for RedisEventTarget",
}
"""Members of public classes and modules that are exempt, with the reason."""

Member = griffe.Object | griffe.Alias


def load(directory: Path) -> griffe.Module:
    """Read the package in a directory without importing it."""
    package = griffe.load("broker", search_paths=[directory], try_relative_path=False, allow_inspection=False)
    assert isinstance(package, griffe.Module)
    return package


def public_members(parent: griffe.Object) -> Iterator[tuple[str, Member]]:
    for name, member in parent.all_members.items():
        if isinstance(member, griffe.Module):
            if member.path in PUBLIC:
                yield name, member
        elif member.is_public and f"{parent.name}.{name}" not in MAY_CHANGE:
            yield name, member


def resolve(member: Member | None) -> griffe.Object | None:
    """Follow imports and ``old_name = new_name`` to the definition. Returns None if that is not in the package."""
    try:
        found = member.final_target if isinstance(member, griffe.Alias) else member
    except (griffe.AliasResolutionError, griffe.CyclicAliasError):
        return None
    if isinstance(found, griffe.Attribute) and isinstance(found.value, griffe.ExprName) and found.parent:
        assigned = found.parent.members.get(found.value.name)
        if assigned is not found and isinstance(target := resolve(assigned), griffe.Class | griffe.Function):
            return target
    return found


def breaks(old: griffe.Object, new: griffe.Object) -> Iterator[str]:
    """Yield what a program written for the module or class ``old`` would miss in the source of ``new``."""
    current = new.all_members
    for name, member in public_members(old):
        path = f"{old.path}.{name}"
        before, after = resolve(member), resolve(current.get(name))
        if name not in current:
            if not _is_inherited_from_pydantic(new, name):
                yield f"{path}: Removed"
        elif before is None:
            continue
        elif after is None:
            yield f"{path}: Re-export cannot be followed; import it from the file that defines it"
        elif before.kind is not after.kind:
            yield f"{path}: Changed from {before.kind.value} to {after.kind.value}"
        elif isinstance(before, griffe.Function) and isinstance(after, griffe.Function):
            yield from (f"{path}: {problem}" for problem in _signature_breaks(before, after))
        else:
            if isinstance(before, griffe.Class) and isinstance(after, griffe.Class):
                yield from (f"{path}: No longer a subclass of {base}" for base in _lost_bases(before, after))
            yield from breaks(before, after)


def _is_inherited_from_pydantic(parent: griffe.Object, name: str) -> bool:
    """Return whether a class has a member of ``BaseModel``. griffe sees only the bases inside the package."""
    classes = (parent, *parent.mro()) if isinstance(parent, griffe.Class) else ()
    return name in vars(BaseModel) and any(str(base) == "BaseModel" for one in classes for base in one.bases)


def _signature_breaks(old: griffe.Function, new: griffe.Function) -> Iterator[str]:
    modules = griffe.Module("old"), griffe.Module("new")  # griffe compares members of modules, not two functions
    for module, function in zip(modules, (old, new), strict=True):
        module.set_member("f", griffe.Function("f", parameters=function.parameters))
    for one in griffe.find_breaking_changes(*modules):
        if one.kind is not griffe.BreakageKind.PARAMETER_CHANGED_DEFAULT:
            yield f"{one.kind.value}: {(one.old_value or one.new_value).name}"
    if _awaitable(old) != _awaitable(new):
        yield "Changed between def and async def"
    if new.overloads:
        yield from (f"Parameter is in no overload: {name}" for name in _typed_parameters(old) - _typed_parameters(new))


def _awaitable(function: griffe.Function) -> bool:
    returns = str(function.returns).partition("[")[0]
    is_generator = returns in ("AsyncIterator", "AsyncGenerator")
    return returns in ("Coroutine", "Awaitable") or ("async" in function.labels and not is_generator)


def _typed_parameters(function: griffe.Function) -> set[str]:
    """Return the parameter names that a type checker accepts."""
    return {parameter.name for one in function.overloads or [function] for parameter in one.parameters}


def _lost_bases(old: griffe.Class, new: griffe.Class) -> Iterator[str]:
    """Yield the public and built-in ancestors that a class has lost: ``except`` and ``isinstance`` depend on them."""
    for base in old.mro():
        if base.module.path in PUBLIC and base.is_public:
            module = new.modules_collection[base.module.path]
            if resolve(module.members.get(base.name)) not in (new, *new.mro()):
                yield base.path
    yield from _builtin_bases(old) - _builtin_bases(new)


def _builtin_bases(cls: griffe.Class) -> set[str]:
    named = (getattr(builtins, str(base), object) for one in (cls, *cls.mro()) for base in one.bases)
    return {ancestor.__name__ for base in (object, *named) for ancestor in base.__mro__}


def missing_at_run_time(old: griffe.Module) -> Iterator[str]:
    """Import each name that ``old`` exports. The source shows a lazy name only under ``if TYPE_CHECKING``."""
    module = import_module(old.path)
    for name, member in public_members(old):
        if isinstance(member, griffe.Module):
            try:
                yield from missing_at_run_time(member)
            except ImportError as error:
                yield f"{member.path}: Import fails: {error}"
        elif member.runtime or name in (old.exports or ()):
            if not hasattr(module, name):
                yield f"{member.path}: Import fails"
            elif name in (old.exports or ()) and name not in getattr(module, "__all__", [name]):
                yield f"{member.path}: Removed from __all__"


def main() -> int:
    current, status = load(ROOT), 0
    for commit in RELEASES:
        with tempfile.TemporaryDirectory() as directory:
            try:
                extract(commit, Path(directory), "broker")
            except LookupError as error:
                sys.exit(str(error))
            released = load(Path(directory))
            for line in sorted({*breaks(released, current), *missing_at_run_time(released)}):
                sys.stderr.write(f"since {commit}: {line}\n")
                status = 1
    return status


if __name__ == "__main__":
    gc.set_threshold(500_000)  # with the default, collections take over a third of the time
    sys.exit(main())
