"""The methods of `Spoke` that call operations."""

from __future__ import annotations

from collections.abc import AsyncIterator
from functools import partial
from typing import TYPE_CHECKING, Any, TypeVar, overload

from broker.spoke.api.state import SpokeState
from broker.spoke.calls.client import Answer, RollCall
from broker.spoke.calls.server import parent_call
from broker.spoke.direct.manager import Neighbour

if TYPE_CHECKING:
    pass

__all__ = ["Calling"]

DEFAULT_TIMEOUT = 30.0

T = TypeVar("T")


class Calling(SpokeState):
    @overload
    async def call(self, operation: str, input: Any = None, *, timeout: float = DEFAULT_TIMEOUT) -> Any: ...

    @overload
    async def call(
        self, operation: str, input: Any = None, *, timeout: float = DEFAULT_TIMEOUT, result: type[T]
    ) -> T: ...

    async def call(
        self, operation: str, input: Any = None, *, timeout: float = DEFAULT_TIMEOUT, result: Any = None
    ) -> Any:
        """Call an operation and return its output (RPC, request/reply). The call runs at most once.

        Args:
            operation: The operation's id. Of the spokes that offer it, the least busy one answers.
            input: The input; must be serialisable as JSON. For a typed operation, a dict of its arguments.
            timeout: Seconds to wait for the response.
            result: A type to convert the output to: a pydantic model, a dataclass, or any type built from JSON.
        Returns:
            The output, as an instance of ``result`` if that is given.
        Raises:
            OperationNotFound: No connected spoke offers the operation.
            ValidationFailed: The input does not match the operation's schema, or the output does not match ``result``.
            CallTimeout: No response arrived in time.
            HubAway: There is no connection to the hub.
            CallError: The call failed otherwise; ``code`` says how. This is the base class of the errors above.
        """
        if self._owner.is_foreign():
            return await self._owner.run(partial(self.call, operation, input, timeout=timeout, result=result))
        route = self._runtime.shortcuts.find_route(operation)
        return await self._calls.call(
            operation, input, timeout=timeout, parent=parent_call(), route=route, result=result
        )

    def stream(
        self, operation: str, input: Any = None, *, timeout: float | None = None, window: int = 256, result: Any = None
    ) -> AsyncIterator[Any]:
        """Call a streaming operation and iterate over its outputs with ``async for``.

        Args:
            operation: The id of an operation of the kind "subscription", such as an async generator.
            input: The input; must be serialisable as JSON.
            timeout: Seconds for the whole stream. With None it lasts as long as both ends stay connected.
            window: The most outputs that are sent ahead of the reader.
            result: A type to convert each output to, as for :meth:`call`.
        Returns:
            An async iterator of the outputs. It raises the same errors as :meth:`call`.
        Raises:
            Closed: The spoke is closed.
        """
        self._check_open()
        find_route = partial(self._directs.find_route, operation, stream=True)
        options = {
            "timeout": timeout,
            "window": window,
            "parent": parent_call(),
            "find_route": find_route,
            "result": result,
        }
        return self._calls.stream(operation, input, **options)

    async def roll_call(
        self, operation: str, input: Any = None, *, timeout: float = 1.0, result: Any = None
    ) -> RollCall:
        """Call an operation on every spoke that offers it, and collect the answers (scatter-gather).

        A hub that does not support this gets an ordinary call, whose one answer carries the hub's NodeId.

        Args:
            operation: The operation's id.
            input: The input; must be serialisable as JSON.
            timeout: Seconds to wait for answers.
            result: A type to convert each output to, as for :meth:`call`.
        Returns:
            Each spoke's output or error, and the spokes that did not answer in time.
        Raises:
            CallError: The call as a whole failed, for example with AccessDenied or HubAway.
            Closed: The spoke is closed.
        """
        if self._owner.is_foreign():
            return await self._owner.run(partial(self.roll_call, operation, input, timeout=timeout, result=result))
        self._check_open()
        if not self._calls.hub_supports_roll_call:
            output = await self._calls.call(operation, input, timeout=timeout, parent=parent_call(), result=result)
            return RollCall([Answer(self._link.hub_node_id, None, output)])
        return await self._calls.roll_call(operation, input, timeout=timeout, parent=parent_call(), result=result)

    async def direct(self, spoke: str, *, timeout: float = 10.0) -> Neighbour:
        """Open a direct connection to another spoke, and keep it up as far as the hub and the network allow.

        Calls and streams of that spoke's operations then use it automatically, and go through the hub while it is down.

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
