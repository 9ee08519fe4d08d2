"""The base class of config tables, and the mechanism that keeps the old names of renamed keys working.

To rename a key, annotate the new field with :func:`renamed` and add a property with the old name. The old name then
works in TOML files, ``BROKER_*`` variables, constructor keywords, ``model_validate``, ``model_copy`` and attribute
reads, without a warning. ``model_dump`` writes the old name, because released programs read and edit its result.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Self

from pydantic import AliasChoices, BaseModel, ConfigDict, Field

__all__ = ["Table", "old_names", "renamed"]


class Table(BaseModel):
    """An immutable table of config keys. Every key has a type and a default, and unknown keys are rejected."""

    model_config = ConfigDict(
        frozen=True, extra="forbid", use_attribute_docstrings=True, hide_input_in_errors=True, serialize_by_alias=True
    )

    def model_copy(self, *, update: Mapping[str, Any] | None = None, deep: bool = False) -> Self:
        """Return a copy of this config table with some values replaced.

        Args:
            update: New values by key, under its current or its old name. The values are not validated.
            deep: Copy nested values too.
        """
        current = old_names(type(self))
        update = {current.get(key, key): value for key, value in (update or {}).items()}
        return super().model_copy(update=update, deep=deep)


def renamed(old: str, *, to: str) -> Any:
    """Return the pydantic annotation for the renamed config field ``to`` that makes validation accept the name ``old``
    as well."""
    return Field(validation_alias=AliasChoices(to, old), serialization_alias=old)


def old_names(model: type[BaseModel]) -> dict[str, str]:
    """Map the old name of each renamed key of one config table to its current name."""
    return {
        str(field.validation_alias.choices[1]): name
        for name, field in model.model_fields.items()
        if isinstance(field.validation_alias, AliasChoices)
    }
