"""A program's functions for events: what their parameters receive, where they run, and how they were declared.

Listeners and consumer groups both run handlers in the form of an `EventHandler`.
"""

from __future__ import annotations

import asyncio
import inspect
import logging
import re
import sys
from collections.abc import Callable
from concurrent.futures import Future
from dataclasses import dataclass, is_dataclass
from datetime import datetime, timedelta
from functools import partial
from inspect import Parameter, Signature
from types import SimpleNamespace
from typing import Any, Literal, get_origin, get_type_hints

from pydantic_core import ValidationError

from broker.errors import BrokerError
from broker.events import Event
from broker.protocol.groups.policy import GroupPolicy
from broker.protocol.values import describe_validation_error, validate_value
from broker.runtime.cpython import only_forwards_arguments
from broker.runtime.user_types import IMPORT_LOCK
from broker.spoke.handlers.executor_work import run_tracked
from broker.spoke.handlers.function import HandlerFunction, add_thread_note
from broker.spoke.handlers.hints import admits, alternatives, bound_keywords, is_dependent, names_class
from broker.spoke.handlers.pipeline import Call, InvalidPayload, Next, Pipeline
from broker.spoke.handlers.stopping import has_timed_out, was_stopped
from broker.spoke.handlers.threads import in_own_thread

__all__ = ["Declared", "EventHandler", "GroupOptions", "GroupSince"]

log = logging.getLogger("broker.spoke")

Reader = Callable[[Event], Any]
"""A function that derives one argument from an event."""

_VARIADIC = (Parameter.VAR_POSITIONAL, Parameter.VAR_KEYWORD)

THREAD_NOTE = "a plain function runs in a thread of its own; an async function runs in the event loop's"


class EventHandler:
    """An event handler inside its spoke's pipeline.

    Args:
        function: An async function, or a plain one, which runs in a thread. If that returns an awaitable, as
            ``lambda event: process(event, db)`` does, it is awaited in the event loop.
        pipeline: The spoke's pipeline.
    Raises:
        TypeError: The function cannot be an event handler.
    """

    def __init__(self, function: Callable[..., Any], pipeline: Pipeline) -> None:
        if not callable(function):
            raise _bad_handler_error(function)
        handler = HandlerFunction(function)
        is_async = inspect.iscoroutinefunction(function)
        if handler.is_generator and not is_async:
            raise TypeError(f"{handler.name} yields, so it cannot be an event handler")
        self.name = handler.name
        self._pipeline = pipeline
        self._call = _bind_event(handler)
        self.run: Next
        """Processes one event. None of the program's code runs until the result is awaited, and unless that is
        cancelled, none runs after it has ended."""
        if is_async or handler.is_async:
            self.run = pipeline.wrap(function if is_async and self._call is function else self._call_in_loop)
        else:
            self.run = self._run_with_threads

    async def _call_in_loop(self, event: Event) -> Any:
        result = self._call(event)
        return await result if inspect.isawaitable(result) else result

    async def _run_with_threads(self, event: Event) -> Any:
        """Run a plain function inside the middleware, and wait for its thread even if a middleware has given up on it
        or it has timed out, so that the next event or attempt cannot overlap with it."""
        threads: list[Future[None]] = []
        is_cancelled = False
        try:
            return await self._pipeline.wrap(partial(self._call_in_thread, threads))(event)
        except asyncio.CancelledError:
            is_cancelled = (task := asyncio.current_task()) is None or task.cancelling() > has_timed_out(task)
            raise
        except GeneratorExit:
            is_cancelled = True
            raise
        finally:
            if not (is_cancelled or all(thread.done() for thread in threads) or was_stopped(asyncio.current_task())):
                await _join(threads)

    async def _call_in_thread(self, threads: list[Future[None]], event: Event) -> Any:
        await _join(threads)  # of earlier attempts by a middleware
        awaited, ended = run_tracked(in_own_thread, partial(self._call, event))
        threads.append(ended)
        try:
            result = await awaited
        except Exception as error:
            add_thread_note(error, THREAD_NOTE)
            raise
        finally:
            del awaited  # or an error, its traceback and this frame form a reference cycle
        return await result if inspect.isawaitable(result) else result


GroupSince = Literal["start", "last"] | datetime | timedelta | None
"""Where a new consumer group starts."""


