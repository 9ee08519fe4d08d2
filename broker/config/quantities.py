"""The types of config keys that hold a duration, a size or a rate, which may be written with a unit.

Declare such a key as ``timeout: Duration = bounded(30.0, gt=0, le=3_600)``. Its value is always a plain number. Type
checkers see a descriptor, which is how they learn that the constructor accepts more types than the attribute has.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from datetime import timedelta
from typing import TYPE_CHECKING, Annotated, Any, Generic, TypeAlias, TypeVar

from pydantic import Field, GetCoreSchemaHandler
from pydantic_core import CoreSchema, core_schema

from broker.protocol.units import DURATION_FORMS, RATE_FORMS, SIZE_FORMS, parse_duration, parse_rate, parse_size

__all__ = ["Duration", "Rate", "Size", "Unit", "bounded"]


@dataclass(frozen=True, slots=True)
class Unit:
    """A pydantic annotation that converts text with a unit to a number, before the key's own limits are checked."""

    name: str
    """The unit of a plain number, in the plural."""
    forms: str
    """The accepted ways to write a value, for error messages."""
    parse: Callable[[str], float]

    def __get_pydantic_core_schema__(self, source: Any, handler: GetCoreSchemaHandler) -> CoreSchema:
        return core_schema.no_info_before_validator_function(self._convert, handler(source))

    def _convert(self, value: object) -> object:
        if isinstance(value, timedelta) and self.parse is parse_duration:
            return value.total_seconds()
        if isinstance(value, float):
            return int(value) if value.is_integer() else value  # TOML reads 1e10 as a float
        return self.parse(value) if isinstance(value, str) else value


if TYPE_CHECKING:
    Value = TypeVar("Value")
    Given = TypeVar("Given")

    class _Converted(Generic[Value, Given]):
        def __get__(self, instance: object, owner: object = None) -> Value: ...
        def __set__(self, instance: object, value: Given) -> None: ...

    Duration: TypeAlias = _Converted[float, float | str | timedelta]
    Size: TypeAlias = _Converted[int, int | str]
    Rate: TypeAlias = _Converted[float, float | str]
else:
    Duration = Annotated[float, Field(allow_inf_nan=False), Unit("seconds", DURATION_FORMS, parse_duration)]
    Size = Annotated[int, Unit("bytes", SIZE_FORMS, parse_size)]
    Rate = Annotated[float, Field(allow_inf_nan=False), Unit("bytes per second", RATE_FORMS, parse_rate)]


def bounded(default: float, *, gt: float | None = None, ge: float | None = None, le: float = 2**53) -> Any:
    """Return the default and the limits of a `Duration`, `Size` or `Rate`, to be assigned to its field."""
    return Field(default=default, gt=gt, ge=ge, le=le)
