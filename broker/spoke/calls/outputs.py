"""Converts the result of a typed operation to JSON, limited to the fields that its return type declares.

Pydantic alone is not enough: it leaves undeclared fields out only while a value matches its type, and writes a dict in
place of a model whole. So a result goes through three steps:

1. Its mappings and sequences are prepared, without looking inside instances. Each mapping becomes a dict, since
   pydantic would read the attributes of any other. If the type has custom serializers, undeclared fields are removed
   here too, because afterwards a serializer's own output cannot be told from what it passed through.
2. Pydantic serializes it. A field's serializer is not applied to a dict, which may come from ``model_dump()`` and
   would then be serialized twice.
3. A tree of filters, built from pydantic's core schema, removes undeclared fields from the JSON. Nearly all results
   have none, and a compiled check that is derived from the same tree lets them skip it.

The result is not validated: that would convert values, fill in defaults and run validators, and would give no result at
all when one field is invalid. arguments.py builds the schemas.
"""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from enum import Flag
from functools import cache
from operator import is_
from typing import Any, Final, NamedTuple, TypeVar, cast, get_args, get_type_hints

from pydantic import BaseModel, RootModel, SecretStr, SerializeAsAny, TypeAdapter
from pydantic_core import PydanticSerializationError, SchemaSerializer, SchemaValidator, core_schema, to_jsonable_python

from broker.errors import NotJson
from broker.protocol.values import find_faulty_field

__all__ = ["OutputWriter"]

log = logging.getLogger("broker.spoke")

CoreSchema = Mapping[str, Any]

MAX_LOGGED_PROBLEMS: Final = 32
"""Maximum number of distinct return type mismatches that are logged for one operation, each once."""
NULL: Final = type(None)
JSON_NAMES: Final[dict[type, str]] = {
    dict: "an object", list: "an array", str: "a string", int: "an integer", float: "a number", bool: "a boolean",
    NULL: "null",
}  # fmt: skip
SCALARS: Final[dict[str, tuple[type, ...]]] = {
    "none": (NULL,),
    "bool": (bool,),
    "int": (int,),
    "float": (float, int),
    "timedelta": (str, float, int),
    **dict.fromkeys(("date", "time", "datetime"), (str, float, int)),  # numbers with ser_json_temporal
    **dict.fromkeys(("str", "bytes", "decimal", "fraction", "complex", "uuid", "url", "multi-host-url"), (str,)),
    "missing-sentinel": (),
}
"""For each scalar type of pydantic's core schema, the Python types that its serialized JSON value may have."""
EXACT_SCHEMAS: Final[dict[type, Any]] = {
    NULL: core_schema.none_schema(),
    bool: core_schema.bool_schema(strict=True),
    int: core_schema.int_schema(strict=True),
    float: core_schema.float_schema(strict=True),
    str: core_schema.str_schema(strict=True),
}
"""For each scalar JSON type, a core schema that accepts only its values."""
ARRAYS: Final = ("list", "set", "frozenset", "deque", "generator")
MAPS: Final = ("dict", "frozendict", "ordered-dict")
INNER: Final = {"json-or-python": "json_schema", "lax-or-strict": "lax_schema"}
"""For the pydantic core schemas that wrap another, the key of the wrapped schema that is used for serialization, where
that key is not ``schema``."""


