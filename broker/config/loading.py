"""Loads a config from a TOML file, environment variables and flags, and turns mistakes into helpful errors.

Flags override variables, which override the file. A mistake raises a :class:`ConfigError` with the dotted key as the
user wrote it, and with its source: the file and line, the variable, or the flag.
"""

from __future__ import annotations

import difflib
import itertools
import json
import logging
import os
import re
import tomllib
from collections.abc import Callable, Iterator, Mapping, Sequence
from copy import deepcopy
from datetime import timedelta
from pathlib import Path
from typing import Any, Final, NamedTuple, TypeVar, get_args, get_origin

import orjson
from pydantic import BaseModel, ValidationError
from pydantic.fields import FieldInfo

from broker.config.models import HubConfig, RetentionConfig, ScopeConfig
from broker.config.paths import expand_home, is_empty_path_in_use
from broker.config.quantities import Unit
from broker.config.table import Table, describe_both_names, old_names
from broker.errors import ConfigError
from broker.protocol.values import as_utf8
from broker.redis import SCHEMES
from broker.runtime.files import StrPath, describe_error, read_whole

__all__ = [
    "ENTRY_MODELS",
    "ENVIRONMENT_PREFIX",
    "KeyDescription",
    "Overridden",
    "describe_keys",
    "describe_old_keys",
    "key_lines",
    "load",
    "load_config",
    "load_with_defaults",
    "spellings",
]

log = logging.getLogger("broker.config")

ENVIRONMENT_PREFIX: Final = "BROKER_"
"""The prefix of the environment variables that configure a hub."""
ENTRY_MODELS: Final[dict[str, type[Table]]] = {"access.scopes": ScopeConfig, "topics.retention": RetentionConfig}
"""The hub's config keys that map user-chosen names to TOML tables, each with the pydantic model of one such table."""

_TOKEN: Final = re.compile(
    r'"""(?:\\.|[^\\])*?"{3,5}(?!")' + r"|'''.*?'{3,5}(?!')" + r'|"(?:\\.|[^"\\\n])*"' + r"|'[^'\n]*'"
    r"|#[^\n]*|\n|[\[\]{}=.,]|[^\s\"'#\[\]{}=.,]+",
    re.DOTALL,
)


def load_config(
    path: StrPath | None = None,
    env: Mapping[str, str] | None = None,
    overrides: Mapping[str, Any] | None = None,
) -> HubConfig:
    """Load a hub's configuration from a file, ``BROKER_*`` variables and overrides.

    Args:
        path: TOML file to read, if any.
        env: Environment variables, which override the file. Defaults to ``os.environ``.
        overrides: Values by dotted key, which override everything else. None values are ignored.

    Returns:
        The validated configuration.

    Raises:
        ConfigError: The file cannot be read, or a key is unknown or has an invalid value.
    """
    return load(HubConfig, ENVIRONMENT_PREFIX, path, env, overrides)


T = TypeVar("T", bound=Table)


class Overridden(NamedTuple):
    """A config key that a variable or flag sets: the name of that ``source``, and the key's value ``in_file``, which is
    None if the file has none."""

    source: str
    in_file: Any


def load(
    model: type[T],
    prefix: str,
    path: StrPath | None = None,
    env: Mapping[str, str] | None = None,
    overrides: Mapping[str, Any] | None = None,
) -> T:
    """Load any config model from a file, environment variables and overrides.

    Args:
        model: The class of the top-level table, such as :class:`HubConfig`.
        prefix: Prefix of the model's variables. The key ``a.b`` is read from the prefix followed by ``A_B``.
        path: TOML file to read, if any.
        env: Environment variables, which override the file. Defaults to ``os.environ``.
        overrides: Values by dotted key, which override everything else. None values are ignored.

    Returns:
        The validated instance of ``model``.

    Raises:
        ConfigError: The file cannot be read, or a key is unknown or has an invalid value.
    """
    return load_with_defaults(model, prefix, path, env, overrides, defaults=lambda given: {})