@dataclass(frozen=True)
class GroupOptions:
    """The arguments of `Spoke.on` that concern a consumer group."""

    name: str
    since: GroupSince
    concurrency: int
    in_order: bool
    policy: GroupPolicy


@dataclass(eq=False)
class Declared:
    """An event handler with its topic patterns, and its consumer group if it has one."""

    handler: EventHandler
    patterns: tuple[str, ...]
    group: GroupOptions | None
    carrier: str = "auto"
    since: Any = None
    """Where a handler without a group starts."""
    refusal: str = ""
    """The reason for which the handler's subscription last failed; empty if none has."""

    def __str__(self) -> str:
        group = f" in consumer group {self.group.name}" if self.group else ""
        return f"the handler {self.handler.name} of {', '.join(self.patterns)}{group}"

    def on_refused(self, error: BrokerError | str) -> None:
        """Record why the handler receives no events, and log it unless the reason is the same as before."""
        if (reason := str(error) or type(error).__name__) != self.refusal:
            self.refusal = reason
            log.warning("%s receives no events until the hub allows it: %s", self, reason)


async def _join(threads: list[Future[None]]) -> None:
    for thread in threads:
        if not thread.done():
            await asyncio.wrap_future(thread)


def _bad_handler_error(function: object) -> TypeError:
    return TypeError(
        f"an event handler must be a function that takes an event, its payload or both; got {function!r:.80}. "
        "To receive the payload's fields, declare one parameter of a pydantic model or a dataclass"
    )


def _bind_event(function: HandlerFunction) -> Callable[[Event], Any]:
    """Return a function of one event that calls the handler with the arguments it declares, and returns its result.

    That is the handler itself if it takes only the Event. Raise TypeError if its parameters cannot be filled.

    A function gets the Event as its only argument if it can be called in that way, and either its first parameter is
    not a model, or its decorator may read or change the arguments.
    """
    try:
        own = inspect.signature(function.call, follow_wrapped=False)
        declared = inspect.signature(function.call)
    except (ValueError, TypeError):  # a built-in function or a mock, without a signature
        return function.call
    takes_one = _accepts(own, None)
    outermost = next(iter(own.parameters.values()), None)
    is_adapted = outermost is not None and outermost.kind not in _VARIADIC and _is_decorated(function.call)
    if takes_one and is_adapted:  # the annotations describe what the decorator passes on, not what it takes
        return function.call
    fixed = bound_keywords(function.call)
    parameters = [one for one in declared.parameters.values() if one.kind not in _VARIADIC and one.name not in fixed]
    readers = _choose_readers(function, parameters, takes_one)
    if readers is None:
        return function.call
    if takes_one and not _passes_arguments_on(function.call):
        log.warning(
            "%s is called with the Event, because its decorator may read or change the arguments. Unless that supplies "
            "the model, use event.read(MODEL), or call the function from a handler without the decorator",
            function.name,
        )
        return function.call
    by_position = [read for one, read in readers.items() if one[1]]
    by_name = {one[0]: read for one, read in readers.items() if not one[1]}
    if not readers or not _accepts(own, *by_position, **by_name):
        raise _bad_handler_error(function.call)
    call = function.call
    return lambda event: call(
        *[read(event) for read in by_position], **{name: read(event) for name, read in by_name.items()}
    )


def _choose_readers(
    function: HandlerFunction, parameters: list[Parameter], takes_one: bool
) -> dict[tuple[str, bool], Reader] | None:
    """Return the reader for each parameter that gets a value, keyed by its name and whether it is passed by position.

    Return None if the Event is the only argument, and no readers if it is unclear which parameter takes the Event.
    """
    if not parameters and takes_one:
        return None
    readers: dict[tuple[str, bool], Reader] = {}
    untyped = 0
    hints = [_resolve(function, parameter) for parameter in parameters]
    dependencies = [one.name for one, hint in zip(parameters, hints, strict=True) if is_dependent(one, hint)]
    if dependencies and not _is_decorated(function.call):  # a decorator may supply them
        log.warning("%s: Depends is not supported, so nothing is passed for %s", function.name, ", ".join(dependencies))
    for index, (parameter, hint) in enumerate(zip(parameters, hints, strict=True)):
        is_first = index == 0
        is_dependency = parameter.name in dependencies
        wants_event = names_class(hint, Event)
        keeps_default = parameter.default is not Parameter.empty and not wants_event
        if not is_first and (keeps_default or is_dependency):
            continue
        reader = None if is_dependency else _payload_reader(function, parameter, hint)
        if reader is None:
            if is_first and takes_one:
                return None  # defaults, a partial or a decorator supply the other parameters
            if not wants_event:
                untyped += 1
            reader = _whole_event
        follows_skipped = index > len(readers)  # by position, its value would go to the skipped parameter
        is_positional = parameter.kind is not Parameter.KEYWORD_ONLY and not follows_skipped
        readers[parameter.name, is_positional] = reader
    return readers if untyped <= 1 else {}


