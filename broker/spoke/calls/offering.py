"""The methods with which a program declares the operations of its spoke."""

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
    """The base class of `Spoke` that holds its operations and the methods for declaring them."""

    def __init__(self) -> None:
        self._offers: dict[str, Offer] = {}
        self._description_bytes = 0
        """The minimum number of bytes that the declared operations take in the spoke's registration message
        (``hub.register``), without their descriptions."""

    @overload
    def operation(self, id: F, /) -> F: ...
    @overload
    def operation(
        self, id: str | None = None, *, kind: Kind | None = None, description: str | None = None, quick: bool = False
    ) -> Callable[[F], F]: ...
    def operation(
        self, id: Any = None, *, kind: Kind | None = None, description: str | None = None, quick: bool = False
    ) -> Any:
        """Register the decorated function as an operation that other spokes can call.

        The function's type hints give the operation's JSON schemas. Its parameters are the keys of the input object,
        which is validated before each call. An async function runs in the event loop. A plain function may block, so
        it runs in a thread, as in FastAPI.

        Args:
            id: Operation id, such as ``"stock.get"``. The default is the function's name.
            kind: ``"query"``, ``"mutation"``, or ``"subscription"`` for a stream. The default is ``"subscription"``
                for an async generator and ``"mutation"`` otherwise. A plain generator streams only with this kind.
            description: Text shown in listings. The default is the function's docstring.
            quick: Run a plain function in the event loop, which is much faster. It must not block.

        Returns:
            A decorator that returns the function unchanged. ``@spoke.operation`` also works without parentheses.

        Raises:
            TypeError: The function's signature or types cannot be mapped to JSON, or do not match ``kind``.
            DeclarationError: The id is invalid or already used, or the operations no longer fit a registration.
        """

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
        """Register a handler that takes and returns plain JSON values, without validation or conversion.

        Args:
            id: Operation id, such as ``"stock.get"``.
            handler: Called as ``handler(input, call)``; async or plain. For the kind ``"subscription"`` it must be a
                generator or return an iterator, async or plain.
            kind: ``"query"``, ``"mutation"``, or ``"subscription"`` for a stream.
            description: Text shown in listings.
            input_schema: JSON Schema shown in listings. It is not enforced.
            quick: Run a plain function in the event loop instead of a thread. It must not block.

        Raises:
            DeclarationError: The id is invalid or already used, or the operations no longer fit a registration.
            TypeError: ``handler`` is not callable.
        """
        operation = Operation(id=id, kind=kind, description=description, input_schema=input_schema)
        self._add(raw_offer(operation, handler, quick=quick))

    @property
    def operations(self) -> tuple[str, ...]:
        """The ids of the operations that this spoke provides."""
        return tuple(self._offers)

    def _add(self, offer: Offer) -> None:
        offer = validate_offer(offer, self._offers)
        least = operation_detail(replace(offer.operation, description=None))
        described = self._description_bytes + len(orjson.dumps(least)) + 1
        self._check_described(described)
        self._offers[offer.operation.id], self._description_bytes = offer, described
        self._offers_changed()

    def _check_described(self, size: int) -> None:
        """Raise DeclarationError if operations whose declarations take ``size`` bytes would make the spoke's
        registration message exceed the frame limit. `Spoke` overrides this."""

    def _offers_changed(self) -> None:
        """Announce the changed operations to the hub and to direct peers. `Spoke` overrides this."""