def load_with_defaults(
    model: type[T],
    prefix: str,
    path: StrPath | None = None,
    env: Mapping[str, str] | None = None,
    overrides: Mapping[str, Any] | None = None,
    *,
    defaults: Callable[[Mapping[str, Any]], Mapping[str, Any]],
    overridden: dict[str, Overridden] | None = None,
) -> T:
    """Load a config as :func:`load` does, with other defaults for top-level keys than those of the model.

    ``defaults`` receives the values that the file, variables and overrides set, before they are validated.
    The keys that variables and overrides set are added to ``overridden``, under their current names.
    """
    path = None if path is None else expand_home(Path(path))
    text, merged = _read_file(path)
    in_file = deepcopy(merged)
    sources: dict[str, tuple[str, str]] = {}
    for key, variable, value in _from_environment(model, prefix, os.environ if env is None else env):
        _set_key(model, merged, key, value)
        sources[_current_key(model, key.split("."))] = key, variable
    for key, value in (overrides or {}).items():
        if value is not None:
            _set_key(model, merged, key, _to_json_value(value))
            flag = key.removesuffix("s") if isinstance(value, list | tuple) else key  # a repeatable flag is singular
            sources[_current_key(model, key.split("."))] = key, "--" + flag.replace("_", "-")
    merged = {**defaults(merged), **merged}
    try:
        # Strict validation of JSON rejects a string in place of a number, as TOML should, but still converts strings to
        # paths and lists to tuples.
        config = model.model_validate_json(_to_json(merged), strict=True)
    except ValidationError as error:
        raise _config_error(model, error, text, path, sources) from None
    if isinstance(config, HubConfig):
        _warn_of_single_token_patterns(config)
    if overridden is not None:
        overridden |= {key: Overridden(source, _get_key(model, in_file, key)) for key, (_, source) in sources.items()}
    return config


def _to_json(value: Any) -> str:
    """Encode config values. Unlike orjson, json passes on very large integers and infinity for validation to refuse."""
    return json.dumps(value, default=str, ensure_ascii=False, separators=(",", ":"))


def _warn_of_single_token_patterns(config: HubConfig) -> None:
    """Warn of a rule for ``*`` that has none for ``>`` beside it, since it was probably meant for all topics."""
    for key, rules in (("retention", config.topics.retention), ("carriers", config.topics.carriers)):
        if "*" in rules and ">" not in rules:
            log.warning('topics.%s: "*" matches only topics without a dot; write ">" to match all topics', key)


def _read_file(path: Path | None) -> tuple[str, dict[str, Any]]:
    """Return the text of a TOML file and its parsed content. Both are empty if there is no path."""
    if path is None:
        return "", {}
    try:
        with path.open("rb") as file:
            text = as_utf8(read_whole(file)).decode().replace("\r\n", "\n")
    except UnicodeDecodeError as error:
        raise ConfigError(f"not UTF-8 text (byte {error.start})", file=str(path)) from None
    except OSError as error:
        advice = "`broker check --keys` lists the keys that a config file can have"
        problem = f"the config file cannot be read: {describe_error(error, path)}"
        raise ConfigError(f"{problem}\n{advice}", file=str(path)) from None
    try:
        return text, tomllib.loads(text)
    except ValueError as error:  # also raised for an integer with thousands of digits
        message, line = _syntax_error(str(error), text)
        raise ConfigError(f"not valid TOML: {message}", line=line, file=str(path)) from None


def _syntax_error(message: str, text: str) -> tuple[str, int]:
    """Split a tomllib error message into its description and its line number, which tomllib gives only as text."""
    position = re.search(r" \(at (?:line (\d+), column \d+|end of document)\)$", message)
    if position is None:
        return message, 1
    lines = text.split("\n")
    description = message[: position.start()]
    line = int(position[1] or len(text.splitlines()) or 1)
    # The lengths are limited so that a secret without quotes is not repeated.
    if bare := re.search(r"=\s*([0-9.]{1,20} ?[A-Za-z][A-Za-z0-9./]{0,20})\s*(?:[,}#]|$)", lines[line - 1]):
        description += f'; a value with a unit needs quotes: "{bare[1]}"'
    elif hidden := next((one for one in lines[line - 1] if not one.isprintable() and one != "\t"), None):
        description += f"; the line has the invisible character U+{ord(hidden):04X}"
    return description, line


def _to_json_value(value: Any) -> Any:
    if isinstance(value, Path):
        return str(value)
    if isinstance(value, timedelta):
        return f"{value.total_seconds():f}s"
    return [_to_json_value(item) for item in value] if isinstance(value, list | tuple) else value


def _get_key(model: type[BaseModel], table: Any, key: str) -> Any:
    """Return the value that a dotted config key has in nested dicts under any of its names, or None."""
    for names in _names_along(model, key.split(".")):
        table = next((table[name] for name in names if isinstance(table, dict) and name in table), None)
    return table


