"""How a program says what its spoke answers. Not here: what becomes of a function (operations.py)."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import Any, TypeVar, overload

import orjson

from broker.protocol.registration import Operation, operation_detail
from broker.spoke.calls.operations import Handler, Kind, Offer, raw_offer, typed_offer, validate_offer

__all__ = ["Offering"]

F = TypeVar("F", bound=Callable[..., Any])


class Offering:
    """The part of a `Spoke` that is about its operations."""

    def __init__(self) -> None:
        self._offers: dict[str, Offer] = {}
        self._description_bytes = 0
        """Bytes of what hubs are told of them at least."""

    @overload
    def operation(self, id: F, /) -> F: ...
    @overload
    def operation(
        self, id: str | None = None, *, kind: Kind | None = None, description: str | None = None, quick: bool = False
    ) -> Callable[[F], F]: ...
    def operation(
        self, id: Any = None, *, kind: Kind | None = None, description: str | None = None, quick: bool = False
    ) -> Any:
        """Decorator: the function answers calls of ``id`` (its own name, if none is given). Its type hints give the
        schemas; an async generator is a subscription, and with that ``kind`` a plain one.

        An async function runs in the event loop. A plain one may block, and has a thread, as in FastAPI; ``quick`` says
        that it returns at once, and has it run in the loop too, which takes a fraction of the time."""

        def declare(function: F) -> F:
            name = id if isinstance(id, str) else getattr(function, "__name__", type(function).__name__)
            self._add(typed_offer(function, name, kind=kind, description=description, quick=quick))
            return function

        return declare if id is None or isinstance(id, str) else declare(id)

    def offer(
        self,
        id: str,
        handler: Handler,
        *,
        kind: Kind = "mutation",
        description: str | None = None,
        input_schema: dict[str, Any] | None = None,
        quick: bool = False,
    ) -> None:
        """``handler(input, call)`` answers calls of ``id``, input and output as they are on the wire."""
        operation = Operation(id=id, kind=kind, description=description, input_schema=input_schema)
        self._add(raw_offer(operation, handler, quick=quick))

    @property
    def operations(self) -> tuple[str, ...]:
        """What it offers, by id."""
        return tuple(self._offers)

    def _add(self, offer: Offer) -> None:
        offer = validate_offer(offer, self._offers)
        least = operation_detail(replace(offer.operation, description=None))
        described = self._description_bytes + len(orjson.dumps(least)) + 1
        self._check_described(described)
        self._offers[offer.operation.id], self._description_bytes = offer, described
        self._offers_changed()

    def _check_described(self, size: int) -> None:
        """DeclarationError when whoever is connected does not take so much."""

    def _offers_changed(self) -> None:
        """Whoever is connected is told."""
