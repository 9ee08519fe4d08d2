"""Counts Python function calls, a measure of cost that does not depend on the machine's load."""

from __future__ import annotations

import gc
import sys
from collections.abc import Callable
from types import FrameType
from typing import Any

__all__ = ["functions_in"]


def functions_in(call: Callable[[], Any]) -> int:
    """Run ``call``, and return the number of calls to Python functions of the ``broker`` package."""
    count = 0

    def on_profile_event(frame: FrameType, event: str, _arg: Any) -> None:
        nonlocal count
        count += event == "call" and "/broker/" in frame.f_code.co_filename

    gc.disable()  # a collection would run the finalizers of what earlier tests have left
    sys.setprofile(on_profile_event)
    try:
        call()
    finally:
        sys.setprofile(None)
        gc.enable()
    return count
