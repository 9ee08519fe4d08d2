"""Typed operations: a Python function becomes an operation with a JSON Schema, a checked input and a JSON output.

Not here: what its parameters are as JSON (arguments.py), where it runs (handlers.py), and when (answers.py).
"""

from __future__ import annotations

import inspect
import logging
from collections.abc import AsyncIterator, Awaitable, Callable, Collection
from contextlib import aclosing, suppress
from dataclasses import dataclass, replace
from typing import Any, Literal

from broker.errors import DeclarationError, NotJson
from broker.protocol.codec import encode
from broker.protocol.registration import (
    MAX_DESCRIPTION,
    MAX_OPERATIONS,
    Operation,
    check_size,
    operation_detail,
    registration_problem,
)
from broker.spoke.calls.arguments import Arguments, build_output_writer
from broker.spoke.calls.handlers import HandlerFunction, run_without_waiting

__all__ = [
    "Call",
    "DirectCall",
    "Handler",
    "InlineHandler",
    "Offer",
    "check_size",
    "fit_registration",
    "raw_offer",
    "typed_offer",
    "validate_offer",
]

log = logging.getLogger("broker.spoke")

Kind = Literal["query", "mutation", "subscription"]


@dataclass(frozen=True, slots=True)
class Call:
    """What a handler may know about the call that it answers."""

    request_id: str
    operation: str
    identity: dict[str, Any]
    """Stamped by the hub: ``id`` (the caller's NodeId), ``scopes``, ``resources``."""


class DirectCall(Call):
    """One that came from its caller itself: ``identity`` is from the connection and the hub's grant."""

    __slots__ = ()


Handler = Callable[[Any, Call], Any]
"""Async or not; of a subscription it gives an async iterator, or is a generator."""
InlineHandler = Callable[[Any, Call], Any]


@dataclass(frozen=True, slots=True)
class Offer:
    """An operation and what answers it. ``handler(input, call)`` is awaited for an output, or of a subscription an
    async iterator of them; both are JSON values."""

    operation: Operation
    handler: Callable[[Any, Call], Awaitable[Any]] | Callable[[Any, Call], AsyncIterator[Any]]
    inline: InlineHandler | None = None
    """The same as a plain function, if it never waits for anything. What it may give to be awaited is."""

    @property
    def streams(self) -> bool:
        return self.operation.kind == "subscription"


def validate_offer(offer: Offer, others: Collection[str]) -> Offer:
    """The offer as hubs take it beside the ``others``: its description is cut to their limit. DeclarationError says
    what else they would refuse, and with it the whole spoke."""
    operation = offer.operation
    if isinstance(operation.description, str):
        text = operation.description.encode(errors="backslashreplace").decode()
        operation = replace(operation, description=text[:MAX_DESCRIPTION])
    if operation.id in others:
        raise DeclarationError(f"{operation.id} is offered already")
    if len(others) == MAX_OPERATIONS:
        log.warning(
            "hubs take %d operations of a spoke, which is the limit: let another offer %s, and what comes after",
            len(others),
            operation.id,
        )
    if problem := registration_problem({"operations": [operation_detail(operation)]}):
        raise DeclarationError(f"{operation.id!r} cannot be offered: its {problem.partition('operations[0].')[2]}")
    return replace(offer, operation=operation)


def fit_registration(detail: dict[str, Any], max_bytes: int) -> dict[str, Any]:
    """A hub.register in as many bytes, if shorter descriptions make it so."""
    longest = MAX_DESCRIPTION
    with suppress(NotJson):  # `registrable` says what is wrong with it
        while longest and len(encode("hub.register", detail)) > max_bytes:
            longest //= 2
            detail = {**detail, "operations": [_truncate_description(one, longest) for one in detail["operations"]]}
    if longest < MAX_DESCRIPTION:
        log.info(
            "descriptions of operations are cut to %d characters: %d bytes are the limit of all", longest, max_bytes
        )
    return detail


def _truncate_description(operation: dict[str, Any], longest: int) -> dict[str, Any]:
    return {key: value[:longest] if key == "description" else value for key, value in operation.items()}


def raw_offer(operation: Operation, handler: Handler, *, quick: bool = False) -> Offer:
    """An offer whose handler takes and gives JSON as it is on the wire."""
    function = HandlerFunction(handler, quick=quick)
    if operation.kind == "subscription":
        return Offer(operation, handler if inspect.isasyncgenfunction(handler) else function.items)
    direct: InlineHandler | None = handler if function.runs_inline else None
    if function.runs_inline and function.is_async:
        direct = lambda input, call: run_without_waiting(handler(input, call))  # noqa: E731
    return Offer(operation, handler if inspect.iscoroutinefunction(handler) else function.result, direct)


def typed_offer(
    function: Callable[..., Any],
    id: str,
    *,
    kind: Kind | None = None,
    description: str | None = None,
    quick: bool = False,
) -> Offer:
    """Build an offer from a function's signature. A parameter named ``call`` or annotated :class:`Call` receives the
    call; the others are keys of the input object (see ``Arguments``). Results are limited to the fields of the return
    type. Raises TypeError if the function cannot be an operation."""
    written = HandlerFunction(function, quick=quick)
    streams = written.is_generator and (kind == "subscription" or inspect.isasyncgenfunction(written.inner))
    kind = kind or ("subscription" if streams else "mutation")
    if streams != (kind == "subscription"):
        what = "yields, so its kind is subscription" if streams else "is no subscription: that yields its items"
        raise TypeError(f"{id}: {written.name} {what}")
    arguments = Arguments(written, id, Call)
    write, schema = build_output_writer(written, id, streams=streams)
    operation = Operation(
        id=id,
        kind=kind,
        description=description or inspect.getdoc(written.inner),
        input_schema=arguments.schema,
        output_schema=schema,
    )

    async def answer(input: Any, call: Call) -> Any:
        return write(await written.result(**arguments.read(input, call)))

    def at_once(input: Any, call: Call) -> Any:
        result = function(**arguments.read(input, call))
        if written.is_async:
            result = run_without_waiting(result)
        return awaited(result) if hasattr(result, "__await__") else write(result)

    async def awaited(result: Any) -> Any:
        return write(await result)

    async def items(input: Any, call: Call) -> AsyncIterator[Any]:
        async with aclosing(written.items(**arguments.read(input, call))) as made:
            async for item in made:
                yield write(item)

    if streams:
        return Offer(operation, items)
    return Offer(operation, answer, at_once if written.runs_inline else None)