def _set_key(model: type[BaseModel], table: dict[str, Any], key: str, value: Any) -> None:
    """Set a dotted config key in nested dicts, replacing the value that it has under its current or its old name."""
    inner_model: type[BaseModel] | None = model
    *parents, last = key.split(".")
    for parent in parents:
        written = next((name for name in _names_of(inner_model, parent) if name in table), parent)
        inner = table.setdefault(written, {})
        if not isinstance(inner, dict):
            return  # the file has a plain value where a table belongs, which validation reports
        table = inner
        inner_model = _nested_model(inner_model, parent)
    for name in _names_of(inner_model, last):
        table.pop(name, None)
    table[last] = value


def _names_of(model: type[BaseModel] | None, name: str) -> list[str]:
    """Return the current and the old names of one key of a config table, given any of them. The current name comes
    first."""
    current = old_names(model) if model else {}
    name = current.get(name, name)
    return [name, *(old for old, new in current.items() if new == name)]


def _nested_model(model: type[BaseModel] | None, name: str) -> type[BaseModel] | None:
    """Return the pydantic model of the nested table that a config key holds, or None if the key is unknown or holds a
    value."""
    field = model.model_fields.get(_names_of(model, name)[0]) if model else None
    annotation = field.annotation if field else None
    return annotation if isinstance(annotation, type) and issubclass(annotation, BaseModel) else None


def _names_along(model: type[BaseModel] | None, parts: Sequence[str]) -> Iterator[list[str]]:
    """Yield, for each part of a dotted config key, its current name followed by its old names."""
    for part in parts:
        yield _names_of(model, part)
        model = _nested_model(model, part)


def _current_key(model: type[BaseModel], parts: Sequence[str]) -> str:
    """Join the parts of a config key with dots, replacing old names with current ones."""
    return ".".join(names[0] for names in _names_along(model, parts))


def spellings(model: type[BaseModel], key: str) -> list[str]:
    """Return every accepted spelling of a dotted config key, combining the current and the old names of its parts.

    The first spelling has only current names, and the last only old ones.
    """
    return [".".join(parts) for parts in itertools.product(*_names_along(model, key.split(".")))]


def _leaf_fields(model: type[BaseModel], prefix: str = "") -> Iterator[tuple[str, FieldInfo]]:
    """Yield the dotted key and the field of every value in a config model and its nested tables."""
    for name, field in model.model_fields.items():
        if (nested := _nested_model(model, name)) is not None:
            yield from _leaf_fields(nested, f"{prefix}{name}.")
        else:
            yield prefix + name, field


class KeyDescription(NamedTuple):
    """The documentation of one config key, as ``broker check --keys`` lists it."""

    key: str
    """The dotted name of the config key, such as ``topics.ring_events``."""
    variable: str
    """The environment variable that sets the config key."""
    default: Any
    """The config key's default as a plain JSON value, or None if the key is unset by default."""
    description: str
    """The description of the config key, on one line."""


def describe_keys(model: type[Table] = HubConfig, prefix: str = ENVIRONMENT_PREFIX) -> list[KeyDescription]:
    """Describe every key of a config model, under its current name.

    Args:
        model: The class of the top-level table.
        prefix: Prefix of the model's environment variables.

    Returns:
        One description for each key, in the order of definition.
    """
    return [
        KeyDescription(
            key,
            _variable_name(prefix, key),
            orjson.loads(orjson.dumps(field.default, default=str)),
            " ".join((field.description or "").split()),
        )
        for key, field in _leaf_fields(model)
    ]


def describe_old_keys(model: type[Table], prefix: str) -> list[KeyDescription]:
    """Describe every renamed key of a config model under its old name and old variable."""
    return [
        KeyDescription(old, _variable_name(prefix, old), one.default, f"Old name of {one.key}. {one.description}")
        for one in describe_keys(model, prefix)
        if (old := spellings(model, one.key)[-1]) != one.key
    ]


def _variable_name(prefix: str, key: str) -> str:
    return prefix + key.upper().replace(".", "_")


