"""Every control message that a hub or a spoke handles, except ``call.*``, is parsed through a `Schema` of its type."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest

from broker.protocol.messages import Schema
from tests.protocol.schemas_rig import direct_handlers, hub_handlers, spoke_handlers
from tests.spoke.direct.rig import spoke_pair


class Parsed(Exception):
    """Stops a handler at its first use of a schema, before it changes anything."""


def schema_type_used_by(handler: Callable[[Any], None]) -> str | None:
    """Return the type of the first schema that ``handler`` reads a detail with, or None if it uses none."""

    def read(cls: type[Schema], _detail: Any) -> None:
        raise Parsed(cls.TYPE)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Schema, "read", classmethod(read))
        try:
            handler({})
        except Parsed as parsed:
            return str(parsed)
        except Exception:
            return None
    return None


@pytest.mark.parametrize("receiver", ["hub", "spoke", "direct connection"])
async def test_every_handled_control_message_has_a_schema(receiver: str) -> None:
    async with spoke_pair() as pair:
        match receiver:
            case "hub":
                handlers = hub_handlers(pair.hub, pair.caller)
            case "spoke":
                handlers = spoke_handlers(pair.caller)
            case _:
                handlers = direct_handlers(pair.caller)
        types = [type for type in handlers if not type.startswith("call.")]
        assert "hub.register" in types
        assert [type for type in types if schema_type_used_by(handlers[type]) != type] == []
