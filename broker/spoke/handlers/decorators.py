"""Tells whether a handler's decorators pass on their arguments untouched.

``functools.wraps`` makes a wrapper show the annotations of the function beneath it. They say what the wrapper takes
only if it neither reads nor changes its arguments, so this module looks at its bytecode. In doubt the answer is no.
"""

from __future__ import annotations

import dis
import inspect
from functools import partial
from types import FunctionType
from typing import Any

__all__ = ["is_decorated", "passes_arguments_on"]


def is_decorated(function: Any) -> bool:
    return hasattr(_without_partials(function), "__wrapped__")


def passes_arguments_on(function: Any) -> bool:
    """Return whether every wrapper of a function uses its ``*args`` only in ``wrapped(*args, **kwargs)``."""
    while hasattr(function := _without_partials(function), "__wrapped__"):
        if not _is_transparent(getattr(function, "__func__", function)):
            return False
        function = function.__wrapped__
    return True


def _without_partials(function: Any) -> Any:
    while isinstance(function, partial):
        function = function.func
    return function


def _is_transparent(wrapper: Any) -> bool:
    if type(wrapper) is not FunctionType:
        return False
    code = wrapper.__code__
    if code.co_argcount or not code.co_flags & inspect.CO_VARARGS:
        return False
    args, wrapped = code.co_varnames[code.co_kwonlyargcount], _names_of_wrapped(wrapper)
    steps = [one for one in dis.get_instructions(code) if one.opname not in ("PUSH_NULL", "EXTENDED_ARG")]
    uses = [at for at, one in enumerate(steps) if args in (one.argval if type(one.argval) is tuple else [one.argval])]
    return bool(uses) and all(
        steps[at - 1].opname == "LOAD_DEREF"
        and steps[at - 1].argval in wrapped
        and steps[at].opname in ("LOAD_FAST", "LOAD_FAST_BORROW")
        and steps[at + 1].opname in ("BUILD_MAP", "CALL_FUNCTION_EX")
        for at in uses
    )


def _names_of_wrapped(wrapper: Any) -> set[str]:
    """Return the closure variables of a wrapper that hold the function which it wraps."""
    names = set()
    for name, cell in zip(wrapper.__code__.co_freevars, wrapper.__closure__ or (), strict=True):
        try:
            if cell.cell_contents is wrapper.__wrapped__:
                names.add(name)
        except ValueError:  # the variable is not assigned yet
            continue
    return names