class OutputWriter:
    """The converter of one operation's results to JSON. It logs where they differ from the declared return type."""

    def __init__(self, adapter: TypeAdapter[Any], hint: Any, operation: str) -> None:
        schema = adapter.core_schema
        self._operation = operation
        builder = _Builder(written=True, removes=True)
        self._root = builder.build_annotated(schema, hint)
        self._unwritten = _Builder(written=False, removes=_has_custom(schema)).build_annotated(schema, hint)
        self._dump = adapter.serializer.to_python
        if builder.has_base_model:
            self._dump = SchemaSerializer(_with_any_base_model(schema), {"ser_json_inf_nan": "constants"}).to_python
        definitions: dict[str, Any] = {}
        clean = self._root.clean_schema(definitions)
        self._is_clean = SchemaValidator(
            core_schema.definitions_schema(clean, [*filter(None, definitions.values())])
        ).isinstance_python
        self._logged: set[str] = set()

    def write(self, result: Any) -> Any:
        """Return an operation's ``result`` as JSON, without the fields that its return type does not declare. Any other
        mismatch is logged and left as it is."""
        before = None
        if type(result) not in self._unwritten.accepts:
            result = self._unwritten.filter(result, "the result", before := _Findings({}))
        try:
            value = self._dump(result, mode="json", by_alias=True, warnings=False)
        except (PydanticSerializationError, UnicodeDecodeError) as error:
            if (fault := find_faulty_field(result, "result")) is None:
                raise
            raise NotJson(fault) from error
        if before is not None and before.problems:
            self._log(problem for problem, is_final in before.problems.items() if is_final)
        if type(value) in self._root.accepts or self._is_clean(value):
            return value
        findings = _Findings({})
        value = self._root.filter(value, "the result", findings)
        self._log(findings.problems)
        return value

    def _log(self, problems: Iterable[str]) -> None:
        for problem in problems:
            if problem not in self._logged and len(self._logged) < MAX_LOGGED_PROBLEMS:
                self._logged.add(problem)
                log.warning("%s does not return its declared type: %s (logged once)", self._operation, problem)


@dataclass(slots=True)
class _Findings:
    """The mismatches found while checking a value of an operation's result against its declared type. Problems name
    fields and types, never values, which may be secret."""

    unions: dict[tuple[int, int], tuple[Any, _Findings, Any]]
    """A cache of the union member that best fits a value, keyed by the object ids of union and value. It holds the
    value so that its id is not reused. Without the cache, a recursive union takes exponential time."""
    problems: dict[str, bool] = field(default_factory=dict)
    """The messages that describe how an operation's result differs from its declared type.

    A result is checked before and after it is serialized. A message maps to True if the first check must log it,
    because the JSON will no longer show the problem.
    """
    misplaced: int = 0
    """The number of JSON objects and arrays found in a result where its return type declares something else."""
    wrong_tags: int = 0
    mismatches: int = 0
    removed: int = 0

    def rank(self) -> tuple[int, ...]:
        """Return a sort key for how badly a value fits a type, so that the best member of a union has the
        lowest key."""
        return self.misplaced, self.wrong_tags, self.mismatches, self.removed

    def add(self, other: _Findings) -> None:
        self.problems |= other.problems
        self.misplaced += other.misplaced
        self.wrong_tags += other.wrong_tags
        self.mismatches += other.mismatches
        self.removed += other.removed

    def mismatch(self, where: str, expected: str, value: Any) -> None:
        if type(value) in JSON_NAMES:  # other objects are judged once they are written
            self.problems[f"{where} must be {expected}, but is {JSON_NAMES[type(value)]}"] = False
            self.mismatches += 1
            self.misplaced += type(value) in (dict, list)


class _TypeNode:
    """A node in the tree that mirrors an operation's return type and removes undeclared fields from its results. This
    base class stands for a scalar type, or for ``Any`` if it accepts everything."""

    def __init__(self, *accepts: type) -> None:
        self.accepts = accepts
        """The Python types whose values need no filtering at this place in an operation's result. Such a value matches
        the declared type as it is. Callers test this first, which saves a call for most values."""

    def filter(self, value: Any, where: str, findings: _Findings) -> Any:
        """Return ``value`` without the fields that this node's type does not declare, and record mismatches in
        ``findings``. The argument is not changed."""
        if type(value) not in self.accepts:
            findings.mismatch(where, JSON_NAMES[self.accepts[0]] if self.accepts else "absent", value)
        return value

    def clean_schema(self, definitions: dict[str, Any]) -> Any:
        """Return a core schema that accepts only JSON values in which `filter` would find nothing.

        It need not accept all of them, since the others are filtered. Schemas to which it refers are added to
        ``definitions``.
        """
        if self is ANY:
            return core_schema.any_schema()
        return _one_of([EXACT_SCHEMAS.get(kind) or core_schema.is_instance_schema(kind) for kind in self.accepts])


