"""The methods of `Spoke` that call operations."""

from __future__ import annotations

from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Mapping
from contextlib import AsyncExitStack, aclosing
from functools import partial
from typing import Any, TypeVar, overload

from broker.protocol.calls.caller import check_target
from broker.spoke.api.sending import Sending
from broker.spoke.calls.client import Answer, RollCall
from broker.spoke.calls.server import parent_call
from broker.spoke.direct.manager import Neighbour
from broker.spoke.outgoing import copy_headers

__all__ = ["Calling"]

DEFAULT_TIMEOUT = 30.0

T = TypeVar("T")


class Calling(Sending):
    @overload
    async def call(
        self,
        operation: str,
        input: Any = None,
        *,
        timeout: float = DEFAULT_TIMEOUT,
        headers: Mapping[str, str] | None = None,
        to: str | None = None,
    ) -> Any: ...

    @overload
    async def call(
        self,
        operation: str,
        input: Any = None,
        *,
        timeout: float = DEFAULT_TIMEOUT,
        result: type[T],
        headers: Mapping[str, str] | None = None,
        to: str | None = None,
    ) -> T: ...

    @overload
    async def call(
        self,
        operation: str,
        input: Any = None,
        *,
        timeout: float = DEFAULT_TIMEOUT,
        result: object,
        headers: Mapping[str, str] | None = None,
        to: str | None = None,
    ) -> Any: ...

    async def call(
        self,
        operation: str,
        input: Any = None,
        *,
        timeout: float = DEFAULT_TIMEOUT,
        result: Any = None,
        headers: Mapping[str, str] | None = None,
        to: str | None = None,
    ) -> Any:
        """Call an operation and return its output (RPC, request/reply). The call runs at most once.

        Args:
            operation: The operation's id. Of the spokes that offer it, the least busy one answers.
            input: The input; must be serialisable as JSON. For a typed operation, a dict of its arguments.
            timeout: Seconds to wait for the response.
            result: A type to convert the output to: a pydantic model, a dataclass, or any type built from JSON.
            headers: Strings to send with the call, which the handler reads as ``call.headers``; at most 8 KiB.
            to: The name or NodeId of the one spoke that is to answer, at any hub of the cluster. The call runs there
                or fails, and always goes through the hub.
        Returns:
            The output, as an instance of ``result`` if that is given.
        Raises:
            OperationNotFound: No connected spoke offers the operation, or ``to`` is offline, is unknown or lacks it.
            ValidationFailed: The input does not match the operation's schema, the output does not match ``result``,
                or several spokes claim the name ``to``.
            CallTimeout: No response arrived in time.
            HubAway: There is no connection to the hub.
            CallError: The call failed otherwise; ``code`` says how. This is the base class of the errors above.
            TypeError: A header's name or value, or ``to``, is not a string.
            ValueError: The headers are too large, or ``to`` is empty or given for an operation of the hub.
        """
        if to is not None:
            check_target(operation, to)
        if timeout is not DEFAULT_TIMEOUT:
            self._warn_if_negative(timeout)
        if headers is None and not self._middleware and not self._owner.is_foreign():
            return await self._call(operation, input, timeout, result, None, to)
        with self._sending("call", operation, copy_headers(headers)) as sent:
            return await self._owner.run(partial(self._call, operation, input, timeout, result, sent, to))

    def _call(
        self, operation: str, input: Any, timeout: float, result: Any, headers: dict[str, str] | None, to: str | None
    ) -> Awaitable[Any]:
        route = self._runtime.shortcuts.find_route(operation) if to is None else None
        return self._calls.call(
            operation, input, timeout=timeout, parent=parent_call(), route=route, result=result, headers=headers, to=to
        )

    @overload
    def stream(
        self,
        operation: str,
        input: Any = None,
        *,
        timeout: float | None = None,
        window: int = 256,
        result: type[T],
        headers: Mapping[str, str] | None = None,
        to: str | None = None,
    ) -> AsyncIterator[T]: ...

    @overload
    def stream(
        self,
        operation: str,
        input: Any = None,
        *,
        timeout: float | None = None,
        window: int = 256,
        result: object = None,
        headers: Mapping[str, str] | None = None,
        to: str | None = None,
    ) -> AsyncIterator[Any]: ...

    def stream(
        self,
        operation: str,
        input: Any = None,
        *,
        timeout: float | None = None,
        window: int = 256,
        result: Any = None,
        headers: Mapping[str, str] | None = None,
        to: str | None = None,
    ) -> AsyncIterator[Any]:
        """Call a streaming operation and iterate over its outputs with ``async for``.

        Args:
            operation: The id of an operation of the kind "subscription", such as an async generator.
            input: The input; must be serialisable as JSON.
            timeout: Seconds for the whole stream. With None it lasts as long as both ends stay connected.
            window: The most outputs that are sent ahead of the reader.
            result: A type to convert each output to, as for :meth:`call`.
            headers: Strings to send with the call, which the handler reads as ``call.headers``; at most 8 KiB.
            to: The name or NodeId of the one spoke that is to answer, as for :meth:`call`.
        Returns:
            An async iterator of the outputs. It raises the same errors as :meth:`call`.
        Raises:
            TypeError: A header's name or value, or ``to``, is not a string.
            ValueError: The headers are too large, or ``to`` is empty or given for an operation of the hub.
            Closed: The spoke is closed.
        """
        self._check_open()
        self._warn_if_negative(timeout)
        if to is not None:
            check_target(operation, to)
        find_route = partial(self._directs.find_route, operation, stream=True)
        start = partial(
            self._calls.stream,
            operation,
            input,
            timeout=timeout,
            window=window,
            parent=parent_call(),
            find_route=find_route,
            result=result,
            to=to,
        )
        given = copy_headers(headers)
        return self._stream_with_hooks(operation, given, start) if self._middleware else start(headers=given)

    async def _stream_with_hooks(
        self, operation: str, given: dict[str, str], start: Callable[..., AsyncGenerator[Any, None]]
    ) -> AsyncGenerator[Any, None]:
        """Yield a stream's outputs, with the middleware's ``outgoing`` hooks around the wait for the first one.

        The hooks end before anything is yielded. Otherwise the context variables that they set would leak into the
        reader's code, and would have to be reset in whichever task closes the stream.
        """
        async with AsyncExitStack() as stack:
            with self._sending("stream", operation, given) as sent:
                outputs = await stack.enter_async_context(aclosing(start(headers=sent)))
                try:
                    first = await anext(outputs)
                except StopAsyncIteration:
                    return
            yield first
            async for output in outputs:
                yield output

    async def roll_call(
        self,
        operation: str,
        input: Any = None,
        *,
        timeout: float = 1.0,
        result: Any = None,
        headers: Mapping[str, str] | None = None,
    ) -> RollCall:
        """Call an operation on every spoke that offers it, and collect the answers (scatter-gather).

        A hub that does not support this gets an ordinary call, whose one answer carries the hub's NodeId.

        Args:
            operation: The operation's id.
            input: The input; must be serialisable as JSON.
            timeout: Seconds to wait for answers.
            result: A type to convert each output to, as for :meth:`call`.
            headers: Strings to send with the call, which the handler reads as ``call.headers``; at most 8 KiB.
        Returns:
            Each spoke's output or error, and the spokes that did not answer in time.
        Raises:
            CallError: The call as a whole failed, for example with AccessDenied or HubAway.
            TypeError: A header's name or value is not a string.
            ValueError: The headers are too large.
            Closed: The spoke is closed.
        """
        self._warn_if_negative(timeout)
        with self._sending("roll_call", operation, copy_headers(headers)) as sent:
            return await self._owner.run(partial(self._roll_call, operation, input, timeout, result, sent))

    async def _roll_call(
        self, operation: str, input: Any, timeout: float, result: Any, headers: dict[str, str]
    ) -> RollCall:
        self._check_open()
        parent = parent_call()
        if not self._calls.hub_supports_roll_call:
            output = await self._calls.call(
                operation, input, timeout=timeout, parent=parent, result=result, headers=headers
            )
            return RollCall([Answer(self._link.hub_node_id, None, output)])
        return await self._calls.roll_call(
            operation, input, timeout=timeout, parent=parent, result=result, headers=headers
        )

    async def direct(self, spoke: str, *, timeout: float = 10.0) -> Neighbour:
        """Open a direct connection to another spoke, and keep it up as far as the hub and the network allow.

        Calls and streams of that spoke's operations then use it automatically, and go through the hub while it is down.
        This does not choose the provider: another spoke may still answer. For that, pass ``to`` to :meth:`call`.

        Args:
            spoke: The other spoke's name or NodeId.
            timeout: Seconds to wait for the connection.
        Returns:
            The other spoke's NodeId, name and operations.
        Raises:
            CallError: The hub or the other spoke refused the request.
            Unreachable: No connection was established in time.
            Refused: The other spoke rejected the connection.
            Closed: This spoke is closed.
        """
        if self._owner.is_foreign():
            return await self._owner.run(partial(self.direct, spoke, timeout=timeout))
        self._check_open()
        return await self._directs.connect(spoke, timeout)

    def part(self, spoke: str) -> None:
        """Close a direct connection that :meth:`direct` opened. Does nothing if there is none.

        Args:
            spoke: The other spoke's name or NodeId.
        """
        self._owner.call(partial(self._directs.disconnect, spoke))

    def neighbours(self) -> list[Neighbour]:
        """Return the spokes to which this one has a usable direct connection now."""
        return self._directs.neighbours()
