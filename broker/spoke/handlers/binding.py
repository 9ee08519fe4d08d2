"""Decides what each parameter of an event handler receives: the `Event`, or its payload as a model.

Earlier releases passed the Event as the only argument. A function that can be called in that way, and whose first
parameter is not a model, is still called in that way. So is one whose decorator may read or change the arguments.
"""

from __future__ import annotations

import dataclasses
import inspect
import logging
import re
import sys
from collections.abc import Callable
from inspect import Parameter, Signature
from types import SimpleNamespace
from typing import Any, get_origin, get_type_hints, is_typeddict

from pydantic_core import ValidationError

from broker.events import Event
from broker.protocol.values import describe_validation_error, validate_value
from broker.runtime.user_types import IMPORT_LOCK
from broker.spoke.handlers.call import Call
from broker.spoke.handlers.decorators import is_decorated, passes_arguments_on
from broker.spoke.handlers.function import HandlerFunction
from broker.spoke.handlers.hints import alternatives, bound_keywords, is_dependency, names_class
from broker.spoke.handlers.pipeline import InvalidPayload

__all__ = ["bad_handler_error", "bind_event"]

log = logging.getLogger("broker.spoke")

Reader = Callable[[Event], Any]
"""A function that derives one argument from an event."""

_VARIADIC = (Parameter.VAR_POSITIONAL, Parameter.VAR_KEYWORD)


def bad_handler_error(function: object) -> TypeError:
    return TypeError(
        f"an event handler must be a function that takes an event, its payload or both; got {function!r:.80}. "
        "To receive the payload's fields, declare one parameter of a pydantic model or a dataclass"
    )


def bind_event(function: HandlerFunction) -> Callable[[Event], Any]:
    """Return a function of one event that calls the handler with the arguments it declares, and returns its result.

    That is the handler itself if it takes only the Event. Raise TypeError if its parameters cannot be filled.
    """
    try:
        own = inspect.signature(function.call, follow_wrapped=False)
        declared = inspect.signature(function.call)
    except (ValueError, TypeError):  # a built-in function or a mock, without a signature
        return function.call
    takes_one = _accepts(own, None)
    outermost = next(iter(own.parameters.values()), None)
    is_adapted = outermost is not None and outermost.kind not in _VARIADIC and is_decorated(function.call)
    if takes_one and is_adapted:  # the annotations describe what the decorator passes on, not what it takes
        return function.call
    fixed = bound_keywords(function.call)
    parameters = [one for one in declared.parameters.values() if one.kind not in _VARIADIC and one.name not in fixed]
    readers = _choose_readers(function, parameters, takes_one)
    if readers is None:
        return function.call
    if takes_one and not passes_arguments_on(function.call):
        log.warning(
            "%s is called with the Event, because its decorator may read or change the arguments. Unless that supplies "
            "the model, use event.read(MODEL), or call the function from a handler without the decorator",
            function.name,
        )
        return function.call
    by_position = [read for one, read in readers.items() if one[1]]
    by_name = {one[0]: read for one, read in readers.items() if not one[1]}
    if not readers or not _accepts(own, *by_position, **by_name):
        raise bad_handler_error(function.call)
    call = function.call
    return lambda event: call(
        *[read(event) for read in by_position], **{name: read(event) for name, read in by_name.items()}
    )


def _choose_readers(
    function: HandlerFunction, parameters: list[Parameter], takes_one: bool
) -> dict[tuple[str, bool], Reader] | None:
    """Return the reader for each parameter that gets a value, keyed by its name and whether it is passed by position.
    Return None if the Event is the only argument."""
    readers: dict[tuple[str, bool], Reader] = {}
    untyped = 0
    hints = [_resolve(function, parameter) for parameter in parameters]
    dependencies = [one.name for one, hint in zip(parameters, hints, strict=True) if _is_dependent(one, hint)]
    if dependencies and not is_decorated(function.call):  # a decorator may supply them
        log.warning("%s: Depends is not supported, so nothing is passed for %s", function.name, ", ".join(dependencies))
    for index, (parameter, hint) in enumerate(zip(parameters, hints, strict=True)):
        is_optional = parameter.default is not Parameter.empty and not names_class(hint, Event)
        if index > 0 and (is_optional or parameter.name in dependencies):
            continue
        reader = None if parameter.name in dependencies else _payload_reader(function, parameter, hint)
        if reader is None and index == 0 and takes_one:
            return None
        untyped += reader is None and not names_class(hint, Event)
        is_positional = parameter.kind is not Parameter.KEYWORD_ONLY and index == len(readers)
        readers[parameter.name, is_positional] = reader or _whole_event
    if not parameters and takes_one:
        return None
    return readers if untyped <= 1 else {}


def _is_dependent(parameter: Parameter, hint: Any) -> bool:
    """Return whether a parameter is marked with ``Depends``, so that a publisher must not supply its value."""
    return any(map(is_dependency, (parameter.default, *getattr(hint, "__metadata__", ()))))


def _whole_event(event: Event) -> Event:
    return event


def _payload_reader(function: HandlerFunction, parameter: Parameter, hint: Any) -> Reader | None:
    """Return a function that validates an event's payload as ``hint``, or None if the parameter takes the Event."""
    kinds = [get_origin(one) or one for one in alternatives(hint)]
    if not kinds or not all(map(_is_model, kinds)):
        if any(_is_model(kind) or is_typeddict(kind) for kind in kinds) and not names_class(hint, Event):
            message = "%s: %s gets the Event, because %s is not a pydantic model, a dataclass or a union of them"
            log.warning(message, function.name, parameter.name, hint)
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
    return issubclass(kind, base_model) or dataclasses.is_dataclass(kind)


def _resolve(function: HandlerFunction, parameter: Parameter) -> Any:
    """Evaluate a parameter's annotation. One that names a type unknown at run time is treated as absent, because
    handlers with such annotations have always worked."""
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