def _one_of(schemas: list[Any]) -> Any:
    if not schemas:
        return core_schema.is_instance_schema(_TypeNode)  # accepts no JSON value
    return core_schema.union_schema(schemas, mode="left_to_right")


ANY: Final = _TypeNode(*JSON_NAMES)


class _Literal(_TypeNode):
    def __init__(self, values: list[Any]) -> None:
        super().__init__()
        self._values = to_jsonable_python(values, serialize_unknown=True)

    def filter(self, value: Any, where: str, findings: _Findings) -> Any:
        if type(value) in JSON_NAMES and value not in self._values:
            findings.mismatch(where, f"one of {self._values!r:.80}", value)
            findings.wrong_tags += 1
        return value

    def clean_schema(self, definitions: dict[str, Any]) -> Any:
        scalars = [value for value in self._values if type(value) in EXACT_SCHEMAS]
        return _one_of([core_schema.literal_schema(scalars)] if scalars else [])


class _Secret(_TypeNode):
    """Masks a plain value that an operation returns where its type declares a pydantic secret, such as ``SecretStr``.
    This filter runs before the result is serialized."""

    def filter(self, value: Any, where: str, findings: _Findings) -> Any:
        if value is None or hasattr(value, "get_secret_value"):
            return value
        findings.problems[f"{where} must be a secret, and is masked like one"] = True
        findings.mismatches += 1
        findings.misplaced += type(value) in (dict, list)
        return SecretStr(value)


class _Root(_TypeNode):
    """Wraps a plain value in the ``RootModel`` that is declared for it, without validation. This filter runs before the
    result is serialized, and only if pydantic needs it."""

    def __init__(self, model: type[RootModel[Any]], inner: _TypeNode) -> None:
        super().__init__(model)
        self._model = model
        self._inner = inner

    def filter(self, value: Any, where: str, findings: _Findings) -> Any:
        if isinstance(value, RootModel):
            return value
        return self._model.model_construct(self._inner.filter(value, where, findings))


class _AnyModel(_TypeNode):
    """Checks a serialized value in an operation's result whose declared type is a bare ``BaseModel``. Any model is
    allowed there, so no fields are removed."""

    def filter(self, value: Any, where: str, findings: _Findings) -> Any:
        if type(value) is not dict:
            findings.mismatch(where, "an object", value)
        elif not value:
            advice = "in a model's field, declare the class or SerializeAsAny[BaseModel]"
            findings.problems[f"{where} is a bare BaseModel and is sent without fields; {advice}"] = False
        return value


class _Array(_TypeNode):
    """Removes undeclared fields from each item of a list, set or tuple in an operation's result.

    ``first`` has the filters for a tuple's leading items, and ``rest`` is the filter for all other items.
    """

    def __init__(self, rest: _TypeNode, first: tuple[_TypeNode, ...] = ()) -> None:
        super().__init__(*([list] if rest is ANY and not first else []))
        self._first = first
        self._rest = rest

    def filter(self, value: Any, where: str, findings: _Findings) -> Any:
        first = self._first
        rest = self._rest
        if not isinstance(value, list | tuple | deque | Iterator):
            findings.mismatch(where, "an array", value)
            return rest.filter(value, where, findings) if isinstance(value, Mapping) else value  # one row for many
        where = "an item of " + where.removeprefix("an item of ")
        if isinstance(value, Iterator):  # lazily: another member of a union may still need its items
            return (rest.filter(item, where, findings) for item in value)
        if not first and set(map(type, value)).issubset(rest.accepts):
            return value
        items = []
        for index, item in enumerate(value):
            items.append((first[index] if index < len(first) else rest).filter(item, where, findings))
        if all(map(is_, items, value)):  # a custom serializer may need the sequence's own class
            return value
        if isinstance(value, list):
            return items
        return deque(items) if isinstance(value, deque) else getattr(value, "_make", tuple)(items)

    def clean_schema(self, definitions: dict[str, Any]) -> Any:
        items = [node.clean_schema(definitions) for node in (*self._first, self._rest)]
        if self._first:
            return core_schema.tuple_schema(items, variadic_item_index=len(self._first))
        return core_schema.list_schema(items[0], strict=True)