def _from_environment(model: type[Table], prefix: str, env: Mapping[str, str]) -> Iterator[tuple[str, str, Any]]:
    """Yield the key, variable name and parsed value for each config key that is set in the environment.

    A key's current name wins over its old one. Unknown variables with the prefix are ignored, because Kubernetes
    creates some for a service called broker. An empty variable for a path counts as unset.
    """
    for current, field in _leaf_fields(model):
        for key in spellings(model, current):
            variable = _variable_name(prefix, key)
            text = env.get(variable)
            if text == "" and Path in _plain_types(field.annotation) and not is_empty_path_in_use(key, variable):
                continue
            if text is not None:
                try:
                    yield key, variable, text if _unit_of(field) else _parse_variable(text, field.annotation)
                except ValueError as error:
                    raise ConfigError(f"{error} (from {variable})", key=key) from None
                break


def _unit_of(field: FieldInfo | None) -> Unit | None:
    """Return the unit of a config field that holds a duration, a size or a rate, and None for any other."""
    return next((one for one in field.metadata if isinstance(one, Unit)), None) if field else None


def _field_at(model: type[BaseModel], names: list[str]) -> FieldInfo | None:
    """Return the field of the config key with these parts, which may lie in a retention rule or a scope."""
    if (entry_model := ENTRY_MODELS.get(_current_key(model, names[:2]))) is not None and len(names) == 4:
        return entry_model.model_fields.get(names[-1])
    return dict(_leaf_fields(model)).get(_current_key(model, names))


def _parse_variable(text: str, annotation: Any) -> Any:
    """Parse an environment variable's text for a config field's type: lists are comma-separated, and tables
    are JSON."""
    kinds = _plain_types(annotation)
    if tuple in kinds:
        return [part.strip() for part in text.split(",") if part.strip()]
    if dict in kinds:
        return _parse_object(text)
    if bool in kinds:
        return _parse_boolean(text)
    for kind, noun in ((int, "a whole number"), (float, "a number")):
        if kind in kinds:
            try:
                return kind(text)
            except ValueError:
                raise ValueError(f"{text!r} is not {noun}") from None
    return text


def _plain_types(annotation: Any) -> set[Any]:
    """Return the plain types in an annotation, such as ``int`` and ``NoneType`` in ``Annotated[int, ...] | None``."""
    origin = get_origin(annotation)
    if origin in (tuple, dict):
        return {origin}
    if origin is None:
        return {annotation}
    return set().union(
        *(_plain_types(part) for part in get_args(annotation) if isinstance(part, type) or get_origin(part))
    )


def _parse_object(text: str) -> Any:
    try:
        value = orjson.loads(text)
    except ValueError as error:
        raise ValueError(f"must be a JSON object, but is not valid JSON: {error}") from None
    if not isinstance(value, dict):
        raise ValueError(f"must be a JSON object, not {text:.80}")
    return value


def _parse_boolean(text: str) -> bool:
    lowered = text.strip().lower()
    if lowered in ("1", "true", "yes", "on"):
        return True
    if lowered in ("0", "false", "no", "off", ""):
        return False
    raise ValueError(f"{text!r} is neither true nor false")


def _config_error(
    model: type[Table], error: ValidationError, text: str, path: Path | None, sources: Mapping[str, tuple[str, str]]
) -> ConfigError:
    """Turn the first validation error into a ConfigError that says where the value was set.

    ``sources`` maps the current name of each key that a variable or flag set to its spelling there and that source.
    """
    first, *others = error.errors(include_url=False)
    location = [part for part in first["loc"] if part != "[key]"]  # pydantic's marker for an invalid dict key
    names = [part for part in location if isinstance(part, str)]
    message = _explain(first["type"], first["msg"], first.get("input"), names, model)
    if others:
        message += f" (and {len(others)} more)"
    for depth in range(len(names), 0, -1):
        if (found := sources.get(_current_key(model, names[:depth]))) is not None:
            written, source = found
            return ConfigError(f"{message} (from {source})", key=_format_location([written, *location[depth:]]))
    lines = key_lines(text)
    line = next((lines[known] for n in range(len(names), 0, -1) if (known := tuple(names[:n])) in lines), None)
    return ConfigError(message, key=_format_location(location), line=line, file=str(path) if path else None)


def _format_location(location: Sequence[str | int]) -> str:
    return "".join(f"[{part}]" if isinstance(part, int) else f".{part}" for part in location).lstrip(".")


