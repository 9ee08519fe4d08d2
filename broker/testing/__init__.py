"""Helpers for testing your own services: a hub and its spokes in one process, without sockets or files."""

from __future__ import annotations

import asyncio
import concurrent.futures
import threading
from collections.abc import AsyncIterator, Callable, Iterator, Mapping, Sequence
from contextlib import (
    AbstractAsyncContextManager,
    AbstractContextManager,
    AsyncContextDecorator,
    asynccontextmanager,
    contextmanager,
)
from contextvars import copy_context
from functools import partial
from typing import Any, Final

from broker.config import HubConfig
from broker.spoke import Client, Spoke
from broker.spoke.draining import LEAVE_TIMEOUT
from broker.testing.hub import CLIENT_NAME
from broker.testing.session import CONNECT_TIMEOUT, Session

__all__ = ["InMemoryClient", "InMemorySpoke", "in_memory"]

IDLE_TIMEOUT: Final = 10.0


class InMemorySpoke(Spoke):
    """The connected `Spoke` that ``async with in_memory(...)`` yields.

    Attributes:
        ticket: The hub's address, which any spoke or client in this process can use until the block ends.
    """

    def __init__(self, session: Session) -> None:
        super().__init__(CLIENT_NAME)
        self.ticket: str = session.ticket
        self._session = session

    async def idle(self, timeout: float | None = IDLE_TIMEOUT) -> None:
        """Wait until no message is in transit or queued for a handler, no handler runs, and no retry is pending.

        This covers every spoke that is connected to the hub, in any thread. It does not cover tasks and threads that
        the program starts by itself.

        Args:
            timeout: Seconds to wait; None waits indefinitely.
        Raises:
            TimeoutError: Something is still busy; the message lists it.
            Closed: The block has ended.
            Exception: With ``raise_errors``, the exception of a handler, as soon as there is one.
        """
        await self._session.idle(timeout)


class InMemoryClient(Client):
    """The blocking `Client` that ``with in_memory(...)`` yields.

    Attributes:
        ticket: The hub's address, which any spoke or client in this process can use until the block ends.
    """

    def __init__(self, session: Session) -> None:
        super().__init__(session.ticket, name=CLIENT_NAME, leave_timeout=LEAVE_TIMEOUT)
        self.ticket: str = session.ticket
        self._session = session

    def idle(self, timeout: float | None = IDLE_TIMEOUT) -> None:
        """Block until no message is in transit and no handler has work, as `InMemorySpoke.idle` waits.

        Args:
            timeout: Seconds to wait; None waits indefinitely.
        Raises:
            TimeoutError: Something is still busy; the message lists it.
            Closed: The block has ended.
            Exception: With ``raise_errors``, the exception of a handler, as soon as there is one.
        """
        self._loop().block(partial(self._session.idle, timeout))


def in_memory(
    *services: Spoke,
    config: HubConfig | Mapping[str, Any] | None = None,
    scopes: Mapping[str, Sequence[str]] | None = None,
    raise_errors: bool = False,
) -> _Block:
    """Run services against a private in-memory hub, for the duration of an ``async with`` or ``with`` block.

    The hub and spokes are the real ones, without gossip and direct connections. Each service runs as under
    `Spoke.running`: its lifespan is entered and its handlers are subscribed before the block starts. On exit handlers
    have 1 s to finish, and the services are closed and can be run again. Other spokes that are still connected to the
    hub are closed too.

    ``async with`` runs everything in the current event loop, and yields an `InMemorySpoke`. ``with`` is for synchronous
    tests: it runs everything in a background thread, and yields an `InMemoryClient`.

    Args:
        *services: The spokes under test. They must not be running.
        config: The hub's settings, as a `HubConfig` or a dict of its keys. Only ``name``, ``access``, ``topics``,
            ``groups``, ``limits`` and ``calls`` apply: the hub admits everybody, stores events in memory and delivers
            them by stream.
        scopes: The names of the scopes that each spoke holds, by spoke name. The yielded client is named ``"test"``,
            and may do everything unless it is listed here.
        raise_errors: Raise a handler's exception from ``idle()`` or at the end of the block. `Retry` does not count,
            nor does a `CallError` that an operation sends to its caller. The end of the block also raises the hub's
            refusal of a service's events, unless the service was told of it.
    Returns:
        A context manager that yields a client, with which the test calls operations, publishes and subscribes.
    Raises:
        DeclarationError: On entering, the hub refused a service's handler or operation. Without ``config`` and
            ``raise_errors`` this is only logged.
        ConfigError: On entering, ``scopes`` names a scope that the config does not define.
        ValueError: On entering, ``config`` is a dict with an unknown key or an invalid value.
    """
    return _Block(services, partial(Session, config, scopes, raise_errors=raise_errors))


class _Block(AsyncContextDecorator):
    """The result of `in_memory`: a context manager for both ``async with`` and ``with``."""

    def __init__(self, services: Sequence[Spoke], new_session: Callable[[], Session]) -> None:
        self._services = services
        self._new_session = new_session
        self._async: AbstractAsyncContextManager[InMemorySpoke]
        self._blocking: AbstractContextManager[InMemoryClient]

    def _recreate_cm(self) -> _Block:
        return _Block(self._services, self._new_session)

    async def __aenter__(self) -> InMemorySpoke:
        self._async = _run_here(self._services, self._new_session)
        return await self._async.__aenter__()

    async def __aexit__(self, *outcome: Any) -> None:
        await self._async.__aexit__(*outcome)

    def __enter__(self) -> InMemoryClient:
        self._blocking = _run_in_thread(self._services, self._new_session)
        return self._blocking.__enter__()

    def __exit__(self, *outcome: Any) -> None:
        self._blocking.__exit__(*outcome)


@asynccontextmanager
async def _run_here(services: Sequence[Spoke], new_session: Callable[[], Session]) -> AsyncIterator[InMemorySpoke]:
    session = new_session()
    async with session.running(services):
        client = InMemorySpoke(session)
        client.start(session.ticket)
        try:
            await client.wait_connected(CONNECT_TIMEOUT)
            yield client
        finally:
            await client.close(LEAVE_TIMEOUT)


@contextmanager
def _run_in_thread(services: Sequence[Spoke], new_session: Callable[[], Session]) -> Iterator[InMemoryClient]:
    started = concurrent.futures.Future[Session]()
    block_ended = concurrent.futures.Future[BaseException | None]()
    stopped = concurrent.futures.Future[None]()

    async def serve() -> None:  # one task, because a lifespan must be left in the task that entered it
        session = new_session()
        async with session.running(services):
            started.set_result(session)
            if (failure := await asyncio.wrap_future(block_ended)) is not None:
                raise failure  # through the lifespans, and back to the test

    def run() -> None:
        try:
            asyncio.run(serve())
        except BaseException as error:
            (stopped if started.done() else started).set_exception(error)
        else:
            stopped.set_result(None)

    threading.Thread(target=copy_context().run, args=(run,), name="broker-in-memory", daemon=True).start()
    session = started.result()
    failure = None
    try:
        with InMemoryClient(session) as client:
            yield client
    except BaseException as error:
        failure = error
    block_ended.set_result(failure)
    stopped.result()