class _Field(NamedTuple):
    node: _TypeNode
    label: str


class _Object(_TypeNode):
    """Removes undeclared fields from a model, dataclass, TypedDict or dict in an operation's result.

    ``extra`` is the filter for the values of keys that are not declared fields, such as all keys of a dict. If it is
    None, those keys are removed.
    """

    def __init__(self, name: str, extra: _TypeNode | None = None, *, keeps_class: bool = False) -> None:
        super().__init__()
        self.keeps_class = keeps_class
        """Whether a mapping in an operation's result keeps its class if filtering changes nothing in it. Otherwise it
        becomes a plain dict. A custom serializer may need the class."""
        self.name = name
        self.extra = extra
        self.fields: dict[str, _Field | None] = {}
        """The declared fields of a model, dataclass or TypedDict, by name and by alias. None marks a field that is
        excluded from serialization."""
        self.required: dict[str, set[str]] = {}
        """The JSON key of each required field, mapped to all the keys (name and aliases) that may stand for
        that field."""

    def filter(self, value: Any, where: str, findings: _Findings) -> Any:
        if type(value) is not dict and not isinstance(value, Mapping):
            findings.mismatch(where, "an object", value)
            if type(value) in (list, tuple):  # many rows in place of one
                return type(value)([self.filter(item, where, findings) for item in value])
            return value
        fields = self.fields
        kept = {}
        extra = None if self.extra is None else _Field(self.extra, "a value of " + where.removeprefix("a value of "))
        for key, item in value.items():
            if (declared := fields.get(key, extra)) is None:
                findings.problems[f"{self.name} does not declare the field {key!r:.60}, which is not sent"] = True
                findings.removed += 1
            elif type(item) in declared.node.accepts:
                kept[key] = item
            else:
                kept[key] = declared.node.filter(item, declared.label, findings)
        if not self.required.keys() <= kept.keys():
            for key, keys in self.required.items():
                if keys.isdisjoint(kept):
                    findings.problems[f"{self.name}.{key} is missing"] = False
                    findings.mismatches += 1
        if self.keeps_class and all(map(is_, kept.values(), value.values())):
            return value
        return kept

    def clean_schema(self, definitions: dict[str, Any]) -> Any:
        if self.extra is not None and None in self.fields.values():  # an excluded field would pass as an extra one
            return _one_of([])
        # A reference is slower to follow, so the first use is inline. Inlining all could take exponential space.
        if (ref := str(id(self))) not in definitions:
            definitions[ref] = None
            return self._fields_schema(definitions)
        definitions[ref] = definitions[ref] or {**self._fields_schema(definitions), "ref": ref}
        return core_schema.definition_reference_schema(ref)

    def _fields_schema(self, definitions: dict[str, Any]) -> Any:
        fields = {
            key: core_schema.typed_dict_field(one.node.clean_schema(definitions), required=key in self.required)
            for key, one in self.fields.items()
            if one is not None
        }
        extra = None if self.extra is None else self.extra.clean_schema(definitions)
        behavior: Any = "forbid" if extra is None else "allow"
        return core_schema.typed_dict_schema(fields, extra_behavior=behavior, extras_schema=extra, strict=True)


class _Optional(_TypeNode):
    def __init__(self, inner: _TypeNode) -> None:
        super().__init__(*inner.accepts, NULL)
        self._inner = inner

    def filter(self, value: Any, where: str, findings: _Findings) -> Any:
        return None if value is None else self._inner.filter(value, where, findings)

    def clean_schema(self, definitions: dict[str, Any]) -> Any:
        return core_schema.nullable_schema(self._inner.clean_schema(definitions))


