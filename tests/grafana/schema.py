"""Checks JSON against the models of Grafana's foundation SDK, which are generated from Grafana's schema.

The SDK's own ``from_json`` accepts any key and value, so this module compares them with the models' annotations.
"""

from __future__ import annotations

import enum
import functools
import inspect
import re
import types
import typing
from collections.abc import Iterator
from typing import Any

from grafana_foundation_sdk.cog.variants import Dataquery
from grafana_foundation_sdk.models import dashboard, prometheus, stat, table, timeseries

PANEL_PLUGINS = {"stat": stat, "table": table, "timeseries": timeseries}
SCALARS: dict[Any, tuple[type, ...]] = {float: (int, float), int: (int,), str: (str,), bool: (bool,)}


def violations(model: dict[str, Any]) -> list[str]:
    """Return the places at which a dashboard has an unknown key, a wrong type or a value outside an enumeration."""
    found = list(_check(model, dashboard.Dashboard, ""))
    for panel in model["panels"]:
        if panel["type"] != "row":
            # The dashboard's schema leaves these parts to the panel's plugin.
            plugin = PANEL_PLUGINS[panel["type"]]
            found += _check(panel["options"], plugin.Options, f"{panel['title']}.options")
            if (custom := panel["fieldConfig"]["defaults"].get("custom")) is not None:
                found += _check(custom, plugin.FieldConfig, f"{panel['title']}.custom")
            for override in panel["fieldConfig"]["overrides"]:
                for one in override["properties"]:
                    key = one["id"].removeprefix("custom.")
                    config = dashboard.FieldConfig if key == one["id"] else plugin.FieldConfig
                    found += _check({key: one["value"]}, config, f"{panel['title']}.overrides")
    return found


@functools.cache
def _fields(model: type) -> dict[str, Any]:
    """Return the annotation for each JSON key of a model."""
    hints = typing.get_type_hints(model)
    keys = re.findall(r'"(\w+)"(?:\] =|:) self\.(\w+)', inspect.getsource(model.to_json))
    return {key: hints[attribute] for key, attribute in keys}


def _check(value: Any, expected: Any, path: str) -> Iterator[str]:
    origin, arguments = typing.get_origin(expected), typing.get_args(expected)
    if expected is Dataquery:
        expected = prometheus.Dataquery
    if expected is object:
        return
    if origin in (typing.Union, types.UnionType):
        attempts = [list(_check(value, one, path)) for one in arguments if one is not types.NoneType or value is None]
        yield from min(attempts, key=len)
    elif origin is list and isinstance(value, list):
        for index, item in enumerate(value):
            yield from _check(item, arguments[0], f"{path}[{index}]")
    elif origin is dict and isinstance(value, dict):
        for key, item in value.items():
            yield from _check(item, arguments[1], f"{path}.{key}")
    elif hasattr(expected, "to_json") and isinstance(value, dict):
        for key, item in value.items():
            if key in _fields(expected):
                yield from _check(item, _fields(expected)[key], f"{path}.{key}")
            else:
                yield f"{path}.{key} is not a field of {expected.__name__}"
    elif not _is_value_of(value, expected):
        yield f"{path} is {value!r}, not {expected}"


def _is_value_of(value: Any, expected: Any) -> bool:
    if typing.get_origin(expected) is typing.Literal:
        return value in typing.get_args(expected)
    if isinstance(expected, enum.EnumType):
        return value in [member.value for member in expected]
    return type(value) in SCALARS.get(expected, (typing.get_origin(expected) or expected,))
