"""Reads the type annotations that decide what a handler's parameters receive."""

from __future__ import annotations

import inspect
from collections.abc import Iterator
from functools import partial
from types import NoneType, UnionType
from typing import Annotated, Any, Literal, Protocol, Union, get_args, get_origin

__all__ = ["admits", "alternatives", "bound_keywords", "is_dependent", "names_class"]


def alternatives(hint: Any) -> Iterator[Any]:
    """Yield the types other than None that ``hint`` allows, looking through ``Annotated``, unions and aliases."""
    if get_origin(hint) is Annotated:
        yield from alternatives(get_args(hint)[0])
    elif get_origin(hint) in (Union, UnionType):
        for member in get_args(hint):
            yield from alternatives(member)
    elif (aliased := getattr(hint, "__supertype__", None) or getattr(hint, "__value__", None)) is not None:
        yield from alternatives(aliased)  # NewType, or the `type` statement
    elif hint is not NoneType:
        yield hint


def names_class(hint: Any, kind: type) -> bool:
    """Return whether ``hint`` is ``kind`` or a subclass: alone, annotated, aliased, or in a union such as with None."""
    return any(kind in getattr(one, "__mro__", ()) for one in alternatives(hint))


def admits(hint: Any, kind: type) -> bool:
    """Return whether an instance of ``kind``, whose items have various types, may satisfy a hint that is no union."""
    origin = get_origin(hint) or hint
    if origin in (Any, inspect.Parameter.empty) or not isinstance(origin, type):
        return origin is not Literal
    if kind in origin.__mro__ or Protocol in origin.__mro__:
        return True
    is_base = dict not in origin.__mro__ and issubclass(kind, origin)  # a TypedDict refuses the check
    return is_base and all(one in (Any, object, ...) for one in get_args(hint))


def is_dependent(parameter: inspect.Parameter, hint: Any) -> bool:
    """Return whether a parameter is marked with the ``Depends(...)`` of FastAPI or a similar library.

    A peer must not supply its value. None of those libraries is imported for the check.
    """
    return any(map(_is_dependency, (parameter.default, *getattr(hint, "__metadata__", ()))))


def _is_dependency(marker: Any) -> bool:
    named = any(kind.__name__.endswith("Depends") for kind in type(marker).__mro__)
    return named or callable(getattr(marker, "dependency", None))


def bound_keywords(function: Any) -> set[str]:
    """Return the names of the parameters to which a `functools.partial` has given values by keyword."""
    return set(function.keywords) if isinstance(function, partial) else set()