class _Union(_TypeNode):
    """The result filter for a union type, which removes undeclared fields according to the member type that fits the
    value best."""

    def __init__(self, members: list[_TypeNode]) -> None:
        super().__init__(*(kind for member in members for kind in member.accepts))
        self._members = members

    def filter(self, value: Any, where: str, findings: _Findings) -> Any:
        key = id(self), id(value)
        if (best := findings.unions.get(key)) is None:
            for member in self._members:
                found = _Findings(findings.unions)
                filtered = member.filter(value, where, found)
                if best is None or found.rank() < best[1].rank():
                    best = filtered, found, value
                if not found.problems:
                    break
            assert best is not None
            findings.unions[key] = best
        findings.add(best[1])
        return best[0]

    def clean_schema(self, definitions: dict[str, Any]) -> Any:
        return _one_of([member.clean_schema(definitions) for member in self._members])


class _Recursion(_TypeNode):
    """A placeholder that lets a recursive return type refer to its own filter, which removes undeclared fields, while
    that filter is still being built. Afterwards the placeholder's ``filter`` method is replaced by the real one."""


class _Builder:
    """Builds the tree of filters that remove undeclared fields from an operation's result, given a pydantic core
    schema.

    With ``written`` the filters are for the serialized JSON, and otherwise for the result before it is serialized. They
    remove fields only if ``removes`` is set. Unknown schema types are treated as ``Any``.
    """

    def __init__(self, *, written: bool, removes: bool) -> None:
        self._written = written
        self._removes = removes
        self.has_base_model = False
        self._definitions: dict[str, CoreSchema] = {}
        self._built: dict[str, _TypeNode] = {}
        self._uses_bounds = False

    def build_annotated(self, schema: CoreSchema, hint: Any) -> _TypeNode:
        """Build the filter that removes undeclared fields from a result or one of its fields, given its pydantic schema
        and type annotation. Pydantic gives a bound TypeVar the same schema as ``SerializeAsAny``, so only the
        annotation ``hint`` tells them apart."""
        outer = self._uses_bounds
        self._uses_bounds = _uses_bounds(hint)
        node = self.build(schema)
        self._uses_bounds = outer
        return node

    def build(self, schema: CoreSchema | None) -> _TypeNode:
        if schema is None:
            return ANY
        kind = schema["type"]
        serializer = schema.get("serialization")
        if _is_any(serializer) and not self._uses_bounds:
            return ANY
        if serializer is not None and self._written and _is_custom(serializer):
            return _Optional(self.build(serializer.get("return_schema")))  # the serializer decides what is written
        if _is_secret(serializer):
            return _Secret(SecretStr)
        if schema.get("cls") is BaseModel:
            self.has_base_model = True
            return _AnyModel() if self._written else ANY
        if kind in SCALARS:
            return _TypeNode(*SCALARS[kind]) if self._removes else ANY
        if kind in ARRAYS:
            return _Array(self.build(schema.get("items_schema")))
        if kind in MAPS:
            values = self.build(schema.get("values_schema"))
            return _TypeNode(dict) if values is ANY else _Object("dict", values, keeps_class=True)
        match kind:
            case "definitions":
                self._definitions |= {one["ref"]: one for one in schema["definitions"]}
            case "definition-ref":
                return self._definition(schema["schema_ref"])
            case "nullable":
                return _Optional(self.build(schema["schema"]))
            case "union":
                return _Union([self.build(one[0] if isinstance(one, tuple) else one) for one in schema["choices"]])
            case "tagged-union":
                return _Union([self.build(one) for one in schema["choices"].values()])
            case "literal" | "enum" if not issubclass(schema.get("cls", object), Flag):  # flags can be combined
                return _Literal(schema.get("expected") or schema["members"])
            case "tuple":
                items = tuple(map(self.build, schema["items_schema"]))
                variadic = schema.get("variadic_item_index")
                if variadic is None:
                    return _Array(_Union([*items, _TypeNode()]), items)  # surplus items are filtered like the others
                return _Array(_Union([*items[variadic:]]) if items[variadic + 1 :] else items[-1], items[:variadic])
            case "named-tuple" | "call":  # a named tuple is a call before pydantic 2.14
                members = schema["fields"] if "fields" in schema else schema["arguments_schema"]["arguments_schema"]
                items = tuple(self.build(one["schema"]) for one in members)
                return _Array(_Union([*items, _TypeNode()]), items)
            case "model" if schema.get("root_model"):
                root = self.build_annotated(schema["schema"], _annotations(schema["cls"]).get("root"))
                return _Root(schema["cls"], root) if not self._written and _needs_root_instances() else root
            case "model" | "dataclass":
                fields = schema["schema"]
                while "fields" not in fields and "schema" in fields:  # validators wrap it
                    fields = fields["schema"]
                return self._object(schema, fields) if "fields" in fields else ANY
            case "typed-dict":
                return self._object(schema, schema)
            case "chain":
                return self.build(schema["steps"][-1])
            case "any" | "function-plain" if serializer is not None:  # SkipValidation, PlainValidator
                return self.build(serializer.get("schema"))
        return self.build(schema.get(INNER.get(kind, "schema")))

    def _definition(self, ref: str) -> _TypeNode:
        if ref not in self._built:
            recursion = self._built[ref] = _Recursion()
            node = self._built[ref] = self.build(self._definitions[ref])
            recursion.filter = node.filter  # type: ignore[method-assign]
        return self._built[ref]

    def _object(self, schema: CoreSchema, inner: CoreSchema) -> _TypeNode:
        config = schema.get("config", {})
        allows_extra = (inner.get("extra_behavior") or config.get("extra_fields_behavior")) == "allow"
        is_open = allows_extra or config.get("polymorphic_serialization") or not self._removes
        name = getattr(schema.get("cls"), "__name__", "the return type")
        node = _Object(name, self.build(inner.get("extras_schema")) if is_open else None)
        fields = inner["fields"]
        hints = _annotations(schema.get("cls"))
        is_class = schema is not inner and not self._written  # a TypedDict is a dict, and is written as declared
        node.accepts = (schema["cls"],) if is_class else ()
        named = list(fields.items()) if isinstance(fields, dict) else [(one["name"], one) for one in fields]
        named += [(one["property_name"], one) for one in inner.get("computed_fields") or ()]
        written: dict[str, _Field | None] = {}
        for key, one in named:
            written_key = one.get("serialization_alias") or one.get("alias") or key
            keys = {key, written_key, *_alias_keys(one.get("validation_alias"))}
            if one.get("serialization_exclude") or one.get("init_only"):
                node.fields |= dict.fromkeys(keys if self._removes else ())
                continue
            declared = one.get("schema") or one["return_schema"]
            written[written_key] = _Field(self.build_annotated(declared, hints.get(key)), f"{name}.{key}")
            node.fields |= dict.fromkeys(keys, written[written_key])
            if _is_required(one):
                node.required[written_key] = keys
        node.fields |= written  # where one field's alias is another's name
        return node


