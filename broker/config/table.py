"""The base class of config tables, and the mechanism that keeps the old names of renamed keys working.

To rename a key, annotate the new field with :func:`renamed` and add a property with the old name. The old name then
works in TOML files, ``BROKER_*`` variables, constructor keywords, ``model_validate``, ``model_copy``, the
``include`` and ``exclude`` of a dump, and attribute reads, without a warning. ``model_dump`` writes the old name,
because released programs read and edit its result.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping
from contextlib import contextmanager
from typing import Any, Self

from pydantic import AliasChoices, BaseModel, ConfigDict, Field, ValidationError
from pydantic_core import ErrorDetails, InitErrorDetails, PydanticCustomError

__all__ = ["Table", "describe_both_names", "old_names", "renamed"]


class Table(BaseModel):
    """An immutable table of config keys. Every key has a type and a default, and unknown keys are rejected."""

    model_config = ConfigDict(
        frozen=True, extra="forbid", use_attribute_docstrings=True, hide_input_in_errors=True, serialize_by_alias=True
    )

    @classmethod
    def model_validate(cls, obj: Any, **options: Any) -> Self:
        """Validate a dict, whose keys may have their current or old names, and return it as a config table.

        Args:
            obj: The values by key.
            **options: The other arguments of pydantic's ``model_validate``.
        """
        # A "before" validator or an ``__init__`` could reword a constructor's errors too. But either would make
        # pydantic validate JSON as Python values, which strict mode rejects.
        with _explaining_both_names(cls):
            return super().model_validate(obj, **options)

    def model_dump(self, *, include: Any = None, exclude: Any = None, **options: Any) -> dict[str, Any]:
        """Return this config table as a dict, in which renamed keys have their old names.

        Args:
            include: The keys to write, under their current or old names.
            exclude: The keys to leave out, under their current or old names.
            **options: The other arguments of pydantic's ``model_dump``.
        """
        return super().model_dump(include=_translate(self, include), exclude=_translate(self, exclude), **options)

    def model_dump_json(self, *, include: Any = None, exclude: Any = None, **options: Any) -> str:
        """Return this config table as JSON, in which renamed keys have their old names.

        Args:
            include: The keys to write, under their current or old names.
            exclude: The keys to leave out, under their current or old names.
            **options: The other arguments of pydantic's ``model_dump_json``.
        """
        return super().model_dump_json(include=_translate(self, include), exclude=_translate(self, exclude), **options)

    def model_copy(self, *, update: Mapping[str, Any] | None = None, deep: bool = False) -> Self:
        """Return a copy of this config table with some values replaced.

        Args:
            update: New values by key, under its current or its old name. The values are not validated.
            deep: Copy nested values too.
        """
        current = old_names(type(self))
        update = {current.get(key, key): value for key, value in (update or {}).items()}
        return super().model_copy(update=update, deep=deep)


@contextmanager
def _explaining_both_names(model: type[Table]) -> Iterator[None]:
    """Reword pydantic's "Extra inputs are not permitted" for a key that is set under both its names. Each error keeps
    its type and location, from which the loader finds the line."""
    try:
        yield
    except ValidationError as error:
        problems = [(one, _both_names_message(model, one)) for one in error.errors()]
        if not any(message for _, message in problems):
            raise
        reworded = [
            InitErrorDetails(
                type=PydanticCustomError(one["type"], message or one["msg"]), loc=one["loc"], input=one["input"]
            )
            for one, message in problems
        ]
        raise ValidationError.from_exception_data(error.title, reworded, hide_input=True) from None


def _both_names_message(model: type[Table], error: ErrorDetails) -> str | None:
    """Return the explanation of an error that rejects the old name of a key, or None for any other error."""
    if error["type"] != "extra_forbidden":
        return None
    *parents, old = map(str, error["loc"])
    for parent in parents:
        nested = model.model_fields[old_names(model).get(parent, parent)].annotation
        if not (isinstance(nested, type) and issubclass(nested, Table)):
            return None
        model = nested
    new = old_names(model).get(old)
    return new and describe_both_names(old, new)


def describe_both_names(old: str, new: str) -> str:
    """Return the error message for a config key that is set under both its old and its current name."""
    return f"{old} is the old name of {new}, and both are set; keep only {new}"


def _translate(value: object, selection: Any) -> Any:
    """Return an ``include`` or ``exclude`` selection for a config value, with current names for old ones at every
    depth. Keys that the user chooses, such as topic patterns, are left alone."""
    if not isinstance(value, Table) or not _is_partial(selection):
        return selection
    current = old_names(type(value))
    translated = dict[Any, Any]()
    for key, inner in _as_mapping(selection).items():
        for name in type(value).model_fields if key == "__all__" else [current.get(key, key)]:
            translated[name] = _merge(translated.get(name), _translate(vars(value).get(name), inner))
    return translated


def _merge(first: Any, second: Any) -> Any:
    """Return the union of two selections within one config value. ``first`` is None if there is only ``second``."""
    if not first or not second:
        return first or second
    if not (_is_partial(first) and _is_partial(second)):
        return True
    merged = dict(_as_mapping(first))
    for key, inner in _as_mapping(second).items():
        merged[key] = _merge(merged.get(key), inner)
    return merged


def _is_partial(selection: Any) -> bool:
    """Return whether a selection lists keys, as opposed to selecting a whole value."""
    return isinstance(selection, Collection) and not isinstance(selection, str)


def _as_mapping(selection: Collection[Any]) -> Mapping[Any, Any]:
    return selection if isinstance(selection, Mapping) else dict.fromkeys(selection, True)


def renamed(old: str, *, to: str) -> Any:
    """Return a pydantic annotation that lets the config field ``to`` also be set under its former name ``old``."""
    return Field(validation_alias=AliasChoices(to, old), serialization_alias=old)


def old_names(model: type[BaseModel]) -> dict[str, str]:
    """Map the old name of each renamed key of one config table to its current name."""
    return {
        str(field.validation_alias.choices[1]): name
        for name, field in model.model_fields.items()
        if isinstance(field.validation_alias, AliasChoices)
    }
