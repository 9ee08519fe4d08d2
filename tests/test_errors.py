"""Exceptions survive pickling, and tell an application's own error code."""

from __future__ import annotations

import copy
import pickle

import pytest

from broker import errors
from broker.errors import CallError, call_error

CLASSES = [one for one in map(vars(errors).get, errors.__all__) if isinstance(one, type)]
ARGUMENTS = {
    errors.ConfigError: {"key": "limits.connections", "line": 3, "file": "hub.toml"},
    errors.TopicError: {"code": "NAME_TAKEN"},
    errors.Refused: {"close_code": 21, "reason": "banned"},
    errors.FrameError: {"close_code": 24},
    errors.ExecutionFailed: {"details": {"sku": 1}, "retryable": True},
    errors.EventTooLarge: {"size": 9, "limit": 8},
    errors.SlowConsumer: {"pending": 5},
    errors.Retry: {"after": 2},
}


class OutOfStock(CallError):
    code = "OUT_OF_STOCK"

    def __init__(self, sku, pieces):
        super().__init__(f"{sku}: {pieces} left", details={"sku": sku})


def example(cls):
    return cls(after=2) if cls is errors.Postpone else cls("it failed", **ARGUMENTS.get(cls, {}))


@pytest.mark.parametrize("error", [*map(example, CLASSES), OutOfStock("a1", 0)], ids=repr)
def test_an_error_is_pickled_and_copied_whole(error):
    error.add_note("a note")
    for twin in (pickle.loads(pickle.dumps(error)), copy.copy(error)):
        assert (type(twin), str(twin), twin.args, vars(twin)) == (type(error), str(error), error.args, vars(error))


def test_the_original_code_is_what_the_handler_raised():
    received = call_error("OUT_OF_STOCK", "none left", {"retryable": True})
    passed_on = call_error(received.code, received.message, received.details)
    assert (received.code, received.details["code"]) == ("UNKNOWN_ERROR", "OUT_OF_STOCK")
    assert {one.original_code for one in (OutOfStock("a1", 0), received, passed_on)} == {"OUT_OF_STOCK"}
    assert call_error("TIMEOUT", "late", {"code": "E1", "details": None}).original_code == "TIMEOUT"
    assert CallError("no code").original_code == "UNKNOWN_ERROR"