def _annotations(cls: Any) -> dict[str, Any]:
    """Return the annotations of the fields of a model, dataclass or TypedDict, as far as they can be resolved."""
    if (fields := getattr(cls, "__pydantic_fields__", None)) is not None:
        return {name: one.rebuild_annotation() for name, one in fields.items()}
    try:
        return get_type_hints(cls, include_extras=True)
    except (NameError, TypeError):
        return dict(getattr(cls, "__annotations__", {}))


def _uses_bounds(hint: Any) -> bool:
    """Return whether a type annotation limits the serialized fields through a bound TypeVar.

    The answer is False if the annotation also contains ``SerializeAsAny``. A bound without fields, such as an
    application's common base model, limits nothing.
    """
    parts = [hint]
    for part in parts:
        parts += get_args(part)
    bounds = [part.__bound__ for part in parts if isinstance(part, TypeVar) and part.__bound__ is not None]
    limits = any(bound is not BaseModel and getattr(bound, "__pydantic_fields__", True) for bound in bounds)
    return limits and not any(type(part) is cast("Any", SerializeAsAny) for part in parts)


def _is_required(field: CoreSchema) -> bool:
    """Return whether a field of a pydantic core schema is present in every serialized value of its type. A computed
    field is absent from a dict."""
    if "schema" not in field or field.get("serialization_exclude_if"):
        return False
    return bool(field.get("required", True)) and field["schema"]["type"] != "default"


