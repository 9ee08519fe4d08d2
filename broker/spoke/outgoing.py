"""Runs the ``outgoing`` hooks of a spoke's middleware, which see each event and call before it is sent."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from typing import Literal

from broker.protocol.headers import check_headers

__all__ = ["Outgoing", "OutgoingKind", "copy_headers", "sending"]

OutgoingKind = Literal["publish", "call", "stream", "roll_call"]


@dataclass(slots=True)
class Outgoing:
    """An event or call that is about to be sent, as the ``outgoing`` method of a middleware receives it.

    Attributes:
        kind: The method that sends it: "publish", "call", "stream" or "roll_call".
        name: The topic or the operation's id. Changing it has no effect.
        headers: The headers to send, which the middleware may change. They start as a copy of the caller's.
    """

    kind: OutgoingKind
    name: str
    headers: dict[str, str]


def copy_headers(headers: Mapping[str, str] | None) -> dict[str, str]:
    """Validate the ``headers`` argument of a public method and return a copy. Raises TypeError or ValueError."""
    return {} if headers is None else check_headers(headers)


@contextmanager
def sending(
    middleware: Iterable[object], kind: OutgoingKind, name: str, headers: dict[str, str]
) -> Iterator[dict[str, str]]:
    """Run the ``outgoing`` hook of each middleware that has one, and yield the headers to send.

    ``headers`` must be valid, and is not changed. The context managers that the hooks return surround the ``with``
    block, the first one outermost. They see an exception but cannot suppress it, since the caller would be left without
    a result.
    """
    hooks = [hook for one in middleware if (hook := getattr(one, "outgoing", None)) is not None]
    if not hooks:
        yield headers
        return
    message = Outgoing(kind, name, headers.copy())
    failure = None
    with ExitStack() as stack:
        try:
            for hook in hooks:
                if (context := hook(message)) is not None:
                    stack.enter_context(context)
            yield check_headers(message.headers)
        except BaseException as error:
            failure = error
            raise
    if failure is not None:
        raise failure
