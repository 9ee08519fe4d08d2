"""The error for an argument of the wrong type in the spoke's API."""

from __future__ import annotations

__all__ = ["WrongTypeError"]


class WrongTypeError(TypeError, AttributeError):
    """An argument has the wrong type. This is also an AttributeError, which earlier releases raised for it."""