def _alias_keys(alias: Any) -> list[str]:
    """Return the top-level keys that a pydantic validation alias names. The alias is a key, a path or a
    list of paths."""
    if not isinstance(alias, list):
        return [] if alias is None else [alias]
    return [path[0] for path in (alias if isinstance(alias[0], list) else [alias]) if len(path) == 1]


def _is_any(serializer: CoreSchema | None) -> bool:
    """Return whether a pydantic serializer writes a value by its own class and not by the declared one."""
    if serializer is None:
        return False
    if serializer["type"] == "function-wrap" and _module(serializer).startswith("pydantic."):  # before pydantic 2.12
        return _name(serializer) == "<lambda>" and serializer.get("schema") == core_schema.any_schema()
    return bool(serializer["type"] == "any")


def _is_custom(serializer: CoreSchema | None) -> bool:
    """Return whether a pydantic serializer is a custom one, which may write something other than its schema describes.
    Pydantic's own wrappers do not."""
    if serializer is None or serializer["type"] == "any":
        return False
    return not (serializer["type"] == "function-wrap" and _module(serializer).startswith("pydantic."))


def _is_secret(serializer: CoreSchema | None) -> bool:
    """Return whether this is the serializer of ``SecretStr``, ``SecretBytes`` or ``Secret``."""
    return serializer is not None and _module(serializer) == "pydantic.types" and "secret" in _name(serializer)


def _has_custom(schema: CoreSchema) -> bool:
    """Return whether a pydantic core schema has a custom serializer at any depth."""
    parts: list[Any] = [schema]
    seen = set()
    for part in parts:
        if type(part) not in (dict, list, tuple) or id(part) in seen:
            continue
        seen.add(id(part))
        if type(part) is dict and isinstance(part.get("type"), str):
            if _is_custom(part.get("serialization")):
                return True
            parts += [value for key, value in part.items() if key not in ("default", "metadata")]
        else:
            parts += part.values() if type(part) is dict else part
    return False


@cache
def _needs_root_instances() -> bool:
    """Return whether this version of pydantic, like 2.11, fails on a plain value in place of a ``RootModel``."""
    try:
        RootModel[int].__pydantic_serializer__.to_python(0, warnings=False)
    except AttributeError:
        return True
    return False


def _with_any_base_model(schema: Any) -> Any:
    """Return a copy of ``schema`` with ``Any`` in place of a bare ``BaseModel``, which pydantic writes as ``{}``.

    The fields of a model are left alone: recent versions of pydantic reuse the serializer of its class anyway.
    """
    if type(schema) in (list, tuple):
        return type(schema)(map(_with_any_base_model, schema))
    if type(schema) is not dict:
        return schema
    if schema.get("cls") is BaseModel:
        return core_schema.any_schema(ref=schema.get("ref"), serialization=schema.get("serialization"))
    if schema.get("type") == "model":
        return schema
    return {key: _with_any_base_model(value) for key, value in schema.items()}


def _module(serializer: CoreSchema) -> str:
    return getattr(serializer.get("function"), "__module__", None) or ""


def _name(serializer: CoreSchema) -> str:
    return getattr(serializer.get("function"), "__name__", "")