def _whole_event(event: Event) -> Event:
    return event


def _payload_reader(function: HandlerFunction, parameter: Parameter, hint: Any) -> Reader | None:
    """Return a function that validates an event's payload as ``hint``, or None if the parameter takes the Event."""
    kinds = [get_origin(one) or one for one in alternatives(hint)]
    if not kinds or not all(map(_is_model, kinds)):
        # A decorator may pass something else.
        if not any(admits(one, Event) for one in alternatives(hint)) and _passes_arguments_on(function.call):
            message = "%s: %s gets the Event, because %s is not a pydantic model or a dataclass; use its .detail"
            log.warning(message, function.name, parameter.name, inspect.formatannotation(hint))
        return None
    name = " or ".join(kind.__name__ for kind in kinds)
    with IMPORT_LOCK:
        from pydantic import PydanticUserError, TypeAdapter

        try:
            adapter: TypeAdapter[Any] = TypeAdapter(hint)
        except PydanticUserError:
            log.warning(
                "%s: %s gets the Event, because %s cannot be built from JSON", function.name, parameter.name, name
            )
            return None

    def read(event: Event) -> Any:
        try:
            return validate_value(adapter, event.detail)
        except ValidationError as error:
            raise InvalidPayload(f"the payload is not a valid {name}: {describe_validation_error(error)}") from None

    return read


def _is_model(kind: Any) -> bool:
    """Return whether ``kind`` is a pydantic model or a dataclass. `Call` is excluded, or a publisher could choose the
    identity in it."""
    if not isinstance(kind, type) or issubclass(kind, Call | Event):
        return False
    base_model = getattr(sys.modules.get("pydantic.main"), "BaseModel", ())  # no model exists before it is loaded
    return issubclass(kind, base_model) or is_dataclass(kind)


def _resolve(function: HandlerFunction, parameter: Parameter) -> Any:
    """Evaluate a parameter's annotation. One that names a type unknown at run time is treated as absent, because
    it may be imported only for type checkers."""
    holder = SimpleNamespace(__annotations__={"hint": parameter.annotation})
    try:
        return get_type_hints(holder, function.namespace, include_extras=True)["hint"]
    except Exception as error:
        if re.search(r"Event\b", str(parameter.annotation)):
            return Event
        if parameter.default is Parameter.empty:
            log.warning(
                "%s: %s gets the Event, because its annotation cannot be evaluated (%s). To get the payload, define "
                "the type above the handler, outside of functions and of `if TYPE_CHECKING`",
                function.name, parameter.name, error,
            )  # fmt: skip
        return Any


def _accepts(signature: Signature, /, *args: Any, **named: Any) -> bool:
    try:
        signature.bind(*args, **named)
    except TypeError:
        return False
    return True


def _is_decorated(function: Any) -> bool:
    return hasattr(_without_partials(function), "__wrapped__")


def _passes_arguments_on(function: Any) -> bool:
    """Return whether every wrapper of a function uses its ``*args`` only in ``wrapped(*args, **kwargs)``.

    ``functools.wraps`` makes a wrapper show the annotations of the function beneath it. They say what the wrapper takes
    only if it neither reads nor changes its arguments.
    """
    while hasattr(function := _without_partials(function), "__wrapped__"):
        if not only_forwards_arguments(getattr(function, "__func__", function)):
            return False
        function = function.__wrapped__
    return True


def _without_partials(function: Any) -> Any:
    while isinstance(function, partial):
        function = function.func
    return function