def _explain(kind: str, message: str, value: Any, names: list[str], model: type[Table]) -> str:
    """Reword one of pydantic's errors for the user. ``names`` are the parts of the dotted key."""
    if kind == "extra_forbidden":
        *_, (current, *old) = _names_along(model, names)
        if old:  # a known key is rejected only if its other name is set too
            return describe_both_names(old[0], current)
        if (advice := _quoting_advice(_current_key(model, names[:2]), names[2:], value)) is not None:
            return advice
        return "unknown key" + _suggestion(_current_key(model, names), names[-1], model)
    if kind == "value_error":
        return message.removeprefix("Value error, ")
    text = message[:1].lower() + message[1:]
    given = _to_json(value)
    if (unit := _unit_of(_field_at(model, names))) is not None:
        if kind.startswith(("greater_than", "less_than")):
            return f"{text} {unit.name}, not {given.removesuffix('.0'):.80}"
        text = f"must be {unit.forms}"
    elif _current_key(model, names[:2]) == "topics.carriers" and isinstance(value, dict) and len(names) == 3:
        return _quoting_advice("topics.carriers", names[2:], value) or text
    # The cluster's secret is never quoted, nor is a Redis URL, which may contain a password.
    is_secret = names[:1] == ["cluster"] or any(scheme in given for scheme in SCHEMES)
    return text if is_secret else f"{text}, not {given:.80}"


def _quoting_advice(table: str, parts: list[str], value: Any) -> str | None:
    """Explain a name with dots that TOML has split into nested tables because it has no quotes.

    ``parts`` lead from ``table`` to the refused ``value``. Returns None if that does not look like such a name.
    """
    entry_model = ENTRY_MODELS.get(table)
    if not isinstance(value, dict | bool) or (entry_model is None and table != "topics.carriers"):
        return None
    known = entry_model.model_fields if entry_model else {}
    while isinstance(value, dict) and (first := next(iter(value), None)) is not None and first not in known:
        parts = [*parts, first]
        value = value[first]
    return f'a name with dots needs quotes in TOML: write "{".".join(parts)}"'


def _suggestion(key: str, last_part: str, model: type[Table]) -> str:
    """Return a hint for an unknown dotted config key: the current name of the most similar known key, if
    there is one, and the valid keys of a retention rule or scope."""
    known = {spelling: leaf for leaf, _ in _leaf_fields(model) for spelling in spellings(model, leaf)}
    if last_part in known:
        return f"; if you mean the top-level key {last_part}, move it above the first table"
    for parent, entry_model in ENTRY_MODELS.items():
        if key.startswith(f"{parent}."):
            # Compare only the last part: the long common prefix would make every key look similar.
            near = difflib.get_close_matches(last_part, entry_model.model_fields, n=1)
            valid = f"valid keys are {', '.join(entry_model.model_fields)}"
            return f"; did you mean {key.removesuffix(last_part)}{near[0]}? The {valid}" if near else f"; the {valid}"
    tables = {spelling.partition(".")[0]: leaf.partition(".")[0] for spelling, leaf in known.items() if "." in leaf}
    candidates = known | tables
    near = difflib.get_close_matches(key, candidates, n=1)
    if not near:  # perhaps the right key in the wrong table
        near = [spelling for spelling in known if spelling.rpartition(".")[2] == last_part]
    return f"; did you mean {candidates[near[0]]}?" if near else "; `broker check --keys` lists the keys"


def key_lines(text: str) -> dict[tuple[str, ...], int]:
    """Find the line of each table header and assignment in a TOML text. tomllib returns only values.

    Args:
        text: A text that tomllib has parsed without error.

    Returns:
        Line numbers, from 1, by key. A key is the tuple of its parts.
    """
    lines: dict[tuple[str, ...], int] = {}
    table: tuple[str, ...] = ()
    parts: list[str] = []
    line = 1
    depth = 0
    in_value = False
    in_header = False
    for match in _TOKEN.finditer(text):
        token = match[0]
        if token == "\n":
            if not depth:
                parts = []
                in_value = False
                in_header = False
        elif in_value:
            depth += (token in ("[", "{")) - (token in ("]", "}"))
        elif token == "[":
            in_header = True
        elif token == "]" and in_header and parts:
            table = tuple(parts)
            parts = []
            lines.setdefault(table, line)
        elif token == "=":
            lines.setdefault((*table, *parts), line)
            in_value = True
        elif token not in (".", "]") and not token.startswith("#"):
            parts.append(token[1:-1] if token[0] in "\"'" else token)
        line += token.count("\n")
    return lines
