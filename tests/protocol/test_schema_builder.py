"""The validators of control messages accept, refuse and write exactly what pydantic's own would."""

from dataclasses import make_dataclass
from datetime import date
from random import Random
from typing import Annotated

import orjson
import pydantic
import pytest

from broker.errors import FrameError
from broker.hub.reports.receipts import _Query
from broker.hub.reports.roster import Roster
from broker.hub.reports.shared_roster import SubscriberRecord, _HubRecord
from broker.protocol.introductions import PeerAddresses
from broker.protocol.messages import LENIENT, Schema
from broker.protocol.schema import Field, serializer, validator

ODD_VALUES = [None, True, 0, -1, 1.0, 1.5, 2**63, "", "1", "nan", "true", "\n", [], [None, None], [[]], {}, {"a": 1}]
LONGEST = 1_100


def messages(base=Schema):
    for one in base.__subclasses__():
        yield one
        yield from messages(one)


KINDS = sorted({*messages(), PeerAddresses, Roster, SubscriberRecord, _HubRecord, _Query}, key=str)


def sample(root, rng, faults):
    """Return a value for a JSON Schema. ``faults`` is the chance that a part is odd, missing or near a limit."""

    def number(schema, usual, *limits):
        edges = [schema[limit] + step for limit in limits if limit in schema for step in (-1, 0, 1)]
        return rng.choice(edges) if edges and rng.random() < 2 * faults else max(usual, schema.get(limits[0], 0))

    def draw(schema):
        match schema if rng.random() >= faults else None:
            case {"$ref": path}:
                return draw(root["$defs"][path.rpartition("/")[2]])
            case {"anyOf": choices}:
                return draw(rng.choice(choices))
            case {"enum": values}:
                return rng.choice(values)
            case {"const": value}:
                return value
            case {"properties": fields}:
                return {key: draw(one) for key, one in {**fields, "unknown": {}}.items() if rng.random() >= faults}
            case {"additionalProperties": values}:
                return {str(draw({"type": "string", **schema.get("propertyNames", {})})): draw(values)}
            case {"prefixItems": items}:
                return [draw(one) for one in [*items, {}]][: number(schema, 0, "minItems")]
            case {"items": item}:
                return [draw(item)] * min(number(schema, 2, "minItems", "maxItems"), LONGEST)
            case {"pattern": pattern}:
                return "a" * (64 if "64" in pattern else 16)
            case {"type": "string"}:
                return "a" * min(number(schema, 1, "minLength", "maxLength"), LONGEST)
            case {"type": "integer" | "number"}:
                return number(schema, 1, "minimum", "maximum", "exclusiveMinimum", "exclusiveMaximum")
            case {"type": "boolean"}:
                return rng.random() < 0.5
            case {"type": "null"}:
                return None
        return rng.choice(ODD_VALUES) if faults else None

    return draw(root)


def outcome(read, writer, value):
    try:
        message = read(value)
    except pydantic.ValidationError as error:
        return "refused", error.errors(include_context=False, include_input=False)
    except FrameError as error:
        return "refused", str(error)
    written = writer.to_python(message, by_alias=True, exclude_none=True), writer.to_python(message, mode="json")
    return "accepted", repr(message), repr(written)


@pytest.mark.parametrize("kind", KINDS, ids=lambda kind: kind.__name__)
def test_a_schema_behaves_like_the_one_that_pydantic_builds(kind):
    theirs, rng, seen = pydantic.TypeAdapter(kind), Random(1), set()
    schema = theirs.json_schema()
    for faults in (0, 0.05, 0.1, 0.3) * 15:
        value = sample(schema, rng, faults)
        for method, given in (("validate_python", value), ("validate_json", orjson.dumps(value))):
            ours = outcome(getattr(validator(kind), method), serializer(kind), given)
            assert ours == outcome(getattr(theirs, method), theirs.serializer, given), value
            seen.add(ours[0])
    assert seen == {"accepted", "refused"}


@pytest.mark.parametrize(
    ("hint", "problem"),
    [
        (date, "cannot have the type <class 'datetime.date'>"),
        (set[str], r"cannot have the type set\[str\]"),
        (pydantic.StrictInt, "cannot have the annotation Strict"),
        (Annotated[str, Field(ge=1)], "ge cannot constrain a str"),
        (Annotated[str, Field(alias="other")], "alias cannot constrain a str"),
        (Annotated[int | None, Field(ge=1)], "ge cannot constrain a nullable"),
        (Annotated[int, LENIENT, Field(ge=1)], "ge cannot constrain a function"),
    ],
)
def test_an_unsupported_annotation_is_an_error(hint, problem):
    with pytest.raises(TypeError, match=problem):
        validator(make_dataclass("Message", [("value", hint)]))
