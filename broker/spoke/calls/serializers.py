"""Helpers for outputs.py that find custom serializers in a pydantic core schema and adapt it for a bare
``BaseModel``."""

from __future__ import annotations

from collections.abc import Mapping
from functools import cache
from typing import Any

from pydantic import BaseModel, RootModel
from pydantic_core import core_schema

__all__ = [
    "CoreSchema",
    "has_custom",
    "is_any",
    "is_custom",
    "is_secret",
    "needs_root_instances",
    "with_any_base_model",
]

CoreSchema = Mapping[str, Any]


def is_any(serializer: CoreSchema | None) -> bool:
    """Return whether a pydantic serializer writes a value by its own class and not by the declared one."""
    if serializer is None:
        return False
    if serializer["type"] == "function-wrap" and _module(serializer).startswith("pydantic."):  # before pydantic 2.12
        return _name(serializer) == "<lambda>" and serializer.get("schema") == core_schema.any_schema()
    return bool(serializer["type"] == "any")


def is_custom(serializer: CoreSchema | None) -> bool:
    """Return whether a pydantic serializer is a custom one, which may write something other than its schema describes.
    Pydantic's own wrappers do not."""
    if serializer is None or serializer["type"] == "any":
        return False
    return not (serializer["type"] == "function-wrap" and _module(serializer).startswith("pydantic."))


def is_secret(serializer: CoreSchema | None) -> bool:
    """Return whether this is the serializer of ``SecretStr``, ``SecretBytes`` or ``Secret``."""
    return serializer is not None and _module(serializer) == "pydantic.types" and "secret" in _name(serializer)


def has_custom(schema: CoreSchema) -> bool:
    """Return whether a pydantic core schema has a custom serializer at any depth."""
    parts: list[Any] = [schema]
    seen = set()
    for part in parts:
        if type(part) not in (dict, list, tuple) or id(part) in seen:
            continue
        seen.add(id(part))
        if type(part) is dict and isinstance(part.get("type"), str):
            if is_custom(part.get("serialization")):
                return True
            parts += [value for key, value in part.items() if key not in ("default", "metadata")]
        else:
            parts += part.values() if type(part) is dict else part
    return False


@cache
def needs_root_instances() -> bool:
    """Return whether this version of pydantic, like 2.11, fails on a plain value in place of a ``RootModel``."""
    try:
        RootModel[int].__pydantic_serializer__.to_python(0, warnings=False)
    except AttributeError:
        return True
    return False


def with_any_base_model(schema: Any) -> Any:
    """Return a copy of ``schema`` with ``Any`` in place of a bare ``BaseModel``, which pydantic writes as ``{}``.

    The fields of a model are left alone: recent versions of pydantic reuse the serializer of its class anyway.
    """
    if type(schema) in (list, tuple):
        return type(schema)(map(with_any_base_model, schema))
    if type(schema) is not dict:
        return schema
    if schema.get("cls") is BaseModel:
        return core_schema.any_schema(ref=schema.get("ref"), serialization=schema.get("serialization"))
    if schema.get("type") == "model":
        return schema
    return {key: with_any_base_model(value) for key, value in schema.items()}


def _module(serializer: CoreSchema) -> str:
    return getattr(serializer.get("function"), "__module__", None) or ""


def _name(serializer: CoreSchema) -> str:
    return getattr(serializer.get("function"), "__name__", "")
